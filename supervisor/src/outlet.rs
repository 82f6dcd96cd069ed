//! Output queue for readers that may be slow: a stopped terminal (Ctrl-S), a full pipe, the journal, systemd. A separate thread writes, so
//! that a slow reader delays only its own messages.

use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::thread::Builder;
use std::time::{Duration, Instant};

/// Longest wait for the queue to be written at the end.
const FLUSH_WITHIN: Duration = Duration::from_millis(500);
/// Pause between two attempts to add to a full queue, for a caller that waits until all is written.
const FULL_PAUSE: Duration = Duration::from_millis(1);

enum Word<T> {
    Say(T),
    /// Answered when all messages before it are written.
    Flush(SyncSender<()>),
}

/// Sending end of the queue. Sending never blocks. Dropping it waits briefly until the last messages are written.
#[derive(Debug)]
pub(crate) struct Outlet<T>(SyncSender<Word<T>>);

impl<T: Send + 'static> Outlet<T> {
    /// Starts the thread, which calls `say` for each message and ends when this is dropped. At most `max` messages wait.
    pub(crate) fn new(name: &str, max: usize, mut say: impl FnMut(T) + Send + 'static) -> Self {
        let (words, queue) = sync_channel(max);
        let run = move || {
            for word in queue {
                match word {
                    Word::Say(word) => say(word),
                    Word::Flush(done) => done.try_send(()).unwrap_or_default(),
                }
            }
        };
        if let Err(err) = Builder::new().name(name.into()).spawn(run) {
            tracing::warn!(%err, name, "no thread could be started, this output is lost");
        }
        Self(words)
    }
}

impl<T> Outlet<T> {
    /// Queues a message. False: the queue is full, and the message is lost. Returns true if the thread has ended, because a missing reader
    /// is not an error.
    pub(crate) fn say(&self, word: T) -> bool {
        !matches!(self.0.try_send(Word::Say(word)), Err(TrySendError::Full(_)))
    }

    /// Waits a moment until all messages are written.
    pub(crate) fn flush(&self) {
        let until = Instant::now() + FLUSH_WITHIN;
        let (done, written) = sync_channel(1);
        let mut word = Word::Flush(done);
        // A full queue has room as soon as the thread has taken one message.
        while let Err(TrySendError::Full(refused)) = self.0.try_send(word) {
            if Instant::now() >= until {
                return;
            }
            word = refused;
            std::thread::park_timeout(FULL_PAUSE);
        }
        written.recv_timeout(until.saturating_duration_since(Instant::now())).unwrap_or_default();
    }
}

impl<T> Drop for Outlet<T> {
    fn drop(&mut self) {
        self.flush();
    }
}
