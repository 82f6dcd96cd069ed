//! Load of the pools in the status, and the advice that follows from it. Load alone changes no state and is no problem.
//! It explains the problems that daemons report.

use wk_proto::supervisor::v1 as pb;
use wk_proto::{Reason, reasons};
use wk_types::Daemon;

use crate::limits::SLOTS_MAX;
use crate::process_table::pool_load::{Bottleneck, LoadSample};

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a share is between 0 and 1")]
pub(super) fn percent(share: f64) -> u32 {
    (share * 100.0).round() as u32
}

pub(super) fn pool_loads(sample: &LoadSample, status: &pb::Snapshot) -> Vec<pb::PoolLoad> {
    let mut pools = Vec::new();
    for (daemon, load) in &sample.pools {
        let reason = advice(sample, status, *daemon);
        pools.push(pb::PoolLoad {
            daemon: daemon.name().into(),
            workers: load.workers.into(),
            busy_percent: percent(load.busy),
            busiest_percent: percent(load.busiest),
            cpu_wait_percent: percent(load.cpu_wait),
            throttled: load.is_throttled,
            bottleneck: sample.bottleneck(*daemon).name().into(),
            advice: reason.as_ref().map(Reason::to_string).unwrap_or_default(),
            reason,
        });
    }
    pools
}

/// Adds the bottlenecks of the node to a problem that too much load causes.
pub(super) fn explain_problem(sample: &LoadSample, status: &pb::Snapshot, component: &mut pb::Component) {
    let Some(problem) = &component.reason else { return };
    let cause = sample.pools.keys().filter_map(|pool| advice(sample, status, *pool)).reduce(reasons::both);
    let explained = match (problem.code.as_str(), problem.values.as_slice(), cause) {
        (reasons::OVERLOADED, [count], Some(cause)) => reasons::overloaded_by(count.clone(), cause),
        (reasons::OVERLOADED, [count], None) if sample.node.is_disk_bound() => {
            reasons::overloaded_by(count.clone(), reasons::limit_disk())
        }
        (reasons::LOGIN_WAVE | reasons::DELIVERY_BACKLOG, _, Some(cause)) => reasons::both(problem.clone(), cause),
        _ => return,
    };
    component.why = explained.to_string();
    component.reason = Some(explained);
}

/// `None`: no worker of the pool is saturated.
fn advice(sample: &LoadSample, status: &pb::Snapshot, pool: Daemon) -> Option<Reason> {
    let workers = sample.pools.get(&pool)?.workers;
    match sample.bottleneck(pool) {
        Bottleneck::None | Bottleneck::Disk => None,
        Bottleneck::Pool if workers >= SLOTS_MAX => Some(reasons::limit_largest_pool(pool.name())),
        Bottleneck::Pool => Some(growth_advice(status, pool.name(), workers.into())),
        Bottleneck::Machine => Some(reasons::limit_machine(pool.name())),
        Bottleneck::HotChannel => Some(reasons::limit_hot_channel(pool.name())),
    }
}

/// Says how a saturated pool gets another worker. `workers`: the measured ones.
fn growth_advice(status: &pb::Snapshot, pool: &str, workers: u32) -> Reason {
    let range = status.ranges.iter().find(|range| range.daemon == pool);
    let is_overridden = status.overrides.iter().any(|entry| entry.daemon == pool);
    match (range, is_overridden) {
        (Some(range), false) if workers < range.max => reasons::limit_growing_pool(pool, range.max),
        (Some(_), false) => reasons::limit_range(pool, format!("{}.max", pool.replacen("worker.", "workers.", 1))),
        (Some(range), true) if range.slots < range.max => reasons::limit_overridden_pool(pool),
        // Relative, because a number that is based on the measured workers would shrink a pool of which some are down.
        _ => reasons::limit_pool(pool, "+1"),
    }
}

#[cfg(test)]
mod tests {
    use wk_types::Pool;

    use super::*;
    use crate::process_table::pool_load::{NodeLoad, PoolLoad};

    /// Two channel workers, on a node with a busy disk.
    fn sample(busy: f64, busiest: f64, idle_cpus: f64) -> LoadSample {
        let load = PoolLoad { workers: 2, busy, busiest, ..PoolLoad::default() };
        let node = NodeLoad { idle_cpus, free_memory_bytes: 1 << 30, disk_busy: 1.0 };
        LoadSample { pools: [(Daemon::Worker(Pool::Channel), load)].into(), node }
    }

    fn explained(sample: &LoadSample, problem: Reason) -> String {
        let mut component = pb::Component { why: problem.to_string(), reason: Some(problem), ..Default::default() };
        explain_problem(sample, &pb::Snapshot::default(), &mut component);
        component.why
    }

    #[test]
    fn overload_names_a_command_only_if_the_pool_is_the_limit() {
        let cases = [
            (sample(0.9, 0.95, 2.0), "`wkctl scale worker.channel=+1`"),
            (sample(0.9, 0.95, 0.0), "the machine is the limit"),
            (sample(0.5, 0.95, 2.0), "one channel or user is the limit"),
            (sample(0.2, 0.2, 2.0), "the disk is the limit"),
            (sample(0.2, 0.2, 0.0), "reduce the load, or add processors"),
        ];
        for (sample, expected) in cases {
            let text = explained(&sample, reasons::overloaded(7));
            assert!(text.starts_with("overloaded: 7 messages were refused; "), "{text}");
            assert!(text.contains(expected), "{text}");
            assert_eq!(text.contains("wkctl scale"), expected.contains("wkctl scale"), "{text}");
        }
    }

    #[test]
    fn lack_of_memory_is_a_limit_of_the_machine() {
        let mut sample = sample(0.9, 0.95, 2.0);
        sample.node.free_memory_bytes = 100 << 20;
        assert!(explained(&sample, reasons::overloaded(7)).contains("the machine is the limit"));
    }

    #[test]
    fn advice_does_not_override_a_range() {
        let advice = |max, is_overridden| {
            let daemon = "worker.channel".to_owned();
            let ranges = vec![pb::PoolRange { daemon: daemon.clone(), slots: 2, min: 1, max }];
            let mut status = pb::Snapshot { ranges, ..Default::default() };
            if is_overridden {
                status.overrides.push(pb::Override { daemon, slots: 2, configured: 1 });
            }
            pool_loads(&sample(0.9, 0.95, 2.0), &status).remove(0).advice
        };
        assert!(advice(4, false).contains("it grows by itself, up to 4 workers"));
        assert!(advice(2, false).contains("raise workers.channel.max, and run `wkctl reload`"));
        assert!(advice(4, true).contains("`wkctl scale worker.channel=auto`"));
        assert!(advice(2, true).contains("`wkctl scale worker.channel=+1`"), "its range has no room");
    }

    #[test]
    fn only_problems_of_load_are_explained() {
        let saturated = sample(0.9, 0.95, 2.0);
        assert!(explained(&saturated, reasons::login_wave(7)).contains("wkctl scale"));
        assert!(explained(&saturated, reasons::delivery_backlog(12, "news")).contains("wkctl scale"));
        assert_eq!(explained(&saturated, reasons::no_descriptors()), reasons::no_descriptors().text);
    }

    #[test]
    fn busy_disk_alone_gives_no_advice() {
        let pools = pool_loads(&sample(0.2, 0.2, 2.0), &pb::Snapshot::default());
        assert_eq!(pools[0].bottleneck, "disk");
        assert_eq!(pools[0].advice, "");
    }
}
