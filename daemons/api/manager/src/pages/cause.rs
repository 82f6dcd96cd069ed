//! Finds the process that causes a problem. Used by several pages and by alerts. Does no I/O.

use wk_proto::node::v1::State;
use wk_proto::supervisor::v1::{InstanceStatus, Snapshot};
use wk_types::{Daemon, InstanceName, Pool};

use super::lang::Lang;
use super::path;

/// Maximum normal start time. A process that takes longer counts as a problem. Unit: ms.
const START_MS: u64 = 3_000;
/// In a crash loop, a process ends at least every 12 s (`supervisor/src/limits.rs`). A process that has run for longer than this counts as recovered.
/// Unit: ms.
const STEADY_MS: u64 = 15_000;

/// A process problem that clients notice, in words.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trouble {
    pub title: String,
    /// Effect on clients.
    pub text: String,
    /// Address of the process's page.
    pub href: String,
}

/// Returns the process problem with the greatest effect on clients. `None`: clients are not affected, or the node is only starting.
pub fn of(status: &Snapshot) -> Option<&InstanceStatus> {
    let hurt = status.instances.iter().filter(|one| hurts(one)).min_by_key(|one| rank(one))?;
    (status.admitted || !begins(hurt)).then_some(hurt)
}

/// Returns all processes whose problems affect clients, the worst first.
pub fn all(status: &Snapshot) -> Vec<&InstanceStatus> {
    let mut hurt: Vec<_> = status.instances.iter().filter(|one| hurts(one) && (status.admitted || !begins(one))).collect();
    hurt.sort_by_key(|one| rank(one));
    hurt
}

/// Returns whether a process in this state works, at least in part.
pub(crate) fn works(state: State) -> bool {
    matches!(state, State::Ready | State::Degraded | State::Suspect)
}

/// Returns whether an operator has stopped the process, so that nothing starts it again.
pub(crate) fn is_stopped(one: &InstanceStatus) -> bool {
    !one.wanted && !one.held && one.state() == State::Down
}

/// Returns whether the problem is caused by another process, which this process is waiting for or has to work without.
pub fn waits(one: &InstanceStatus) -> bool {
    one.why.starts_with("waits for ") || one.why.starts_with("what it needs is away")
}

/// Returns whether the process crashes again and again. The flag of the supervisor stays set until a minute has passed without a crash. This function
/// returns false earlier, when the process has run for a while.
pub(crate) fn is_looping(one: &InstanceStatus) -> bool {
    one.crash_loop && !(one.state() == State::Ready && one.up_ms >= STEADY_MS)
}

/// Returns whether the process has a problem of its own. Waiting for another process does not count.
fn hurts(one: &InstanceStatus) -> bool {
    match one.state() {
        _ if is_looping(one) => true,
        State::Ready | State::Done => false,
        // If this lasts, the supervisor replaces the process, unless it is held.
        State::Suspect => one.held,
        // If it waits for another process, that one is reported.
        State::Degraded | State::Waiting => !waits(one),
        // If the process is supposed to run, its replacement starts at once.
        State::Draining | State::Stopping => !one.wanted,
        _ => !begins(one) || one.up_ms > START_MS,
    }
}

/// Returns whether the process is starting, and has not failed yet.
fn begins(one: &InstanceStatus) -> bool {
    !is_looping(one) && matches!(one.state(), State::Blocked | State::Waiting | State::Spawning | State::Starting)
}

/// Returns the position in the order of effect on clients. 0: the greatest effect.
fn rank(one: &InstanceStatus) -> usize {
    use Daemon::{Api, Cluster, Gateway, PluginHost, Worker};
    let order = [Gateway, Cluster, Worker(Pool::User), Worker(Pool::Channel), Worker(Pool::Push), Api, PluginHost];
    order.iter().position(|daemon| Some(*daemon) == daemon_of(one)).unwrap_or(order.len())
}

fn daemon_of(one: &InstanceStatus) -> Option<Daemon> {
    one.name.parse::<InstanceName>().ok().map(|name| name.daemon)
}

/// Describes the problem: `Messages wait: worker.channel@0 does not run`.
pub fn told(t: Lang, one: &InstanceStatus) -> Trouble {
    let (refuses, own) = (one.state() == State::Degraded, t.quoted(&one.why));
    let (effect, text) = match daemon_of(one) {
        Some(Daemon::Cluster) if refuses => (t.effect_refusing(), &*own),
        Some(Daemon::Cluster) | None => (t.effect_cluster(), t.effect_cluster_text()),
        Some(Daemon::Gateway) => (t.effect_gateway(), t.effect_gateway_text()),
        Some(Daemon::Worker(Pool::User)) => (t.effect_user(), t.effect_user_text()),
        Some(Daemon::Worker(Pool::Channel)) => (t.effect_channel(), t.effect_channel_text()),
        Some(Daemon::Worker(Pool::Push)) => (t.effect_push(), t.effect_push_text()),
        Some(Daemon::Api) => (t.effect_api(), t.effect_api_text()),
        Some(Daemon::PluginHost) => (t.effect_plugins(), t.effect_plugins_text()),
    };
    let who = match one.state() {
        _ if is_looping(one) => t.crashes_again_and_again(&one.name),
        _ if is_stopped(one) => t.was_stopped(&one.name),
        State::Degraded => t.works_in_part(&one.name),
        State::Suspect => t.does_not_answer(&one.name),
        _ => t.does_not_work(&one.name),
    };
    Trouble { title: t.hurts(effect, who), text: text.into(), href: path(&["processes", &one.name]) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one(name: &str, state: State, why: &str) -> InstanceStatus {
        InstanceStatus { name: name.into(), state: state.into(), why: why.into(), wanted: state != State::Down, ..Default::default() }
    }

    #[test]
    fn a_process_that_works_again_hurts_nobody() {
        let looping = |state, up_ms| InstanceStatus { crash_loop: true, up_ms, ..one("gateway@0", state, "") };
        assert!(hurts(&looping(State::Ready, 3_000)) && hurts(&looping(State::Backoff, 0)) && hurts(&looping(State::Starting, 22_000)));
        assert!(!hurts(&looping(State::Ready, 22_000)));
    }

    #[test]
    fn what_was_stopped_is_the_cause_and_what_waits_for_it_is_none() {
        let victim = one("worker.push@0", State::Degraded, "what it needs is away: worker.channel@0 is down");
        let stopped = one("worker.channel@0", State::Down, "not wanted, last exit 0");
        let status = Snapshot { admitted: true, instances: vec![victim, stopped], ..Snapshot::default() };
        let cause = of(&status).unwrap();
        assert_eq!(cause.name, "worker.channel@0");
        let told = told(Lang::English, cause);
        assert_eq!(told.title, "Messages wait: worker.channel@0 does not run, because it was stopped");
        assert_eq!(told.href, "/web/processes/worker.channel%400");
    }
}
