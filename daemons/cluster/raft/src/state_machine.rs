//! Interface of a group's state machine, which the daemon implements.

use bytes::Bytes;
use wk_store::{Damage, GroupRows, StoreError};

/// Committed command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Log index. It increases from command to command, but with gaps, because elections and membership changes also
    /// write entries.
    pub index: u64,
    /// Term of the leader that proposed the command.
    pub term: u64,
    pub command: Bytes,
}

/// Data that the state machine must store in the same batch as its rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApplyContext {
    /// The applied record, as opaque bytes: the last applied log id and the membership. Its key must be
    /// `wk_store::keys::sys(SysKind::Applied, group)`.
    pub applied_record: Bytes,
    /// Last log index in the record.
    pub index: u64,
    /// Whether entries are replayed after a start. Then nobody waits for the responses.
    pub is_replay: bool,
}

/// The state machine cannot continue. The process must end, unless a restart would meet the same
/// [damage](MachineError::damage) again.
#[derive(Debug, thiserror::Error)]
#[error("{what}")]
pub struct MachineError {
    /// Step that failed.
    pub what: &'static str,
    /// Cause of the failure.
    #[source]
    pub source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

impl MachineError {
    /// Creates an error with a cause.
    pub fn new(what: &'static str, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self { what, source: Some(source.into()) }
    }

    /// The damaged file, if the cause is a read of one.
    pub fn damage(&self) -> Option<&Damage> {
        match self.source.as_ref()?.downcast_ref() {
            Some(StoreError::Damaged(damage)) => Some(damage),
            _ => None,
        }
    }
}

/// Deterministic state machine of a group. One task on the thread of the group makes all calls. They must not block for
/// longer than a write to memory takes.
pub trait StateMachine: Send + 'static {
    /// Returns the record that was stored last, by [`StateMachine::apply`] or with a snapshot. `None`: the group is
    /// new.
    ///
    /// # Errors
    /// The record cannot be read.
    fn applied_record(&mut self) -> Result<Option<Bytes>, MachineError>;

    /// Applies committed commands in order, and returns one response for each. Rows and `context.applied_record` must
    /// be written in one batch. If `entries` is empty, only the record is stored.
    ///
    /// An invalid command must get a refusal as its response, not an error. The result must not depend on a clock, on
    /// random numbers, or on the order of a hash map.
    ///
    /// # Errors
    /// Rows could not be read, or the batch could not be written. Nothing is written then.
    fn apply(&mut self, context: &ApplyContext, entries: Vec<Entry>) -> Result<Vec<Bytes>, MachineError>;

    /// Returns all rows of the state, to be sent as a snapshot. They and the applied record must be the whole state.
    fn rows(&self) -> GroupRows;

    /// Called after a snapshot from another node has replaced the rows. Cached values are now invalid.
    ///
    /// # Errors
    /// The new rows cannot be read.
    fn on_snapshot_installed(&mut self) -> Result<(), MachineError>;
}
