//! Message ids of a reactor.

use std::cell::Cell;

use wk_rpc::IdAllocator;
use wk_types::MessageId;

/// Creates the message ids for the SENDs of a reactor.
#[derive(Debug)]
pub(super) struct MessageIds {
    allocator: IdAllocator,
    /// Id for the next SEND. [`MessageIds::is_exhausted`] reserves it, so that the following [`MessageIds::take`]
    /// cannot fail.
    reserved: Cell<Option<MessageId>>,
}

impl MessageIds {
    pub(super) fn new(allocator: IdAllocator) -> Self {
        Self { allocator, reserved: Cell::new(None) }
    }

    /// Call at the start of each round of the reactor. Discards a reserved id, because the time in it is outdated.
    pub(super) fn begin_round(&mut self) {
        self.reserved = Cell::new(None);
    }

    /// True when no id is available, so SENDs have to wait. [`crate::reactor::Command::Resume`] follows when ids are
    /// available again.
    pub(super) fn is_exhausted(&self) -> bool {
        let reserved = self.reserved.get().or_else(|| self.allocator.generate());
        self.reserved.set(reserved);
        reserved.is_none()
    }

    pub(super) fn take(&mut self) -> Option<MessageId> {
        self.reserved.take().or_else(|| self.allocator.generate())
    }
}
