//! Tokens of the items that the push pool sends.

use crate::notices::UNUSED_TOKEN;

/// Index of a job in `PushWorker::jobs`. A job is a Deliver or an event in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JobId(pub(super) usize);

impl JobId {
    /// Token of an item for which `job` waits: the index plus one. 0: no job waits.
    pub fn to_token(job: Option<Self>) -> u64 {
        job.map_or(0, |job| job.0 as u64 + 1)
    }

    /// Inverse of [`JobId::to_token`].
    pub fn from_token(token: u64) -> Option<Self> {
        match token {
            0 | UNUSED_TOKEN => None,
            _ => usize::try_from(token - 1).ok().map(Self),
        }
    }
}
