//! Inbox of a pool: one queue for items of the links, for control calls, and for results.
//!
//! Everything runs on one thread, so nobody waits for the lock. The send windows of the senders bound the queue: a
//! sender keeps every item until it is settled.

use parking_lot::Mutex;
use tokio::sync::Notify;
use wk_link::sender::{LostItem, PoisonedItem};
use wk_link::{Delivery, Handler, Peer, PeerEvent, RefusedItem};

/// Event for a pool. `C` is the type of its control calls.
#[derive(Debug)]
pub enum Event<C> {
    /// Items of a sender, in order.
    Items(Peer, Vec<Delivery>),
    /// A sender connected or disconnected.
    Peer(Peer, PeerEvent),
    /// Tokens of outgoing items that are settled.
    Settled(Vec<u64>),
    /// Outgoing items that were settled with a refusal.
    Refused(Vec<RefusedItem>),
    /// Outgoing items whose receiver is permanently gone.
    Lost(Vec<LostItem>),
    /// An outgoing item that two receivers were handling when they crashed.
    Poisoned(PoisonedItem),
    /// A control call.
    Control(C),
}

#[derive(Debug)]
pub struct Inbox<C> {
    events: Mutex<Vec<Event<C>>>,
    wake: Notify,
}

impl<C> Default for Inbox<C> {
    fn default() -> Self {
        Self { events: Mutex::new(Vec::new()), wake: Notify::new() }
    }
}

impl<C> Inbox<C> {
    /// Adds an event and wakes the pool.
    pub fn push(&self, event: Event<C>) {
        self.events.lock().push(event);
        self.wake.notify_one();
    }

    /// Adds tokens of settled items. If the last event in the inbox is also `Settled`, the tokens are appended to it.
    pub fn push_settled(&self, tokens: &[u64]) {
        let mut events = self.events.lock();
        if let Some(Event::Settled(last_tokens)) = events.last_mut() {
            last_tokens.extend_from_slice(tokens);
        } else {
            events.push(Event::Settled(tokens.to_vec()));
        }
        drop(events);
        self.wake.notify_one();
    }

    /// Waits until the inbox may have events.
    ///
    /// # Cancel safety
    /// Cancelling loses nothing.
    pub async fn wait(&self) {
        self.wake.notified().await;
    }

    /// Moves all events into `events`, which must be empty. The inbox reuses its memory.
    pub fn drain_into(&self, events: &mut Vec<Event<C>>) {
        debug_assert!(events.is_empty(), "a drain handles everything");
        std::mem::swap(&mut *self.events.lock(), events);
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.events.lock().len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl<C: Send + 'static> Handler for Inbox<C> {
    fn deliver(&self, peer: &Peer, items: Vec<Delivery>) {
        self.push(Event::Items(peer.clone(), items));
    }

    fn on_peer_event(&self, peer: &Peer, event: PeerEvent) {
        self.push(Event::Peer(peer.clone(), event));
    }
}
