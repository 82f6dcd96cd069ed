//! The sentence at the top of the overview: whether clients are affected by a problem. It is derived from the state of
//! the processes. Does no I/O.

use wk_proto::cluster::v1::NodesReply;
use wk_proto::supervisor::v1::Snapshot;

use crate::lang::Lang;
use crate::names::path;
use crate::pages::severity::Severity;
use crate::problems::problem_list::supervisor_advice;
use crate::problems::{node_problems, root_cause};

/// The heading, the effect on clients, and the URL of the cause.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Heading {
    pub(super) severity: Severity,
    pub(super) title: String,
    pub(super) text: String,
    pub(super) cause_href: Option<String>,
    /// No client has ever used this node.
    pub(super) is_first_use: bool,
}

/// Events of the last hour, and whether the node was ever used.
#[derive(Debug, Clone, Default)]
pub(super) struct LastHourStats<'a> {
    /// Names of the processes that were replaced or came back, one entry for each time.
    pub(super) restarts: Vec<&'a str>,
    /// Connections that this node closed although their clients wanted to keep them.
    pub(super) dropped_conns: u64,
    /// Messages whose senders got a timeout.
    pub(super) timed_out_sends: u64,
    /// No client has ever connected or sent anything.
    pub(super) never_had_clients: bool,
    /// The effect of these restarts on clients is unknown, because another node was serving at that time.
    pub(super) impact_unknown: bool,
    /// A process that came back so recently that the counters above do not yet include the effect on clients.
    pub(super) just_restarted: Option<&'a str>,
}

/// Creates the heading.
pub(super) fn build_heading(
    t: Lang,
    status: Option<&Snapshot>,
    last_hour: &LastHourStats<'_>,
    nodes: Option<&NodesReply>,
) -> Heading {
    let Some(status) = status else {
        return Heading {
            severity: Severity::Critical,
            ..plain_heading(t.status_unknown(), &supervisor_advice(t, nodes))
        };
    };
    if status.overall == "stopping" {
        return info_heading(t.node_is_stopping(), t.stopping_text());
    }
    if let Some(instance) = root_cause::worst_failing(status) {
        let root_cause::ProcessProblem { title, text, href } = root_cause::describe(t, instance);
        return Heading { severity: Severity::Critical, title, text, cause_href: Some(href), is_first_use: false };
    }
    if !status.admitted {
        return info_heading(t.node_is_starting(), t.starting_text());
    }
    if let Some(problem) = nodes
        .and_then(|nodes| node_problems::list_problems(t, nodes).into_iter().min_by_key(|problem| !problem.is_urgent))
    {
        return Heading {
            severity: Severity::of_problem(problem.is_urgent),
            title: problem.title,
            text: problem.text,
            cause_href: Some(path(&["cluster"])),
            is_first_use: false,
        };
    }
    if last_hour.never_had_clients {
        return Heading { is_first_use: true, ..plain_heading(t.no_clients_yet(), t.no_clients_yet_text()) };
    }
    if let Some(name) = last_hour.just_restarted {
        return info_heading(t.running_again(), &t.impact_pending(name));
    }
    if last_hour.dropped_conns > 0 {
        return info_heading(t.running_again(), &t.clients_dropped(t.count(last_hour.dropped_conns)));
    }
    if last_hour.timed_out_sends > 0 {
        return info_heading(t.running_again(), &t.sends_timed_out(t.count(last_hour.timed_out_sends)));
    }
    let text = match last_hour.restarts.as_slice() {
        [] => t.never_restarted().to_owned(),
        restarts if last_hour.impact_unknown => t.restarted_impact_unknown(restarts.len()),
        [name] => t.restarted_once(name),
        restarts => t.restarted_often(restarts.len()),
    };
    match nodes.map_or(1, |nodes| nodes.nodes.len()) {
        0 | 1 => plain_heading(&t.all_healthy(status.instances.len()), &text),
        count => plain_heading(&t.all_healthy_cluster(count), &text),
    }
}

fn plain_heading(title: &str, text: &str) -> Heading {
    Heading { title: title.into(), text: text.into(), ..Heading::default() }
}

fn info_heading(title: &str, text: &str) -> Heading {
    Heading { severity: Severity::Info, ..plain_heading(title, text) }
}

#[cfg(test)]
mod tests {
    use wk_proto::node::v1::State;
    use wk_proto::supervisor::v1::InstanceStatus;

    use super::*;

    const EN: Lang = Lang::English;

    fn snapshot(changes: &[(&str, State, &str)]) -> Snapshot {
        let names = ["cluster@0", "gateway@0", "worker.push@0", "plugin-host@0"];
        let instance = |name: &&str| {
            let (_, state, reason) =
                changes.iter().find(|(changed, ..)| changed == name).unwrap_or(&("", State::Ready, ""));
            InstanceStatus {
                name: (*name).into(),
                state: (*state).into(),
                why: (*reason).into(),
                lacks_requirement: Some(*name == "plugin-host@0" && *state == State::Degraded),
                wanted: true,
                ..Default::default()
            }
        };
        Snapshot {
            overall: "ready".into(),
            admitted: true,
            instances: names.iter().map(instance).collect(),
            ..Default::default()
        }
    }

    fn title(status: &Snapshot) -> String {
        build_heading(EN, Some(status), &LastHourStats::default(), None).title
    }

    #[test]
    fn healthy_heading_summarizes_the_last_hour() {
        let heading_for = |last_hour: &LastHourStats<'_>| build_heading(EN, Some(&snapshot(&[])), last_hour, None);
        let healthy = heading_for(&LastHourStats::default());
        assert_eq!(
            (healthy.title.as_str(), healthy.cause_href),
            ("All clients are served: all 4 processes are ready", None)
        );
        let once = heading_for(&LastHourStats { restarts: vec!["api@0"], ..LastHourStats::default() });
        assert_eq!(once.text, "api@0 was restarted in the last hour, and no client was disconnected.");
        let dropped = heading_for(&LastHourStats {
            restarts: vec!["gateway@0"],
            dropped_conns: 1200,
            ..LastHourStats::default()
        });
        assert!(dropped.title.ends_with("running again"), "{dropped:?}");
        assert!(dropped.text.contains("1,200 connections"), "{dropped:?}");
        let timed_out =
            heading_for(&LastHourStats { restarts: vec!["cluster@0"], timed_out_sends: 3, ..LastHourStats::default() });
        assert!(timed_out.text.starts_with("3 messages"), "{timed_out:?}");
        assert!(heading_for(&LastHourStats { never_had_clients: true, ..LastHourStats::default() }).is_first_use);
        let recent = heading_for(&LastHourStats {
            restarts: vec!["gateway@0"; 2],
            dropped_conns: 64,
            just_restarted: Some("gateway@0"),
            ..LastHourStats::default()
        });
        assert!(recent.text.contains("measuring"), "{recent:?}");
        assert!(!recent.text.contains("64"), "{recent:?}");
    }

    #[test]
    fn heading_names_the_failure_with_most_impact() {
        let dependency_down = "dependency not ready: worker.push@0 is backoff";
        let push = snapshot(&[
            ("worker.push@0", State::Backoff, "signal 9"),
            ("plugin-host@0", State::Degraded, dependency_down),
        ]);
        assert_eq!(title(&push), "Delivery is slow: worker.push@0 is not running");
        let both = snapshot(&[("worker.push@0", State::Backoff, "signal 9"), ("gateway@0", State::Failed, "exit 78")]);
        assert_eq!(title(&both), "Clients are not connected: gateway@0 is not running");
        let full = build_heading(
            EN,
            Some(&snapshot(&[("cluster@0", State::Degraded, "the disk is full")])),
            &LastHourStats::default(),
            None,
        );
        assert_eq!(
            (full.title.as_str(), full.text.as_str()),
            ("Messages are refused: cluster@0 is degraded", "the disk is full")
        );
        assert_eq!(full.cause_href.as_deref(), Some("/web/processes/cluster%400"));
        assert!(
            build_heading(EN, None, &LastHourStats::default(), None).title.contains("supervisor is not responding")
        );
    }

    #[test]
    fn local_failure_outranks_unreachable_node() {
        use wk_proto::cluster::v1::{NodeProblem, NodeState, TroubleKind};
        let node_down = NodeProblem {
            node: 3,
            kind: TroubleKind::Away.into(),
            text: "is unreachable".into(),
            ..NodeProblem::default()
        };
        let three_nodes =
            NodesReply { node: 1, serving_node: 1, nodes: vec![NodeState::default(); 3], ..NodesReply::default() };
        let with_node_down = NodesReply { problems: vec![node_down], ..three_nodes.clone() };
        let heading_for =
            |status: &Snapshot, nodes| build_heading(EN, Some(status), &LastHourStats::default(), Some(nodes));
        assert_eq!(heading_for(&snapshot(&[]), &three_nodes).title, "All clients are served by 3 nodes");
        let degraded = heading_for(&snapshot(&[]), &with_node_down);
        assert_eq!(
            (degraded.title.as_str(), degraded.cause_href.as_deref()),
            ("Node 3 is unreachable", Some("/web/cluster"))
        );
        assert!(
            heading_for(&snapshot(&[("gateway@0", State::Failed, "exit 78")]), &with_node_down)
                .title
                .contains("gateway@0")
        );
        let last_hour =
            LastHourStats { restarts: vec!["gateway@0"; 7], impact_unknown: true, ..LastHourStats::default() };
        let text = build_heading(EN, Some(&snapshot(&[])), &last_hour, Some(&three_nodes)).text;
        assert!(text.contains("7 restarts"), "{text}");
        assert!(text.contains("is unknown"), "{text}");
    }

    #[test]
    fn startup_is_no_problem_until_it_fails() {
        let mut starting = snapshot(&[
            ("gateway@0", State::Waiting, "waits for cluster@0"),
            ("cluster@0", State::Starting, "no answer yet"),
        ]);
        starting.admitted = false;
        assert_eq!(title(&starting), "The node is starting");
        starting.instances[0].crash_loop = true;
        assert_eq!(title(&starting), "Messages are delayed: cluster@0 keeps crashing");
    }
}
