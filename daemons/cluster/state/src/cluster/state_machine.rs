//! State machine of the node group: the facts that all nodes of the cluster agree on.
//!
//! It is small and rarely written: the cluster id, the number of slot groups, the enabled features, the epoch of the
//! bucket table, the members of the cluster ([`super::members`]), the named locks ([`super::locks`]), and the history
//! ([`super::event_log`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::RwLock;
use tokio::sync::watch;
use wk_link::codec::{DecodeError, Reader, put_text};
use wk_raft::{ApplyContext, Entry, MachineError, StateMachine};
use wk_store::keys::{SysKind, sys};
use wk_store::{Batch, Cf, DataDb, GroupRows, StoreError};
use wk_telemetry::{Damaged, OkOrReport as _};
use wk_types::{BUCKETS, NodeId, features};

use super::event_log::{self, EventLog};
use super::locks::{self, LockTable};
use super::members::{self, MemberChange, Members};
use crate::group::NODE_GROUP;

const VERSION: u8 = 1;
/// Version of the command that enables features. A program that does not know this version stops at the command.
const RAISE_FEATURES_VERSION: u8 = 2;
const KIND_BOOTSTRAP: u8 = 1;
const KIND_RAISE_FEATURES: u8 = 2;

/// Newest features that this program knows (`storage.md` §6). A cluster enables only features that all its nodes
/// know. Programs that do not know them refuse its data.
pub const FEATURE_LEVEL_MAX: u32 = features::LEVEL_NEWEST;

/// Layout of a cluster, fixed at bootstrap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterLayout {
    /// Cluster id, as in the identity files.
    pub cluster_id: Box<str>,
    /// Number of buckets: always [`BUCKETS`].
    pub bucket_count: u16,
    /// Number of shards; bucket `s` belongs to shard `s % shards`.
    pub shard_count: u16,
    /// Enabled features.
    pub features: u32,
    /// Increases with each change of the bucket table.
    pub epoch: u64,
}

impl ClusterLayout {
    /// The layout of a new cluster.
    pub fn new(cluster_id: &str, shard_count: u16) -> Self {
        Self {
            cluster_id: cluster_id.into(),
            bucket_count: BUCKETS,
            shard_count,
            features: features::LEVEL_SINGLE_NODE_AUTO,
            epoch: 1,
        }
    }

    /// Reads the layout from the database. `None`: there is none yet.
    pub fn load(db: &DataDb) -> Result<Option<Self>, StoreError> {
        let row = db.get(Cf::Sys, sys(SysKind::Identity, NODE_GROUP))?;
        let layout = row.map(|row| Self::decode(&mut Reader::new(&row)));
        layout.transpose().map_err(|_| StoreError::Malformed { what: "layout of the cluster" })
    }

    pub fn encode_row(&self) -> BytesMut {
        let mut row = BytesMut::new();
        self.encode(&mut row);
        row
    }

    /// Shard of a bucket.
    pub fn shard_of(&self, bucket: u16) -> u16 {
        bucket % self.shard_count
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(VERSION);
        put_text(out, &self.cluster_id);
        out.put_u16_le(self.bucket_count);
        out.put_u16_le(self.shard_count);
        out.put_u32_le(self.features);
        out.put_u64_le(self.epoch);
    }

    fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        if r.u8("version")? != VERSION {
            return Err(DecodeError::OutOfRange("version"));
        }
        let layout = Self {
            cluster_id: r.text("cluster")?.into(),
            bucket_count: r.u16("buckets")?,
            shard_count: r.u16("shards")?,
            features: r.u32("features")?,
            epoch: r.u64("epoch")?,
        };
        let is_valid = layout.bucket_count == BUCKETS && (1..=BUCKETS).contains(&layout.shard_count) && r.is_empty();
        if is_valid { Ok(layout) } else { Err(DecodeError::OutOfRange("layout")) }
    }

    /// Command that enables features in a cluster.
    pub fn raise_features_command(features: u32) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(RAISE_FEATURES_VERSION);
        out.put_u8(KIND_RAISE_FEATURES);
        out.put_u32_le(features);
        out.freeze()
    }

    /// Command that gives a new cluster this layout. It is ignored if the cluster already has a layout.
    pub fn bootstrap_command(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(VERSION);
        out.put_u8(KIND_BOOTSTRAP);
        self.encode(&mut out);
        out.freeze()
    }
}

/// Describes a command of the node group for operators. Returns an empty text if the command comes from a newer
/// program.
pub fn describe_command(command: &[u8]) -> String {
    let mut r = Reader::new(command);
    match (r.u8("version"), r.u8("kind")) {
        (Ok(VERSION), Ok(KIND_BOOTSTRAP)) => ClusterLayout::decode(&mut r)
            .map(|layout| format!("groups {}, features {}", layout.shard_count, layout.features))
            .unwrap_or_default(),
        (Ok(RAISE_FEATURES_VERSION), Ok(KIND_RAISE_FEATURES)) => {
            r.u32("features").map(|features| format!("features {features}")).unwrap_or_default()
        }
        (Ok(members::VERSION), _) => MemberChange::decode(&mut Reader::new(command.get(1..).unwrap_or_default()))
            .map(|change| change.describe())
            .unwrap_or_default(),
        (Ok(locks::VERSION), _) => locks::decode_command(command.get(1..).unwrap_or_default())
            .map(|action| locks::describe(&action))
            .unwrap_or_default(),
        (Ok(event_log::VERSION), _) => event_log::decode_command(command)
            .map(|update| format!("cluster events: {}", update.events.len()))
            .unwrap_or_default(),
        _ => String::new(),
    }
}

/// State of the node group, shared with the rest of the daemon. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct ClusterState {
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    layout: RwLock<Option<ClusterLayout>>,
    /// Copy of [`ClusterLayout::features`] that is read without a lock, because each request needs it.
    feature_level: AtomicU32,
    /// Notifies when the members or the layout change.
    members: watch::Sender<Arc<Members>>,
    locks: watch::Sender<LockTable>,
    event_log: RwLock<Arc<EventLog>>,
}

impl ClusterState {
    /// `None`: the cluster has no layout yet.
    pub fn layout(&self) -> Option<ClusterLayout> {
        self.inner.layout.read().clone()
    }

    /// Enabled features. 0: the cluster has no layout yet.
    pub fn feature_level(&self) -> u32 {
        self.inner.feature_level.load(Ordering::Relaxed)
    }

    /// The members. Empty: there are no other nodes.
    pub fn members(&self) -> Arc<Members> {
        Arc::clone(&self.inner.members.borrow())
    }

    /// Returns a receiver that is notified when the members or the layout change.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Arc<Members>> {
        self.inner.members.subscribe()
    }

    /// Returns a receiver of the table of locks.
    #[must_use]
    pub fn subscribe_locks(&self) -> watch::Receiver<LockTable> {
        self.inner.locks.subscribe()
    }

    pub fn event_log(&self) -> Arc<EventLog> {
        Arc::clone(&self.inner.event_log.read())
    }

    /// Waits until `node` is a member, or is known to be removed.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn wait_for_member(&self, node: NodeId) {
        let mut members_rx = self.subscribe();
        loop {
            let members = self.members();
            if self.layout().is_some() && (members.get(node).is_some() || members.is_removed(node)) {
                return;
            }
            // This never fails, because the sender lives as long as `self`.
            drop(members_rx.changed().await);
        }
    }

    fn set_layout(&self, layout: ClusterLayout) {
        self.inner.feature_level.store(layout.features, Ordering::Relaxed);
        *self.inner.layout.write() = Some(layout);
        self.inner.members.send_modify(|_| {});
    }

    fn set_members(&self, members: Members) {
        self.inner.members.send_replace(Arc::new(members));
    }
}

fn newer_version_error() -> MachineError {
    MachineError { what: "command of a newer version: this node must be upgraded", source: None }
}

fn read_error(error: StoreError) -> MachineError {
    MachineError::new("read the state of the node group", error)
}

/// State machine of the node group.
#[derive(Debug)]
pub struct NodeStateMachine {
    db: DataDb,
    cluster_state: ClusterState,
}

impl NodeStateMachine {
    /// Creates a state machine over `db` that publishes into `cluster_state`.
    pub fn new(db: DataDb, cluster_state: ClusterState) -> Self {
        Self { db, cluster_state }
    }

    /// Publishes the stored rows to the rest of the daemon.
    fn load(&self) -> Result<(), MachineError> {
        if let Some(layout) = ClusterLayout::load(&self.db).map_err(read_error)? {
            self.cluster_state.set_layout(layout);
        }
        self.cluster_state.set_members(Members::load(&self.db).map_err(read_error)?);
        self.cluster_state.inner.locks.send_replace(LockTable::load(&self.db).map_err(read_error)?);
        *self.cluster_state.inner.event_log.write() = Arc::new(EventLog::load(&self.db).map_err(read_error)?);
        Ok(())
    }

    fn append_events(&self, command: &[u8], batch: &mut Batch) -> Result<bool, MachineError> {
        let update = event_log::decode_command(command).ok_or_else(newer_version_error)?;
        let mut log = self.cluster_state.inner.event_log.write();
        let is_applied = Arc::make_mut(&mut log).append(update);
        if is_applied {
            batch.put(Cf::Sys, sys(SysKind::Events, NODE_GROUP), log.encode_row());
        }
        Ok(is_applied)
    }

    /// Applies a command about locks, without its version. Returns the response.
    fn apply_lock_command(&self, body: &[u8], batch: &mut Batch) -> Result<Bytes, MachineError> {
        let action = locks::decode_command(body).ok_or_else(newer_version_error)?;
        let members = self.cluster_state.members();
        let mut response = Bytes::new();
        self.cluster_state.inner.locks.send_if_modified(|table| {
            let outcome = table.apply(action, &members);
            if outcome.changed {
                batch.put(Cf::Sys, sys(SysKind::Locks, NODE_GROUP), table.encode_row());
            }
            response = outcome.response;
            outcome.changed
        });
        Ok(response)
    }

    fn apply_command(&self, command: &[u8], batch: &mut Batch) -> Result<bool, MachineError> {
        let mut r = Reader::new(command);
        let Ok(version) = r.u8("version") else { return Ok(false) };
        let layout = match (version, r.u8("kind"), self.cluster_state.layout()) {
            (VERSION, Ok(KIND_BOOTSTRAP), None) => {
                ClusterLayout::decode(&mut r).ok_or_report(Damaged::Row, "entry of the raft log")
            }
            (VERSION, ..) => None,
            (RAISE_FEATURES_VERSION, Ok(KIND_RAISE_FEATURES), layout) => {
                let features = r.u32("features").unwrap_or(0);
                layout.filter(|layout| layout.features < features).map(|layout| ClusterLayout { features, ..layout })
            }
            (members::VERSION, Ok(_), Some(layout)) => {
                match MemberChange::decode(&mut Reader::new(command.get(1..).unwrap_or_default())) {
                    Some(change) => {
                        let mut members = Members::clone(&self.cluster_state.members());
                        if !members.apply(change) {
                            return Ok(false);
                        }
                        batch.put(Cf::Sys, sys(SysKind::Members, NODE_GROUP), members.encode_row());
                        self.cluster_state.set_members(members);
                        Some(ClusterLayout { features: layout.features.max(members::MULTI_NODE_LEVEL), ..layout })
                    }
                    None => return Err(newer_version_error()),
                }
            }
            (event_log::VERSION, ..) => return self.append_events(command, batch),
            _ => return Err(newer_version_error()),
        };
        let Some(layout) = layout else { return Ok(false) };
        batch.put(Cf::Sys, sys(SysKind::Identity, NODE_GROUP), layout.encode_row());
        self.cluster_state.set_layout(layout);
        Ok(true)
    }
}

impl StateMachine for NodeStateMachine {
    fn applied_record(&mut self) -> Result<Option<Bytes>, MachineError> {
        self.load()?;
        self.db.get(Cf::Sys, sys(SysKind::Applied, NODE_GROUP)).map_err(read_error)
    }

    fn apply(&mut self, context: &ApplyContext, entries: Vec<Entry>) -> Result<Vec<Bytes>, MachineError> {
        let mut batch = Batch::new();
        let mut responses = Vec::with_capacity(entries.len());
        for entry in &entries {
            if let Some(body) = entry.command.strip_prefix(&[locks::VERSION]) {
                responses.push(self.apply_lock_command(body, &mut batch)?);
                continue;
            }
            let accepted = self.apply_command(&entry.command, &mut batch)?;
            responses.push(Bytes::from_static(if accepted { b"1" } else { b"0" }));
        }
        batch.put(Cf::Sys, sys(SysKind::Applied, NODE_GROUP), &context.applied_record);
        self.db.write(&batch).map_err(|error| MachineError::new("write the batch of the node group", error))?;
        Ok(responses)
    }

    fn rows(&self) -> GroupRows {
        crate::snapshot::node_group_rows(&self.db)
    }

    fn on_snapshot_installed(&mut self) -> Result<(), MachineError> {
        self.load()
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::cluster::v1::{ClusterEvent, ClusterEventLog};

    use super::*;

    #[test]
    fn wait_for_member_ends_with_the_removal() {
        let state = ClusterState::default();
        state.set_layout(ClusterLayout::new("c", 4));
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        let mut waiting = std::pin::pin!(state.wait_for_member(NodeId(3)));
        assert!(waiting.as_mut().poll(&mut context).is_pending());
        let mut members = Members::for_test(3);
        assert!(members.apply(MemberChange::Leave(NodeId(3))));
        state.set_members(members);
        assert!(waiting.poll(&mut context).is_ready());
    }

    #[test]
    fn events_are_stored_once_and_the_oldest_are_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let db = DataDb::open(dir.path(), &wk_store::Options::default()).unwrap();
        let entries = [1..=400, 1..=400, 402..=402, 401..=600].map(|seqs| {
            let events = seqs.map(|seq| ClusterEvent { seq, ..ClusterEvent::default() }).collect();
            let command = event_log::encode_command(&ClusterEventLog { events, ..ClusterEventLog::default() });
            Entry { index: 1, term: 1, command }
        });
        let context = ApplyContext { applied_record: Bytes::from_static(b"r"), index: 1, is_replay: false };
        let responses = NodeStateMachine::new(db.clone(), ClusterState::default()).apply(&context, entries.into());
        assert_eq!(responses.unwrap(), ["1", "0", "0", "1"]);
        let reloaded = ClusterState::default();
        NodeStateMachine::new(db, reloaded.clone()).applied_record().unwrap();
        assert!(reloaded.event_log().content().events.iter().map(|event| event.seq).eq(101..=600));
    }

    #[test]
    fn features_are_raised_once_and_persist() {
        let dir = tempfile::tempdir().unwrap();
        let db = DataDb::open(dir.path(), &wk_store::Options::default()).unwrap();
        let state = ClusterState::default();
        let mut machine = NodeStateMachine::new(db.clone(), state.clone());
        let context = ApplyContext { applied_record: Bytes::from_static(b"r"), index: 1, is_replay: false };
        let mut apply = |command| {
            machine
                .apply(&context, vec![Entry { index: 1, term: 1, command }])
                .map(|responses| responses[0] == b"1"[..])
        };
        assert!(
            !apply(ClusterLayout::raise_features_command(features::LEVEL_SINGLE_NODE_AUTO)).unwrap(),
            "there is no cluster yet"
        );
        let old = ClusterLayout { features: features::LEVEL_INITIAL, ..ClusterLayout::new("c", 4) };
        assert_eq!(
            [old.bootstrap_command(), ClusterLayout::raise_features_command(features::LEVEL_SINGLE_NODE_AUTO)]
                .map(|command| describe_command(&command)),
            ["groups 4, features 1", "features 12"]
        );
        assert_eq!([&[3, 1][..], &[], &[1, 1, 9]].map(describe_command), ["", "", ""]);
        assert!(apply(old.bootstrap_command()).unwrap());
        assert!(!apply(ClusterLayout::new("other", 8).bootstrap_command()).unwrap());
        assert_eq!(state.feature_level(), features::LEVEL_INITIAL);
        assert!(apply(ClusterLayout::raise_features_command(features::LEVEL_SINGLE_NODE_AUTO)).unwrap());
        assert!(!apply(ClusterLayout::raise_features_command(features::LEVEL_SINGLE_NODE_AUTO)).unwrap());
        assert_eq!(state.feature_level(), features::LEVEL_SINGLE_NODE_AUTO);
        assert!(apply(Bytes::from_static(&[99, 1])).is_err(), "a newer command stops the machine");
        assert!(apply(Bytes::from_static(&[3, 99])).is_err(), "a newer command stops the machine");
        let reloaded = ClusterState::default();
        NodeStateMachine::new(db, reloaded.clone()).applied_record().unwrap();
        assert_eq!(reloaded.layout(), Some(ClusterLayout { features: features::LEVEL_SINGLE_NODE_AUTO, ..old }));
    }
}
