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

pub(super) fn pool_loads(sample: &LoadSample) -> Vec<pb::PoolLoad> {
    let mut pools = Vec::new();
    for (daemon, load) in &sample.pools {
        let reason = advice(sample, *daemon);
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
pub(super) fn explain_problem(sample: &LoadSample, component: &mut pb::Component) {
    let Some(problem) = &component.reason else { return };
    let cause = sample.pools.keys().filter_map(|pool| advice(sample, *pool)).reduce(reasons::both);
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
fn advice(sample: &LoadSample, pool: Daemon) -> Option<Reason> {
    let workers = sample.pools.get(&pool)?.workers;
    match sample.bottleneck(pool) {
        Bottleneck::None | Bottleneck::Disk => None,
        Bottleneck::Pool if workers >= SLOTS_MAX => Some(reasons::limit_largest_pool(pool.name())),
        Bottleneck::Pool => Some(reasons::limit_pool(pool.name(), workers + 1)),
        Bottleneck::Machine => Some(reasons::limit_machine(pool.name())),
        Bottleneck::HotChannel => Some(reasons::limit_hot_channel(pool.name())),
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
        let node = NodeLoad { idle_cpus, disk_busy: 1.0, ..NodeLoad::default() };
        LoadSample { pools: [(Daemon::Worker(Pool::Channel), load)].into(), node }
    }

    fn explained(sample: &LoadSample, problem: Reason) -> String {
        let mut component = pb::Component { why: problem.to_string(), reason: Some(problem), ..Default::default() };
        explain_problem(sample, &mut component);
        component.why
    }

    #[test]
    fn overload_names_a_command_only_if_the_pool_is_the_limit() {
        let cases = [
            (sample(0.9, 0.95, 2.0), "`wkctl scale worker.channel=3`"),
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
    fn only_problems_of_load_are_explained() {
        let saturated = sample(0.9, 0.95, 2.0);
        assert!(explained(&saturated, reasons::login_wave(7)).contains("wkctl scale"));
        assert!(explained(&saturated, reasons::delivery_backlog(12, "news")).contains("wkctl scale"));
        assert_eq!(explained(&saturated, reasons::no_descriptors()), reasons::no_descriptors().text);
    }

    #[test]
    fn busy_disk_alone_gives_no_advice() {
        let pools = pool_loads(&sample(0.2, 0.2, 2.0));
        assert_eq!(pools[0].bottleneck, "disk");
        assert_eq!(pools[0].advice, "");
    }
}
