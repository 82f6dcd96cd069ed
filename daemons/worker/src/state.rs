//! State that a pool shares with its process: readiness and work in progress. The pool's task writes it, lifecycle
//! calls read it.

use std::sync::atomic::AtomicU64;

use tokio::sync::watch;
use wk_proto::Reason;

#[derive(Debug)]
pub struct PoolState {
    /// The pool can serve. Each pool defines the condition in its `is_ready`.
    ready: watch::Sender<bool>,
    /// Shown in the status. The pool stays ready.
    warning: watch::Sender<Option<Reason>>,
    /// Messages in progress, as the pool counts them. The links count their unsettled items separately.
    pub unsettled: AtomicU64,
    /// Frames that wait for a RECVACK.
    pub unacked_frames: AtomicU64,
    /// Known connections.
    pub connections: AtomicU64,
}

impl Default for PoolState {
    fn default() -> Self {
        Self {
            ready: watch::channel(false).0,
            warning: watch::Sender::default(),
            unsettled: AtomicU64::new(0),
            unacked_frames: AtomicU64::new(0),
            connections: AtomicU64::new(0),
        }
    }
}

impl PoolState {
    pub fn set_ready(&self, ready: bool) {
        self.ready.send_if_modified(|current| std::mem::replace(current, ready) != ready);
    }

    pub fn set_warning(&self, warning: Option<Reason>) {
        self.warning.send_if_modified(|current| std::mem::replace(current, warning) != *current);
    }

    #[must_use]
    pub fn watch_warning(&self) -> watch::Receiver<Option<Reason>> {
        self.warning.subscribe()
    }

    #[must_use]
    pub fn watch_ready(&self) -> watch::Receiver<bool> {
        self.ready.subscribe()
    }
}
