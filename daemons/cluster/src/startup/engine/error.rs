//! Reasons why a node cannot start.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use wk_cluster_peer::IdentityError;
use wk_cluster_peer::join::JoinError;
use wk_cluster_state::cluster::members::removed_message;
use wk_proto::reasons;
use wk_raft::ProposeError;
use wk_store::{Damage, StoreError};
use wk_types::NodeId;

use crate::groups::shards::OpenGroupError;
use crate::salvage::SalvageError;
use crate::startup::empty_dir::EmptyDirError;
use crate::startup::restore::RestoreError;

/// Reason why a node did not start. The message names the failed step, and `source` gives the cause.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The data folder cannot be locked, or its identity is wrong.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The identity file is missing or damaged, and the state shows what it should contain.
    #[error("{problem}, or write it again: {command}")]
    LostIdentity { problem: IdentityError, command: String },
    /// The start needs a damaged file.
    #[error("{0}. Nothing was changed. {remedy}", remedy = reasons::repair_by_hand())]
    Damaged(Damage),
    #[error("replace the files of a database")]
    Repair(#[source] io::Error),
    #[error(transparent)]
    Salvage(#[from] SalvageError),
    /// The first start after a restore failed.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The data folder is empty, but another folder has data.
    #[error(transparent)]
    EmptyDir(#[from] EmptyDirError),
    #[error("open a database")]
    Store(#[source] wk_store::OpenError),
    /// The node could not join a cluster.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The process was asked to stop while it waited for other nodes.
    #[error("asked to stop while it waited for other nodes")]
    Cancelled,
    #[error("open cluster.addr {address} for other nodes")]
    PeerPort {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    /// The data belong to a cluster of several nodes, but the configuration names no cluster. The other daemons need
    /// these settings.
    #[error("this node belongs to a cluster of several: keep cluster.token in its configuration")]
    MissingPeerConfig,
    /// The data of this node belong to a different cluster than the node at `cluster.seed`.
    #[error(
        "the node at {seed} belongs to another cluster than the data in {}. To join that cluster, start \
         with an empty data folder. To serve these data, remove cluster.seed and that entry of \
         cluster.initNodes, or empty that node",
        dir.display()
    )]
    ForeignSeed {
        /// Address of the node that belongs to the other cluster.
        seed: String,
        dir: PathBuf,
    },
    /// An operator has removed this node from the cluster.
    #[error("{}", removed_message(*node))]
    NodeRemoved {
        /// This node.
        node: NodeId,
    },
    #[error("read the node's stored state")]
    Read(#[source] StoreError),
    /// The system refused to start a thread.
    #[error("start threads")]
    SpawnThreads(#[source] io::Error),
    /// A blocking step ended without a result.
    #[error("open the databases")]
    BlockingTask(#[source] tokio::task::JoinError),
    #[error("start consensus")]
    Raft(#[source] wk_raft::OpenError),
    #[error(transparent)]
    Groups(#[from] OpenGroupError),
    #[error("bootstrap the cluster")]
    Bootstrap(#[source] ProposeError),
    /// `cluster.slotGroupCount` differs from the stored value, which cannot change after bootstrap.
    #[error("cluster.slotGroupCount is {configured}, but the data in {} was made with {found}: it is fixed at \
        bootstrap, set it back to {found}", dir.display())]
    SlotGroupCount {
        /// Value in the configuration.
        configured: u16,
        /// Value in the data.
        found: u16,
        dir: PathBuf,
    },
    /// The data were written by a newer program.
    #[error("the cluster uses features of version {found}, this program knows {supported}: upgrade the node")]
    UnsupportedFeatures {
        /// Version in use.
        found: u32,
        /// Newest version that this program knows.
        supported: u32,
    },
    /// The identity file and the databases belong to different clusters.
    #[error(
        "identity file {} says cluster {in_identity}, the databases say {in_database}: a folder was mixed up, or \
         the file is damaged and has to be corrected", path.display()
    )]
    ClusterIdMismatch {
        path: PathBuf,
        /// In the identity file.
        in_identity: String,
        /// In the node group.
        in_database: String,
    },
}

impl OpenError {
    /// Converts the error of opening a database.
    pub(crate) fn from_store(error: wk_store::OpenError) -> Self {
        match error {
            wk_store::OpenError::Damaged(damage) => Self::Damaged(damage),
            error => Self::Store(error),
        }
    }

    /// Converts the error of a read.
    pub(crate) fn from_read(error: StoreError) -> Self {
        match error {
            StoreError::Damaged(damage) => Self::Damaged(damage),
            error => Self::Read(error),
        }
    }
}
