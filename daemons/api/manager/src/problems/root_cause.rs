//! Finds the process that causes a problem. Used by several pages and by alerts. Does no I/O.

use wk_proto::node::v1::State;
use wk_proto::reasons;
use wk_proto::supervisor::v1::{InstanceStatus, Snapshot};
use wk_types::{Daemon, InstanceName, Pool};

use crate::lang::Lang;
use crate::names::path;

/// Maximum normal start time. A process that takes longer counts as a problem. Unit: ms.
const STARTUP_MS_MAX: u64 = 3_000;
/// In a crash loop, a process ends at least every 12 s (`supervisor/src/limits.rs`). A process that has run
/// for longer than this counts as recovered. Unit: ms.
const STABLE_UPTIME_MS: u64 = 15_000;

/// A process problem that clients notice, in words.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessProblem {
    pub title: String,
    /// Effect on clients.
    pub text: String,
    /// URL of the process's page.
    pub href: String,
}

/// Returns the process problem with the greatest effect on clients. `None`: clients are not affected, or the node is
/// only starting.
pub fn worst_failing(status: &Snapshot) -> Option<&InstanceStatus> {
    let failing =
        status.instances.iter().filter(|instance| is_failing(instance)).min_by_key(|instance| impact_rank(instance))?;
    if status.admitted || !is_starting(failing) { Some(failing) } else { None }
}

/// Returns all processes whose problems affect clients, the worst first.
pub fn all_failing(status: &Snapshot) -> Vec<&InstanceStatus> {
    let mut failing: Vec<_> = status
        .instances
        .iter()
        .filter(|instance| is_failing(instance) && (status.admitted || !is_starting(instance)))
        .collect();
    failing.sort_by_key(|instance| impact_rank(instance));
    failing
}

/// Returns whether a process in this state works, at least in part.
pub(crate) fn is_working(state: State) -> bool {
    matches!(state, State::Ready | State::Degraded | State::Suspect)
}

/// Returns whether an operator has stopped the process, so that nothing starts it again.
pub(crate) fn is_stopped(instance: &InstanceStatus) -> bool {
    !instance.wanted && !instance.held && instance.state() == State::Down
}

/// Returns whether the process is degraded only because it has to work without another process.
pub(crate) fn is_missing_dependency(instance: &InstanceStatus) -> bool {
    instance.lacks_requirement()
}

/// Returns whether the process crashes again and again. The flag of the supervisor stays set until a minute has passed
/// without a crash. This function returns false earlier, when the process has run for a while.
pub(crate) fn is_crash_looping(instance: &InstanceStatus) -> bool {
    instance.crash_loop && !(instance.state() == State::Ready && instance.up_ms >= STABLE_UPTIME_MS)
}

/// Returns whether the process has a problem of its own. Waiting for another process does not count.
fn is_failing(instance: &InstanceStatus) -> bool {
    match instance.state() {
        _ if is_crash_looping(instance) => true,
        State::Ready | State::Done => false,
        // If this lasts, the supervisor replaces the process, unless it is held.
        State::Suspect => instance.held,
        // If it waits for another process, that one is reported.
        State::Waiting => instance.held,
        State::Degraded => !is_missing_dependency(instance),
        // If the process is supposed to run, its replacement starts at once.
        State::Draining | State::Stopping => !instance.wanted && !instance.removed,
        _ => !is_starting(instance) || instance.up_ms > STARTUP_MS_MAX,
    }
}

/// Returns whether the process is starting, and has not failed yet.
fn is_starting(instance: &InstanceStatus) -> bool {
    !is_crash_looping(instance)
        && matches!(instance.state(), State::Blocked | State::Waiting | State::Spawning | State::Starting)
}

/// Returns the position in the order of effect on clients. 0: the greatest effect.
fn impact_rank(instance: &InstanceStatus) -> usize {
    use Daemon::{Api, Cluster, Gateway, PluginHost, Worker};
    let ranking = [Gateway, Cluster, Worker(Pool::User), Worker(Pool::Channel), Worker(Pool::Push), Api, PluginHost];
    ranking.iter().position(|daemon| Some(*daemon) == daemon_of(instance)).unwrap_or(ranking.len())
}

fn daemon_of(instance: &InstanceStatus) -> Option<Daemon> {
    instance.name.parse::<InstanceName>().ok().map(|name| name.daemon)
}

/// Describes the problem: `Messages are delayed: worker.channel@0 is not running`.
pub fn describe(t: Lang, instance: &InstanceStatus) -> ProcessProblem {
    let is_refusing = instance.state() == State::Degraded;
    let reported_reason = t.reason_or(&instance.reason, &instance.why);
    let is_damaged = instance.reason.as_ref().is_some_and(|reason| reason.code == reasons::DAMAGED);
    let (effect, text) = match daemon_of(instance) {
        // Most requests still work then.
        Some(Daemon::Cluster) if is_refusing && is_damaged => (t.effect_damaged(), &*reported_reason),
        Some(Daemon::Cluster) if is_refusing => (t.effect_refusing(), &*reported_reason),
        Some(Daemon::Cluster) | None => (t.effect_cluster(), t.effect_cluster_text()),
        Some(Daemon::Gateway) => (t.effect_gateway(), t.effect_gateway_text()),
        Some(Daemon::Worker(Pool::User)) => (t.effect_user(), t.effect_user_text()),
        Some(Daemon::Worker(Pool::Channel)) => (t.effect_channel(), t.effect_channel_text()),
        Some(Daemon::Worker(Pool::Push)) => (t.effect_push(), t.effect_push_text()),
        Some(Daemon::Api) => (t.effect_api(), t.effect_api_text()),
        Some(Daemon::PluginHost) => (t.effect_plugins(), t.effect_plugins_text()),
    };
    let state_text = match instance.state() {
        _ if is_crash_looping(instance) => t.is_crash_looping(&instance.name),
        _ if is_stopped(instance) => t.was_stopped(&instance.name),
        State::Degraded => t.is_degraded(&instance.name),
        State::Suspect => t.is_not_responding(&instance.name),
        _ => t.is_not_running(&instance.name),
    };
    ProcessProblem {
        title: t.effect_and_cause(effect, state_text),
        text: text.into(),
        href: path(&["processes", &instance.name]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instance(name: &str, state: State, reason: &str) -> InstanceStatus {
        InstanceStatus {
            name: name.into(),
            state: state.into(),
            why: reason.into(),
            lacks_requirement: Some(state == State::Degraded),
            wanted: state != State::Down,
            ..Default::default()
        }
    }

    #[test]
    fn recovered_crash_loop_is_not_a_failure() {
        let looping = |state, up_ms| InstanceStatus { crash_loop: true, up_ms, ..instance("gateway@0", state, "") };
        assert!(is_failing(&looping(State::Ready, 3_000)));
        assert!(is_failing(&looping(State::Backoff, 0)));
        assert!(is_failing(&looping(State::Starting, 22_000)));
        assert!(!is_failing(&looping(State::Ready, 22_000)));
    }

    #[test]
    fn stopped_process_is_the_cause_not_its_dependent() {
        let dependent = instance("worker.push@0", State::Degraded, "dependency not ready: worker.channel@0 is down");
        let stopped = instance("worker.channel@0", State::Down, "stopped, last exit 0");
        let status = Snapshot { admitted: true, instances: vec![dependent, stopped], ..Snapshot::default() };
        let cause = worst_failing(&status).unwrap();
        assert_eq!(cause.name, "worker.channel@0");
        let problem = describe(Lang::English, cause);
        assert_eq!(problem.title, "Messages are delayed: worker.channel@0 was stopped");
        assert_eq!(problem.href, "/web/processes/worker.channel%400");
    }
}
