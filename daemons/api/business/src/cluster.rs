//! Answers of the `/cluster` routes, for management tools (`docs/protocol/http.md` §11). They describe only the serving node, even if the cluster has
//! more.
//!
//! A *slot* of the original server is called a *bucket* here: one hash partition of all keys. Many buckets share one replicated log, so they show the
//! same term and log index. A channel has no log and no leader of its own.

pub mod channels;
mod listed;
pub mod messages;
mod newest;
pub mod people;

use wk_proto::cluster::v1 as pb;
use wk_types::{BUCKETS, Bucket};

use crate::config::Config;
use crate::conversations::Turns;
use crate::dto::{
    ClusterInfo, Counted, InfoNode, InfoSlot, LogLine, LogPage, Migrate, NodeLine, SlotLine, SlotPart, SlotReplica, SlotState, Status,
};
use crate::error::{ApiError, internal};
use crate::node::Node;
use crate::node::monitor::Monitor;
use crate::text::{minute, unix_ms};
use crate::variables::uptime;

pub use listed::{Paging, channels as channels_in, rows as rows_in};

const NO_SLOT: &str = "slot not found";
const NO_NODE: &str = "node not found";
const NORMAL: &str = "正常";

#[derive(Clone, Copy)]
pub struct Sources<'a> {
    pub monitor: &'a dyn Monitor,
    pub node: &'a dyn Node,
    pub config: &'a Config,
    pub turns: &'a Turns,
}

impl std::fmt::Debug for Sources<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sources").finish_non_exhaustive()
    }
}

/// The replicated logs of the node.
struct Groups(pb::StatusReply);

impl Groups {
    async fn ask(monitor: &dyn Monitor) -> Result<Self, ApiError> {
        monitor.groups().await.map(Self).map_err(|err| internal("leader not found", &err))
    }

    /// The log of the cluster's configuration.
    fn node(&self) -> pb::Group {
        self.group(0)
    }

    /// The log of a slot.
    fn slot(&self, slot: u16) -> pb::Group {
        self.group(1 + 2 * (u64::from(slot) % u64::from(self.0.slot_groups.max(1))))
    }

    fn group(&self, id: u64) -> pb::Group {
        self.0.groups.iter().find(|group| group.id == id).cloned().unwrap_or_default()
    }
}

/// Description of this node, from its configuration.
pub fn configured(config: &Config) -> NodeLine {
    NodeLine {
        id: config.node.0,
        is_leader: 1,
        cluster_addr: config.shown.cluster_addr.clone(),
        api_server_addr: config.shown.api_url.clone(),
        online: 1,
        allow_vote: 1,
        slot_count: BUCKETS,
        slot_leader_count: BUCKETS,
        status: 3,
        status_format: "已加入",
        ..NodeLine::default()
    }
}

/// `GET /cluster/node`.
pub async fn node(from: Sources<'_>) -> Result<NodeLine, ApiError> {
    let group = Groups::ask(from.monitor).await?.node();
    let uptime = uptime(&from.monitor.metrics().await, unix_ms());
    Ok(NodeLine { term: Some(group.term), uptime: Some(uptime), config_version: Some(group.applied), ..configured(from.config) })
}

/// `GET /cluster/info`.
pub async fn info(from: Sources<'_>) -> Result<ClusterInfo, ApiError> {
    let groups = Groups::ask(from.monitor).await?;
    let node = groups.node();
    let shown = &from.config.shown;
    let us = from.config.node.0;
    let slot = |id| {
        let group = groups.slot(id);
        InfoSlot { id, leader: group.leader, term: group.term, replicas: vec![us] }
    };
    Ok(ClusterInfo {
        version: node.applied,
        slot_count: BUCKETS,
        slot_replica_count: shown.slot_replicas,
        channel_replica_count: shown.channel_replicas,
        term: node.term,
        nodes: vec![InfoNode {
            id: us,
            cluster_addr: shown.cluster_addr.clone(),
            api_server_addr: shown.api_url.clone(),
            online: true,
            allow_vote: true,
            status: 3,
        }],
        slots: (0..BUCKETS).map(slot).collect(),
    })
}

/// `GET /cluster/slots`: the slots with these numbers. `ids` is separated by commas.
pub async fn slots(from: Sources<'_>, ids: &str) -> Result<Vec<SlotLine>, ApiError> {
    let ids = ids.split(',').filter(|_| !ids.is_empty()).map(slot_id).collect::<Result<Vec<_>, _>>()?;
    let groups = Groups::ask(from.monitor).await?;
    Ok(ids.into_iter().map(|id| slot_line(&groups, id, from.config.node.0)).collect())
}

/// `GET /cluster/allslot`.
pub async fn all_slots(from: Sources<'_>) -> Result<Counted<SlotLine>, ApiError> {
    let groups = Groups::ask(from.monitor).await?;
    let data: Vec<_> = (0..BUCKETS).map(|id| slot_line(&groups, id, from.config.node.0)).collect();
    Ok(Counted { total: data.len(), data })
}

fn slot_line(groups: &Groups, id: u16, us: u16) -> SlotLine {
    let group = groups.slot(id);
    let (status, status_format) = if group.leader == 0 { (1, "候选中") } else { (0, NORMAL) };
    SlotLine {
        id,
        leader_id: group.leader,
        term: group.term,
        replicas: vec![us],
        channel_count: 0,
        log_index: group.last_log,
        status,
        status_format,
    }
}

/// Parses the number of a slot. COMPAT: the error text is that of the original's number parser.
fn slot_id(text: &str) -> Result<u16, ApiError> {
    let text = text.trim();
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(ApiError::Refused(format!("strconv.ParseUint: parsing {text:?}: invalid syntax").into()));
    }
    text.parse().ok().filter(|id| *id < BUCKETS).ok_or(ApiError::text(NO_SLOT))
}

/// `GET /cluster/slots/{id}/config`.
pub async fn slot_state(from: Sources<'_>, id: &str) -> Result<SlotState, ApiError> {
    let id = slot_id(id)?;
    let group = Groups::ask(from.monitor).await?.slot(id);
    Ok(SlotState {
        id,
        leader_id: group.leader,
        term: group.term,
        replicas: vec![from.config.node.0],
        log_max_index: group.last_log,
        leader_log_max_index: group.last_log,
        applied_index: group.applied,
    })
}

/// `GET /cluster/slots/{id}/localReplica`.
pub async fn slot_replica(from: Sources<'_>, id: &str) -> Result<SlotReplica, ApiError> {
    let id = slot_id(id)?;
    let groups = Groups::ask(from.monitor).await?;
    let group = groups.slot(id);
    Ok(SlotReplica {
        replica_id: from.config.node.0,
        leader_id: group.leader,
        running: group.open.into(),
        last_log_seq: group.last_log,
        last_log_time: 0,
        term: group.term,
        applied_index: group.applied,
        // Only this node is shown, so every entry that it has written counts as committed.
        committed_index: group.last_log,
        conf_version: groups.node().applied,
        part: None,
    })
}

/// `GET /cluster/slots/{id}/replicas`.
pub async fn slot_replicas(from: Sources<'_>, id: &str) -> Result<Vec<SlotReplica>, ApiError> {
    let part = Some(SlotPart { role: 3, role_format: "leader", last_log_time_format: "" });
    Ok(vec![SlotReplica { part, ..slot_replica(from, id).await? }])
}

/// `GET /cluster/logs`: the log of the cluster's configuration, or of a slot.
pub async fn log(from: Sources<'_>, slot: Option<&str>, page: pb::LogRequest) -> Result<LogPage, ApiError> {
    let group = match slot {
        Some(slot) => Groups::ask(from.monitor).await?.slot(slot_id(slot)?).id,
        None => 0,
    };
    let reply = from.monitor.log(pb::LogRequest { group, ..page }).await.map_err(|err| internal("leader not found", &err))?;
    let line = |entry: pb::LogEntry| LogLine {
        id: entry.index.to_string(),
        index: entry.index,
        term: entry.term,
        cmd: entry.name,
        data: entry.text,
        time_format: minute(entry.at_ms),
    };
    Ok(LogPage {
        next: reply.entries.last().map_or(0, |entry| entry.index),
        pre: reply.entries.first().map_or(0, |entry| entry.index),
        applied: reply.applied,
        last: reply.last,
        more: reply.more.into(),
        logs: reply.entries.into_iter().map(line).collect(),
    })
}

/// `POST /cluster/slots/{id}/election`: has no effect. The serving node stays the leader of all slots.
pub fn elect(id: &str) -> Result<Status, ApiError> {
    slot_id(id).map(|_| Status::OK)
}

/// `POST /cluster/slots/{id}/migrate`: always fails, because single slots cannot be moved to another node.
pub fn migrate_slot(config: &Config, id: &str, request: &Migrate) -> Result<Status, ApiError> {
    slot_id(id)?;
    migrate(config, request)
}

/// `POST /cluster/channels/{id}/{type}/migrate`: always fails, like [`migrate_slot`].
pub fn migrate_channel(config: &Config, request: &Migrate) -> Result<Status, ApiError> {
    migrate(config, request)
}

fn migrate(config: &Config, request: &Migrate) -> Result<Status, ApiError> {
    Err(ApiError::text(match (request.migrate_from, request.migrate_to) {
        (0, _) | (_, 0) => "migrateFrom or migrateTo is 0",
        (from, to) if from == to => "migrateFrom is equal to migrateTo",
        (from, _) if from != u64::from(config.node.0) => "MigrateFrom not in replicas",
        _ => NO_NODE,
    }))
}

/// `POST /cluster/channels/{id}/{type}/start` and `…/stop`.
pub fn run_channel(run: bool) -> Result<Status, ApiError> {
    if run { Ok(Status::OK) } else { Err(ApiError::text("a channel cannot be stopped; ban it with /channel/info")) }
}

/// Slot of a key.
fn slot_of(id: &str) -> u16 {
    Bucket::of(id).index()
}
