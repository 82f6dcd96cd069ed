//! Metrics pages: one of the supervisor and all daemons for `wkctl`, and the supervisor's part of `/metrics`.

use wk_ctl::event_format::state_name;

use crate::config::Config;
use crate::limits::ADMIN_CALL_TIMEOUT;
use crate::metrics::{Counters, merge};
use crate::observe::sampler::Sampler;
use crate::observe::snapshot::Snapshot;
use crate::process_table::pool_load::{Bottleneck, LoadSample, PoolLoad};
use crate::process_table::{InstanceView, State};

pub(super) async fn metrics_page(
    config: &Config,
    snapshot: &Snapshot,
    counters: &Counters,
    sampler: &Sampler,
) -> String {
    let scrapes = snapshot.instances.iter().filter(|v| v.pid != 0).map(|v| async {
        let (health_socket, _) = config.socket_paths(v.name, v.generation);
        let page =
            crate::engine::daemon_calls::fetch_metrics(wk_rpc::dial_lazy(health_socket), ADMIN_CALL_TIMEOUT).await;
        page.ok().map(|text| (v.name.to_string(), text))
    });
    let mut pages: Vec<(String, String)> =
        vec![("supervisor".into(), counters.render() + &pool_metrics(&snapshot.load.sample))];
    pages.extend(snapshot.instances.iter().map(|v| (v.name.to_string(), instance_metrics(v, sampler))));
    pages.extend(futures_util::future::join_all(scrapes).await.into_iter().flatten());
    merge(&pages)
}

/// Series for `/metrics`. They have no label `instance`, because Prometheus sets that one. No daemon has these
/// families, so the api can append them to its page.
pub(super) fn supervisor_metrics(snapshot: &Snapshot, counters: &Counters, sampler: &Sampler) -> String {
    let pages: Vec<String> = snapshot.instances.iter().map(|view| instance_metrics(view, sampler)).collect();
    let labels = snapshot.instances.iter().map(|view| wk_telemetry::daemon_labels(view.name.daemon, view.name.slot));
    let instances = wk_telemetry::merge_metrics(labels.zip(pages.iter().map(String::as_str)));
    // Leave out the families that every process has.
    let counters = counters.render() + &pool_metrics(&snapshot.load.sample);
    counters.split_inclusive('\n').filter(|line| line.contains("_supervisor_")).collect::<String>() + &instances
}

fn instance_metrics(view: &InstanceView, sampler: &Sampler) -> String {
    let usage = sampler.sample(view.pid, view.incarnation, view.state).usage;
    let backoff = format!("{:.3}", view.next_attempt.unwrap_or_default().as_secs_f64());
    let mut rows = vec![
        (
            "wk_supervisor_instance_ready",
            "gauge",
            "1 while the instance is ready.",
            u8::from(view.state == State::Ready).to_string(),
        ),
        (
            "wk_supervisor_instance_restarts",
            "gauge",
            "Crashes of the instance since its last reset.",
            view.restarts.to_string(),
        ),
        (
            "wk_supervisor_instance_crash_loop",
            "gauge",
            "1 while the instance is in a crash loop.",
            u8::from(view.crash_loop).to_string(),
        ),
        (
            "wk_supervisor_instance_fallback",
            "gauge",
            "1 while the instance runs its previous program, because the installed one has failed.",
            u8::from(view.fallback.is_some()).to_string(),
        ),
        (
            "wk_supervisor_backoff_seconds",
            "gauge",
            "Time until an instance that crashed is started again. Unit: s.",
            backoff,
        ),
    ];
    if view.pid != 0 {
        let seconds = format!("{}.{:03}", usage.cpu_ms / 1000, usage.cpu_ms % 1000);
        rows.extend([
            (
                "wk_supervisor_instance_cpu_seconds_total",
                "counter",
                "Processor time since its last start. Unit: s.",
                seconds,
            ),
            (
                "wk_supervisor_instance_resident_bytes",
                "gauge",
                "Resident memory. Unit: bytes.",
                usage.memory_bytes.to_string(),
            ),
            ("wk_supervisor_instance_open_fds", "gauge", "Open file descriptors.", usage.open_fds.to_string()),
        ]);
    }
    let mut page = String::new();
    for (name, kind, help, value) in rows {
        page += &format!("{}{name} {value}\n", metric_header(name, kind, help));
    }
    page += &metric_header(
        "wk_supervisor_instance_state",
        "gauge",
        "1 for the state that the instance is in (label state), 0 for all others.",
    );
    for state in (State::Down as i32..=State::Failed as i32).filter_map(|number| State::try_from(number).ok()) {
        page += &format!(
            "wk_supervisor_instance_state{{state=\"{}\"}} {}\n",
            state_name(state.into()),
            u8::from(state == view.state)
        );
    }
    page
}

fn pool_metrics(sample: &LoadSample) -> String {
    let shares = |name: &str, kind: &str, help: &str, share: fn(&PoolLoad) -> f64| {
        let mut text = metric_header(name, kind, help);
        for (pool, load) in &sample.pools {
            text += &format!("{name}{{daemon=\"{pool}\"}} {:.3}\n", share(load));
        }
        text
    };
    if sample.pools.is_empty() {
        return String::new();
    }
    let mut page = shares(
        "wk_supervisor_pool_busy_ratio",
        "gauge",
        "Share of the last second in which the workers of a pool (label daemon) ran or waited for a CPU.",
        |load| load.busy,
    );
    page +=
        &shares("wk_supervisor_pool_busiest_ratio", "gauge", "Busy share of the busiest worker of a pool.", |load| {
            load.busiest
        });
    page += &shares(
        "wk_supervisor_pool_cpu_wait_ratio",
        "gauge",
        "Part of the busy share in which the workers waited for a CPU, also because of a quota.",
        |load| load.cpu_wait,
    );
    page += &metric_header(
        "wk_supervisor_pool_bottleneck",
        "gauge",
        "1 for what limits a pool (label cause: pool, machine, disk, hot_channel), 0 for all others.",
    );
    for pool in sample.pools.keys() {
        for cause in [Bottleneck::Pool, Bottleneck::Machine, Bottleneck::Disk, Bottleneck::HotChannel] {
            page += &format!(
                "wk_supervisor_pool_bottleneck{{daemon=\"{pool}\",cause=\"{}\"}} {}\n",
                cause.name(),
                u8::from(cause == sample.bottleneck(*pool))
            );
        }
    }
    page
}

fn metric_header(name: &str, kind: &str, help: &str) -> String {
    format!("# HELP {name} {help}\n# TYPE {name} {kind}\n")
}
