//! Lists the problems that alerts report. The overview page shows them too. Does no I/O.

use serde::{Deserialize, Serialize};
use wk_proto::cluster::v1::NodesReply;
use wk_proto::supervisor::v1::Snapshot;
use wk_types::NodeId;

use crate::lang::{Lang, texts};
use crate::problems::issues::{Issue, collect_issues};
use crate::problems::key::ProblemKey;
use crate::problems::root_cause;
use crate::problems::root_cause::ProcessProblem;
use crate::problems::shard_outages::describe_blocker;
use crate::problems::state_cache::HealthSample;

texts! {
    alert_no_status = "Its cluster daemon does not answer. Run wkctl why cluster on that node.",
        "其 cluster 进程没有应答。请在该节点上运行 wkctl why cluster。";
    alert_start_waits(reason) = "It has not started yet: it {reason}", "该节点尚未完成启动：{reason}";
}

/// A problem that needs an operator. It contains no text that users have written.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Problem {
    /// Text of the [`ProblemKey`]. A stored problem can have a key that only another release knows.
    pub(super) key: String,
    /// Node that has the problem. 0: the problem belongs to the whole cluster, and whichever node serves tracks it.
    pub(super) node: u16,
    pub(super) title: String,
    /// Effect on clients, and the reason.
    pub(super) text: String,
    /// Path of its page.
    pub(super) href: String,
    /// When the problem began. 0: unknown; the time when it was first seen is used instead. Unit: ms since 1970.
    pub(super) since_ms: i64,
    /// Position in the list of all problems, the worst first.
    #[serde(skip)]
    pub(super) rank: usize,
}

/// Returns all problems that the serving node `local_node` knows. If the supervisor has given no status, that is the
/// only problem returned.
pub(super) fn collect_problems(
    t: Lang,
    local_node: NodeId,
    status: Option<&Snapshot>,
    nodes: Option<&NodesReply>,
    sample: &HealthSample,
) -> Vec<Problem> {
    let node = local_node.0;
    let Some(status) = status else {
        let title = t.status_unknown().to_owned();
        let text = t.status_unknown_text().to_owned();
        return vec![Problem {
            key: ProblemKey::Supervisor.to_string(),
            node,
            title,
            text,
            href: "/web/".to_owned(),
            ..Problem::default()
        }];
    };
    let process_problems = root_cause::all_failing(status).into_iter().map(|entry| {
        let ProcessProblem { title, text, href } = root_cause::describe(t, entry);
        let key = ProblemKey::Process(entry.name.clone()).to_string();
        Problem { key, node, title, text, href, ..Problem::default() }
    });
    let mut problems: Vec<Problem> = process_problems.collect();
    for issue in collect_issues(t, Some(status), sample, nodes) {
        let node = match issue.node {
            _ if issue.key.is_cluster_wide() => 0,
            0 => node,
            other => u16::try_from(other).unwrap_or(0),
        };
        let text = if issue.is_safe_to_send() { issue.text.clone() } else { String::new() };
        let key = issue.key.to_string();
        match problems.iter_mut().find(|entry| (entry.node, &entry.key) == (node, &key)) {
            Some(entry) if entry.text.contains(&text) => {}
            Some(entry) => entry.text = format!("{} {text}", entry.text),
            None => {
                let since_ms = backlog_start_ms(&issue.key, sample);
                let Issue { title, href, .. } = issue;
                problems.push(Problem { key, node, title, text, href, since_ms, ..Problem::default() });
            }
        }
    }
    for (rank, entry) in problems.iter_mut().enumerate() {
        entry.rank = rank;
    }
    problems
}

/// Returns when the oldest waiting event arrived, for problems with webhooks. The title contains the same time. Other
/// problems: 0.
fn backlog_start_ms(key: &ProblemKey, sample: &HealthSample) -> i64 {
    let ProblemKey::WebhookLag(name) = key else { return 0 };
    let webhook = sample.webhooks.iter().find(|webhook| webhook.name == *name);
    webhook.map_or(0, |webhook| sample.now_ms - webhook.lag_s * 1_000)
}

/// Returns the problem of a node that has lost the majority, or whose cluster has stopped for another reason: it cannot
/// store messages, and the other nodes may not know.
pub(super) fn quorum_loss(t: Lang, local_node: NodeId, reply: &NodesReply) -> Option<Problem> {
    let text = describe_blocker(t, reply);
    let title = t.nothing_is_stored().to_owned();
    if !reply.is_stopped() {
        return None;
    }
    Some(Problem {
        key: ProblemKey::NoQuorum.to_string(),
        node: local_node.0,
        title,
        text,
        href: "/web/".to_owned(),
        ..Problem::default()
    })
}

/// Returns the problem of a node whose cluster daemon does not answer. `wait_reason`: what its start waits for.
pub(super) fn no_status(t: Lang, local_node: NodeId, wait_reason: Option<String>) -> Problem {
    Problem {
        key: ProblemKey::NodeBlocked.to_string(),
        node: local_node.0,
        title: t.node_blocked(local_node),
        text: wait_reason.map_or_else(|| t.alert_no_status().to_owned(), |reason| t.alert_start_waits(reason)),
        href: "/web/".to_owned(),
        ..Problem::default()
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::node::v1::State;
    use wk_proto::reasons;
    use wk_proto::supervisor::v1::InstanceStatus;

    use super::*;

    const LOCAL_NODE: NodeId = NodeId(1);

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
    fn reports_fallback_of_a_ready_process() {
        let reason = reasons::fallback("0.6.0", reasons::fallback_failed_roll(reasons::exit_code(70)));
        let api = InstanceStatus {
            fallback: "0.6.0".into(),
            reason: reason.to_field(),
            ..instance("api@0", State::Ready, &reason)
        };
        let status = Snapshot { admitted: true, instances: vec![api], ..Snapshot::default() };
        let found = collect_problems(Lang::English, LOCAL_NODE, Some(&status), None, &HealthSample::default());
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].title, "The new program of api@0 has failed");
        assert!(found[0].text.contains("(0.6.0), because the installed one failed a roll: exit 70"), "{found:?}");
    }

    #[test]
    fn reports_stopped_worker_but_not_its_dependents() {
        let stopped = instance("worker.channel@0", State::Down, "stopped, last exit 0");
        let failed = instance("worker.push@0", State::Backoff, "signal 9; next try in 3.0 s");
        let dependent = instance("plugin-host@0", State::Degraded, "dependency not ready: worker.channel@0 is down");
        let status = Snapshot { admitted: true, instances: vec![dependent, failed, stopped], ..Snapshot::default() };
        let found = collect_problems(Lang::English, LOCAL_NODE, Some(&status), None, &HealthSample::default());
        let summary: Vec<_> =
            found.iter().map(|problem| (problem.key.as_str(), problem.title.as_str(), problem.text.as_str())).collect();
        assert_eq!(
            summary,
            [
                (
                    "process worker.channel@0",
                    "Messages are delayed: worker.channel@0 was stopped",
                    "Clients stay connected. Their messages are stored and acknowledged when the process is back."
                ),
                (
                    "process worker.push@0",
                    "Delivery is slow: worker.push@0 is not running",
                    "Clients stay connected and messages are stored. They are delivered when the process is back. \
                     signal 9; next try in 3.0 s"
                ),
            ]
        );
    }

    #[test]
    fn problem_key_is_the_same_on_every_reporting_node() {
        use wk_proto::cluster::v1::{NodeProblem, TroubleKind};
        let crashing = |node| NodeProblem {
            node,
            kind: TroubleKind::Process.into(),
            process: "gateway@0".into(),
            text: "gateway@0 keeps crashing".into(),
            reason: None,
        };
        let status = |local: Option<InstanceStatus>| Snapshot {
            admitted: true,
            instances: local.into_iter().collect(),
            ..Snapshot::default()
        };
        let keys = |local_node, status: &Snapshot| {
            let reply = NodesReply {
                node: local_node,
                serving_node: local_node,
                problems: vec![crashing(1)],
                ..NodesReply::default()
            };
            let found = collect_problems(
                Lang::English,
                NodeId(u16::try_from(local_node).unwrap()),
                Some(status),
                Some(&reply),
                &HealthSample::default(),
            );
            found.into_iter().map(|problem| (problem.node, problem.key)).collect::<Vec<_>>()
        };
        let looping = InstanceStatus { crash_loop: true, ..instance("gateway@0", State::Backoff, "signal 9") };
        let expected = vec![(1, "process gateway@0".to_owned())];
        assert_eq!((keys(1, &status(Some(looping))), keys(2, &status(None))), (expected.clone(), expected));
        let sample = HealthSample::default().with_token_auth_disabled();
        let problems_on =
            |local_node| collect_problems(Lang::English, NodeId(local_node), Some(&status(None)), None, &sample);
        assert_eq!((problems_on(1), problems_on(1)[0].node), (problems_on(2), 0), "all nodes have the same settings");
        let lost = NodesReply {
            no_majority: true,
            write_blocker: "nodes 2 and 3 are unreachable".into(),
            ..NodesReply::default()
        };
        assert_eq!(quorum_loss(Lang::English, LOCAL_NODE, &lost).unwrap().text, "nodes 2 and 3 are unreachable");
        assert_eq!(quorum_loss(Lang::English, LOCAL_NODE, &NodesReply::default()), None);
    }

    #[test]
    fn configuration_error_text_is_not_sent() {
        let status =
            Snapshot { admitted: true, config_refused: "webhook.httpAddr = \"secret\"".into(), ..Snapshot::default() };
        let found = collect_problems(Lang::English, LOCAL_NODE, Some(&status), None, &HealthSample::default());
        assert_eq!((found[0].title.as_str(), found[0].text.as_str()), ("The configuration file was refused", ""));
    }

    #[test]
    fn reports_plugin_error_and_webhook_lag_start() {
        let status = Snapshot { admitted: true, ..Snapshot::default() };
        let sample = HealthSample::default().with_failures(
            100_000_000,
            "crm",
            7_200,
            "wk.plugin.filter",
            "it ended with code 3",
        );
        let found = collect_problems(Lang::English, LOCAL_NODE, Some(&status), None, &sample);
        let summary: Vec<_> =
            found.iter().map(|problem| (problem.key.as_str(), problem.since_ms, problem.text.as_str())).collect();
        assert_eq!((summary[0].0, summary[0].1), ("webhook crm", 92_800_000));
        assert_eq!(summary[1], ("plugin wk.plugin.filter", 0, "it ended with code 3"));
    }

    #[test]
    fn recorded_webhook_backlog_reaches_the_alert() {
        let backlogs = wk_business::metrics::WebhookBacklogs::default();
        backlogs.set_lag("main", 70, None);
        backlogs.set_dead_letters("main", 2);
        backlogs.set_lag("idle", 0, None);
        let recorded: Vec<_> =
            backlogs.list().into_iter().map(|backlog| (backlog.name, backlog.lag_s, backlog.dead_letters)).collect();
        assert_eq!(recorded, [("idle".to_owned(), 0, 0), ("main".to_owned(), 70, 2)]);

        let status = Snapshot { admitted: true, ..Snapshot::default() };
        let sample = HealthSample { now_ms: 100_000, webhooks: backlogs.list(), ..HealthSample::default() };
        let found = collect_problems(Lang::English, LOCAL_NODE, Some(&status), None, &sample);
        let summary: Vec<_> = found.iter().map(|problem| (problem.key.as_str(), problem.since_ms)).collect();
        assert_eq!(summary, [("webhook main", 30_000), ("dead letters main", 0)]);
    }

    #[test]
    fn unresponsive_supervisor_is_the_only_problem() {
        assert_eq!(
            collect_problems(Lang::Chinese, LOCAL_NODE, None, None, &HealthSample::default())
                .iter()
                .map(|problem| problem.key.as_str())
                .collect::<Vec<_>>(),
            ["supervisor"]
        );
    }
}
