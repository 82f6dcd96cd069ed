//! State that both services of the control thread share, and their connection to the engine.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::Stream;
use tonic::Status;
use wk_proto::node::v1 as node;

use crate::config::Config;
use crate::engine::{Command, Engine, Snapshot};
use crate::metrics::Counters;
use crate::observe::events::Hub;
use crate::observe::sample::Sampler;

pub(super) type BoxStream<T> = std::pin::Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Shared state of both services. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Shared {
    /// Configuration at the start of the supervisor. Only for paths and other values that a reload does not change.
    pub config: Arc<Config>,
    pub began: Instant,
    /// How processes are grouped and limited, as text.
    pub containment: String,
    /// Random identity of this run of the program.
    pub exec: u64,
    pub snapshot: watch::Receiver<Arc<Snapshot>>,
    pub nodes: watch::Receiver<Arc<node::Table>>,
    /// Commands for the engine.
    pub commands: mpsc::Sender<Command>,
    /// Metrics of the supervisor.
    pub counters: Arc<Counters>,
    /// Event log.
    pub events: Hub,
    /// CPU and memory of processes.
    pub sampler: Arc<Sampler>,
}

impl Shared {
    /// Sends work to the engine, which runs it in its event loop.
    pub(super) fn order(&self, act: impl FnOnce(&mut Engine) + Send + 'static) -> Result<(), Status> {
        self.commands.try_send(Box::new(act)).map_err(|_| Status::resource_exhausted("too many commands are waiting"))
    }

    /// Sends work to the engine and waits for the result.
    pub(super) async fn ask<T: Send + 'static>(&self, act: impl FnOnce(&mut Engine) -> T + Send + 'static) -> Result<T, Status> {
        let (answer, answered) = oneshot::channel();
        // An error means that the caller has left. The work is done anyway.
        self.order(move |engine| drop(answer.send(act(engine))))?;
        answered.await.map_err(|_| Status::unavailable("the supervisor is ending"))
    }
}
