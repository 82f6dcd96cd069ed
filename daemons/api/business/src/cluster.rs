//! Responses of the `/cluster` routes, for management tools (`docs/reference/http.md` §11). They show the serving node
//! as the leader and only replica of every slot. Only [`nodes`] lists the other members.
//!
//! A *slot* of the original server is called a *bucket* here: one hash partition of all keys. Many buckets share one
//! replicated log, so they show the same term and log index. A channel has no log and no leader of its own.

pub mod channels;
pub mod messages;
mod newest_first;
pub mod nodes;
mod paging;
pub mod users;

use wk_proto::cluster::v1 as pb;
use wk_types::{BUCKETS, Bucket};

use crate::config::Config;
use crate::conversations::ReadPermits;
use crate::dto::{
    ClusterInfo, ClusterInfoNode, ClusterInfoSlot, CountedList, MigrateRequest, RaftLogEntry, RaftLogPage,
    SlotListEntry, SlotReplica, SlotReplicaRole, SlotState, Status,
};
use crate::error::{ApiError, internal_error};
use crate::infra::text::format_minute;
use crate::node::Node;
use crate::node::admin::NodeAdmin;

pub use paging::{Paging, bucket_channels, bucket_rows};

const SLOT_NOT_FOUND: &str = "slot not found";
const NODE_NOT_FOUND: &str = "node not found";
const STATUS_NORMAL: &str = "正常";

#[derive(Clone, Copy)]
pub struct Services<'a> {
    pub admin: &'a dyn NodeAdmin,
    pub node: &'a dyn Node,
    pub config: &'a Config,
    pub permits: &'a ReadPermits,
}

impl std::fmt::Debug for Services<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Services").finish_non_exhaustive()
    }
}

/// The replicated logs of the node.
struct RaftGroups(pb::StatusReply);

impl RaftGroups {
    async fn fetch(admin: &dyn NodeAdmin) -> Result<Self, ApiError> {
        admin.raft_groups().await.map(Self).map_err(|err| internal_error("leader not found", &err))
    }

    /// The log of the cluster's configuration.
    fn config_group(&self) -> pb::Group {
        self.by_id(0)
    }

    /// The slot group that has the log of a bucket.
    fn slot_group(&self, bucket: u16) -> pb::Group {
        self.by_id(1 + 2 * (u64::from(bucket) % u64::from(self.0.slot_groups.max(1))))
    }

    fn by_id(&self, id: u64) -> pb::Group {
        self.0.groups.iter().find(|group| group.id == id).cloned().unwrap_or_default()
    }
}

/// Returns this node as the leader of a group that has one, because plugins call the leader and run only on this node.
fn shown_leader(group: &pb::Group, node_id: u16) -> u64 {
    if group.leader == 0 { 0 } else { node_id.into() }
}

/// `GET /cluster/info`.
pub async fn info(services: Services<'_>) -> Result<ClusterInfo, ApiError> {
    let groups = RaftGroups::fetch(services.admin).await?;
    let config_group = groups.config_group();
    let settings = &services.config.monitoring;
    let node_id = services.config.node.0;
    Ok(ClusterInfo {
        version: config_group.applied,
        slot_count: BUCKETS,
        slot_replica_count: settings.slot_replicas,
        channel_replica_count: settings.channel_replicas,
        term: config_group.term,
        nodes: vec![ClusterInfoNode {
            id: node_id,
            cluster_addr: settings.cluster_addr.clone(),
            api_server_addr: settings.api_url.clone(),
            online: true,
            allow_vote: true,
            status: 3,
        }],
        slots: (0..BUCKETS).map(|id| describe_slot_info(&groups, id, node_id)).collect(),
    })
}

fn describe_slot_info(groups: &RaftGroups, id: u16, node_id: u16) -> ClusterInfoSlot {
    let group = groups.slot_group(id);
    ClusterInfoSlot { id, leader: shown_leader(&group, node_id), term: group.term, replicas: vec![node_id] }
}

/// `GET /cluster/slots`: the slots with these numbers. `ids` is separated by commas.
pub async fn slots(services: Services<'_>, ids: &str) -> Result<Vec<SlotListEntry>, ApiError> {
    let ids: Vec<_> =
        if ids.is_empty() { Vec::new() } else { ids.split(',').map(parse_slot_id).collect::<Result<_, _>>()? };
    let groups = RaftGroups::fetch(services.admin).await?;
    Ok(ids.into_iter().map(|id| describe_slot(&groups, id, services.config.node.0)).collect())
}

/// `GET /cluster/allslot`.
pub async fn all_slots(services: Services<'_>) -> Result<CountedList<SlotListEntry>, ApiError> {
    let groups = RaftGroups::fetch(services.admin).await?;
    let data: Vec<_> = (0..BUCKETS).map(|id| describe_slot(&groups, id, services.config.node.0)).collect();
    Ok(CountedList { total: data.len(), data })
}

fn describe_slot(groups: &RaftGroups, id: u16, node_id: u16) -> SlotListEntry {
    let group = groups.slot_group(id);
    let (status, status_format) = if group.leader == 0 { (1, "候选中") } else { (0, STATUS_NORMAL) };
    SlotListEntry {
        id,
        leader_id: shown_leader(&group, node_id),
        term: group.term,
        replicas: vec![node_id],
        channel_count: 0,
        log_index: group.last_log,
        status,
        status_format,
    }
}

/// Parses the number of a slot. COMPAT: the error text is that of the original's number parser.
fn parse_slot_id(text: &str) -> Result<u16, ApiError> {
    let text = text.trim();
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(ApiError::Refused(format!("strconv.ParseUint: parsing {text:?}: invalid syntax").into()));
    }
    text.parse().ok().filter(|id| *id < BUCKETS).ok_or(ApiError::bad_request(SLOT_NOT_FOUND))
}

/// `GET /cluster/slots/{id}/config`.
pub async fn slot_state(services: Services<'_>, id: &str) -> Result<SlotState, ApiError> {
    let id = parse_slot_id(id)?;
    let group = RaftGroups::fetch(services.admin).await?.slot_group(id);
    Ok(SlotState {
        id,
        leader_id: shown_leader(&group, services.config.node.0),
        term: group.term,
        replicas: vec![services.config.node.0],
        log_max_index: group.last_log,
        leader_log_max_index: group.last_log,
        applied_index: group.applied,
    })
}

/// `GET /cluster/slots/{id}/localReplica`.
pub async fn slot_replica(services: Services<'_>, id: &str) -> Result<SlotReplica, ApiError> {
    let id = parse_slot_id(id)?;
    let groups = RaftGroups::fetch(services.admin).await?;
    let group = groups.slot_group(id);
    Ok(SlotReplica {
        replica_id: services.config.node.0,
        leader_id: shown_leader(&group, services.config.node.0),
        running: group.open.into(),
        last_log_seq: group.last_log,
        last_log_time: 0,
        term: group.term,
        applied_index: group.applied,
        // Only this node is shown, so every entry that it has written counts as committed.
        committed_index: group.last_log,
        conf_version: groups.config_group().applied,
        part: None,
    })
}

/// `GET /cluster/slots/{id}/replicas`.
pub async fn slot_replicas(services: Services<'_>, id: &str) -> Result<Vec<SlotReplica>, ApiError> {
    let role = Some(SlotReplicaRole { role: 3, role_format: "leader", last_log_time_format: "" });
    Ok(vec![SlotReplica { part: role, ..slot_replica(services, id).await? }])
}

/// `GET /cluster/logs`: the log of the cluster's configuration, or of a slot.
pub async fn raft_log_page(
    services: Services<'_>,
    slot: Option<&str>,
    page: pb::LogRequest,
) -> Result<RaftLogPage, ApiError> {
    let group = match slot {
        Some(slot) => RaftGroups::fetch(services.admin).await?.slot_group(parse_slot_id(slot)?).id,
        None => 0,
    };
    let reply = services
        .admin
        .raft_log(pb::LogRequest { group, ..page })
        .await
        .map_err(|err| internal_error("leader not found", &err))?;
    Ok(RaftLogPage {
        next: reply.entries.last().map_or(0, |entry| entry.index),
        pre: reply.entries.first().map_or(0, |entry| entry.index),
        applied: reply.applied,
        last: reply.last,
        more: reply.more.into(),
        logs: reply.entries.into_iter().map(to_raft_log_entry).collect(),
    })
}

fn to_raft_log_entry(entry: pb::LogEntry) -> RaftLogEntry {
    RaftLogEntry {
        id: entry.index.to_string(),
        index: entry.index,
        term: entry.term,
        cmd: entry.name,
        data: entry.text,
        time_format: format_minute(entry.at_ms),
    }
}

/// `POST /cluster/slots/{id}/election`: has no effect. The serving node stays the leader of all slots.
pub fn elect(id: &str) -> Result<Status, ApiError> {
    parse_slot_id(id).map(|_| Status::OK)
}

/// `POST /cluster/slots/{id}/migrate`: always fails, because single slots cannot be moved to another node.
pub fn migrate_slot(config: &Config, id: &str, request: &MigrateRequest) -> Result<Status, ApiError> {
    parse_slot_id(id)?;
    reject_migration(config, request)
}

/// `POST /cluster/channels/{id}/{type}/migrate`: always fails, like [`migrate_slot`].
pub fn migrate_channel(config: &Config, request: &MigrateRequest) -> Result<Status, ApiError> {
    reject_migration(config, request)
}

fn reject_migration(config: &Config, request: &MigrateRequest) -> Result<Status, ApiError> {
    Err(ApiError::bad_request(match (request.migrate_from, request.migrate_to) {
        (0, _) | (_, 0) => "migrateFrom or migrateTo is 0",
        (from, to) if from == to => "migrateFrom is equal to migrateTo",
        (from, _) if from != u64::from(config.node.0) => "MigrateFrom not in replicas",
        _ => NODE_NOT_FOUND,
    }))
}

/// `POST /cluster/channels/{id}/{type}/start` and `…/stop`.
pub fn set_channel_running(running: bool) -> Result<Status, ApiError> {
    if running {
        Ok(Status::OK)
    } else {
        Err(ApiError::bad_request("a channel cannot be stopped; ban it with /channel/info"))
    }
}

/// Bucket of a key, as a number.
fn bucket_for_key(id: &str) -> u16 {
    Bucket::for_key(id).index()
}
