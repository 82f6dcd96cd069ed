//! Serves the node table: adds clocks, files and streams to the decisions of [`crate::members`].
//!
//! A daemon joins with a stream, and leaves when the stream ends. The epoch is durable before it is published. The last
//! table is saved in the runtime folder, so that this process still knows the members after a restart.

use std::fs;
use std::io;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{Stream, StreamExt};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Notify, watch};
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use wk_lifecycle::Context;
use wk_os::file::{self, MODE_DEFAULT};
use wk_proto::node::v1 as pb;
use wk_proto::node::v1::node_table_server::{NodeTable, NodeTableServer};
use wk_rpc::ServeOptions;
use wk_rpc::serve::ServeError;
use wk_rpc::table::{NODE_SOCKET, NodeTableWatch, watch_in_cluster};
use wk_telemetry::{Damaged, OkOrReport as _};
use wk_topology::EpochFile;
use wk_types::{Daemon, Incarnation, InstanceName, Pool, unit_status};

use crate::members::{JoinRefusal, LocalMembers, MemberId};
use crate::probe::{self, ProbeTarget};

/// File with the last table, in the runtime folder.
const TABLE_FILE: &str = "node.table";

/// The table cannot be hosted.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    /// The epoch cannot be read or written.
    #[error("epoch {}", path.display())]
    Epoch {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The socket cannot be created.
    #[error("listen on {}", path.display())]
    Socket {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The server has failed.
    #[error("serve the node table")]
    Serve(#[from] ServeError),
}

/// Node table with its socket, ready to be served.
pub struct TableServer {
    host: Arc<TableHost>,
    context: Context,
    listener: UnixListener,
    path: PathBuf,
}

impl std::fmt::Debug for TableServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TableServer").field("path", &self.path).finish_non_exhaustive()
    }
}

impl TableServer {
    /// Begins a new epoch and opens the socket. The caller must hold the lock of the data folder. `context`: this
    /// process and the configured slots.
    pub fn open(context: &Context) -> Result<Self, HostError> {
        let epoch_file = EpochFile::in_data_dir(&context.config().data_path());
        let first_epoch =
            epoch_file.advance().map_err(|source| HostError::Epoch { path: epoch_file.path().to_owned(), source })?;
        let path = context.runtime_dir().join(NODE_SOCKET);
        let listener = listen(&path).map_err(|source| HostError::Socket { path: path.clone(), source })?;
        Ok(Self { host: TableHost::new(context, epoch_file, first_epoch), context: context.clone(), listener, path })
    }

    /// Serves until `stop` is cancelled.
    ///
    /// # Errors
    /// [`HostError::Serve`].
    pub async fn serve(self, stop: CancellationToken) -> Result<(), HostError> {
        let Self { host, context, listener, path } = self;
        let tasks = TaskTracker::new();
        let service = TableService { host: Arc::clone(&host), tasks: tasks.clone(), stop: stop.clone() };
        let routes = Routes::new(NodeTableServer::new(service));
        // Cancel-safe: the clock only waits and checks deadlines.
        let served = tokio::select! {
            served = wk_rpc::serve(listener, routes, ServeOptions::default(), stop.clone().cancelled_owned()) => served,
            () = run_timers(&host, &context) => Ok(()),
        };
        tasks.close();
        tasks.wait().await;
        host.lock().remove_table_if_last();
        // If this fails, the next process replaces the file.
        drop(fs::remove_file(path));
        served.map_err(HostError::Serve)
    }
}

/// Configured number of slots of each daemon.
fn configured_slots(config: &wk_config::Config) -> Vec<(Daemon, u16)> {
    let workers = &config.workers;
    let mut slots = Vec::new();
    for daemon in Daemon::ALL {
        let count = match daemon {
            Daemon::Worker(Pool::User) => workers.user.0,
            Daemon::Worker(Pool::Channel) => workers.channel.0,
            Daemon::Worker(Pool::Push) => workers.push.0,
            _ => 1,
        };
        slots.push((daemon, count));
    }
    slots
}

fn listen(path: &Path) -> io::Result<UnixListener> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => UnixListener::bind(path),
    }
}

/// Text for `systemctl status`. `missing`: configured instances that are not present.
fn status_text(missing: &[InstanceName], accepts_clients: bool) -> String {
    // Clients wait only for required daemons.
    let is_reported = |name: &InstanceName| accepts_clients || wk_topology::dependencies::is_required(name.daemon);
    let units: Vec<String> = missing.iter().copied().filter(is_reported).map(unit_name).collect();
    let list = units.join(" ");
    match (units.is_empty(), accepts_clients) {
        (true, _) => unit_status::READY.to_owned(),
        (false, true) => format!("ready without {list}: systemctl start {list}"),
        (false, false) => format!("ready, clients wait for {list}: systemctl start {list}"),
    }
}

/// Name of the systemd unit of an instance (`systemd/`).
fn unit_name(name: InstanceName) -> String {
    match name.daemon {
        Daemon::Worker(_) => format!("wk-{}@{}", name.daemon.file_name(), name.slot),
        daemon => format!("wk-{}", daemon.file_name()),
    }
}

/// Handles the deadlines of the members, and reports which ones are missing. While buckets have to move, it also
/// watches the cluster for a failover. Never returns.
async fn run_timers(host: &Arc<TableHost>, context: &Context) {
    let mut last_status = String::new();
    let mut cluster_table: Option<NodeTableWatch> = None;
    let mut is_failing_over = false;
    loop {
        let has_move = host.lock().members.has_bucket_move();
        if !(has_move || is_failing_over) || !context.config().cluster.is_multi_node() {
            cluster_table = None;
        } else if cluster_table.is_none() {
            cluster_table = Some(watch_in_cluster(context.runtime_dir().join(NODE_SOCKET), "table host", 0));
        }
        let (next_deadline, text) = {
            let state = host.lock();
            (state.next_deadline(), status_text(&state.members.missing_instances(), state.members.accepts_clients()))
        };
        if text != last_status {
            context.set_status(&text);
            last_status = text;
        }
        tokio::select! {
            () = host.changed.notified() => {}
            Some(table) = async { Some(cluster_table.as_mut()?.changed().await) } => {
                is_failing_over = table.is_failing_over();
                let mut state = host.lock();
                state.members.set_failing_over(is_failing_over);
                state.tick();
            }
            () = async {
                match next_deadline {
                    Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
                    None => std::future::pending().await,
                }
            } => host.lock().tick(),
        }
    }
}

struct TableHost {
    state: Mutex<HostState>,
    changed: Notify,
}

impl TableHost {
    fn new(context: &Context, epoch_file: EpochFile, first_epoch: u64) -> Arc<Self> {
        let mut members = LocalMembers::new(
            context.config().current_node_id(context.runtime_dir()).unwrap_or(0).into(),
            first_epoch,
            configured_slots(context.config()),
        );
        let table_file = context.runtime_dir().join(TABLE_FILE);
        let last_table = fs::read(&table_file)
            .ok()
            .and_then(|bytes| pb::Table::decode(bytes.as_slice()).ok_or_report(Damaged::File, table_file.display()));
        let restored = last_table
            .map_or(0, |table| members.restore(Duration::ZERO, table, |row| is_listening(&row.health_socket)));
        let (health_socket, link_socket) =
            wk_lifecycle::Launch::socket_paths(context.instance(), context.runtime_dir());
        members.add_host(
            Duration::ZERO,
            pb::JoinReport {
                instance: context.instance().to_string(),
                incarnation: context.incarnation(),
                pid: std::process::id(),
                health_socket: health_socket.display().to_string(),
                link_socket: link_socket.display().to_string(),
                ..pb::JoinReport::default()
            },
        );
        tracing::info!(epoch = first_epoch, restored, "hosting the node table");
        let config_fingerprints = context.config_fingerprints().to_vec();
        let table_tx = watch::channel(Arc::default()).0;
        let state = HostState {
            members,
            config_fingerprints,
            epoch_file,
            saved_epoch: first_epoch,
            table_file,
            started: Instant::now(),
            table_tx,
        };
        state.publish();
        Arc::new(Self { state: Mutex::new(state), changed: Notify::new() })
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, HostState> {
        self.state.lock()
    }

    /// Records a state report of the process that `member_id` identifies.
    fn record_report(&self, member_id: MemberId, report: &pb::JoinReport) {
        let mut state = self.lock();
        let now = state.started.elapsed();
        if state.members.record_report(now, member_id, report) {
            state.save_and_publish();
        }
        drop(state);
        self.changed.notify_one();
    }

    fn join(&self, report: &pb::JoinReport) -> Result<MemberId, JoinRefusal> {
        let mut state = self.lock();
        let now = state.started.elapsed();
        let member_id = state.members.join(now, report)?;
        tracing::info!(instance = report.instance, generation = member_id.generation, pid = report.pid, "joined");
        state.save_and_publish();
        drop(state);
        self.changed.notify_one();
        Ok(member_id)
    }

    fn acknowledge_epoch(&self, name: InstanceName, incarnation: Incarnation, epoch: u64) {
        let mut state = self.lock();
        let now = state.started.elapsed();
        state.members.acknowledge_epoch(now, name, incarnation, epoch);
        state.save_and_publish();
        drop(state);
        self.changed.notify_one();
    }

    fn mark_exited(&self, member_id: MemberId) {
        let mut state = self.lock();
        let now = state.started.elapsed();
        state.members.mark_exited(now, member_id);
        tracing::info!(instance = %member_id.name, generation = member_id.generation, "gone");
        state.save_and_publish();
        drop(state);
        self.changed.notify_one();
    }
}

/// Whether a process listens on a socket. The listener ends with its process.
fn is_listening(socket: &str) -> bool {
    UnixStream::connect(socket).is_ok()
}

struct HostState {
    members: LocalMembers,
    /// Settings of the configuration that are published with the table.
    config_fingerprints: Vec<u8>,
    epoch_file: EpochFile,
    /// Last epoch that was saved.
    saved_epoch: u64,
    table_file: PathBuf,
    started: Instant,
    table_tx: watch::Sender<Arc<pb::Table>>,
}

impl HostState {
    fn next_deadline(&self) -> Option<Instant> {
        self.members.next_deadline().map(|deadline| self.started + deadline)
    }

    fn tick(&mut self) {
        self.members.tick(self.started.elapsed());
        self.save_and_publish();
    }

    fn save_and_publish(&mut self) {
        let epoch = self.members.epoch();
        if epoch != self.saved_epoch {
            match self.epoch_file.save(epoch) {
                Ok(()) => self.saved_epoch = epoch,
                // The epoch must be durable before it is published. Watchers keep the old table until this succeeds.
                Err(err) => {
                    tracing::error!(%err, epoch, "cannot save the epoch: the node table is not published");
                    return;
                }
            }
        }
        self.publish();
    }

    fn publish(&self) {
        let table = pb::Table { settings: self.config_fingerprints.clone(), ..self.members.table() };
        let changed = self.table_tx.send_if_modified(|old| {
            let changed = **old != table;
            if changed {
                *old = Arc::new(table);
            }
            changed
        });
        // Not synced, because the table means nothing after a reboot.
        if changed
            && let Err(err) =
                file::replace_unsynced(&self.table_file, MODE_DEFAULT, self.table_tx.borrow().encode_to_vec())
        {
            tracing::warn!(%err, path = %self.table_file.display(), "node table cannot be saved for the next process");
        }
    }

    /// Removes the saved table when the whole node ends. If other daemons keep running, the file is kept for the next
    /// cluster daemon.
    fn remove_table_if_last(&self) {
        if self.members.is_last_running(is_listening) {
            // The error is ignored: the file may not exist.
            drop(fs::remove_file(&self.table_file));
        }
    }
}

type TableStream = std::pin::Pin<Box<dyn Stream<Item = Result<pb::Table, Status>> + Send>>;

struct TableService {
    host: Arc<TableHost>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl TableService {
    fn table_stream(&self) -> TableStream {
        let tables = WatchStream::new(self.host.lock().table_tx.subscribe()).map(|table| Ok((*table).clone()));
        Box::pin(tables.take_until(self.stop.clone().cancelled_owned()))
    }
}

#[tonic::async_trait]
impl NodeTable for TableService {
    type WatchStream = TableStream;

    async fn watch(&self, request: Request<pb::WatchRequest>) -> Result<Response<TableStream>, Status> {
        tracing::debug!(instance = request.get_ref().instance, "node table watched");
        Ok(Response::new(self.table_stream()))
    }

    type JoinStream = TableStream;

    async fn join(&self, request: Request<Streaming<pb::JoinReport>>) -> Result<Response<TableStream>, Status> {
        let mut reports = request.into_inner();
        let first_report = reports.message().await?.ok_or_else(|| Status::invalid_argument("no report"))?;
        let member_id = self.host.join(&first_report).map_err(|refusal| match refusal {
            JoinRefusal::AlreadyRunning { .. } => Status::already_exists(refusal.to_string()),
            JoinRefusal::InvalidName(_) => Status::invalid_argument(refusal.to_string()),
        })?;
        let host = Arc::clone(&self.host);
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            // Cancel-safe: at the end of this process a lost report does not matter.
            loop {
                tokio::select! {
                    report = reports.message() => match report {
                        Ok(Some(report)) => host.record_report(member_id, &report),
                        _ => return host.mark_exited(member_id),
                    },
                    // The other daemons keep running when this process stops, so they are not marked as gone.
                    () = stop.cancelled() => return,
                }
            }
        });
        Ok(Response::new(self.table_stream()))
    }

    async fn report_epoch(&self, request: Request<pb::EpochReport>) -> Result<Response<pb::EpochReply>, Status> {
        let report = request.into_inner();
        let name: InstanceName = report.instance.parse().map_err(|_| Status::invalid_argument("unknown instance"))?;
        self.host.acknowledge_epoch(name, report.incarnation, report.epoch);
        Ok(Response::new(pb::EpochReply {}))
    }

    async fn report_stall(&self, request: Request<pb::StallReport>) -> Result<Response<pb::StallReply>, Status> {
        let report = request.into_inner();
        let name: InstanceName = report.instance.parse().map_err(|_| Status::invalid_argument("unknown instance"))?;
        tracing::warn!(reporter = report.reporter, %name, stalled_ms = report.stalled_ms,
            "link without progress reported");
        if let Some((pid, health_socket)) = self.host.begin_probe(name, report.incarnation) {
            let host = Arc::clone(&self.host);
            self.tasks.spawn(async move {
                probe::run(ProbeTarget { name, pid, health_socket }).await;
                host.end_probe(name, report.incarnation);
            });
        }
        Ok(Response::new(pb::StallReply {}))
    }
}

impl TableHost {
    /// Starts a health probe, and returns the pid and the health socket to probe. `None`: a probe is running already,
    /// or the report is about an earlier process.
    fn begin_probe(&self, name: InstanceName, incarnation: Incarnation) -> Option<(u32, PathBuf)> {
        self.lock().members.begin_probe(name, incarnation)
    }

    fn end_probe(&self, name: InstanceName, incarnation: Incarnation) {
        self.lock().members.end_probe(name, incarnation);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_names_missing_units_and_start_command() {
        let missing = ["worker.channel@1", "plugin-host@0", "api@0"].map(|n| n.parse::<InstanceName>().unwrap());
        assert_eq!(status_text(&[], false), "ready");
        let waiting = status_text(&missing, false);
        assert!(waiting.ends_with("systemctl start wk-worker-channel@1 wk-api"), "{waiting}");
        assert_eq!(
            status_text(&missing[1..], true),
            "ready without wk-plugin-host wk-api: systemctl start wk-plugin-host wk-api"
        );
    }
}
