//! `/web/cluster`: the nodes, their problems, and whether all replicas are in sync.

mod nodes;
mod replication;

use std::collections::BTreeMap;

use askama::Template;
use axum::extract::State;
use axum::response::Response;
use axum::routing::get;
use tokio::time::timeout;
use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_business::operators::rights::RESOURCE_NODE;
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;

use super::Pages;
use super::context::PageContext;
use super::event_rows::{EventRow, cluster_event_rows};
use super::route::{FormRetry, Route};
use super::severity::Severity;
use crate::lang::{Lang, texts};
use crate::problems::backup::describe_last_backup;
use crate::problems::key::ProblemKey;
use crate::problems::node_problems;
use nodes::NodeRow;
use replication::{Health, RaftLog, RaftLogKind, Replication};

/// Number of events on the page, unless all are requested.
const RECENT_EVENTS_MAX: u32 = 10;

texts! {
    cluster_single_node = "Single node: data is not replicated", "单节点：没有第二份副本";
    cluster_single_node_lead = "A crash or a power cut loses nothing that was acknowledged. If the disk fails, \
        everything that is not in a backup is lost.",
        "崩溃或断电不会丢失已确认的数据；磁盘损坏则会丢失未备份的一切。";
    cluster_in_sync(nodes) = "All replicas are in sync on {nodes} nodes", "{nodes} 个节点上的副本全部已同步";
    cluster_behind(nodes) = "A replica is behind on node {nodes}", "节点 {nodes} 上的副本落后";
    cluster_behind_lead =
        "Messaging continues, and the replica catches up automatically. If it does not, check the disk and the network \
         of that node.",
        "消息照常收发，副本会自行追上。若长时间未追上，请检查该节点的磁盘和网络。";
    cluster_leaderless(logs, total) = "{logs} of {total} logs have no leader: writes to them are blocked",
        "{total} 个日志中有 {logs} 个没有领导者：相关写入正在等待";
    cluster_leaderless_lead =
        "The nodes elect a new leader within seconds. If they do not, start the nodes that are down.",
        "节点会在数秒内选出新的领导者。若未选出，请启动已停止的节点。";
    cluster_unavailable = "The cluster state is unavailable", "暂时无法得知集群状态";
    cluster_unavailable_lead = "The cluster process is not responding. Messages are queued until it is back.",
        "集群进程没有应答。消息会等待，恢复后继续。";
    cluster_see_why = "See why", "查看原因";
    cluster_backup = "Backup", "备份";
    cluster_backup_help =
        "This writes all data to one file without interrupting clients. wkctl restore FILE restores it into an empty \
         folder.",
        "以下命令将全部数据写入一个文件，客户端不受影响。用 wkctl restore FILE 可恢复到空文件夹。";
    cluster_add_nodes_help = "With two more nodes any one of the three may fail, and nothing is lost. How: \
        docs/operate/cluster.md, \"From one node to three\".",
        "再增加两个节点后，三个节点中任何一个故障都不会丢失数据。方法见 docs/operate/cluster.md。";
    cluster_nodes = "Nodes", "节点";
    cluster_this_node = "you are here", "当前所在";
    cluster_node_behind(entries) = "{entries} entries behind", "落后 {entries} 条";
    cluster_details = "Details", "详细信息";
    cluster_replication_all = "Every node keeps all messages.", "每个节点都保存全部消息。";
    cluster_replication(factor) = "The messages of each shard are kept on up to {factor} nodes.",
        "每个分片的消息最多保存在 {factor} 个节点上。";
    cluster_unusable_replicas(nodes) = "Do not rely on the replicas on these nodes now: {nodes}.",
        "以下节点上的副本目前不可依赖：{nodes}。";
    cluster_moving = "Replicas are moving between the nodes", "副本正在节点之间迁移";
    cluster_shards_moving(moving, shards) = "Shards whose replicas are moving: {moving} of {shards}.",
        "{shards} 个分片中有 {moving} 个正在迁移副本。";
    cluster_local_logs = "The table shows only the logs that the serving node keeps.",
        "此表仅列出提供服务的节点所保存的日志。";
    cluster_logs_column = "Logs", "日志";
    cluster_leader = "Leaders", "领导者";
    cluster_replicas = "Replicas", "副本";
    cluster_entries = "Entries", "条目";
    cluster_state = "State", "状态";
    cluster_content = "Content", "内容";
    cluster_no_leader = "none", "无";
    replica_in_sync = "in sync", "已同步";
    replica_behind = "behind", "落后";
    replica_unreachable = "replica unreachable", "有副本无法连接";
    replica_leaderless = "no leader", "等待领导者";
    log_kind_cluster = "Cluster settings", "集群设置";
    log_kind_users = "Users, channels, conversations", "用户、频道、会话";
    log_kind_messages = "Messages", "消息";
}

pub(super) fn routes() -> Vec<Route> {
    // A drain of the serving node can move the role before that node has responded.
    vec![Route::form("/web/cluster", get(show).post(nodes::handle_action), FormRetry::Idempotent)]
}

/// A row of the table: all logs of one kind.
#[derive(Debug, PartialEq, Eq)]
struct RaftLogsRow {
    /// Number of logs.
    count: String,
    content: &'static str,
    leader: String,
    replicas: usize,
    entries: String,
    state: (&'static str, String),
}

#[derive(Template)]
#[template(path = "cluster.html", blocks = ["state", "events", "raft_logs"])]
struct ClusterPage<'a> {
    ctx: &'a PageContext,
    t: Lang,
    title: String,
    lead: String,
    severity: Severity,
    events: Vec<EventRow>,
    has_more_events: bool,
    /// Why no events are recorded.
    events_note: Option<String>,
    /// `None`: the cluster daemon does not answer.
    replication: Option<Replication>,
    node_rows: Vec<NodeRow<'a>>,
    nodes: &'a pb::NodesReply,
    /// Age of the last backup, in words.
    backup: String,
    rows: Vec<RaftLogsRow>,
}

impl ClusterPage<'_> {
    fn replication_note(&self) -> Option<String> {
        describe_replication(self.ctx.t, self.nodes)
    }

    /// Says whether a node may be stopped. `None`: the text below the heading does.
    fn tolerance_note(&self) -> Option<String> {
        let note = node_problems::describe_tolerance(self.ctx.t, self.nodes);
        if self.nodes.summary.is_empty() || self.lead.contains(&note) { None } else { Some(note) }
    }

    fn drain_warning(&self, row: &NodeRow<'_>) -> Option<String> {
        let remedy = self.ctx.t.reason(self.nodes.remedy.as_ref()?);
        row.node.needed_for_quorum.then(|| self.ctx.t.drain_quorum_warning(remedy))
    }

    fn can_drain(&self) -> bool {
        self.node_rows.len() > 1 && self.ctx.can_change(RESOURCE_NODE)
    }

    /// Returns the node whose confirmation dialog is open.
    fn node_to_drain(&self) -> Option<&NodeRow<'_>> {
        if !self.can_drain() {
            return None;
        }
        let id = self.ctx.query_param("drain").parse().ok()?;
        self.node_rows.iter().find(|row| row.has_id(&id))
    }
}

async fn show(State(pages): State<Pages>, ctx: PageContext) -> Response {
    let t = ctx.t;
    let admin = &pages.admin;
    let events_limit = if ctx.query_param("events") == "all" { 0 } else { RECENT_EVENTS_MAX };
    let (history, groups, nodes, reports) = tokio::join!(
        timeout(MANAGER_PAGE_DEADLINE, admin.cluster_events(events_limit)),
        timeout(MANAGER_PAGE_DEADLINE, admin.raft_groups()),
        timeout(MANAGER_PAGE_DEADLINE, admin.nodes()),
        admin.reports(nodes::report_request())
    );
    let nodes = nodes.ok().and_then(Result::ok).unwrap_or_default();
    let history = history.ok().and_then(Result::ok).unwrap_or_default();
    let reply = groups.ok().and_then(Result::ok);
    let replication = reply.as_ref().map(Replication::from_status);
    let (title, lead, severity) = heading(t, replication.as_ref(), &nodes);
    let problems = list_all_problems(t, &nodes);
    let page = ClusterPage {
        ctx: &ctx,
        t,
        title,
        lead,
        severity,
        events: cluster_event_rows(t, &history.events),
        has_more_events: events_limit > 0 && history.events.first().is_some_and(|event| event.seq > 1),
        events_note: if nodes.nodes.len() > 1 { history.disabled.map(|reason| t.reason(&reason)) } else { None },
        node_rows: nodes::rows(t, &nodes, &reports, &problems),
        nodes: &nodes,
        backup: reply.as_ref().map(|reply| describe_last_backup(t, reply.backup_ms, unix_ms())).unwrap_or_default(),
        rows: rows_by_kind(t, replication.as_ref().map_or(&[][..], |replication| &replication.logs)),
        replication,
    };
    ctx.render(
        &page,
        &[
            ("state", &|| page.as_state().render()),
            ("events", &|| page.as_events().render()),
            ("copied", &|| page.as_raft_logs().render()),
        ],
    )
}

/// Lists the problems of all nodes. Other pages leave out those that the answering node reports in more detail.
fn list_all_problems(t: Lang, reply: &pb::NodesReply) -> Vec<node_problems::NodeProblem> {
    node_problems::list_problems(t, &pb::NodesReply { node: 0, ..reply.clone() })
}

/// Describes the replication factor, and the replicas that are moving or unusable. `None`: they were not reported.
fn describe_replication(t: Lang, reply: &pb::NodesReply) -> Option<String> {
    if reply.shards == 0 {
        return None;
    }
    let mut text = if reply.replication_factor == 0 {
        t.cluster_replication_all().to_owned()
    } else {
        t.cluster_replication(reply.replication_factor)
    };
    if reply.shards_moving > 0 {
        text = format!("{text} {}", t.cluster_shards_moving(reply.shards_moving, reply.shards));
    }
    let unusable: Vec<String> = reply.nodes_with_unusable_replicas().iter().map(u32::to_string).collect();
    if !unusable.is_empty() {
        text = format!("{text} {}", t.cluster_unusable_replicas(unusable.join(", ")));
    }
    Some(text)
}

/// Returns the heading, the explanation or advice below it, and their severity. A problem of a node has the
/// same text as on other pages.
fn heading(t: Lang, replication: Option<&Replication>, nodes: &pb::NodesReply) -> (String, String, Severity) {
    let Some(replication) = replication else {
        return (t.cluster_unavailable().into(), t.cluster_unavailable_lead().into(), severity_of(Health::Leaderless));
    };
    let problem = node_problems::list_problems(t, nodes).into_iter().next();
    let joining: Vec<String> =
        nodes.nodes.iter().filter(|node| !node.has_all_replicas).map(|node| node.id.to_string()).collect();
    let (title, lead) = match (replication.health, problem) {
        (_, Some(problem)) if !nodes.outages.is_empty() || problem.key == ProblemKey::ClusterSplit => {
            return (problem.title, problem.text, Severity::Critical);
        }
        (Health::Leaderless, _) => (
            t.cluster_leaderless(replication.count_logs(Health::Leaderless), replication.logs.len()),
            t.cluster_leaderless_lead().into(),
        ),
        (_, Some(problem)) => {
            return (
                problem.title,
                problem.text,
                Severity::of_problem(problem.is_urgent || !nodes.write_blocker.is_empty()),
            );
        }
        _ if replication.is_single_node() => (t.cluster_single_node().into(), t.cluster_single_node_lead().into()),
        _ if !joining.is_empty() => {
            return (t.cluster_behind(joining.join(", ")), t.cluster_behind_lead().into(), severity_of(Health::Behind));
        }
        // A new replica is behind until it has been copied, which is not a fault.
        (Health::InSync | Health::Behind, None) if nodes.shards_moving > 0 => {
            return (
                t.cluster_moving().into(),
                node_problems::describe_tolerance(t, nodes),
                severity_of(Health::InSync),
            );
        }
        (Health::Behind, None) => {
            let max_lag = replication.nodes.iter().map(|node| node.lag).max().unwrap_or(0);
            let ids = replication.nodes.iter().filter(|node| node.lag == max_lag).map(|node| node.id.to_string());
            (t.cluster_behind(ids.collect::<Vec<_>>().join(", ")), t.cluster_behind_lead().into())
        }
        _ => {
            return (
                t.cluster_in_sync(replication.nodes.len()),
                node_problems::describe_tolerance(t, nodes),
                severity_of(Health::InSync),
            );
        }
    };
    (title, lead, severity_of(replication.health))
}

fn severity_of(health: Health) -> Severity {
    match health {
        Health::InSync => Severity::Normal,
        Health::Behind | Health::Unreachable => Severity::Warning,
        Health::Leaderless => Severity::Critical,
    }
}

fn describe_health(t: Lang, health: Health, lag: u64) -> (&'static str, String) {
    let text = match health {
        Health::InSync => t.replica_in_sync().into(),
        Health::Behind if lag > 0 => t.cluster_node_behind(t.count(lag)),
        Health::Behind => t.replica_behind().into(),
        Health::Unreachable => t.replica_unreachable().into(),
        Health::Leaderless => t.replica_leaderless().into(),
    };
    (severity_of(health).class(), text)
}

fn content_label(t: Lang, log_kind: RaftLogKind) -> &'static str {
    match log_kind {
        RaftLogKind::Cluster => t.log_kind_cluster(),
        RaftLogKind::Users => t.log_kind_users(),
        RaftLogKind::Messages => t.log_kind_messages(),
    }
}

/// Names the leaders of some logs. If there are several, each has the number of its logs.
fn describe_leaders(t: Lang, logs: &[&RaftLog]) -> String {
    let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
    for log in logs {
        *counts.entry(log.leader).or_default() += 1;
    }
    let mut labels = Vec::new();
    for (leader, count) in &counts {
        let name: String = if *leader == 0 { t.cluster_no_leader().into() } else { t.node(leader) };
        labels.push(if counts.len() == 1 { name } else { format!("{name} ({count})") });
    }
    labels.join(", ")
}

/// Creates a row for each kind of log.
fn rows_by_kind(t: Lang, logs: &[RaftLog]) -> Vec<RaftLogsRow> {
    let kinds = [RaftLogKind::Cluster, RaftLogKind::Users, RaftLogKind::Messages];
    kinds.into_iter().filter_map(|kind| summarize_logs(t, logs, kind)).collect()
}

fn summarize_logs(t: Lang, logs: &[RaftLog], kind: RaftLogKind) -> Option<RaftLogsRow> {
    let group: Vec<_> = logs.iter().filter(|log| log.kind == kind).collect();
    let worst = group.iter().max_by_key(|log| (log.health, log.lag))?;
    Some(RaftLogsRow {
        count: t.count(group.len() as u64),
        content: content_label(t, kind),
        leader: describe_leaders(t, &group),
        replicas: group.iter().map(|log| log.nodes.len()).min().unwrap_or(0),
        entries: t.count(group.iter().map(|log| log.entries).sum()),
        state: describe_health(t, worst.health, worst.lag),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const EN: Lang = Lang::English;

    #[test]
    fn heading_names_the_worst_problem() {
        let node_down = pb::NodeProblem {
            node: 3,
            kind: pb::TroubleKind::Away.into(),
            text: "is away".into(),
            ..pb::NodeProblem::default()
        };
        let degraded = pb::NodesReply { node: 1, serving_node: 1, problems: vec![node_down], ..Default::default() };
        let healthy = pb::NodesReply { node: 1, serving_node: 1, may_fail: 1, ..Default::default() };
        let joining = pb::NodesReply { nodes: vec![pb::NodeState { id: 2, ..Default::default() }], ..healthy.clone() };
        let moving = pb::NodesReply { shards_moving: 2, ..healthy.clone() };
        let heading = |entries, nodes| {
            heading(EN, Some(&Replication::from_status(&replication::tests::three_nodes(entries, 10))), nodes)
        };
        let (title, lead, severity) = heading(5_000, &healthy);
        assert_eq!(
            (&*title, &*lead, severity),
            ("All replicas are in sync on 3 nodes", "Messaging continues. One node may fail.", Severity::Normal)
        );
        assert_eq!(heading(5_000, &joining).0, "A replica is behind on node 2");
        assert_eq!(heading(10, &healthy).0, "A replica is behind on node 3");
        assert_eq!(
            (&*heading(10, &moving).0, heading(10, &moving).2),
            ("Replicas are moving between the nodes", Severity::Normal)
        );
        assert_eq!(
            (&*heading(10, &degraded).0, heading(10, &degraded).2),
            ("Node 3 is unreachable", Severity::Critical)
        );
    }

    #[test]
    fn replication_factor_and_moving_shards_are_shown_only_if_reported() {
        let describe = |shards, replication_factor, shards_moving| {
            describe_replication(
                EN,
                &pb::NodesReply { shards, replication_factor, shards_moving, ..Default::default() },
            )
        };
        assert_eq!(describe(16, 0, 0).as_deref(), Some("Every node keeps all messages."));
        assert!(describe(16, 3, 2).unwrap().ends_with("3 nodes. Shards whose replicas are moving: 2 of 16."));
        assert_eq!(describe(0, 0, 0), None);
        let down = pb::NodeState { id: 3, down: true, ..Default::default() };
        let reply = pb::NodesReply { shards: 16, nodes: vec![down], ..Default::default() };
        assert!(
            describe_replication(EN, &reply).unwrap().ends_with("Do not rely on the replicas on these nodes now: 3.")
        );
    }

    #[test]
    fn several_leaders_have_their_numbers_of_logs() {
        let replication = Replication::from_status(&replication::tests::three_nodes(10, 10));
        let logs: Vec<_> = replication.logs.iter().collect();
        assert_eq!(describe_leaders(EN, &logs), format!("{} (2), {} (1)", EN.node(1), EN.node(2)));
        assert_eq!(describe_leaders(EN, &logs[..2]), EN.node(1));
    }

    #[test]
    fn logs_are_summarized_by_kind() {
        let replication = Replication::from_status(&replication::tests::three_nodes(10, 10));
        let rows = rows_by_kind(EN, &replication.logs);
        assert_eq!(rows.iter().map(|row| &*row.count).collect::<Vec<_>>(), ["1", "1", "1"]);
        assert_eq!((rows[2].replicas, &*rows[2].state.1), (3, "4,990 entries behind"));
    }
}
