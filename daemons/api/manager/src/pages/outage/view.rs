//! Content of the page about an outage. Does no I/O.

use askama::Template;
use wk_business::cluster::nodes::is_unreachable;
use wk_proto::cluster::v1::{ClusterEvent, NodeState, NodesReply};
use wk_proto::supervisor::v1::{InstanceStatus, Snapshot};

use crate::lang::{Lang, texts};
use crate::pages::context::RequestInfo;
use crate::pages::event_rows::{EventRow, cluster_event_rows};
use crate::pages::severity::Severity;

texts! {
    outage_no_quorum = "This node has no quorum", "本节点无法连接多数节点";
    outage_no_quorum_text =
        "It cannot reach a majority of the cluster, so it takes no clients and cannot show the manager. If only this \
         node is cut off, the others still work.",
        "本节点目前不接受客户端，也无法显示管理页面。如果只有本节点断网，其他节点仍可正常使用。";
    outage_no_quorum_advice =
        "Start the missing nodes, or repair the network. Work continues by itself once more than half of the voters \
         reach each other. If they are lost for good, read docs/operate/recovery.md before you change anything.",
        "请启动缺失的节点或修复网络。过半投票节点互通后会自动恢复。如果这些节点已永久丢失，请先阅读 docs/operate/recovery.md。";
    outage_removed = "This node was removed from its cluster", "本节点已被移出集群";
    outage_removed_text = "Open the manager on another node.", "请在其他节点上打开管理页面。";
    outage_removed_advice = "Stop this node, or let it join again with an empty data folder and a new id.",
        "请停止本节点，或使用空的数据目录和新的编号重新加入。";
    outage_not_ready = "This node is not ready", "本节点尚未就绪";
    outage_not_ready_text = "It is starting, waits for other nodes, or has a process that fails.",
        "本节点正在启动、正在等待其他节点，或有进程出现故障。";
    outage_not_ready_advice = "Start the other nodes if they are down. On this node, wkctl why cluster says more.",
        "如果其他节点已停止，请将其启动。在本节点运行 wkctl why cluster 可了解详情。";
    outage_no_answer = "The serving node does not answer", "服务节点没有应答";
    outage_no_answer_text = "The manager runs on one node of the cluster, which this node cannot use now. Try another node.",
        "管理页面运行在集群的一个节点上，本节点目前无法访问它。请尝试其他节点。";
    outage_no_answer_advice(node) = "Run wkctl status on node {node}, and check the network between the nodes.",
        "请在节点 {node} 上运行 wkctl status，并检查节点之间的网络。";
    outage_reloads = "This page reloads itself.", "本页面会自动刷新。";
    outage_form_unconfirmed = "Your form got no answer. Check later whether it was carried out.",
        "您提交的表单没有得到应答，请稍后确认是否已执行。";
    outage_sign_in = "Sign in to see the details", "登录以查看详情";
    outage_view = "As seen from this node", "本节点观察到的状态";
    outage_advice_heading = "What to do", "处理方法";
    outage_voter(node) = "Node {node}, voter", "节点 {node}（投票节点）";
    outage_reachable = "is reachable", "可以连接";
    outage_this_node = "serves this page", "当前所在节点";
}

#[derive(Template)]
#[template(path = "outage.html")]
pub(super) struct OutagePage<'a> {
    pub(super) request: &'a RequestInfo,
    pub(super) t: Lang,
    pub(super) title: &'static str,
    pub(super) explanation: &'static str,
    /// Response to a form. May be empty.
    pub(super) error: String,
    /// `None`: the reader is no operator.
    pub(super) details: Option<Details>,
    pub(super) has_sign_in: bool,
}

/// Kind of an outage. It is all that a stranger learns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    NoQuorum,
    Removed,
    /// The local cluster daemon does not answer. Its start may wait for a quorum.
    NotReady,
    ServingNodeSilent,
}

impl Cause {
    pub(super) fn from_status(status: Option<&NodesReply>) -> Self {
        match status {
            None => Self::NotReady,
            Some(status) if status.removed => Self::Removed,
            Some(status) if status.no_majority => Self::NoQuorum,
            Some(_) => Self::ServingNodeSilent,
        }
    }

    /// Returns the title and the explanation.
    pub(super) fn describe(self, t: Lang) -> (&'static str, &'static str) {
        match self {
            Self::NoQuorum => (t.outage_no_quorum(), t.outage_no_quorum_text()),
            Self::Removed => (t.outage_removed(), t.outage_removed_text()),
            Self::NotReady => (t.outage_not_ready(), t.outage_not_ready_text()),
            Self::ServingNodeSilent => (t.outage_no_answer(), t.outage_no_answer_text()),
        }
    }
}

/// The part of the page that only operators see.
pub(super) struct Details {
    rows: Vec<StateRow>,
    advice: String,
    events: Vec<EventRow>,
}

/// State of a node or a process.
struct StateRow {
    severity: Severity,
    name: String,
    address: String,
    text: String,
}

impl Details {
    pub(super) fn from_status(t: Lang, status: &NodesReply, events: &[ClusterEvent]) -> Self {
        let advice = match Cause::from_status(Some(status)) {
            Cause::NoQuorum => t.outage_no_quorum_advice().to_owned(),
            Cause::Removed => t.outage_removed_advice().to_owned(),
            Cause::NotReady | Cause::ServingNodeSilent => t.outage_no_answer_advice(status.serving_node),
        };
        // A removed node knows nothing current about the others.
        let rows = if status.removed {
            Vec::new()
        } else {
            status.nodes.iter().map(|node| node_row(t, status, node)).collect()
        };
        Self { rows, advice, events: cluster_event_rows(t, events) }
    }

    /// Says why the cluster daemon is not ready.
    pub(super) fn from_processes(t: Lang, processes: &Snapshot) -> Self {
        let rows = processes
            .instances
            .iter()
            .filter(|instance| instance.name == "cluster@0")
            .map(|instance| process_row(t, instance))
            .collect();
        Self { rows, advice: t.outage_not_ready_advice().to_owned(), events: Vec::new() }
    }
}

fn process_row(t: Lang, instance: &InstanceStatus) -> StateRow {
    StateRow {
        severity: Severity::Critical,
        name: instance.name.clone(),
        address: String::new(),
        text: t.reason_or(&instance.reason, &instance.why),
    }
}

fn node_row(t: Lang, status: &NodesReply, node: &NodeState) -> StateRow {
    let problems = status.problems.iter().filter(|problem| problem.node == node.id);
    let problems: Vec<String> = problems.map(|problem| t.reason_or(&problem.reason, &problem.text)).collect();
    let (severity, text) = match problems.is_empty() {
        true if node.id == status.node => (Severity::Info, t.outage_this_node().to_owned()),
        true => (Severity::Info, t.outage_reachable().to_owned()),
        false => (Severity::of_problem(is_unreachable(status, node.id)), problems.join("; ")),
    };
    let name = if status.voters.contains(&node.id) { t.outage_voter(node.id) } else { t.node(node.id) };
    StateRow { severity, name, address: node.address.clone(), text }
}
