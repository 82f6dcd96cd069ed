//! How a request is counted, retried and timed.

use std::time::Duration;

/// What the table of requests says about one of them, apart from its route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// What it does to the data.
    pub class: Class,
    /// Who repeats it after a failure.
    pub retry: Retry,
    /// Time for the call, with the client's retries.
    pub timeout: Timeout,
}

/// What a request does to the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// Changes messages or metadata.
    Write,
    /// Changes the state of the daemons themselves: cursors, and leases of ids.
    Bookkeeping,
    /// Reads the shards of its keys.
    Read,
    /// Can read through all shards. If nodes divide it, each must limit it to its own part.
    List,
}

/// Who repeats a request after a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// The client, within the same timeout, if the stream ends before the reply.
    ByClient,
    /// The caller, which has its own deadline and backoff. The request can be repeated unchanged.
    ByCaller,
    /// Nobody.
    Never,
}

/// Time for a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Timeout {
    /// The same in every cluster.
    Fixed(Duration),
    /// On a single node. Among several nodes, at least [`crate::limits::FAILOVER_DEADLINE`].
    OrFailover(Duration),
}
