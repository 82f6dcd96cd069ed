//! Lists the problems that alerts report. They are the ones that the overview page shows in its heading and under "Needs you". Does no I/O.

use serde::{Deserialize, Serialize};
use wk_proto::cluster::v1::NodesReply;
use wk_proto::supervisor::v1::Snapshot;
use wk_types::NodeId;

use crate::pages::cause::{self, Trouble};
use crate::pages::lang::Lang;
use crate::pages::overview::needs::{Need, key_of_process, needs};
use crate::pages::overview::seen::Sample;

/// A problem that needs an operator. It contains no text that users have written.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Problem {
    /// Identifies the problem. It stays the same while the texts change.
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

/// Returns all problems that the serving node `us` knows. If the supervisor has given no status, that is the only problem returned.
pub(super) fn found(t: Lang, us: NodeId, status: Option<&Snapshot>, nodes: Option<&NodesReply>, sample: &Sample) -> Vec<Problem> {
    let node = us.0;
    let Some(status) = status else {
        let (title, text) = (t.supervisor_silent().to_owned(), t.supervisor_silent_text().to_owned());
        return vec![Problem { key: "supervisor".to_owned(), node, title, text, href: "/web/".to_owned(), ..Problem::default() }];
    };
    let hurt = cause::all(status).into_iter().map(|one| {
        let Trouble { title, text, href } = cause::told(t, one);
        Problem { key: key_of_process(&one.name), node, title, text, href, ..Problem::default() }
    });
    let mut found: Vec<Problem> = hurt.collect();
    for need in needs(t, Some(status), sample, nodes) {
        let node = match need.node {
            _ if is_of_all(&need.key) => 0,
            0 => node,
            other => u16::try_from(other).unwrap_or(0),
        };
        let text = if need.is_ours() { need.text.clone() } else { String::new() };
        match found.iter_mut().find(|one| (one.node, &one.key) == (node, &need.key)) {
            Some(one) if one.text.contains(&text) => {}
            Some(one) => one.text = format!("{} {text}", one.text),
            None => {
                let Need { key, title, href, .. } = need;
                found.push(Problem { key, node, title, text, href, ..Problem::default() });
            }
        }
    }
    for (rank, one) in found.iter_mut().enumerate() {
        (one.rank, one.since_ms) = (rank, since(&one.key, sample));
    }
    found
}

/// Returns when the oldest waiting event arrived, for problems with webhooks. The title contains the same time. Other problems: 0.
fn since(key: &str, sample: &Sample) -> i64 {
    let of = |name| sample.webhooks.iter().find(|hook| hook.name == name);
    key.strip_prefix("webhook ").and_then(of).map_or(0, |hook| sample.now_ms - hook.lag_s * 1_000)
}

/// Returns whether the problem belongs to the whole cluster. Then the next serving node finds it too.
pub(super) fn is_of_all(key: &str) -> bool {
    matches!(key, "backup" | "logins" | "hook" | "datasource")
        || ["webhook ", "dead letters ", "plugin "].iter().any(|what| key.starts_with(what))
}

/// Returns the problem of a node that has lost the majority: it cannot store messages, and the other nodes may not know.
pub(super) fn without_majority(t: Lang, us: NodeId, reply: &NodesReply) -> Option<Problem> {
    let text = t.quoted(&reply.nothing_stored);
    let title = t.nothing_is_stored().to_owned();
    reply.no_majority.then(|| Problem {
        key: "majority".to_owned(),
        node: us.0,
        title,
        text,
        href: "/web/".to_owned(),
        ..Problem::default()
    })
}

#[cfg(test)]
mod tests {
    use wk_proto::node::v1::State;
    use wk_proto::supervisor::v1::InstanceStatus;

    use super::*;

    const US: NodeId = NodeId(1);

    fn one(name: &str, state: State, why: &str) -> InstanceStatus {
        InstanceStatus { name: name.into(), state: state.into(), why: why.into(), wanted: state != State::Down, ..Default::default() }
    }

    #[test]
    fn a_stopped_worker_is_told_with_what_clients_notice_and_its_victims_are_not() {
        let stopped = one("worker.channel@0", State::Down, "not wanted, last exit 0");
        let failed = one("worker.push@0", State::Backoff, "signal 9; next try in 3.0 s");
        let victim = one("plugin-host@0", State::Degraded, "what it needs is away: worker.channel@0 is down");
        let status = Snapshot { admitted: true, instances: vec![victim, failed, stopped], ..Snapshot::default() };
        let found = found(Lang::English, US, Some(&status), None, &Sample::default());
        let told: Vec<_> = found.iter().map(|one| (one.key.as_str(), one.title.as_str(), one.text.as_str())).collect();
        assert_eq!(
            told,
            [
                (
                    "process worker.channel@0",
                    "Messages wait: worker.channel@0 does not run, because it was stopped",
                    "Clients stay connected. What they send is stored and answered when it is back."
                ),
                (
                    "process worker.push@0",
                    "Delivery is slow: worker.push@0 does not run",
                    "Clients stay connected and messages are stored. They reach devices when it is back. signal 9; next try in 3.0 s"
                ),
            ]
        );
    }

    #[test]
    fn a_trouble_of_another_node_is_its_own_and_the_same_whichever_node_tells() {
        use wk_proto::cluster::v1::{Trouble, TroubleKind};
        let crashing = |node| Trouble { node, kind: TroubleKind::Process.into(), text: "gateway@0 keeps crashing".into() };
        let status = |own: Option<InstanceStatus>| Snapshot { admitted: true, instances: own.into_iter().collect(), ..Snapshot::default() };
        let keys = |us, status: &Snapshot| {
            let reply = NodesReply { node: us, home: us, troubles: vec![crashing(1)], ..NodesReply::default() };
            let found = found(Lang::English, NodeId(u16::try_from(us).unwrap()), Some(status), Some(&reply), &Sample::default());
            found.into_iter().map(|one| (one.node, one.key)).collect::<Vec<_>>()
        };
        let looping = InstanceStatus { crash_loop: true, ..one("gateway@0", State::Backoff, "signal 9") };
        let same = vec![(1, "process gateway@0".to_owned())];
        assert_eq!((keys(1, &status(Some(looping))), keys(2, &status(None))), (same.clone(), same));
        let open = Sample::default().with_open_logins();
        let shared = |us| found(Lang::English, NodeId(us), Some(&status(None)), None, &open);
        assert_eq!((shared(1), shared(1)[0].node), (shared(2), 0), "all nodes have the same settings");
        let lost = NodesReply { no_majority: true, nothing_stored: "nodes 2 and 3 are away".into(), ..NodesReply::default() };
        assert_eq!(without_majority(Lang::English, US, &lost).unwrap().text, "nodes 2 and 3 are away");
        assert_eq!(without_majority(Lang::English, US, &NodesReply::default()), None);
    }

    #[test]
    fn what_a_line_of_the_configuration_says_stays_here() {
        let status = Snapshot { admitted: true, config_refused: "webhook.httpAddr = \"secret\"".into(), ..Snapshot::default() };
        let found = found(Lang::English, US, Some(&status), None, &Sample::default());
        assert_eq!((found[0].title.as_str(), found[0].text.as_str()), ("The configuration file is refused", ""));
    }

    #[test]
    fn a_plugin_is_told_with_its_reason_and_events_with_the_time_for_which_they_wait() {
        let status = Snapshot { admitted: true, ..Snapshot::default() };
        let sample = Sample::default().with_troubles(100_000_000, "crm", 7_200, "wk.plugin.filter", "it ended with code 3");
        let found = found(Lang::English, US, Some(&status), None, &sample);
        let told: Vec<_> = found.iter().map(|one| (one.key.as_str(), one.since_ms, one.text.as_str())).collect();
        assert_eq!((told[0].0, told[0].1), ("webhook crm", 92_800_000));
        assert_eq!(told[1], ("plugin wk.plugin.filter", 0, "it ended with code 3"));
    }

    #[test]
    fn a_silent_supervisor_is_told_alone() {
        assert_eq!(
            found(Lang::Chinese, US, None, None, &Sample::default()).iter().map(|one| one.key.as_str()).collect::<Vec<_>>(),
            ["supervisor"]
        );
    }
}
