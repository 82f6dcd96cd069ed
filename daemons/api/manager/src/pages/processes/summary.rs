//! Data of a process for the table: its state in a few words, and the resources that it uses.

use wk_proto::node::v1::State;
use wk_proto::supervisor::v1::{InstanceStatus, Snapshot};

use super::table::NodeProcesses;
use crate::lang::Lang;
use crate::pages::severity::Severity;
use crate::problems::root_cause;
use crate::problems::root_cause::is_working;

/// Describes the state of a process in a few words.
pub(super) fn state_label(t: Lang, instance: &InstanceStatus) -> (Severity, String) {
    let (severity, label) = match instance.state() {
        _ if instance.held => (Severity::Info, t.held().to_owned()),
        State::Ready => (Severity::Normal, t.ready().to_owned()),
        State::Starting | State::Spawning => (Severity::Info, t.starting().to_owned()),
        State::Waiting | State::Blocked if instance.waits_for.is_empty() => (Severity::Info, t.starting().to_owned()),
        State::Waiting | State::Blocked => (Severity::Info, t.waits_for(&instance.waits_for)),
        State::Degraded if root_cause::is_missing_dependency(instance) => (Severity::Info, t.degraded().to_owned()),
        State::Degraded => (Severity::Warning, t.degraded().to_owned()),
        State::Suspect => (Severity::Warning, t.unresponsive().to_owned()),
        State::Draining | State::Stopping => (Severity::Info, t.stopping().to_owned()),
        State::Stuck => (Severity::Critical, t.unresponsive().to_owned()),
        State::Backoff => (
            Severity::Critical,
            match instance.next_attempt_ms {
                Some(ms @ 1000..) => t.starts_in(t.duration(ms)),
                _ => t.starts_soon().to_owned(),
            },
        ),
        State::Failed => (Severity::Critical, t.state_failed().to_owned()),
        State::Done => (Severity::Info, t.stopped().to_owned()),
        State::Down | State::Exited | State::Unspecified => (Severity::Warning, t.stopped().to_owned()),
    };
    // A process in a crash loop counts as a problem even while it is starting.
    (if instance.crash_loop && severity != Severity::Normal { Severity::Critical } else { severity }, label)
}

/// Returns a failing process of another node, unless one of this node fails too.
pub(super) fn remote_failure<'a>(
    local: &NodeProcesses,
    others: &'a [NodeProcesses],
) -> Option<(&'a NodeProcesses, &'a InstanceStatus)> {
    if root_cause::worst_failing(&local.status).is_some() {
        return None;
    }
    others.iter().find_map(|node| Some((node, root_cause::worst_failing(&node.status)?)))
}

/// Returns the heading for the processes of all nodes, and the sentence below it.
pub(super) fn cluster_heading(t: Lang, local: &NodeProcesses, others: &[NodeProcesses]) -> (String, String) {
    if let Some((node, instance)) = remote_failure(local, others) {
        // The effect on clients is unknown here, because the shards of that node may have moved.
        return (t.remote_process_fails(&instance.name, node.id), t.select_process_help().to_owned());
    }
    if root_cause::worst_failing(&local.status).is_some() {
        let (title, lead) = heading(t, &local.status);
        return (if others.is_empty() { title } else { t.label_with_node(title, local.id) }, lead);
    }
    let mut all = Snapshot::clone(&local.status);
    all.instances.extend(others.iter().flat_map(|node| node.status.instances.clone()));
    let (title, lead) = heading(t, &all);
    match others.iter().find(|node| node.is_unreachable) {
        Some(node) => (t.node_unreachable(node.id), t.on_the_other_nodes(title)),
        None => (title, lead),
    }
}

/// Returns the severity of [`cluster_heading`].
pub(super) fn cluster_severity(local: &NodeProcesses, others: &[NodeProcesses]) -> Severity {
    others.iter().map(node_severity).fold(node_severity(local), Severity::max)
}

fn node_severity(node: &NodeProcesses) -> Severity {
    if node.is_unreachable || root_cause::worst_failing(&node.status).is_some() {
        return Severity::Critical;
    }
    let wanted = node.status.instances.iter().filter(|instance| instance.wanted);
    wanted.map(|instance| state_label(Lang::English, instance).0).max().unwrap_or(Severity::Warning)
}

/// Returns the heading and the sentence below it.
pub(crate) fn heading(t: Lang, status: &Snapshot) -> (String, String) {
    let wanted = || status.instances.iter().filter(|instance| instance.wanted);
    let total = wanted().count();
    let ready = wanted().filter(|instance| is_working(instance.state())).count();
    let is_running = |kind: &str| status.ops.iter().any(|op| op.kind == kind && op.state == "running");
    let is_stopping = matches!(status.overall.as_str(), "down" | "stopping");
    if !is_stopping && let Some(instance) = root_cause::worst_failing(status) {
        let problem = root_cause::describe(t, instance);
        return (problem.title, problem.text);
    }
    let title = match status.overall.as_str() {
        "down" => t.nothing_runs().to_owned(),
        "stopping" => t.stopping_node().to_owned(),
        "starting" => t.starting_node().to_owned(),
        _ if is_running("roll") => t.replacing().to_owned(),
        _ if is_running("scale") => t.scaling().to_owned(),
        _ if ready == total => t.all_ready(total),
        _ => t.some_ready(ready, total),
    };
    (title, t.select_process_help().to_owned())
}

/// Returns the process that most needs an explanation. In order of preference: the cause of a problem, the process with
/// the highest severity, the most recently restarted process, the first process.
pub(crate) fn most_relevant(status: &Snapshot) -> Option<&InstanceStatus> {
    // `max_by_key` returns the last of several equal items, so go through them in reverse.
    root_cause::worst_failing(status)
        .or_else(|| status.instances.iter().rev().max_by_key(|instance| relevance(instance)))
}

fn relevance(instance: &InstanceStatus) -> (Severity, u64) {
    let restarted = if instance.restarts > 0 { u64::MAX - instance.last_restart_ms_ago } else { 0 };
    (state_label(Lang::English, instance).0, restarted)
}

/// Formats a processor load in thousandths of a core: `11 %`.
pub(crate) fn format_cpu(permille: u64) -> String {
    if permille < 10 { format!("0.{permille} %") } else { format!("{} %", (permille + 5) / 10) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instance(name: &str, state: State, reason: &str) -> InstanceStatus {
        InstanceStatus {
            name: name.into(),
            state: state.into(),
            why: reason.into(),
            wanted: true,
            ..InstanceStatus::default()
        }
    }

    #[test]
    fn state_has_label_and_severity() {
        let t = Lang::English;
        let label_for = |process: &InstanceStatus| state_label(t, process);
        assert_eq!(label_for(&instance("api@0", State::Ready, "")), (Severity::Normal, "ready".into()));
        assert_eq!(
            label_for(&InstanceStatus { waits_for: "cluster@0".into(), ..instance("api@0", State::Waiting, "") }),
            (Severity::Info, "waiting for cluster@0".into())
        );
        let crashed = InstanceStatus { next_attempt_ms: Some(12_300), ..instance("api@0", State::Backoff, "") };
        assert_eq!(label_for(&crashed), (Severity::Critical, "starts in 12 s".into()));
        assert_eq!(label_for(&InstanceStatus { held: true, ..crashed }), (Severity::Info, "on hold".into()));
        assert_eq!(
            label_for(&InstanceStatus { crash_loop: true, ..instance("api@0", State::Starting, "") }).0,
            Severity::Critical
        );
    }

    #[test]
    fn heading_reports_client_impact() {
        let t = Lang::English;
        let mut status = Snapshot {
            overall: "ready".into(),
            admitted: true,
            instances: vec![instance("cluster@0", State::Ready, ""), instance("worker.push@0", State::Ready, "")],
            ..Snapshot::default()
        };
        assert_eq!(heading(t, &status).0, "2 of 2 processes are ready");
        assert_eq!(most_relevant(&status).unwrap().name, "cluster@0");
        status.instances[0].set_state(State::Degraded);
        assert_eq!(heading(t, &status).0, "Messages are refused: cluster@0 is degraded");
        status.instances[0].set_state(State::Ready);
        status.instances[1].restarts = 1;
        assert_eq!(most_relevant(&status).unwrap().name, "worker.push@0");
        status.instances[1].set_state(State::Backoff);
        let (title, lead) = heading(t, &status);
        assert_eq!(title, "Delivery is slow: worker.push@0 is not running");
        assert!(lead.contains("messages are stored"), "{lead}");
    }
}
