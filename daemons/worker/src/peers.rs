//! Processes that send items to this worker. Each has an id, which is used in a [`SettleToken`], and a link on which
//! its items are settled.

use hashbrown::{HashMap, HashSet};
use wk_link::{CrashRecord, Peer, SendRefusal};
use wk_types::{Daemon, Incarnation, ProcessAddr};

use crate::types::{PEER_ID_MAX, PeerId, SenderInfo, SettleToken};

/// Senders by id and by address.
#[derive(Debug, Default)]
pub struct Peers {
    ids: HashMap<(ProcessAddr, Daemon, Incarnation), PeerId>,
    peers: HashMap<u16, Peer>,
    last_id: u16,
    crash_record: CrashRecord,
    /// Replayed items that are not settled. One of them may have crashed the previous process.
    unsettled_replays: HashSet<SettleToken>,
    /// An item is currently recorded in the crash record, the file that shows which item was being handled at a crash.
    is_recording: bool,
}

impl Peers {
    /// Starts without senders. Items that are being handled are recorded in `crash_record`.
    pub fn new(crash_record: CrashRecord) -> Self {
        Self { crash_record, ..Self::default() }
    }

    /// Begins to handle an item. A replayed item is recorded in the crash record, in case it crashes this process. End
    /// with [`Peers::end_item`].
    pub fn begin_item(&mut self, settle_token: SettleToken, replay: bool) {
        self.end_item();
        if replay {
            self.unsettled_replays.insert(settle_token);
        }
        self.resume_item(settle_token);
    }

    /// Continues with an item that had to wait. End with [`Peers::end_item`].
    pub fn resume_item(&mut self, settle_token: SettleToken) {
        if !self.unsettled_replays.is_empty()
            && self.unsettled_replays.contains(&settle_token)
            && let Some(peer) = self.peers.get(&settle_token.peer().0)
        {
            self.crash_record.begin_item(peer.instance(), peer.incarnation(), settle_token.position());
            self.is_recording = true;
        }
    }

    /// Records that no item is being handled.
    pub fn end_item(&mut self) {
        if std::mem::take(&mut self.is_recording) {
            self.crash_record.end_item();
        }
    }

    /// Records that the pool has drained, so that no unsettled item is suspected of having crashed this process.
    pub fn mark_drained(&self) {
        self.crash_record.mark_drained();
    }

    /// Returns the sender for a peer. The first call for an incarnation assigns its id.
    pub fn register(&mut self, peer: &Peer) -> SenderInfo {
        let key = peer_key(peer);
        let id = match self.ids.get(&key) {
            Some(id) => *id,
            None => {
                // Skip ids that are still in use after a wrap.
                loop {
                    self.last_id = if self.last_id >= PEER_ID_MAX { 1 } else { self.last_id + 1 };
                    if !self.peers.contains_key(&self.last_id) {
                        break;
                    }
                }
                self.ids.insert(key, PeerId(self.last_id));
                self.peers.insert(self.last_id, peer.clone());
                PeerId(self.last_id)
            }
        };
        let (addr, daemon, incarnation) = key;
        SenderInfo { id, daemon, addr, incarnation }
    }

    /// Forgets a replaced incarnation: nothing is settled on its link any more.
    pub fn remove(&mut self, peer: &Peer) {
        if let Some(id) = self.ids.remove(&peer_key(peer)) {
            self.peers.remove(&id.0);
            self.unsettled_replays.retain(|settle_token| settle_token.peer() != id);
        }
    }

    /// Settles an item. Does nothing if its sender is gone.
    pub fn settle(&mut self, settle_token: SettleToken) {
        if let Some(peer) = self.finish_item(settle_token) {
            peer.settle(settle_token.position());
        }
    }

    /// Settles a message with a refusal.
    pub fn refuse(&mut self, settle_token: SettleToken, refusal: SendRefusal) {
        if let Some(peer) = self.finish_item(settle_token) {
            peer.refuse(settle_token.position(), refusal);
        }
    }

    /// Address of the process that sent an item. `None`: it is gone.
    pub fn sender_addr(&self, settle_token: SettleToken) -> Option<ProcessAddr> {
        self.peers.get(&settle_token.peer().0).map(Peer::addr)
    }

    /// Settles an item that failed through a fault of this process. Its sender reports a failure to a caller that waits
    /// for it.
    pub fn fail(&mut self, settle_token: SettleToken) {
        if let Some(peer) = self.finish_item(settle_token) {
            peer.fail(settle_token.position());
        }
    }

    fn finish_item(&mut self, settle_token: SettleToken) -> Option<&Peer> {
        if !self.unsettled_replays.is_empty() {
            self.unsettled_replays.remove(&settle_token);
        }
        self.peers.get(&settle_token.peer().0)
    }

    /// Number of received, unsettled items of all senders.
    pub fn unsettled(&self) -> u64 {
        self.peers.values().map(Peer::unsettled_count).sum()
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
        let old = Peer::detached(name, 5);
        let new = Peer::detached(name, 6);
        let sender = peers.register(&old);
        assert_eq!(peers.register(&old), sender);
        assert_ne!(peers.register(&new).id, sender.id);
        peers.remove(&old);
        peers.settle(SettleToken::new(sender.id, 3));
        assert_eq!(peers.unsettled(), 0);
    }

    #[test]
    fn crash_record_has_only_unsettled_replays() {
        let dir = tempfile::tempdir().expect("temp dir");
        let last_exit = || CrashRecord::open(&dir.path().join("note")).expect("a file").1;
        let crashed_at = |position| {
            wk_link::PreviousExit::Crashed(wk_link::crash_record::ItemInProgress {
                sender: "gateway@1".into(),
                incarnation: 5,
                position,
            })
        };
        let mut peers = Peers::new(CrashRecord::open(&dir.path().join("note")).expect("a file").0);
        let sender = peers.register(&Peer::detached(InstanceName { daemon: Daemon::Gateway, slot: 1 }, 5));
        let first = SettleToken::new(sender.id, 1);
        let replayed = SettleToken::new(sender.id, 2);
        peers.begin_item(first, false);
        assert_eq!(last_exit(), wk_link::PreviousExit::Unknown);
        peers.begin_item(replayed, true);
        assert_eq!(last_exit(), crashed_at(2));
        peers.begin_item(SettleToken::new(sender.id, 3), false);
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
