//! Membership in a node whose daemons are started by systemd. There the cluster daemon is the *host* of the node table.
//! This process reports its name and state to the host. Changes of its own row replace the supervisor's `Activate` and
//! `Admit` requests.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use wk_proto::node::v1 as pb;
use wk_proto::node::v1::node_table_client::NodeTableClient;
use wk_rpc::limits::RECONNECT_BACKOFF;
use wk_rpc::table::NODE_SOCKET;
use wk_types::unit_status::{PROBLEM_PREFIX, READY, WAITING_PREFIX};

use crate::context::Context;
use crate::launch::Launch;

/// Maximum number of queued reports to the host.
const REPORTS_MAX: usize = 16;

/// Row in the node table, kept while the connection to the host lasts.
#[derive(Debug)]
pub(crate) struct Membership {
    node_sock: PathBuf,
    report: pb::JoinReport,
    report_tx: mpsc::Sender<pb::JoinReport>,
    tables: Streaming<pb::Table>,
    /// First table that has the row of this process.
    first_table: Option<pb::Table>,
}

impl Membership {
    /// Joins the node of a launch. Waits until the host is available.
    pub(crate) async fn for_launch(launch: &Launch) -> Self {
        let (health, link) = Launch::socket_paths(launch.instance, &launch.runtime_dir);
        let report = pb::JoinReport {
            instance: launch.instance.to_string(),
            incarnation: launch.incarnation,
            pid: std::process::id(),
            link_socket: link.display().to_string(),
            health_socket: health.display().to_string(),
            ..pb::JoinReport::default()
        };
        Self::join(launch.runtime_dir.join(NODE_SOCKET), || report.clone()).await
    }

    /// Spawn counter of this slot, assigned by the host.
    pub(crate) fn generation(&self) -> u64 {
        self.report.generation
    }

    async fn join(node_sock: PathBuf, report: impl Fn() -> pb::JoinReport) -> Self {
        let mut backoff = RECONNECT_BACKOFF;
        let mut has_logged = false;
        loop {
            match Self::try_join(&node_sock, report()).await {
                Ok(membership) => return membership,
                Err(err) if has_logged => tracing::debug!(err, "still not in the node table"),
                Err(err) => tracing::info!(err, "waiting for the host of the node table"),
            }
            has_logged = true;
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn try_join(node_sock: &Path, mut report: pb::JoinReport) -> Result<Self, String> {
        let channel = wk_rpc::dial(node_sock).await.map_err(|e| e.to_string())?;
        let (report_tx, report_rx) = mpsc::channel(REPORTS_MAX);
        // The channel is new, so it has room.
        report_tx.try_send(report.clone()).map_err(|e| e.to_string())?;
        let response = NodeTableClient::new(channel).join(ReceiverStream::new(report_rx)).await;
        let mut tables = response.map_err(|e| e.message().to_owned())?.into_inner();
        while let Some(table) = tables.message().await.map_err(|e| e.message().to_owned())? {
            if let Some(row) = find_own_row(&table, &report) {
                report.generation = row.generation;
                return Ok(Self {
                    node_sock: node_sock.to_owned(),
                    report,
                    report_tx,
                    tables,
                    first_table: Some(table),
                });
            }
        }
        Err("the host ended the stream".to_owned())
    }

    /// Keeps the membership and acts on the table, while the process runs. Never returns.
    pub(crate) async fn run(mut self, context: Context) {
        let mut ready_rx = context.inner.health.watch_ready();
        let shutdown = context.shutdown_token();
        let leaving = context.inner.leave_token.clone();
        let is_connected = &context.inner.is_connected_to_host;
        let mut row_handler = RowHandler::new(context.clone());
        is_connected.store(true, Ordering::Relaxed);
        loop {
            if let Some(table) = self.first_table.take() {
                row_handler.apply(&table, &self.report);
            }
            // Cancel-safe: the streams keep messages that were not taken, and the others only report a state.
            tokio::select! {
                table = self.tables.message() => match table {
                    Ok(Some(table)) => row_handler.apply(&table, &self.report),
                    result => {
                        tracing::info!(error = result.err().map(|e| e.message().to_owned()),
                            "host of the node table is gone");
                        is_connected.store(false, Ordering::Relaxed);
                        if leaving.is_cancelled() {
                            // Without a host, the buckets of this worker cannot be moved in advance. Other workers get
                            // them after it exits.
                            context.begin_drain();
                        }
                        let current_report = || pb::JoinReport {
                            serving: *ready_rx.borrow(),
                            draining: shutdown.is_cancelled(),
                            leaving: leaving.is_cancelled(),
                            ..self.report.clone()
                        };
                        self = Self::join(self.node_sock.clone(), current_report).await;
                        is_connected.store(true, Ordering::Relaxed);
                    }
                },
                // The sender lives as long as the context.
                Ok(()) = ready_rx.changed() => {
                    let serving = *ready_rx.borrow_and_update();
                    self.send_report(pb::JoinReport { serving, draining: shutdown.is_cancelled(),
                        ..self.report.clone() }).await;
                }
                () = leaving.cancelled(), if !self.report.leaving => {
                    context.notifier().send_status("leaving: its buckets move to other workers");
                    self.send_report(pb::JoinReport { leaving: true, ..self.report.clone() }).await;
                }
                () = shutdown.cancelled(), if !self.report.draining => {
                    self.send_report(pb::JoinReport { serving: false, draining: true, ..self.report.clone() }).await;
                }
                Some(_) = row_handler.requests.join_next() => {}
            }
        }
    }

    async fn send_report(&mut self, report: pb::JoinReport) {
        self.report = report;
        // The error is ignored: if the host is gone, the table stream ends, and the next join sends the current state.
        self.report_tx.send(self.report.clone()).await.ok();
    }
}

fn find_own_row<'a>(table: &'a pb::Table, report: &pb::JoinReport) -> Option<&'a pb::Instance> {
    table.instances.iter().find(|row| row.name == report.instance && row.incarnation == report.incarnation)
}

/// Turns changes of this process's row into `Activate` and `Admit` requests. Each request is made only once.
struct RowHandler {
    context: Context,
    activate_requested: bool,
    allow_clients_requested: bool,
    /// Requests in progress. They last until the handlers of the daemon acknowledge.
    requests: JoinSet<()>,
    state: pb::State,
}

impl RowHandler {
    fn new(context: Context) -> Self {
        Self {
            context,
            activate_requested: false,
            allow_clients_requested: false,
            requests: JoinSet::new(),
            state: pb::State::Unspecified,
        }
    }

    fn apply(&mut self, table: &pb::Table, report: &pb::JoinReport) {
        let Some(row) = find_own_row(table, report) else { return };
        let state = row.state();
        if std::mem::replace(&mut self.state, state) != state {
            self.report_status(state);
        }
        if state == pb::State::Draining && self.context.inner.leave_token.is_cancelled() {
            self.context.begin_drain();
        }
        if state != pb::State::Waiting && !std::mem::replace(&mut self.activate_requested, true) {
            let hook = self.context.inner.activate.clone();
            self.requests.spawn(async move { hook.request(None).await });
        }
        if table.admitted && state == pb::State::Ready && !std::mem::replace(&mut self.allow_clients_requested, true) {
            let hook = self.context.inner.allow_clients.clone();
            self.requests.spawn(async move { hook.request(None).await });
        }
    }

    fn report_status(&self, state: pb::State) {
        self.context.notifier().send_status(&match state {
            pb::State::Waiting => format!("{WAITING_PREFIX} for the daemons it requires"),
            pb::State::Ready => READY.to_owned(),
            pb::State::Degraded => format!("{PROBLEM_PREFIX} it cannot take work"),
            pb::State::Draining => "draining".to_owned(),
            _ => "starting".to_owned(),
        });
    }
}
