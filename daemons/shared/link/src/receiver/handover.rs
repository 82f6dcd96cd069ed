//! State of the receiving ends for a handover at a reexec.

use wk_proto::link::v1 as pb;
use wk_types::NodeId;

use super::{LinkServer, Peer};
use crate::inbox::Inbox;

impl LinkServer {
    /// Returns the state of all inboxes.
    #[must_use]
    pub fn pack(&self) -> Vec<pb::InboxState> {
        self.inner.peers.lock().values().map(Peer::pack).collect()
    }

    /// Adds the senders that were restored from the previous program, so that no item is received twice.
    #[must_use]
    pub fn with_peers(self, peers: Vec<Peer>) -> Self {
        self.inner.peers.lock().extend(peers.into_iter().map(|peer| ((peer.inner.node, peer.inner.name), peer)));
        self
    }
}

impl Peer {
    fn pack(&self) -> pb::InboxState {
        let inner = &self.inner;
        pb::InboxState {
            sender: inner.display_name.clone(),
            incarnation: inner.incarnation,
            node: inner.node.0.into(),
            ..inner.inbox.lock().pack()
        }
    }

    /// Restores the state of one sender from the output of [`LinkServer::pack`]. `None`: the state is invalid.
    #[must_use]
    pub fn unpack(state: &pb::InboxState) -> Option<Self> {
        let key = (NodeId(u16::try_from(state.node).ok()?), state.sender.parse().ok()?);
        let peer = Self::new(key, state.incarnation);
        *peer.inner.inbox.lock() = Inbox::unpack(state)?;
        Some(peer)
    }
}
