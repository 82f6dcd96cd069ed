//! Output queue for readers that may be slow: a stopped terminal (Ctrl-S), a full pipe, the journal, systemd. A
//! separate thread writes, so that a slow reader delays only its own messages.

use std::sync::mpsc::{RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::thread::Builder;
use std::time::{Duration, Instant};

/// Longest wait for the queue to be written at the end.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval between two attempts to add to a full queue, for a caller that waits until all is written.
const FULL_RETRY_DELAY: Duration = Duration::from_millis(1);

enum QueueItem<T> {
    Message(T),
    /// Answered when all messages before it are written.
    Flush(SyncSender<()>),
}

/// Sending end of the queue. Sending never blocks. Dropping it waits briefly until the last messages are written.
#[derive(Debug)]
pub(crate) struct OutputQueue<T>(SyncSender<QueueItem<T>>);

impl<T: Send + 'static> OutputQueue<T> {
    /// Starts the thread, which calls `write` for each message and ends when this is dropped. At most `max` messages
    /// wait.
    pub(crate) fn new(name: &str, max: usize, mut write: impl FnMut(T) + Send + 'static) -> Self {
        Self::with_idle_timeout(name, max, Duration::MAX, move |item| item.into_iter().for_each(&mut write))
    }

    /// Like [`Self::new`], but also calls `write` with `None` whenever no message has arrived for `idle_timeout`.
    pub(crate) fn with_idle_timeout(
        name: &str,
        max: usize,
        idle_timeout: Duration,
        mut write: impl FnMut(Option<T>) + Send + 'static,
    ) -> Self {
        let (tx, queue) = sync_channel(max);
        let run = move || {
            loop {
                match queue.recv_timeout(idle_timeout) {
                    Ok(QueueItem::Message(item)) => write(Some(item)),
                    Ok(QueueItem::Flush(done_tx)) => done_tx.try_send(()).unwrap_or_default(),
                    Err(RecvTimeoutError::Timeout) => write(None),
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }
        };
        if let Err(err) = Builder::new().name(name.into()).spawn(run) {
            tracing::warn!(%err, name, "no thread could be started, this output is lost");
        }
        Self(tx)
    }
}

impl<T> OutputQueue<T> {
    /// Queues a message. False: the queue is full, and the message is lost. Returns true if the thread has ended,
    /// because a missing reader is not an error.
    pub(crate) fn push(&self, item: T) -> bool {
        !matches!(self.0.try_send(QueueItem::Message(item)), Err(TrySendError::Full(_)))
    }

    /// Waits a moment until all messages are written.
    pub(crate) fn flush(&self) {
        self.flush_within(FLUSH_TIMEOUT);
    }

    /// Waits until all messages are written, at most for `timeout`.
    pub(crate) fn flush_within(&self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        let (done_tx, done_rx) = sync_channel(1);
        let mut item = QueueItem::Flush(done_tx);
        // A full queue has capacity as soon as the thread has taken one message.
        while let Err(TrySendError::Full(rejected)) = self.0.try_send(item) {
            if Instant::now() >= deadline {
                return;
            }
            item = rejected;
            std::thread::park_timeout(FULL_RETRY_DELAY);
        }
        // The error is ignored: after the deadline, the caller goes on without the flush.
        done_rx.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok();
    }
}

impl<T> Drop for OutputQueue<T> {
    fn drop(&mut self) {
        self.flush();
    }
}
