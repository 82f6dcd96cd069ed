//! The sentence at the top of the overview: whether clients are affected by a problem. It is derived from the state of the processes. Does no I/O.

use wk_proto::cluster::v1::NodesReply;
use wk_proto::supervisor::v1::Snapshot;

use crate::pages::lang::Lang;
use crate::pages::{cause, nodes, path};

/// The heading, the effect on clients, and the address of the cause.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Heading {
    pub(super) title: String,
    pub(super) text: String,
    pub(super) cause: Option<String>,
    /// No client has ever used this node.
    pub(super) first: bool,
}

/// Events of the last hour, and whether the node was ever used.
#[derive(Debug, Clone, Default)]
pub(super) struct Hour<'a> {
    /// Names of the processes that were replaced or came back, one entry for each time.
    pub(super) restarts: Vec<&'a str>,
    /// Connections that this node closed although their clients wanted to keep them.
    pub(super) dropped: u64,
    /// Messages whose senders got a timeout.
    pub(super) late: u64,
    /// No client has ever connected or sent anything.
    pub(super) unused: bool,
    /// The effect of these restarts on clients is unknown, because another node was serving at that time.
    pub(super) uncounted: bool,
    /// A process that came back so recently that the counters above do not yet include the effect on clients.
    pub(super) counting: Option<&'a str>,
}

/// Creates the heading.
pub(super) fn heading(t: Lang, status: Option<&Snapshot>, hour: &Hour<'_>, nodes: Option<&NodesReply>) -> Heading {
    let plain = |title: &str, text: &str| Heading { title: title.into(), text: text.into(), ..Heading::default() };
    let Some(status) = status else { return plain(t.supervisor_silent(), t.supervisor_silent_text()) };
    if status.overall == "stopping" {
        return plain(t.node_is_stopping(), t.stopping_text());
    }
    if let Some(one) = cause::of(status) {
        let cause::Trouble { title, text, href } = cause::told(t, one);
        return Heading { title, text, cause: Some(href), first: false };
    }
    if !status.admitted {
        return plain(t.node_is_starting(), t.starting_text());
    }
    if let Some(ill) = nodes.and_then(|nodes| nodes::ills(t, nodes).into_iter().find(|ill| ill.now)) {
        return Heading { title: ill.title, text: ill.text, cause: Some(path(&["cluster"])), first: false };
    }
    if hour.unused {
        return Heading { first: true, ..plain(t.nobody_yet(), t.nobody_yet_text()) };
    }
    if let Some(name) = hour.counting {
        return plain(t.running_again(), &t.still_counts(name));
    }
    if hour.dropped > 0 {
        return plain(t.running_again(), &t.clients_dropped(t.count(hour.dropped)));
    }
    if hour.late > 0 {
        return plain(t.running_again(), &t.sends_late(t.count(hour.late)));
    }
    let text = match hour.restarts.as_slice() {
        [] => t.never_restarted().to_owned(),
        more if hour.uncounted => t.restarted_uncounted(more.len()),
        [name] => t.restarted_once(name),
        more => t.restarted_often(more.len()),
    };
    match nodes.map_or(1, |nodes| nodes.nodes.len()) {
        0 | 1 => plain(&t.nobody_is_hurt(status.instances.len()), &text),
        count => plain(&t.nobody_is_hurt_on(count), &text),
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::node::v1::State;
    use wk_proto::supervisor::v1::InstanceStatus;

    use super::*;

    const T: Lang = Lang::English;

    fn node(changes: &[(&str, State, &str)]) -> Snapshot {
        let names = ["cluster@0", "gateway@0", "worker.push@0", "plugin-host@0"];
        let instance = |name: &&str| {
            let (_, state, why) = changes.iter().find(|(changed, ..)| changed == name).unwrap_or(&("", State::Ready, ""));
            InstanceStatus { name: (*name).into(), state: (*state).into(), why: (*why).into(), wanted: true, ..Default::default() }
        };
        Snapshot { overall: "ready".into(), admitted: true, instances: names.iter().map(instance).collect(), ..Default::default() }
    }

    fn title(node: &Snapshot) -> String {
        heading(T, Some(node), &Hour::default(), None).title
    }

    #[test]
    fn good_is_quiet() {
        let said = |hour: &Hour<'_>| heading(T, Some(&node(&[])), hour, None);
        let well = said(&Hour::default());
        assert_eq!((well.title.as_str(), well.cause), ("All clients are served: all 4 processes are ready", None));
        let once = said(&Hour { restarts: vec!["api@0"], ..Hour::default() });
        assert_eq!(once.text, "api@0 was restarted in the last hour, and no client noticed.");
        let dropped = said(&Hour { restarts: vec!["gateway@0"], dropped: 1200, ..Hour::default() });
        assert!(dropped.title.ends_with("running again") && dropped.text.contains("1,200 connections"), "{dropped:?}");
        let late = said(&Hour { restarts: vec!["cluster@0"], late: 3, ..Hour::default() });
        assert!(late.text.starts_with("3 messages"), "{late:?}");
        assert!(said(&Hour { unused: true, ..Hour::default() }).first);
        let counting = said(&Hour { restarts: vec!["gateway@0"; 2], dropped: 64, counting: Some("gateway@0"), ..Hour::default() });
        assert!(counting.text.contains("counting") && !counting.text.contains("64"), "{counting:?}");
    }

    #[test]
    fn trouble_names_what_clients_notice_first() {
        let away = "what it needs is away: worker.push@0 is backoff";
        let push = node(&[("worker.push@0", State::Backoff, "signal 9"), ("plugin-host@0", State::Degraded, away)]);
        assert_eq!(title(&push), "Delivery is slow: worker.push@0 does not run");
        let both = node(&[("worker.push@0", State::Backoff, "signal 9"), ("gateway@0", State::Failed, "exit 78")]);
        assert_eq!(title(&both), "Clients are not connected: gateway@0 does not run");
        let full = heading(T, Some(&node(&[("cluster@0", State::Degraded, "the disk is full")])), &Hour::default(), None);
        assert_eq!((full.title.as_str(), full.text.as_str()), ("Messages are refused: cluster@0 works in part only", "the disk is full"));
        assert_eq!(full.cause.as_deref(), Some("/web/processes/cluster%400"));
        assert!(heading(T, None, &Hour::default(), None).title.contains("supervisor does not answer"));
    }

    #[test]
    fn a_lost_node_is_the_heading_and_a_process_of_this_one_comes_first() {
        use wk_proto::cluster::v1::{NodeState, Trouble, TroubleKind};
        let lost = Trouble { node: 3, kind: TroubleKind::Away.into(), text: "is away".into() };
        let three = NodesReply { node: 1, home: 1, nodes: vec![NodeState::default(); 3], ..NodesReply::default() };
        let one_lost = NodesReply { troubles: vec![lost], ..three.clone() };
        let said = |status: &Snapshot, nodes| heading(T, Some(status), &Hour::default(), Some(nodes));
        assert_eq!(said(&node(&[]), &three).title, "All clients are served by 3 nodes");
        let away = said(&node(&[]), &one_lost);
        assert_eq!((away.title.as_str(), away.cause.as_deref()), ("Node 3 is away", Some("/web/cluster")));
        assert!(said(&node(&[("gateway@0", State::Failed, "exit 78")]), &one_lost).title.contains("gateway@0"));
        let hour = Hour { restarts: vec!["gateway@0"; 7], uncounted: true, ..Hour::default() };
        let text = heading(T, Some(&node(&[])), &hour, Some(&three)).text;
        assert!(text.contains("7 restarts") && text.contains("not known"), "{text}");
    }

    #[test]
    fn a_start_is_no_trouble_until_it_fails() {
        let mut starting = node(&[("gateway@0", State::Waiting, "waits for cluster@0"), ("cluster@0", State::Starting, "no answer yet")]);
        starting.admitted = false;
        assert_eq!(title(&starting), "The node is starting");
        starting.instances[0].crash_loop = true;
        assert_eq!(title(&starting), "Messages wait: cluster@0 keeps crashing");
    }
}
