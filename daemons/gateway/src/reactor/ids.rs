//! Message ids of a reactor.

use std::cell::Cell;

use wk_rpc::IdSupply;
use wk_types::MessageId;

/// Creates the message ids for the SENDs of a reactor.
#[derive(Debug)]
pub(super) struct Ids {
    supply: IdSupply,
    /// Id for the next SEND. [`Ids::is_empty`] reserves it, so that the following [`Ids::take`] cannot fail.
    next: Cell<Option<MessageId>>,
}

impl Ids {
    pub(super) fn new(supply: IdSupply) -> Self {
        Self { supply, next: Cell::new(None) }
    }

    /// Call at the start of each round of the reactor. Discards a reserved id, because the time in it is outdated.
    pub(super) fn begin(&mut self) {
        self.next = Cell::new(None);
    }

    /// True when no id is available, so SENDs have to wait. [`crate::exchange::Command::Resume`] follows when ids are available again.
    pub(super) fn is_empty(&self) -> bool {
        let next = self.next.get().or_else(|| self.supply.make());
        self.next.set(next);
        next.is_none()
    }

    pub(super) fn take(&mut self) -> Option<MessageId> {
        self.next.take().or_else(|| self.supply.make())
    }
}
