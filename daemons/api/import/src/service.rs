//! `wk.api.v1.Import`: starts and stops import runs and reports their progress, for `wkctl import`.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status};
use wk_business::infra::thread_pool::ThreadPool;
use wk_business::node::owners::Owners;
use wk_config::{Retention, Secret};
use wk_os::clock::unix_ms_u64;
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::import_server::{Import, ImportServer};
use wk_proto::cluster::v1::Code;
use wk_proto::{Reason, reasons};
use wk_rpc::ClusterDataClient;
use wk_rpc::status::with_code;
use wk_types::{Exit, NodeId};

use super::address;
use super::checkpoint::{Checkpoint, ImportDir};
use super::fingerprints::Fingerprints;
use super::probe::probe;
use super::progress::Progress;
use super::run::{ImportError, ImportRun};
use super::source::Source;
use super::target::Target;
use super::verify::ConversationReader;
use crate::limits::{IMPORT_CONCURRENCY, IMPORT_CONCURRENCY_MAX, IMPORT_PROBE_TIMEOUT};

/// Interval between attempts to lock the folder, while the previous process still uses it.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of closed channels that the warning in `wkctl status` lists.
const CLOSED_LISTED_MAX: usize = 3;
/// Maximum wait for a run to end after it was told to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Dependencies of the service.
#[derive(Clone)]
pub struct ImportDeps {
    pub cluster: ClusterDataClient,
    pub owners: Owners,
    pub conversation_reader: ConversationReader,
    /// Id of this node in the cluster.
    pub node_id: NodeId,
    /// Further advice for operators who import data.
    pub advice: Option<String>,
    /// Retention limits of this node, which also delete imported messages.
    pub retention: Retention,
    /// Sets the text of the import in `wkctl status`.
    pub set_status_text: Arc<dyn Fn(Option<Reason>) + Send + Sync>,
    /// Threads that do the work, because the thread that serves the sockets must not be blocked.
    pub thread_pool: ThreadPool,
}

impl std::fmt::Debug for ImportDeps {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ImportDeps").finish_non_exhaustive()
    }
}

/// Import service. Cheap to clone.
#[derive(Clone)]
pub struct ImportService(Arc<Shared>);

impl std::fmt::Debug for ImportService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ImportService").finish_non_exhaustive()
    }
}

struct Shared {
    deps: ImportDeps,
    dir: ImportDir,
    current: Mutex<CurrentRun>,
    /// Number of starts and stops. If it changes during a search for closed channels, the result is out of date.
    generation: AtomicU64,
    /// Held during a start or a stop, so that they never run in parallel.
    control_lock: tokio::sync::Mutex<()>,
    tasks: TaskTracker,
    /// Cancelled when the process ends.
    stop: CancellationToken,
}

/// Current run, or the last one.
#[derive(Default)]
struct CurrentRun {
    progress: Progress,
    /// Address of the old server, as it was saved.
    address: String,
    /// Stops the run. It is also cancelled when the run has ended.
    stop: Option<CancellationToken>,
}

impl ImportService {
    /// `data_dir`: data folder of the node.
    pub fn new(deps: ImportDeps, data_dir: &Path) -> Self {
        let dir = ImportDir::new(data_dir);
        let current = Mutex::default();
        let generation = AtomicU64::default();
        let control_lock = tokio::sync::Mutex::default();
        Self(Arc::new(Shared {
            deps,
            dir,
            current,
            generation,
            control_lock,
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        }))
    }

    /// Returns the gRPC service for the link socket.
    pub fn into_service(self) -> ImportServer<Self> {
        ImportServer::new(self)
    }

    /// Continues the run of the previous process, or shows how the last run ended.
    pub fn resume(&self) {
        // A new run may have been started before clients were allowed.
        if self.active_run().is_some_and(|(progress, ..)| !progress.state().dry_run) {
            return;
        }
        match self.0.dir.read() {
            Some(checkpoint) if checkpoint.state.end.is_none() => {
                tracing::info!(address = checkpoint.state.address, "import is resumed");
                let progress = Progress::from_state(checkpoint.state.clone());
                return self.spawn_run(checkpoint, progress);
            }
            Some(checkpoint) => {
                *self.0.current.lock() = CurrentRun {
                    progress: Progress::from_state(checkpoint.state),
                    address: checkpoint.address,
                    stop: None,
                }
            }
            None => {}
        }
        // A restored backup can contain channels that are closed for writing, even if the import folder is missing.
        let service = self.clone();
        self.0.tasks.spawn(async move { service.0.stop.run_until_cancelled(service.report_closed_channels()).await });
    }

    /// Tells operators which channels are closed for writing although no import is running.
    async fn report_closed_channels(&self) {
        let target = Target::new(self.0.deps.cluster.clone(), self.0.deps.owners.clone(), Progress::default());
        let generation = self.0.generation.load(Ordering::Relaxed);
        match target.closed_channels(CLOSED_LISTED_MAX + 1).await {
            Ok(closed) if self.0.generation.load(Ordering::Relaxed) == generation => {
                (self.0.deps.set_status_text)(closed_channels_warning(&closed))
            }
            Ok(_) => {}
            Err(err) => tracing::warn!(%err, "cannot tell whether an import has left channels closed for writing"),
        }
    }

    /// Interrupts the run. The next process continues it.
    pub async fn shutdown(&self) {
        self.0.stop.cancel();
        self.0.tasks.close();
        self.0.tasks.wait().await;
    }

    fn spawn_run(&self, checkpoint: Checkpoint, progress: Progress) {
        let shared = Arc::clone(&self.0);
        let stop = self.0.stop.child_token();
        *self.0.current.lock() =
            CurrentRun { progress: progress.clone(), address: checkpoint.address.clone(), stop: Some(stop.clone()) };
        self.0.clear_status_text();
        let pool = self.0.deps.thread_pool.clone();
        let work = async move {
            let outcome = match stop.run_until_cancelled(shared.run(checkpoint, &progress)).await {
                Some(Ok(text)) => text.map(|text| (final_exit_code(&progress.state()), text)),
                Some(Err(err)) => Some((err.exit_code(), err.operator_text())),
                None => None,
            };
            let has_ended = outcome.is_some();
            if let Some((exit, text)) = outcome {
                tracing::info!(code = exit.code(), text, "import has ended");
                shared.record_end(&progress, exit, text).await;
            }
            stop.cancel();
            if has_ended {
                shared.stop.clone().run_until_cancelled(Self(shared).report_closed_channels()).await;
            }
        };
        self.0.tasks.spawn(async move { pool.run(Box::pin(work)).await });
    }

    /// Returns the current run, if there is one.
    fn active_run(&self) -> Option<(Progress, String, CancellationToken)> {
        let current = self.0.current.lock();
        let stop = current.stop.clone().filter(|stop| !stop.is_cancelled())?;
        Some((current.progress.clone(), current.address.clone(), stop))
    }
}

/// Warning about channels that are closed for writing. `None`: all are open.
fn closed_channels_warning(channels: &[String]) -> Option<Reason> {
    if channels.is_empty() {
        return None;
    }
    let listed = channels.iter().take(CLOSED_LISTED_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
    let listed = if channels.len() > CLOSED_LISTED_MAX { reasons::and_others(listed) } else { listed.into() };
    Some(reasons::channels_closed(listed))
}

/// Exit code of a run that was completed.
fn final_exit_code(state: &pb::ImportState) -> Exit {
    if state.left.iter().any(|skipped| super::verify::MISMATCH_REASONS.contains(&&*skipped.why)) {
        Exit::Incomplete
    } else {
        Exit::Success
    }
}

impl Shared {
    /// Removes the warning about closed channels, at a start or after a stop.
    fn clear_status_text(&self) {
        self.generation.fetch_add(1, Ordering::Relaxed);
        (self.deps.set_status_text)(None);
    }

    /// Returns the final text for the operator, which may be empty. `None`: the previous process has already ended the
    /// run and saved the result.
    async fn run(&self, checkpoint: Checkpoint, progress: &Progress) -> Result<Option<String>, ImportError> {
        let dir_lock = Arc::new(self.acquire_lock(progress).await?);
        let (fingerprints, stored) = {
            let dir = self.dir.clone();
            let read = move || Fingerprints::open(dir.path()).map(|fingerprints| (fingerprints, dir.read()));
            tokio::task::spawn_blocking(read).await.map_err(io::Error::other)??
        };
        // The previous process may have continued the run while this one waited for the lock.
        let checkpoint = stored.filter(|stored| stored.state.run == checkpoint.state.run).unwrap_or(checkpoint);
        progress.replace(checkpoint.state.clone());
        if checkpoint.state.end.is_some() {
            return Ok(None);
        }
        let url = address::parse(&checkpoint.address).map_err(io::Error::other)?;
        let concurrency = if checkpoint.concurrency == 0 {
            IMPORT_CONCURRENCY
        } else {
            checkpoint.concurrency.min(IMPORT_CONCURRENCY_MAX)
        };
        let run = ImportRun {
            source: Source::new(url, Secret::new(&*checkpoint.token), concurrency, progress.clone())?,
            target: Target::new(self.deps.cluster.clone(), self.deps.owners.clone(), progress.clone()),
            conversation_reader: self.deps.conversation_reader.clone(),
            fingerprints: Arc::new(fingerprints),
            progress: progress.clone(),
            is_dry_run: checkpoint.state.dry_run,
            keep_closed: checkpoint.hold,
            concurrency,
            retention: self.deps.retention.clone(),
            dir: self.dir.clone(),
            dir_lock,
            checkpoint: Mutex::new(checkpoint),
            visited: Mutex::default(),
            access_list_channels: Mutex::default(),
            replayed_lists: tokio::sync::Mutex::default(),
            time_per_user: Mutex::default(),
        };
        run.execute().await?;
        Ok(Some(if run.is_dry_run { run.estimate_duration() } else { String::new() }))
    }

    /// Waits until no other process uses the folder.
    async fn acquire_lock(&self, progress: &Progress) -> io::Result<std::fs::File> {
        self.dir.create()?;
        loop {
            if let Some(lock) = self.dir.lock()? {
                progress.set_problem(String::new());
                return Ok(lock);
            }
            progress.set_problem("the previous process has not ended yet".to_owned());
            sleep(LOCK_RETRY_INTERVAL).await;
        }
    }

    /// Saves the end of a run, and deletes its token.
    async fn record_end(&self, progress: &Progress, exit: Exit, text: String) {
        progress.finish(exit, text);
        let state = progress.state();
        if state.dry_run {
            return;
        }
        let dir = self.dir.clone();
        let task = tokio::task::spawn_blocking(move || {
            let checkpoint = dir.read().unwrap_or_default();
            dir.write(&Checkpoint { token: String::new(), state, ..checkpoint })
        });
        if let Ok(Err(err)) = task.await {
            tracing::warn!(%err, "cannot save that the import has ended: the next api process will resume it");
        }
    }

    /// Checks the old server. Returns the state with which a run starts, or the reason why it cannot start.
    async fn prepare_run(&self, request: pb::StartImportRequest) -> Result<Checkpoint, (Exit, String)> {
        let url = address::parse(&request.address).map_err(|text| (Exit::Usage, text))?;
        let token = Secret::new(request.token.trim());
        let source =
            Source::new(url.clone(), token, 1, Progress::default()).map_err(|err| (Exit::Usage, err.to_string()))?;
        let mut probed = probe(&source.with_retry_timeout(IMPORT_PROBE_TIMEOUT), &url, self.deps.node_id).await?;
        if self.deps.retention != Retention::default() {
            let text = "`retention` of this server also applies to old messages: those over a limit are deleted after \
                the import";
            probed.warnings.push(text.to_owned());
        }
        probed.warnings.extend(self.deps.advice.clone());
        let previous = if request.dry_run { Checkpoint::default() } else { self.dir.read().unwrap_or_default() };
        let is_resume = previous.steps_done > 0 && previous.address == url.as_str() && previous.nodes == probed.nodes;
        let previous = if is_resume { previous } else { previous.into_next_run() };
        let state = pb::ImportState {
            run: unix_ms_u64(),
            address: wk_config::SecretUrl::from(url.as_str()).to_string(),
            dry_run: request.dry_run,
            warnings: probed.warnings,
            rows: previous.state.rows.clone(),
            left: previous.state.left.clone(),
            ..pb::ImportState::default()
        };
        Ok(Checkpoint {
            address: url.into(),
            token: request.token.trim().to_owned(),
            hold: request.hold,
            concurrency: usize::try_from(request.parallel).unwrap_or(0),
            nodes: probed.nodes,
            state,
            ..previous
        })
    }
}

#[tonic::async_trait]
impl Import for ImportService {
    async fn start(&self, request: Request<pb::StartImportRequest>) -> Result<Response<pb::StartImportReply>, Status> {
        let _guard = self.0.control_lock.lock().await;
        let request = request.into_inner();
        if let Some((progress, address, _)) = self.active_run() {
            let state = progress.state();
            let is_same = address::parse(&request.address).is_ok_and(|url| url.as_str() == address)
                && state.dry_run == request.dry_run;
            if !is_same {
                let text = format!("an import from {} is running: `wkctl import --stop` ends it", state.address);
                return Ok(refused_start(Exit::Temporary, text));
            }
            return Ok(Response::new(pb::StartImportReply { refused: None, state: Some(state) }));
        }
        let checkpoint = match self.0.prepare_run(request).await {
            Ok(checkpoint) => checkpoint,
            Err((exit, text)) => return Ok(refused_start(exit, text)),
        };
        let progress = Progress::from_state(checkpoint.state.clone());
        if !checkpoint.state.dry_run {
            // Once this is written, the run continues after any crash.
            let dir = self.0.dir.clone();
            let checkpoint = checkpoint.clone();
            let write_result =
                tokio::task::spawn_blocking(move || dir.create().and_then(|()| dir.write(&checkpoint))).await;
            if let Err(err) = write_result.unwrap_or_else(|err| Err(io::Error::other(err))) {
                return Ok(refused_start(Exit::Incomplete, format!("{}: {err}", self.0.dir.path().display())));
            }
        }
        self.spawn_run(checkpoint, progress.clone());
        Ok(Response::new(pb::StartImportReply { refused: None, state: Some(progress.state()) }))
    }

    async fn look(&self, _: Request<pb::ImportStatusRequest>) -> Result<Response<pb::ImportState>, Status> {
        let progress = self.0.current.lock().progress.clone();
        Ok(Response::new(progress.state()))
    }

    async fn stop(&self, _: Request<pb::StopImportRequest>) -> Result<Response<pb::ImportState>, Status> {
        let _guard = self.0.control_lock.lock().await;
        if let Some((progress, _, stop)) = self.active_run() {
            stop.cancel();
            let started = Instant::now();
            // The run releases its lock when it has ended.
            while !self.0.dir.lock().is_ok_and(|lock| lock.is_some()) && started.elapsed() < STOP_TIMEOUT {
                sleep(LOCK_RETRY_INTERVAL / 10).await;
            }
            self.0.record_end(&progress, Exit::Cancelled, "it was stopped".to_owned()).await;
        }
        let progress = self.0.current.lock().progress.clone();
        let target = Target::new(self.0.deps.cluster.clone(), self.0.deps.owners.clone(), progress.clone());
        let opened = target.open_all_channels().await.map_err(|err| still_closed_status(&err))?;
        target.invalidate_caches().await.map_err(|err| still_closed_status(&err))?;
        self.0.clear_status_text();
        tracing::info!(opened, "import was stopped");
        Ok(Response::new(progress.state()))
    }
}

fn refused_start(exit: Exit, text: String) -> Response<pb::StartImportReply> {
    let refused = Some(pb::ImportEnd { code: exit.code().into(), text });
    Response::new(pb::StartImportReply { refused, state: None })
}

fn still_closed_status(err: &dyn std::error::Error) -> Status {
    with_code(Code::NotReady, format!("channels may still be closed for writing: {err}"))
}

#[cfg(test)]
mod tests {
    use wk_business::conversations::ReadPermits;
    use wk_business::metrics::ApiMetrics;

    use tokio::sync::watch;
    use wk_business::direct_node::DirectNode;
    use wk_rpc::{NodeTableWatch, Table};
    use wk_telemetry::Metrics;
    use wk_testkit::fake_cluster::FakeCluster;

    use super::*;

    #[test]
    fn warning_lists_closed_channels_and_the_remedy() {
        let warning =
            |channels: &[&str]| closed_channels_warning(&channels.iter().map(ToString::to_string).collect::<Vec<_>>());
        assert_eq!(warning(&[]), None);
        assert!(warning(&["a", "b"]).is_some_and(|text| text.contains(": a, b. `wkctl import --stop`")));
        assert!(warning(&["a", "b", "c", "d"]).is_some_and(|text| text.contains(": a, b, c and others.")));
    }

    /// The previous process may still use the folder, and complete the run.
    #[tokio::test]
    async fn resume_is_idempotent_and_keeps_a_saved_result() {
        let temp = tempfile::tempdir().unwrap();
        let metrics = ApiMetrics::new(&Metrics::new());
        let (_table_tx, table) = watch::channel(Arc::new(Table::default()));
        let table = NodeTableWatch::from_channel(table);
        let deps = ImportDeps {
            cluster: ClusterDataClient::connect(table.clone()),
            owners: Owners::new(table, metrics.owner_retries),
            conversation_reader: ConversationReader {
                node: Arc::new(DirectNode::new(FakeCluster::default(), FakeCluster::respond)),
                permits: ReadPermits::new(metrics.conversations_truncated),
                conversations_max: 1,
            },
            node_id: NodeId(1),
            advice: None,
            retention: Retention::default(),
            thread_pool: ThreadPool::start(1).unwrap(),
            set_status_text: Arc::new(|_| ()),
        };
        let service = ImportService::new(deps, temp.path());
        let dir = service.0.dir.clone();
        dir.create().unwrap();
        let previous_lock = dir.lock().unwrap();
        let unfinished =
            Checkpoint { state: pb::ImportState { run: 7, ..pb::ImportState::default() }, ..Checkpoint::default() };
        dir.write(&unfinished).unwrap();
        service.resume();
        service.resume();
        assert_eq!(service.0.tasks.len(), 1);
        let end =
            Some(pb::ImportEnd { code: Exit::Unreachable.code().into(), text: "the old server is silent".to_owned() });
        dir.write(&Checkpoint {
            state: pb::ImportState { end: end.clone(), ..unfinished.state.clone() },
            ..unfinished
        })
        .unwrap();
        drop(previous_lock);
        service.0.tasks.close();
        service.0.tasks.wait().await;
        let reported = service.0.current.lock().progress.state().end;
        assert_eq!((reported, dir.read().unwrap().state.end), (end.clone(), end));
    }
}
