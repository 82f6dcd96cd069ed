//! Tasks whose result comes back to the engine as a message.

use std::future::Future;

use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::Msg;

#[derive(Debug)]
pub(super) struct Tasks {
    engine_tx: mpsc::Sender<Msg>,
    running: JoinSet<()>,
}

impl Tasks {
    pub(super) fn new(engine_tx: mpsc::Sender<Msg>) -> Self {
        Self { engine_tx, running: JoinSet::new() }
    }

    pub(super) fn spawn(&mut self, task: impl Future<Output = Msg> + Send + 'static) {
        while self.running.try_join_next().is_some() {}
        let engine_tx = self.engine_tx.clone();
        self.running.spawn(async move { engine_tx.send(task.await).await.unwrap_or_default() });
    }
}
