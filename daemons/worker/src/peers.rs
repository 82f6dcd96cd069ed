//! Processes that send items to this worker. Each has a number, which is used in an [`Origin`], and a link on which its items are settled.

use hashbrown::{HashMap, HashSet};
use wk_link::{BlackBox, Peer};
use wk_types::{Daemon, Incarnation, Place};

use crate::origin::{Origin, PEERS_MAX, PeerId, Sender};

/// Senders by number and by name.
#[derive(Debug, Default)]
pub struct Peers {
    ids: HashMap<(Place, Daemon, Incarnation), PeerId>,
    peers: HashMap<u16, Peer>,
    last: u16,
    black_box: BlackBox,
    /// Replayed items that are not settled. One of them may have crashed the previous process.
    suspects: HashSet<Origin>,
    /// An item is currently recorded in the black box, the file that shows which item was being handled at a crash.
    noted: bool,
}

impl Peers {
    /// Starts without senders. Items that are being handled are noted in `black_box`.
    pub fn new(black_box: BlackBox) -> Self {
        Self { black_box, ..Self::default() }
    }

    /// Begins to handle an item. A replayed item is noted in the black box, in case it crashes this process. End with [`Peers::rest`].
    pub fn begin(&mut self, origin: Origin, replay: bool) {
        self.rest();
        if replay {
            self.suspects.insert(origin);
        }
        self.resume(origin);
    }

    /// Continues with an item that had to wait. End with [`Peers::rest`].
    pub fn resume(&mut self, origin: Origin) {
        if !self.suspects.is_empty()
            && self.suspects.contains(&origin)
            && let Some(peer) = self.peers.get(&origin.peer().0)
        {
            self.black_box.handling(peer.instance(), peer.incarnation(), origin.position());
            self.noted = true;
        }
    }

    /// Notes that no item is being handled.
    pub fn rest(&mut self) {
        if std::mem::take(&mut self.noted) {
            self.black_box.handled();
        }
    }

    /// Notes that the pool has drained, so that no unsettled item is suspected of having crashed this process.
    pub fn drained(&self) {
        self.black_box.drained();
    }

    /// Returns the sender for a peer. The first call for an incarnation assigns its number.
    pub fn meet(&mut self, peer: &Peer) -> Sender {
        let life = life(peer);
        let id = match self.ids.get(&life) {
            Some(id) => *id,
            None => {
                // Skip numbers that are still in use after a wrap.
                loop {
                    self.last = if self.last >= PEERS_MAX { 1 } else { self.last + 1 };
                    if !self.peers.contains_key(&self.last) {
                        break;
                    }
                }
                self.ids.insert(life, PeerId(self.last));
                self.peers.insert(self.last, peer.clone());
                PeerId(self.last)
            }
        };
        let (place, daemon, incarnation) = life;
        Sender { id, daemon, place, incarnation }
    }

    /// Forgets a replaced incarnation: nothing is settled on its link any more.
    pub fn gone(&mut self, peer: &Peer) {
        if let Some(id) = self.ids.remove(&life(peer)) {
            self.peers.remove(&id.0);
            self.suspects.retain(|origin| origin.peer() != id);
        }
    }

    /// Settles an item. Does nothing if its sender is gone.
    pub fn settle(&mut self, origin: Origin) {
        if let Some(peer) = self.done_with(origin) {
            peer.settle(origin.position());
        }
    }

    /// Settles an item in a way that rules out a replay after a restart, because the next process might decide differently.
    pub fn settle_for_good(&mut self, origin: Origin) {
        if let Some(peer) = self.done_with(origin) {
            peer.settle_for_good(origin.position());
        }
    }

    /// Place of the process that sent an item. `None`: it is gone.
    pub fn place(&self, origin: Origin) -> Option<Place> {
        self.peers.get(&origin.peer().0).map(Peer::place)
    }

    /// Settles an item that failed through a fault of this process. Its sender reports a failure to a caller that waits for it.
    pub fn fail(&mut self, origin: Origin) {
        if let Some(peer) = self.done_with(origin) {
            peer.fail(origin.position());
        }
    }

    fn done_with(&mut self, origin: Origin) -> Option<&Peer> {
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
fn life(peer: &Peer) -> (Place, Daemon, Incarnation) {
    (peer.place(), peer.instance().daemon, peer.incarnation())
}

#[cfg(test)]
mod tests {
    use wk_types::InstanceName;

    use super::*;

    #[test]
    fn one_number_per_life() {
        let mut peers = Peers::default();
        let name = InstanceName { daemon: Daemon::Gateway, slot: 1 };
        let (old, new) = (Peer::detached(name, 5), Peer::detached(name, 6));
        let a = peers.meet(&old);
        assert_eq!(peers.meet(&old), a);
        assert_ne!(peers.meet(&new).id, a.id);
        peers.gone(&old);
        peers.settle(Origin::new(a.id, 3));
        assert_eq!(peers.unsettled(), 0);
    }

    #[test]
    fn only_replays_are_noted_until_they_are_settled() {
        let dir = tempfile::tempdir().expect("temp dir");
        let note = || BlackBox::open(&dir.path().join("note")).expect("a file").1;
        let died = |position| wk_link::Past::Died(wk_link::blackbox::Handled { sender: "gateway@1".into(), incarnation: 5, position });
        let mut peers = Peers::new(BlackBox::open(&dir.path().join("note")).expect("a file").0);
        let sender = peers.meet(&Peer::detached(InstanceName { daemon: Daemon::Gateway, slot: 1 }, 5));
        let (first, again) = (Origin::new(sender.id, 1), Origin::new(sender.id, 2));
        peers.begin(first, false);
        assert_eq!(note(), wk_link::Past::Unknown);
        peers.begin(again, true);
        assert_eq!(note(), died(2));
        peers.begin(Origin::new(sender.id, 3), false);
        assert_eq!(note(), wk_link::Past::Unknown, "the replayed item is not blamed while a later item is handled");
        assert_eq!(note(), wk_link::Past::Unknown);
        peers.resume(again);
        assert_eq!(note(), died(2), "the item is noted again when it continues after a lookup");
        peers.rest();
        peers.settle(again);
        peers.resume(again);
        assert_eq!(note(), wk_link::Past::Unknown);
    }
}
