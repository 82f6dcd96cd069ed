//! Everything that the engine waits for: messages of its tasks, commands of the control thread, signals and a timer.

use std::future::{Future, pending};
use std::time::Instant;

use futures_util::StreamExt;
use signal_hook_tokio::Signals;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::{Command, Msg};
use crate::limits::ENGINE_MESSAGES_MAX;

pub(super) enum Input {
    /// All messages that have arrived, in the order in which they must be handled.
    Messages(Vec<Msg>),
    Command(Command),
    Signal(i32),
    Timeout,
}

#[derive(Debug)]
pub(super) struct Inbox {
    messages: mpsc::Receiver<Msg>,
    commands: mpsc::Receiver<Command>,
    messages_tx: mpsc::Sender<Msg>,
    /// Tasks whose result comes back as a message.
    tasks: JoinSet<()>,
}

impl Inbox {
    pub(super) fn new(commands: mpsc::Receiver<Command>) -> Self {
        let (messages_tx, messages) = mpsc::channel(ENGINE_MESSAGES_MAX);
        Self { messages, commands, messages_tx, tasks: JoinSet::new() }
    }

    pub(super) fn sender(&self) -> mpsc::Sender<Msg> {
        self.messages_tx.clone()
    }

    /// Runs a task, and receives its result as a message.
    pub(super) fn spawn(&mut self, task: impl Future<Output = Msg> + Send + 'static) {
        while self.tasks.try_join_next().is_some() {}
        let messages_tx = self.sender();
        self.tasks.spawn(async move { messages_tx.send(task.await).await.unwrap_or_default() });
    }

    /// Waits for the next input, at most until `wake_at`.
    pub(super) async fn next(&mut self, signals: &mut Signals, wake_at: Option<Instant>) -> Input {
        // All branches are cancel-safe: channel receives, a signal stream, a timer.
        tokio::select! {
            Some(first) = self.messages.recv() => Input::Messages(self.take_batch(first)),
            Some(command) = self.commands.recv() => Input::Command(command),
            Some(signal) = signals.next() => Input::Signal(signal),
            () = sleep_until(wake_at) => Input::Timeout,
        }
    }

    fn take_batch(&mut self, first: Msg) -> Vec<Msg> {
        let more = std::iter::from_fn(|| self.messages.try_recv().ok()).take(ENGINE_MESSAGES_MAX);
        // Handle the end of a process last, because its other messages are older.
        let (exits, mut batch): (Vec<Msg>, Vec<Msg>) =
            std::iter::once(first).chain(more).partition(|msg| matches!(msg, Msg::ProcessExited(..)));
        batch.extend(exits);
        batch
    }
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => pending().await,
    }
}
