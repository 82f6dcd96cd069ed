//! Processes that send items to this worker. Each has an id, which is used in an [`Origin`], and a link on which its
//! items are settled.

use hashbrown::{HashMap, HashSet};
use wk_link::{BlackBox, Peer};
use wk_types::{Daemon, Incarnation, ProcessAddr};

use crate::origin::{Origin, PEERS_MAX, PeerId, Sender};

/// Senders by id and by name.
#[derive(Debug, Default)]
pub struct Peers {
    ids: HashMap<(ProcessAddr, Daemon, Incarnation), PeerId>,
    peers: HashMap<u16, Peer>,
    last_id: u16,
    black_box: BlackBox,
    /// Replayed items that are not settled. One of them may have crashed the previous process.
    suspects: HashSet<Origin>,
    /// An item is currently recorded in the black box, the file that shows which item was being handled at a crash.
    is_recording: bool,
}

impl Peers {
    /// Starts without senders. Items that are being handled are recorded in `black_box`.
    pub fn new(black_box: BlackBox) -> Self {
        Self { black_box, ..Self::default() }
    }

    /// Begins to handle an item. A replayed item is recorded in the black box, in case it crashes this process. End
    /// with [`Peers::end_item`].
    pub fn begin_item(&mut self, origin: Origin, replay: bool) {
        self.end_item();
        if replay {
            self.suspects.insert(origin);
        }
        self.resume_item(origin);
    }

    /// Continues with an item that had to wait. End with [`Peers::end_item`].
    pub fn resume_item(&mut self, origin: Origin) {
        if !self.suspects.is_empty()
            && self.suspects.contains(&origin)
            && let Some(peer) = self.peers.get(&origin.peer().0)
        {
            self.black_box.begin_item(peer.instance(), peer.incarnation(), origin.position());
            self.is_recording = true;
        }
    }

    /// Records that no item is being handled.
    pub fn end_item(&mut self) {
        if std::mem::take(&mut self.is_recording) {
            self.black_box.end_item();
        }
    }

    /// Records that the pool has drained, so that no unsettled item is suspected of having crashed this process.
    pub fn mark_drained(&self) {
        self.black_box.mark_drained();
    }

    /// Returns the sender for a peer. The first call for an incarnation assigns its id.
    pub fn register(&mut self, peer: &Peer) -> Sender {
        let key = peer_key(peer);
        let id = match self.ids.get(&key) {
            Some(id) => *id,
            None => {
                // Skip ids that are still in use after a wrap.
                loop {
                    self.last_id = if self.last_id >= PEERS_MAX { 1 } else { self.last_id + 1 };
                    if !self.peers.contains_key(&self.last_id) {
                        break;
                    }
                }
                self.ids.insert(key, PeerId(self.last_id));
                self.peers.insert(self.last_id, peer.clone());
                PeerId(self.last_id)
            }
        };
        let (address, daemon, incarnation) = key;
        Sender { id, daemon, place: address, incarnation }
    }

    /// Forgets a replaced incarnation: nothing is settled on its link any more.
    pub fn remove(&mut self, peer: &Peer) {
        if let Some(id) = self.ids.remove(&peer_key(peer)) {
            self.peers.remove(&id.0);
            self.suspects.retain(|origin| origin.peer() != id);
        }
    }

    /// Settles an item. Does nothing if its sender is gone.
    pub fn settle(&mut self, origin: Origin) {
        if let Some(peer) = self.clear_suspect(origin) {
            peer.settle(origin.position());
        }
    }

    /// Settles an item in a way that rules out a replay after a restart, because the next process might decide
    /// differently.
    pub fn settle_no_replay(&mut self, origin: Origin) {
        if let Some(peer) = self.clear_suspect(origin) {
            peer.settle_urgently(origin.position());
        }
    }

    /// Address of the process that sent an item. `None`: it is gone.
    pub fn sender_address(&self, origin: Origin) -> Option<ProcessAddr> {
        self.peers.get(&origin.peer().0).map(Peer::addr)
    }

    /// Settles an item that failed through a fault of this process. Its sender reports a failure to a caller that waits
    /// for it.
    pub fn fail(&mut self, origin: Origin) {
        if let Some(peer) = self.clear_suspect(origin) {
            peer.fail(origin.position());
        }
    }

    fn clear_suspect(&mut self, origin: Origin) -> Option<&Peer> {
        if !self.suspects.is_empty() {
            self.suspects.remove(&origin);
        }
        self.peers.get(&origin.peer().0)
    }

    /// Number of received, unsettled items of all senders.
    pub fn unsettled(&self) -> u64 {
        self.peers.values().map(Peer::unsettled).sum()
    }
}

/// Key of a sender's incarnation.
fn peer_key(peer: &Peer) -> (ProcessAddr, Daemon, Incarnation) {
    (peer.addr(), peer.instance().daemon, peer.incarnation())
}

#[cfg(test)]
mod tests {
    use wk_types::InstanceName;

    use super::*;

    #[test]
    fn assigns_one_id_per_incarnation() {
        let mut peers = Peers::default();
        let name = InstanceName { daemon: Daemon::Gateway, slot: 1 };
        let (old, new) = (Peer::detached(name, 5), Peer::detached(name, 6));
        let sender = peers.register(&old);
        assert_eq!(peers.register(&old), sender);
        assert_ne!(peers.register(&new).id, sender.id);
        peers.remove(&old);
        peers.settle(Origin::new(sender.id, 3));
        assert_eq!(peers.unsettled(), 0);
    }

    #[test]
    fn black_box_records_only_unsettled_replays() {
        let dir = tempfile::tempdir().expect("temp dir");
        let last_exit = || BlackBox::open(&dir.path().join("note")).expect("a file").1;
        let crashed_at = |position| {
            wk_link::PreviousExit::Crashed(wk_link::blackbox::ItemInProgress {
                sender: "gateway@1".into(),
                incarnation: 5,
                position,
            })
        };
        let mut peers = Peers::new(BlackBox::open(&dir.path().join("note")).expect("a file").0);
        let sender = peers.register(&Peer::detached(InstanceName { daemon: Daemon::Gateway, slot: 1 }, 5));
        let (first, replayed) = (Origin::new(sender.id, 1), Origin::new(sender.id, 2));
        peers.begin_item(first, false);
        assert_eq!(last_exit(), wk_link::PreviousExit::Unknown);
        peers.begin_item(replayed, true);
        assert_eq!(last_exit(), crashed_at(2));
        peers.begin_item(Origin::new(sender.id, 3), false);
        assert_eq!(
            last_exit(),
            wk_link::PreviousExit::Unknown,
            "the replayed item is not blamed while a later item is handled"
        );
        assert_eq!(last_exit(), wk_link::PreviousExit::Unknown);
        peers.resume_item(replayed);
        assert_eq!(last_exit(), crashed_at(2), "the item is noted again when it continues after a lookup");
        peers.end_item();
        peers.settle(replayed);
        peers.resume_item(replayed);
        assert_eq!(last_exit(), wk_link::PreviousExit::Unknown);
    }
}
