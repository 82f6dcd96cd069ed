//! State machine of the node group: the facts that all nodes of the cluster agree on.
//!
//! It is small and rarely written: the cluster id, the number of slot groups, the enabled features, the epoch of the bucket table, and the members of
//! the cluster ([`super::members`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::RwLock;
use tokio::sync::watch;
use wk_link::codec::{DecodeError, Reader, put_text};
use wk_raft::{ApplyContext, Entry, MachineError, StateMachine};
use wk_store::keys::{SysKind, sys};
use wk_store::{Batch, Cf, DataDb, GroupRows, StoreError};
use wk_types::{BUCKETS, NodeId, features};

use super::NODE_GROUP;
use super::members::{self, Change, Members};

const VERSION: u8 = 1;
/// Version of the command that enables features. A program that does not know this version stops at the command.
const RAISE_VERSION: u8 = 2;
const KIND_BOOTSTRAP: u8 = 1;
const KIND_RAISE: u8 = 2;

/// Newest features that this program knows (`docs/storage.md` §6). A cluster enables only features that all its nodes know. Programs that do not know
/// them refuse its data.
pub const FEATURE_VERSION: u32 = features::NEWEST;

/// Layout of a cluster, fixed at bootstrap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    /// Cluster id, as in the identity files.
    pub cluster: Box<str>,
    /// Number of buckets: always [`BUCKETS`].
    pub buckets: u16,
    /// Number of shards; bucket `s` belongs to shard `s % shards`.
    pub shards: u16,
    /// Enabled features.
    pub features: u32,
    /// Increases with each change of the bucket table.
    pub epoch: u64,
}

impl Layout {
    /// The layout of a new cluster.
    pub fn fresh(cluster: &str, shards: u16) -> Self {
        Self { cluster: cluster.into(), buckets: BUCKETS, shards, features: features::ALONE, epoch: 1 }
    }

    /// Reads the layout from the database. `None`: there is none yet.
    pub fn stored(db: &DataDb) -> Result<Option<Self>, StoreError> {
        let row = db.get(Cf::Sys, sys(SysKind::Identity, NODE_GROUP))?;
        let layout = row.map(|row| Self::read(&mut Reader::new(&row)));
        layout.transpose().map_err(|_| StoreError::Shape { what: "layout of the cluster" })
    }

    /// Encodes the database row.
    pub fn row(&self) -> BytesMut {
        let mut row = BytesMut::new();
        self.put(&mut row);
        row
    }

    /// Shard of a bucket.
    pub fn shard_of(&self, bucket: u16) -> u16 {
        bucket % self.shards
    }

    fn put(&self, out: &mut BytesMut) {
        out.put_u8(VERSION);
        put_text(out, &self.cluster);
        out.put_u16_le(self.buckets);
        out.put_u16_le(self.shards);
        out.put_u32_le(self.features);
        out.put_u64_le(self.epoch);
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        if r.u8("version")? != VERSION {
            return Err(DecodeError::Range("version"));
        }
        let layout = Self {
            cluster: r.text("cluster")?.into(),
            buckets: r.u16("buckets")?,
            shards: r.u16("shards")?,
            features: r.u32("features")?,
            epoch: r.u64("epoch")?,
        };
        let sane = layout.buckets == BUCKETS && (1..=BUCKETS).contains(&layout.shards) && r.is_empty();
        if sane { Ok(layout) } else { Err(DecodeError::Range("layout")) }
    }

    /// Command that enables features in a cluster.
    pub fn raise(features: u32) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(RAISE_VERSION);
        out.put_u8(KIND_RAISE);
        out.put_u32_le(features);
        out.freeze()
    }

    /// Command that gives a new cluster this layout. It is ignored if the cluster already has a layout.
    pub fn bootstrap(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(VERSION);
        out.put_u8(KIND_BOOTSTRAP);
        self.put(&mut out);
        out.freeze()
    }
}

/// Describes a command of the node group for operators. Returns an empty text if the command comes from a newer program.
pub fn describe(command: &[u8]) -> String {
    let mut r = Reader::new(command);
    match (r.u8("version"), r.u8("kind")) {
        (Ok(VERSION), Ok(KIND_BOOTSTRAP)) => {
            Layout::read(&mut r).map(|layout| format!("groups {}, features {}", layout.shards, layout.features)).unwrap_or_default()
        }
        (Ok(RAISE_VERSION), Ok(KIND_RAISE)) => r.u32("features").map(|features| format!("features {features}")).unwrap_or_default(),
        (Ok(members::VERSION), _) => {
            Change::decode(&mut Reader::new(command.get(1..).unwrap_or_default())).map(|change| change.describe()).unwrap_or_default()
        }
        _ => String::new(),
    }
}

/// State of the node group, shared with the rest of the daemon. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct SharedLayout {
    inner: Arc<Agreed>,
}

#[derive(Debug, Default)]
struct Agreed {
    layout: RwLock<Option<Layout>>,
    /// Copy of [`Layout::features`] that is read without a lock, because each request needs it.
    features: AtomicU32,
    /// Notifies when the members or the layout change.
    members: watch::Sender<Arc<Members>>,
}

impl SharedLayout {
    /// `None`: the cluster has no layout yet.
    pub fn get(&self) -> Option<Layout> {
        self.inner.layout.read().clone()
    }

    /// Enabled features. 0: the cluster has no layout yet.
    pub fn features(&self) -> u32 {
        self.inner.features.load(Ordering::Relaxed)
    }

    /// The members. Empty: there are no other nodes.
    pub fn members(&self) -> Arc<Members> {
        Arc::clone(&self.inner.members.borrow())
    }

    /// Returns a receiver that is notified when the members or the layout change.
    #[must_use]
    pub fn follow(&self) -> watch::Receiver<Arc<Members>> {
        self.inner.members.subscribe()
    }

    /// Waits until `node` is a member.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn has(&self, node: NodeId) {
        let mut changes = self.follow();
        loop {
            if self.get().is_some() && self.members().get(node).is_some() {
                return;
            }
            // This never fails, because the sender lives as long as `self`.
            drop(changes.changed().await);
        }
    }

    fn set(&self, layout: Layout) {
        self.inner.features.store(layout.features, Ordering::Relaxed);
        *self.inner.layout.write() = Some(layout);
        self.inner.members.send_modify(|_| {});
    }

    fn set_members(&self, members: Members) {
        self.inner.members.send_replace(Arc::new(members));
    }
}

fn newer() -> MachineError {
    MachineError { what: "command of a newer version: this node must be upgraded", source: None }
}

fn unread(error: StoreError) -> MachineError {
    MachineError::new("read the state of the node group", error)
}

/// State machine of the node group.
#[derive(Debug)]
pub struct NodeMachine {
    db: DataDb,
    layout: SharedLayout,
}

impl NodeMachine {
    /// Creates a state machine over `db` that publishes into `layout`.
    pub fn new(db: DataDb, layout: SharedLayout) -> Self {
        Self { db, layout }
    }

    /// Publishes the stored rows to the rest of the daemon.
    fn load(&self) -> Result<(), MachineError> {
        if let Some(layout) = Layout::stored(&self.db).map_err(unread)? {
            self.layout.set(layout);
        }
        self.layout.set_members(Members::stored(&self.db).map_err(unread)?);
        Ok(())
    }

    fn one(&self, command: &[u8], batch: &mut Batch) -> Result<bool, MachineError> {
        let mut r = Reader::new(command);
        let Ok(version) = r.u8("version") else { return Ok(false) };
        let layout = match (version, r.u8("kind"), self.layout.get()) {
            (VERSION, Ok(KIND_BOOTSTRAP), None) => Layout::read(&mut r).ok(),
            (VERSION, ..) => None,
            (RAISE_VERSION, Ok(KIND_RAISE), layout) => {
                let features = r.u32("features").unwrap_or(0);
                layout.filter(|layout| layout.features < features).map(|layout| Layout { features, ..layout })
            }
            (members::VERSION, Ok(_), Some(layout)) => match Change::decode(&mut Reader::new(command.get(1..).unwrap_or_default())) {
                Some(change) => {
                    let mut members = Members::clone(&self.layout.members());
                    if !members.apply(change) {
                        return Ok(false);
                    }
                    batch.put(Cf::Sys, sys(SysKind::Members, NODE_GROUP), members.row());
                    self.layout.set_members(members);
                    Some(Layout { features: layout.features.max(members::FEATURES), ..layout })
                }
                None => return Err(newer()),
            },
            _ => return Err(newer()),
        };
        let Some(layout) = layout else { return Ok(false) };
        batch.put(Cf::Sys, sys(SysKind::Identity, NODE_GROUP), layout.row());
        self.layout.set(layout);
        Ok(true)
    }
}

impl StateMachine for NodeMachine {
    fn applied(&mut self) -> Result<Option<Bytes>, MachineError> {
        self.load()?;
        self.db.get(Cf::Sys, sys(SysKind::Applied, NODE_GROUP)).map_err(unread)
    }

    fn apply(&mut self, context: &ApplyContext, entries: Vec<Entry>) -> Result<Vec<Bytes>, MachineError> {
        let mut batch = Batch::new();
        let mut answers = Vec::with_capacity(entries.len());
        for entry in &entries {
            let accepted = self.one(&entry.command, &mut batch)?;
            answers.push(Bytes::from_static(if accepted { b"1" } else { b"0" }));
        }
        batch.put(Cf::Sys, sys(SysKind::Applied, NODE_GROUP), &context.record);
        self.db.write(&batch).map_err(|error| MachineError::new("write the batch of the node group", error))?;
        Ok(answers)
    }

    fn rows(&self) -> GroupRows {
        super::snapshot::of_nodes(&self.db)
    }

    fn replaced(&mut self) -> Result<(), MachineError> {
        self.load()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn features_rise_once_and_stay() {
        let folder = tempfile::tempdir().unwrap();
        let db = DataDb::open(folder.path(), &wk_store::Options::default()).unwrap();
        let shared = SharedLayout::default();
        let mut machine = NodeMachine::new(db.clone(), shared.clone());
        let context = ApplyContext { record: Bytes::from_static(b"r"), index: 1, replay: false };
        let mut apply = |command| machine.apply(&context, vec![Entry { index: 1, term: 1, command }]).map(|answers| answers[0] == b"1"[..]);
        assert!(!apply(Layout::raise(features::ALONE)).unwrap(), "there is no cluster yet");
        let old = Layout { features: features::FIRST, ..Layout::fresh("c", 4) };
        assert_eq!(
            [old.bootstrap(), Layout::raise(features::ALONE)].map(|command| describe(&command)),
            ["groups 4, features 1", "features 7"]
        );
        assert_eq!([&[3, 1][..], &[], &[1, 1, 9]].map(describe), ["", "", ""]);
        assert!(apply(old.bootstrap()).unwrap() && !apply(Layout::fresh("other", 8).bootstrap()).unwrap());
        assert_eq!(shared.features(), features::FIRST);
        assert!(apply(Layout::raise(features::ALONE)).unwrap() && !apply(Layout::raise(features::ALONE)).unwrap());
        assert_eq!(shared.features(), features::ALONE);
        assert!(
            apply(Bytes::from_static(&[4, 1])).is_err() && apply(Bytes::from_static(&[3, 99])).is_err(),
            "a newer command stops the machine"
        );
        let again = SharedLayout::default();
        NodeMachine::new(db, again.clone()).applied().unwrap();
        assert_eq!(again.get(), Some(Layout { features: features::ALONE, ..old }));
    }
}
