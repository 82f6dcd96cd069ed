//! Describes the problems of the cluster's nodes, for pages and alerts. The cluster daemon decides what is a problem
//! (`wk.cluster.v1.NodesReply`). Does no I/O.

use wk_proto::cluster::v1::{self as pb, NodesReply, TroubleKind};
use wk_proto::reasons;

use crate::lang::{Lang, texts};
use crate::problems::key::ProblemKey;
use crate::problems::shard_outages::{describe_blocker, describe_outages};

texts! {
    node_unreachable(node) = "Node {node} is unreachable", "节点 {node} 无法连接";
    node_lost_entries(node) = "The replica on node {node} is missing messages", "节点 {node} 上的副本缺少消息";
    node_cannot_store(node) = "Node {node} cannot store data", "节点 {node} 无法存储数据";
    node_damaged(node) = "Node {node} has a damaged file", "节点 {node} 有损坏的文件";
    node_refuses_clients(node) = "Clients cannot use node {node}", "客户端无法使用节点 {node}";
    node_problem(node, details) = "Node {node}: {details}", "节点 {node}：{details}";
    node_partitioned(node) = "Node {node} cannot reach all other nodes", "节点 {node} 无法与所有其他节点通信";
    node_blocked(node) = "Node {node} is blocked", "节点 {node} 的工作受阻";
    node_slow(node) = "Node {node} is slow", "节点 {node} 过慢";
    split_title = "The nodes belong to different clusters", "节点分属不同的集群";
    split_text(node, details) = "Node {node} {details}.", "节点 {node} {details}。";
    some_shards_stopped = "Messaging continues only in the shards that work.", "仅正常的分片可以收发消息。";
    nothing_is_stored = "Messages cannot be stored", "目前无法存储任何数据";
    storage_stopped(cause) = "Messages cannot be stored: {cause}.", "目前无法存储任何数据：{cause}。";
    no_node_may_fail = "Messaging continues, but stops if one more node fails.",
        "消息照常收发；若再有一个节点故障就会中断。";
    one_node_may_fail = "Messaging continues. One node may fail.", "消息照常收发，还可承受一个节点故障。";
    tolerance_with_remedy(tolerance, remedy) = "{tolerance} {remedy}", "{tolerance}{remedy}";
    run_wkctl_why(process, host) = "For details, run wkctl why {process} on {host}.",
        "可在 {host} 上运行 wkctl why {process} 了解详情。";
    unreachable_cause(tolerance, cause) = "{tolerance} The node {cause}.", "{tolerance}该节点{cause}。";
    nodes_may_fail(count) = "Messaging continues. {count} nodes may fail.",
        "消息照常收发，还可承受 {count} 个节点故障。";
}

/// A problem of a node, or of the shards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeProblem {
    /// 0: the problem is about the shards.
    pub node: u32,
    /// The node itself uses the same key.
    pub key: ProblemKey,
    /// True: the problem needs attention now. False: soon.
    pub is_urgent: bool,
    pub title: String,
    pub text: String,
}

/// Says how many nodes may fail before messages stop, or what to do until one may.
pub(crate) fn describe_tolerance(t: Lang, reply: &NodesReply) -> String {
    let tolerance = match reply.may_fail {
        _ if !reply.write_blocker.is_empty() => t.storage_stopped(describe_blocker(t, reply)),
        _ if !reply.outages.is_empty() => t.some_shards_stopped().into(),
        0 => t.no_node_may_fail().into(),
        1 => t.one_node_may_fail().into(),
        count => t.nodes_may_fail(count),
    };
    match &reply.remedy {
        Some(remedy) => t.tolerance_with_remedy(tolerance, t.reason(remedy)),
        None => tolerance,
    }
}

/// Returns the problems, the worst first. Leaves out the process and disk problems of the answering node, because that
/// node reports them separately in more detail.
pub(crate) fn list_problems(t: Lang, reply: &NodesReply) -> Vec<NodeProblem> {
    let mut problems = Vec::new();
    if let Some((title, text)) = describe_outages(t, reply) {
        problems.push(NodeProblem { node: 0, key: ProblemKey::ShardsStopped, is_urgent: true, title, text });
    }
    for report in reply.problems.iter().filter(|report| !is_local_problem(reply, report)) {
        let problem = describe_problem(t, reply, report);
        match problems.iter_mut().find(|existing| (existing.node, &existing.key) == (problem.node, &problem.key)) {
            Some(existing) => existing.text = format!("{}; {}", existing.text, problem.text),
            None => problems.push(problem),
        }
    }
    problems
}

fn is_local_problem(reply: &NodesReply, report: &pb::NodeProblem) -> bool {
    report.node == reply.node
        && match report.kind() {
            TroubleKind::CannotStore => report.reason.as_ref().is_none_or(|reason| reason.code == reasons::DISK_FULL),
            kind => matches!(kind, TroubleKind::Process | TroubleKind::Damaged),
        }
}

fn describe_problem(t: Lang, reply: &NodesReply, report: &pb::NodeProblem) -> NodeProblem {
    let node = report.node;
    let details = t.reason_or(&report.reason, &report.text);
    let (key, title, text) = match report.kind() {
        TroubleKind::Away if report.reason.as_ref().is_some_and(|reason| !reason.values.is_empty()) => (
            ProblemKey::NodeUnreachable,
            t.node_unreachable(node),
            t.unreachable_cause(describe_tolerance(t, reply), details),
        ),
        TroubleKind::Away => (ProblemKey::NodeUnreachable, t.node_unreachable(node), describe_tolerance(t, reply)),
        // A node that rejoins is `Cut` for a while. This state has the same key as `Away`, so that both count as one
        // problem until the node has recovered.
        TroubleKind::Cut => (ProblemKey::NodeUnreachable, t.node_partitioned(node), details),
        TroubleKind::Lacks => (ProblemKey::LostEntries, t.node_lost_entries(node), details),
        TroubleKind::CannotStore => (ProblemKey::Disk, t.node_cannot_store(node), details),
        TroubleKind::Damaged => (ProblemKey::LostEntries, t.node_damaged(node), details),
        TroubleKind::NoClients => (ProblemKey::NoClients, t.node_refuses_clients(node), details),
        TroubleKind::Slow => (ProblemKey::NodeSlow, t.node_slow(node), details),
        TroubleKind::Split => (ProblemKey::ClusterSplit, t.split_title().into(), t.split_text(node, details)),
        TroubleKind::Process => {
            let key = ProblemKey::Process(report.process.clone());
            let title = t.node_problem(node, details);
            return NodeProblem {
                node,
                key,
                is_urgent: true,
                title,
                text: t.run_wkctl_why(&report.process, host_of(t, reply, node)),
            };
        }
        TroubleKind::Waits | TroubleKind::Unspecified => (ProblemKey::NodeBlocked, t.node_blocked(node), details),
    };
    let is_urgent =
        !matches!(report.kind(), TroubleKind::Cut | TroubleKind::Slow | TroubleKind::Waits | TroubleKind::Unspecified);
    NodeProblem { node, key, is_urgent, title, text }
}

/// Returns the machine of a node: its address without the port.
pub(crate) fn host_of(t: Lang, reply: &NodesReply, node: u32) -> String {
    let address = reply.nodes.iter().find(|state| state.id == node).and_then(|state| state.address.rsplit_once(':'));
    address.map_or_else(|| t.node(node), |(host, _)| host.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopped_shards_come_first_in_both_languages() {
        let outage = |shards: &[u32], reason: wk_proto::Reason| pb::ShardOutage {
            shards: shards.into(),
            reason: reason.to_field(),
            text: reason.text,
            ..Default::default()
        };
        let reply = NodesReply {
            shards: 16,
            problems: vec![pb::NodeProblem { node: 4, kind: TroubleKind::Away.into(), ..Default::default() }],
            outages: vec![
                outage(&[1, 7], reasons::outage_no_quorum("nodes 4 and 5 are unreachable", "4, 5")),
                outage(&[2], reasons::outage_slow_disk("node 3 has a slow disk", "3")),
            ],
            ..NodesReply::default()
        };
        let problems = list_problems(Lang::English, &reply);
        assert_eq!(problems[0].title, "No messages are stored in 3 of 16 shards");
        assert_eq!(problems[0].text, "Shards 1, 7: nodes 4 and 5 are unreachable. Shard 2: node 3 has a slow disk.");
        assert_eq!(problems[1].text, "Messaging continues only in the shards that work.");
        assert_eq!(list_problems(Lang::Chinese, &reply)[0].title, "16 个分片中有 3 个无法存储消息");
        assert!(list_problems(Lang::Chinese, &reply)[0].text.ends_with("分片 2：节点 3 的磁盘过慢。"));
    }

    #[test]
    fn tolerance_names_the_remedy_in_both_languages() {
        let remedy = reasons::stop_no_node(reasons::remedy_start_or_remove("start node 4, or remove it", "4"));
        let reply = NodesReply { remedy: Some(remedy), ..NodesReply::default() };
        assert!(describe_tolerance(Lang::English, &reply).ends_with(". Stop no node yet: start node 4, or remove it."));
        assert!(describe_tolerance(Lang::Chinese, &reply).contains("暂勿停止任何节点：请启动节点 4"));
    }

    #[test]
    fn lists_remote_problems_once_and_skips_local_ones() {
        let report = |node, kind: TroubleKind, text: &str| pb::NodeProblem {
            node,
            kind: kind.into(),
            text: text.into(),
            process: if kind == TroubleKind::Process { "gateway@0".into() } else { String::new() },
            ..pb::NodeProblem::default()
        };
        let reports = vec![
            report(3, TroubleKind::Away, "is unreachable"),
            report(1, TroubleKind::Process, "gateway@0 keeps crashing"),
            report(2, TroubleKind::Process, "gateway@0 keeps crashing"),
            report(2, TroubleKind::Waits, "its clock is wrong"),
            report(2, TroubleKind::Waits, "it has no room"),
        ];
        let reply = NodesReply { node: 1, serving_node: 1, problems: reports, ..NodesReply::default() };
        let problems = list_problems(Lang::English, &reply);
        let titles: Vec<_> =
            problems.iter().map(|problem| (problem.node, problem.key.clone(), problem.title.as_str())).collect();
        assert_eq!(
            titles,
            [
                (3, ProblemKey::NodeUnreachable, "Node 3 is unreachable"),
                (2, ProblemKey::Process("gateway@0".into()), "Node 2: gateway@0 keeps crashing"),
                (2, ProblemKey::NodeBlocked, "Node 2 is blocked")
            ]
        );
        assert_eq!(problems[0].text, "Messaging continues, but stops if one more node fails.");
        assert_eq!(problems[2].text, "its clock is wrong; it has no room");
        let no_quorum = NodesReply { write_blocker: "node 3 is unreachable".into(), ..reply };
        assert_eq!(
            list_problems(Lang::English, &no_quorum)[0].text,
            "Messages cannot be stored: node 3 is unreachable."
        );
    }
}
