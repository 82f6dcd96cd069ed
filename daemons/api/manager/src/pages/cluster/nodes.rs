//! The table of nodes, and the form that drains one.

use axum::extract::State;
use axum::response::Response;
use wk_business::audit_actions::Action;
use wk_business::cluster::nodes::is_unreachable;
use wk_business::node::owners::NodeReplies;
use wk_business::node::report::metric_sum;
use wk_business::operators::rights::RESOURCE_NODE;
use wk_os::clock::unix_ms;
use wk_proto::api::v1::{NodeReport, ReportRequest};
use wk_proto::cluster::v1::{DrainRequest, NodeState, NodesReply};
use wk_types::Daemon;

use crate::lang::{Lang, texts};
use crate::pages::Pages;
use crate::pages::context::PostedForm;
use crate::problems::node_problems::NodeProblem;

const CLIENTS_METRIC: &str = "app_conn_count_total";
const DATA_SIZE_METRIC: &str = "db_disk_space_usage";
const DISK_FREE_METRIC: &str = "wk_cluster_disk_free_bytes";

texts! {
    column_node = "Node", "节点";
    column_zone = "Zone", "可用区";
    column_version = "Version", "版本";
    column_role = "Role", "角色";
    column_shards = "Shards", "分片";
    column_clients = "Clients", "客户端";
    column_disk = "Disk", "磁盘";
    column_problems = "Problems", "问题";
    role_serving = "serving", "服务节点";
    role_active = "active", "工作中";
    role_draining = "draining", "正在排空";
    role_drained = "drained", "已排空";
    role_down = "marked as down", "已标记为故障";
    role_joining = "joining", "正在加入";
    role_unreachable = "unreachable", "无法连接";
    node_replicas(count) = "replicas: {count}", "{count} 个副本";
    node_data_size(size) = "{size} of data", "数据 {size}";
    node_no_problems = "none", "无";
    node_note(node, note) = "Node {node} {note}.", "节点 {node} 的{note}。";
    node_no_report = "did not answer", "没有应答";
    drain_button = "Drain…", "排空…";
    drain_submit = "Drain", "排空";
    drain_title(node) = "Drain node {node}", "排空节点 {node}";
    drain_help = "Its shards move to the other nodes, and it gets no work until you resume it. It keeps its replicas, \
        and its clients stay connected.",
        "其分片将迁移到其他节点，恢复之前不再分配工作。副本会保留，客户端保持连接。";
    drain_serving_help = "Another node becomes the serving node, so this page pauses for a moment.",
        "另一个节点将成为服务节点，因此本页面会短暂停顿。";
    drain_quorum_warning(remedy) = "The quorum needs this node: while it is stopped, messages may not be stored. {remedy}",
        "多数派依赖此节点：停止后可能无法存储消息。{remedy}";
    resume_button = "Resume", "恢复";
    action_requested = "Requested.", "已提交请求。";
    flash_draining(node) = "Node {node} is being drained.", "正在排空节点 {node}。";
    flash_resumed(node) = "Node {node} can get work again.", "节点 {node} 可以重新分配工作。";
}

pub(super) struct NodeRow<'a> {
    pub(super) node: &'a NodeState,
    pub(super) role: &'static str,
    pub(super) clients: String,
    pub(super) disk_free: String,
    pub(super) data_size: String,
    pub(super) problems: Vec<&'a NodeProblem>,
    pub(super) notes: Vec<String>,
    pub(super) is_missing: bool,
}

impl NodeRow<'_> {
    pub(super) fn has_id(&self, id: &u16) -> bool {
        self.node.id == u32::from(*id)
    }
}

pub(super) fn report_request() -> ReportRequest {
    ReportRequest {
        daemons: [Daemon::Cluster, Daemon::Gateway].map(|daemon| daemon.to_string()).into(),
        metrics: [CLIENTS_METRIC, DATA_SIZE_METRIC, DISK_FREE_METRIC].map(String::from).into(),
        ..ReportRequest::default()
    }
}

pub(super) fn rows<'a>(
    t: Lang,
    members: &'a NodesReply,
    reports: &NodeReplies<NodeReport>,
    problems: &'a [NodeProblem],
) -> Vec<NodeRow<'a>> {
    let missing = reports.missing();
    let mut rows = Vec::new();
    for node in &members.nodes {
        let metric = |name| metric_sum(reports.get(node.id)?, name);
        let notes = node.notes(unix_ms(), |ms| t.duration(ms));
        rows.push(NodeRow {
            node,
            role: role(t, members, node),
            clients: metric(CLIENTS_METRIC).map_or_else(|| "–".to_owned(), |count| t.count(count)),
            disk_free: metric(DISK_FREE_METRIC).map_or_else(|| "–".to_owned(), |free| t.free_space(t.bytes(free))),
            data_size: metric(DATA_SIZE_METRIC).map(|size| t.node_data_size(t.bytes(size))).unwrap_or_default(),
            problems: problems.iter().filter(|problem| problem.node == node.id).collect(),
            notes: notes.iter().map(|note| t.node_note(node.id, t.reason(note))).collect(),
            is_missing: missing.iter().any(|id| u32::from(*id) == node.id),
        });
    }
    rows.sort_by_key(|row| row.node.id);
    rows
}

fn role(t: Lang, members: &NodesReply, node: &NodeState) -> &'static str {
    let is_serving = node.id == members.serving_node;
    match node.drained {
        _ if is_unreachable(members, node.id) => t.role_unreachable(),
        _ if node.down => t.role_down(),
        true if is_serving || node.home_shards > 0 => t.role_draining(),
        true => t.role_drained(),
        false if is_serving => t.role_serving(),
        false if node.has_all_replicas => t.role_active(),
        false => t.role_joining(),
    }
}

/// Drains or resumes a node. It does not wait for the shards to move, because the table shows the progress.
///
/// INVARIANT: each action is idempotent, because a follower repeats the request after a failover.
pub(super) async fn handle_action(State(pages): State<Pages>, form: PostedForm) -> Response {
    if let Some(refusal) = form.check_right(RESOURCE_NODE) {
        return refusal;
    }
    let t = form.ctx.t;
    let Ok(node) = form.field("node").parse::<u32>() else { return form.redirect_back(t.form_expired()) };
    let (drained, action, flash) = match form.field("do") {
        "drain" => (true, Action::DrainNode { node: node.to_string().into() }, t.flash_draining(node)),
        "resume" => (false, Action::ResumeNode { node: node.to_string().into() }, t.flash_resumed(node)),
        _ => return form.redirect_back(t.form_expired()),
    };
    // The action is recorded first, because a node that has stopped serving can no longer store its audit log.
    form.audit(&action, t.action_requested());
    pages.file_log.commit_audit_log().await;
    match pages.admin.drain_node(DrainRequest { node, drained }).await {
        Ok(()) => form.redirect_back(&flash),
        Err(status) => form.audit_and_redirect(&action, &t.flash_failed(status.message())),
    }
}
