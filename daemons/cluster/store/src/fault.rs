//! Fault injection for the I/O calls on which durability depends.
//!
//! Production uses [`NoFaults`], and tests pass an implementation that fails. A fault at [`IoPoint::LogSync`] comes
//! after the data were written. So the caller must treat the outcome as unknown, as with a real failed sync.

use std::io;

/// I/O call at which a fault can be injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum IoPoint {
    /// Before a batch is written into the log database.
    LogWrite,
    /// After the write, instead of the sync.
    LogSync,
    /// Before a batch is written into the data database.
    DataWrite,
    /// Before the data database is flushed.
    DataFlush,
    /// Before table files are added to the data database.
    Ingest,
    /// Before a row or an entry is read.
    Read,
}

/// Decides whether an I/O call fails.
pub trait FaultInjector: Send + Sync + std::fmt::Debug {
    /// Called at each of these points.
    ///
    /// # Errors
    /// The error with which the I/O call should fail.
    fn check(&self, point: IoPoint) -> io::Result<()>;
}

/// Never fails.
#[derive(Debug, Default, Clone, Copy)]
pub struct NoFaults;

impl FaultInjector for NoFaults {
    fn check(&self, _point: IoPoint) -> io::Result<()> {
        Ok(())
    }
}
