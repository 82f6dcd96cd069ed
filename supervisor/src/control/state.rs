//! State that both services of the control thread share, and their connection to the engine.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::Stream;
use tonic::Status;
use wk_proto::node::v1 as node;
use wk_proto::reasons;

use super::Forwarder;
use crate::config::Config;
use crate::engine::{Command, Engine};
use crate::metrics::Counters;
use crate::observe::events::EventHub;
use crate::observe::sampler::Sampler;
use crate::observe::snapshot::Snapshot;

pub(super) type BoxStream<T> = std::pin::Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Shared state of both services. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ControlState {
    /// Configuration at the start of the supervisor. Only for paths and other values that a reload does not change.
    pub config: Arc<Config>,
    pub started_at: Instant,
    /// How processes are grouped and limited, as text.
    pub containment: String,
    /// Random identity of this run of the program.
    pub exec_id: u64,
    pub snapshot: watch::Receiver<Arc<Snapshot>>,
    pub node_table: watch::Receiver<Arc<node::Table>>,
    /// Commands for the engine.
    pub commands: mpsc::Sender<Command>,
    /// Metrics of the supervisor.
    pub counters: Arc<Counters>,
    /// Event log.
    pub events: EventHub,
    pub forwarder: Forwarder,
    /// CPU and memory of processes.
    pub sampler: Arc<Sampler>,
}

impl ControlState {
    pub(super) fn latest_snapshot(&self) -> Arc<Snapshot> {
        self.snapshot.borrow().clone()
    }

    /// Sends work to the engine, which runs it in its event loop.
    pub(super) fn send_command(&self, command: impl FnOnce(&mut Engine) + Send + 'static) -> Result<(), Status> {
        self.commands
            .try_send(Box::new(command))
            .map_err(|_| reasons::too_many_commands().into_status(tonic::Code::ResourceExhausted))
    }

    /// Sends work to the engine and waits for the result.
    pub(super) async fn call_engine<T: Send + 'static>(
        &self,
        command: impl FnOnce(&mut Engine) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let (result_tx, result_rx) = oneshot::channel();
        // An error means that the caller has left. The work is done anyway.
        self.send_command(move |engine| drop(result_tx.send(command(engine))))?;
        result_rx.await.map_err(|_| Status::unavailable("the supervisor is ending"))
    }
}
