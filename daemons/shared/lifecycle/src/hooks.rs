//! Hooks for requests of the supervisor, such as `Activate`. A request is answered only after all its hooks are done.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::Instant;

/// State of one kind of request.
#[derive(Debug)]
pub(crate) struct HookState {
    state_tx: watch::Sender<State>,
}

#[derive(Debug, Clone, Copy, Default)]
struct State {
    requested: bool,
    deadline: Option<Instant>,
    /// Number of handlers that have not acknowledged the request.
    pending_handlers: usize,
}

impl Default for HookState {
    fn default() -> Self {
        Self { state_tx: watch::channel(State::default()).0 }
    }
}

impl HookState {
    /// Makes the request, or repeats it, and waits until every handler has acknowledged it.
    pub(crate) async fn request(&self, deadline: Option<Instant>) {
        self.state_tx.send_modify(|s| {
            s.requested = true;
            s.deadline = s.deadline.or(deadline);
        });
        let mut state = self.state_tx.subscribe();
        // The sender lives as long as `self`, so the wait ends only by its condition.
        drop(state.wait_for(|s| s.pending_handlers == 0).await);
    }

    pub(crate) fn is_requested(&self) -> bool {
        self.state_tx.borrow().requested
    }

    /// Completes when the request was made. The caller does not have to acknowledge it.
    pub(crate) async fn wait_requested(&self) {
        let mut state = self.state_tx.subscribe();
        drop(state.wait_for(|s| s.requested).await);
    }
}

/// Handler of one kind of request. The supervisor gets its response when every handler has called [`Hook::done`] or was
/// dropped.
#[derive(Debug)]
pub struct Hook {
    shared: Arc<HookState>,
    done: bool,
}

impl Hook {
    pub(crate) fn register(shared: Arc<HookState>) -> Self {
        shared.state_tx.send_modify(|s| s.pending_handlers += 1);
        Self { shared, done: false }
    }

    /// Waits for the request and returns its deadline, if it has one. Returns at once if the request was made before.
    /// Never returns after [`Hook::done`].
    ///
    /// # Cancel safety
    /// Cancelling loses nothing: use it freely in `select!`.
    pub async fn wait_requested(&mut self) -> Option<Instant> {
        if self.done {
            std::future::pending::<()>().await;
        }
        self.shared.wait_requested().await;
        self.shared.state_tx.borrow().deadline
    }

    /// Acknowledges that the request is done.
    pub fn done(&mut self) {
        if !std::mem::replace(&mut self.done, true) {
            self.shared.state_tx.send_modify(|s| s.pending_handlers -= 1);
        }
    }
}

impl Drop for Hook {
    fn drop(&mut self) {
        self.done();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn request_waits_for_every_handler() {
        let state = Arc::new(HookState::default());
        let mut a = Hook::register(Arc::clone(&state));
        let b = Hook::register(Arc::clone(&state));
        let request = tokio::spawn({
            let state = Arc::clone(&state);
            async move { state.request(None).await }
        });
        a.wait_requested().await;
        assert!(!request.is_finished());
        a.done();
        tokio::task::yield_now().await;
        assert!(!request.is_finished());
        drop(b);
        request.await.unwrap();
        // A repeated request is answered at once.
        state.request(None).await;
    }
}
