//! `/web/cluster`: whether all copies are complete, and which node leads. The page is read-only; nodes are changed with `wkctl nodes`.

mod standing;

use std::collections::BTreeMap;

use askama::Template;
use axum::Router;
use axum::extract::State;
use axum::response::Response;
use axum::routing::get;
use tokio::time::timeout;
use wk_business::limits::PAGE_DEADLINE;
use wk_business::text::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::gateway::v1::ConnectionsRequest;
use wk_types::Daemon;

use super::Pages;
use super::lang::{Lang, texts};
use super::nodes::{self, Ill};
use super::visit::Visit;
use standing::{Health, Kind, Log, Standing};

texts! {
    cluster_of_one = "One node: there is no second copy", "单节点：没有第二份副本";
    cluster_of_one_lead = "A crash or a power cut loses nothing that was acknowledged. If the disk fails, everything that is not in a backup is lost.",
        "崩溃或断电不会丢失已确认的数据；磁盘损坏则会丢失未备份的一切。";
    cluster_whole(nodes) = "All copies are whole on {nodes} nodes", "{nodes} 个节点上的副本全部完整";
    cluster_behind(nodes) = "A copy is behind on node {nodes}", "节点 {nodes} 上的副本落后";
    cluster_behind_lead = "Messages go on, and the copy catches up by itself. If it does not, look at the disk and the network of that node.",
        "消息照常收发，副本会自行追上。若长时间未追上，请检查该节点的磁盘和网络。";
    cluster_headless(logs, all) = "{logs} of {all} logs have no leader: writes to them wait", "{all} 个日志中有 {logs} 个没有领导者：相关写入正在等待";
    cluster_headless_lead = "Nodes choose a new leader within seconds. If they do not, start those that are away.",
        "节点会在数秒内选出新的领导者。若未选出，请启动已离开的节点。";
    cluster_silent = "The state of the cluster is not known now", "暂时无法得知集群状态";
    cluster_silent_lead = "Its daemon does not answer. Messages wait, and go on when it is back.", "集群进程没有应答。消息会等待，恢复后继续。";
    cluster_look = "Why is it away?", "查看原因";
    cluster_backup = "Backup", "备份";
    cluster_backup_how = "This writes everything into one file while clients go on. wkctl restore FILE brings it back, into an empty folder.",
        "以下命令将全部数据写入一个文件，客户端不受影响。用 wkctl restore FILE 可恢复到空文件夹。";
    no_backup = "There is no backup yet", "尚无备份";
    last_backup_was(time) = "The last backup was made {time} ago", "上次备份于 {time}前";
    cluster_more_copies = "With two more nodes any one of the three may fail, and nothing is lost. How: docs/cluster.md, \"From one node to three\".",
        "再增加两个节点后，三个节点中任何一个故障都不会丢失数据。方法见 docs/cluster.md。";
    cluster_nodes = "Nodes", "节点";
    cluster_this_node = "you are here", "当前所在";
    cluster_serves = "serves", "提供服务";
    cluster_node_here = "there", "在线";
    cluster_node_behind(entries) = "{entries} entries behind", "落后 {entries} 条";
    cluster_details = "Details", "详细信息";
    cluster_clients = "clients", "客户端";
    cluster_logs_column = "Logs", "日志";
    cluster_leader = "Leader", "领导者";
    cluster_copies = "Copies", "副本";
    cluster_entries = "Entries", "条目";
    cluster_state = "State", "状态";
    cluster_content = "Content", "内容";
    cluster_nobody = "nobody", "无";
    copy_whole = "whole", "完整";
    copy_behind = "behind", "落后";
    cluster_partly_away = "one is away", "有副本离开";
    copy_leaderless = "waits for a leader", "等待领导者";
    cluster_of_cluster = "Settings of the cluster", "集群设置";
    cluster_of_people = "Users, channels, conversations", "用户、频道、会话";
    cluster_of_messages = "Messages", "消息";
}

pub(super) fn routes() -> Router<Pages> {
    Router::new().route("/web/cluster", get(show))
}

/// A row of the table: all logs of one kind.
#[derive(Debug, PartialEq, Eq)]
struct LogsRow {
    /// Number of logs.
    number: String,
    content: &'static str,
    leader: String,
    copies: usize,
    entries: String,
    state: (&'static str, String),
}

#[derive(Template)]
#[template(path = "cluster.html", blocks = ["state", "copied"])]
struct ClusterPage<'a> {
    v: &'a Visit,
    title: String,
    lead: String,
    class: &'static str,
    /// `None`: the cluster daemon does not answer.
    standing: Option<Standing>,
    /// Problems of all nodes.
    ills: Vec<Ill>,
    /// The serving node.
    home: u32,
    /// Age of the last backup, in words.
    backup: String,
    lines: Vec<LogsRow>,
    /// Number of clients at each node.
    clients: BTreeMap<u32, u64>,
}

impl ClusterPage<'_> {
    /// Returns the number of clients at a node, or a dash if it is unknown.
    fn clients_of(&self, node: &u32) -> String {
        self.clients.get(node).map_or_else(|| "–".to_owned(), |count| self.v.t.count(*count))
    }

    /// Returns the problems of a node.
    fn ills_of(&self, node: &u32) -> Vec<&Ill> {
        self.ills.iter().filter(|ill| ill.node == *node).collect()
    }
}

async fn show(State(pages): State<Pages>, visit: Visit) -> Response {
    let (t, monitor) = (visit.t, &pages.monitor);
    let (groups, nodes, clients) =
        tokio::join!(timeout(PAGE_DEADLINE, monitor.groups()), timeout(PAGE_DEADLINE, monitor.nodes()), clients(&pages));
    let nodes = nodes.ok().and_then(Result::ok).unwrap_or_default();
    let reply = groups.ok().and_then(Result::ok);
    let standing = reply.as_ref().map(Standing::of);
    let (title, lead, class) = heading(t, standing.as_ref(), &nodes);
    let page = ClusterPage {
        v: &visit,
        title,
        lead,
        class,
        ills: nodes::ills(t, &nodes),
        home: nodes.home,
        backup: reply.as_ref().map(|reply| last_backup(t, reply.backup_ms, unix_ms())).unwrap_or_default(),
        lines: sums(t, standing.as_ref().map_or(&[][..], |standing| &standing.logs)),
        standing,
        clients,
    };
    visit.show(&page, &[("state", &|| page.as_state().render()), ("copied", &|| page.as_copied().render())])
}

/// Counts the clients of each node whose gateways answer.
async fn clients(pages: &Pages) -> BTreeMap<u32, u64> {
    let asked = timeout(PAGE_DEADLINE, pages.monitor.connections(ConnectionsRequest::default())).await;
    let (table, mut clients) = (pages.table.get(), BTreeMap::new());
    for reply in asked.ok().and_then(Result::ok).unwrap_or_default() {
        let incarnation = reply.traffic.map(|traffic| traffic.incarnation);
        if let Some((place, _)) = table.everywhere(Daemon::Gateway).find(|(_, row)| Some(row.incarnation) == incarnation) {
            let node = if place.is_here() { pages.config.node } else { place.node() };
            *clients.entry(node.0.into()).or_default() += u64::from(reply.total);
        }
    }
    clients
}

/// Describes the age of the last backup. `made_ms`: its time; 0: there is none. Unit: ms since 1970.
pub(super) fn last_backup(t: Lang, made_ms: u64, now_ms: i64) -> String {
    let age_ms = u64::try_from(now_ms).unwrap_or(0).saturating_sub(made_ms);
    if made_ms == 0 { t.no_backup().into() } else { t.last_backup_was(t.span(age_ms)) }
}

/// Returns the heading, the explanation or advice below it, and the CSS class for both. A problem of a node has the same text as on other pages.
fn heading(t: Lang, standing: Option<&Standing>, nodes: &pb::NodesReply) -> (String, String, &'static str) {
    let Some(standing) = standing else { return (t.cluster_silent().into(), t.cluster_silent_lead().into(), class(Health::Headless)) };
    let ill = nodes::ills(t, nodes).into_iter().next();
    let (title, lead) = match (standing.health, ill) {
        (Health::Headless, _) => {
            (t.cluster_headless(standing.in_state(Health::Headless), standing.logs.len()), t.cluster_headless_lead().into())
        }
        (_, Some(ill)) => return (ill.title, ill.text, if nodes.nothing_stored.is_empty() { "warn" } else { "bad" }),
        _ if standing.is_alone() => (t.cluster_of_one().into(), t.cluster_of_one_lead().into()),
        (Health::Behind, None) => {
            let most = standing.nodes.iter().map(|node| node.lacks).max().unwrap_or(0);
            let ids = standing.nodes.iter().filter(|node| node.lacks == most).map(|node| node.id.to_string());
            (t.cluster_behind(ids.collect::<Vec<_>>().join(", ")), t.cluster_behind_lead().into())
        }
        _ => return (t.cluster_whole(standing.nodes.len()), nodes::spare(t, nodes), class(Health::Whole)),
    };
    (title, lead, class(standing.health))
}

/// Returns the class of a state in the style sheet.
fn class(health: Health) -> &'static str {
    match health {
        Health::Whole => "",
        Health::Behind | Health::Away => "warn",
        Health::Headless => "bad",
    }
}

fn state(t: Lang, health: Health, lacks: u64) -> (&'static str, String) {
    let text = match health {
        Health::Whole => t.copy_whole().into(),
        Health::Behind if lacks > 0 => t.cluster_node_behind(t.count(lacks)),
        Health::Behind => t.copy_behind().into(),
        Health::Away => t.cluster_partly_away().into(),
        Health::Headless => t.copy_leaderless().into(),
    };
    (class(health), text)
}

fn content(t: Lang, kind: Kind) -> &'static str {
    match kind {
        Kind::Cluster => t.cluster_of_cluster(),
        Kind::People => t.cluster_of_people(),
        Kind::Messages => t.cluster_of_messages(),
    }
}

fn leader(t: Lang, leader: u64) -> String {
    if leader == 0 { t.cluster_nobody().into() } else { t.node(leader) }
}

/// Creates a row for each kind of log.
fn sums(t: Lang, logs: &[Log]) -> Vec<LogsRow> {
    let kinds = [Kind::Cluster, Kind::People, Kind::Messages];
    let sum = |kind| {
        let of: Vec<_> = logs.iter().filter(|log| log.kind == kind).collect();
        let worst = of.iter().max_by_key(|log| (log.health, log.lacks))?;
        let mut leaders: Vec<_> = of.iter().map(|log| log.leader).collect();
        leaders.sort_unstable();
        leaders.dedup();
        Some(LogsRow {
            number: t.count(of.len() as u64),
            content: content(t, kind),
            leader: leaders.into_iter().map(|node| leader(t, node)).collect::<Vec<_>>().join(", "),
            copies: of.iter().map(|log| log.nodes.len()).min().unwrap_or(0),
            entries: t.count(of.iter().map(|log| log.entries).sum()),
            state: state(t, worst.health, worst.lacks),
        })
    };
    kinds.into_iter().filter_map(sum).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const EN: Lang = Lang::English;

    #[test]
    fn the_heading_says_who_is_hurt() {
        let away = pb::Trouble { node: 3, kind: pb::TroubleKind::Away.into(), text: "is away".into() };
        let lost = pb::NodesReply { node: 1, home: 1, troubles: vec![away], ..Default::default() };
        let well = pb::NodesReply { node: 1, home: 1, may_fail: 1, ..Default::default() };
        let heading = |has, nodes| heading(EN, Some(&Standing::of(&standing::tests::three(has, 10))), nodes);
        let (title, lead, class) = heading(5_000, &well);
        assert_eq!((&*title, &*lead, class), ("All copies are whole on 3 nodes", "Messages go on, and one node may fail.", ""));
        assert_eq!(heading(10, &well).0, "A copy is behind on node 3");
        assert_eq!((&*heading(10, &lost).0, heading(10, &lost).2), ("Node 3 is away", "warn"));
    }

    #[test]
    fn logs_are_summed() {
        let standing = Standing::of(&standing::tests::three(10, 10));
        let lines = sums(EN, &standing.logs);
        assert_eq!(lines.iter().map(|line| &*line.number).collect::<Vec<_>>(), ["1", "1", "1"]);
        assert_eq!((lines[2].copies, &*lines[2].state.1), (3, "4,990 entries behind"));
    }
}
