//! Names of the health components.

/// All components of this daemon.
pub(crate) const COMPONENTS: [&str; 9] = [
    STORE_COMPONENT,
    NODE_RAFT_COMPONENT,
    SLOT_RAFT_COMPONENT,
    CHANNEL_RAFT_COMPONENT,
    MESSAGE_IDS_COMPONENT,
    PEER_PORT_COMPONENT,
    INTEGRITY_COMPONENT,
    DISK_SPACE_COMPONENT,
    MAJORITY_COMPONENT,
];
pub(crate) const STORE_COMPONENT: &str = "wk.cluster.store";
pub(crate) const NODE_RAFT_COMPONENT: &str = "wk.cluster.node_raft";
pub(crate) const SLOT_RAFT_COMPONENT: &str = "wk.cluster.slot_raft";
pub(crate) const CHANNEL_RAFT_COMPONENT: &str = "wk.cluster.channel_raft";
pub(crate) const MESSAGE_IDS_COMPONENT: &str = "wk.cluster.ids";
pub(crate) const PEER_PORT_COMPONENT: &str = "wk.cluster.ingress";
/// Health component: whether no file is known to be damaged. The api knows it by this name.
pub(crate) const INTEGRITY_COMPONENT: &str = "wk.cluster.integrity";
/// Health component: whether there is disk space for messages.
pub(crate) const DISK_SPACE_COMPONENT: &str = "wk.cluster.room";
/// Health component: whether clients of this node are served. `/readyz` asks for it by this name.
pub(crate) const MAJORITY_COMPONENT: &str = "wk.cluster.majority";
