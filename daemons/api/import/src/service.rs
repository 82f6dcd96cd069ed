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
use wk_business::node::owners::Owners;
use wk_business::text::without_secrets;
use wk_business::threads::Threads;
use wk_config::{Retention, Secret};
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::import_server::{Import, ImportServer};
use wk_proto::cluster::v1::Code;
use wk_rpc::ClusterData;
use wk_rpc::status::with_code;
use wk_types::{Exit, NodeId};

use super::address;
use super::check::Shown;
use super::look::look;
use super::ours::Ours;
use super::prints::Prints;
use super::progress::{Progress, now_ms};
use super::run::{Ending, Run};
use super::saved::{Folder, Saved};
use super::source::Source;
use crate::limits::{IMPORT_FIRST_PATIENCE, IMPORT_PARALLEL, IMPORT_PARALLEL_MAX};

/// Interval between attempts to lock the folder, while the previous process still uses it.
const LOCK_EVERY: Duration = Duration::from_millis(500);
/// Maximum number of closed channels that the notice in `wkctl status` lists.
const CLOSED_NAMED: usize = 3;
/// Maximum wait for a run to end after it was told to stop.
const STOP_WITHIN: Duration = Duration::from_secs(10);

/// Dependencies of the service.
#[derive(Clone)]
pub struct ImportParts {
    pub data: ClusterData,
    pub owners: Owners,
    pub shown: Shown,
    /// Number of this node in the cluster.
    pub me: NodeId,
    /// Further advice for operators who import data.
    pub advice: Option<String>,
    /// Retention limits of this node, which also delete imported messages.
    pub retention: Retention,
    /// Sets the notice of the import in `wkctl status`.
    pub notice: Arc<dyn Fn(Option<String>) + Send + Sync>,
    /// Threads that do the work, because the thread that serves the sockets must not be blocked.
    pub threads: Threads,
}

impl std::fmt::Debug for ImportParts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ImportParts").finish_non_exhaustive()
    }
}

/// Import service. Cheap to clone.
#[derive(Clone)]
pub struct Imports(Arc<Shared>);

impl std::fmt::Debug for Imports {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Imports").finish_non_exhaustive()
    }
}

struct Shared {
    parts: ImportParts,
    folder: Folder,
    current: Mutex<Current>,
    /// Number of starts and stops. If it changes during a search for closed channels, the result is out of date.
    changes: AtomicU64,
    /// Held during a start or a stop, so that they never run in parallel.
    turn: tokio::sync::Mutex<()>,
    tasks: TaskTracker,
    /// Cancelled when the process ends.
    stop: CancellationToken,
}

/// Current run, or the last one.
#[derive(Default)]
struct Current {
    progress: Progress,
    /// Address of the old server, as it was saved.
    address: String,
    /// Stops the run. It is also cancelled when the run has ended.
    stop: Option<CancellationToken>,
}

impl Imports {
    /// `data`: data folder of the node.
    pub fn new(parts: ImportParts, data: &Path) -> Self {
        let folder = Folder::of(data);
        let current = Mutex::default();
        let changes = AtomicU64::default();
        let turn = tokio::sync::Mutex::default();
        Self(Arc::new(Shared { parts, folder, current, changes, turn, tasks: TaskTracker::new(), stop: CancellationToken::new() }))
    }

    /// Returns the gRPC service for the link socket.
    pub fn into_service(self) -> ImportServer<Self> {
        ImportServer::new(self)
    }

    /// Continues the run of the previous process, or shows how the last run ended.
    pub fn resume(&self) {
        // A new run may have been started before clients were admitted.
        if self.running().is_some_and(|(progress, ..)| !progress.state().dry_run) {
            return;
        }
        match self.0.folder.read() {
            Some(saved) if saved.state.end.is_none() => {
                tracing::info!(address = saved.state.address, "import is resumed");
                let progress = Progress::of(saved.state.clone());
                return self.begin(saved, progress);
            }
            Some(saved) => *self.0.current.lock() = Current { progress: Progress::of(saved.state), address: saved.address, stop: None },
            None => {}
        }
        // A restored backup can contain channels that are closed for writing, even if the import folder is missing.
        let imports = self.clone();
        self.0.tasks.spawn(async move { imports.0.stop.run_until_cancelled(imports.tell_closed()).await });
    }

    /// Tells operators which channels are closed for writing although no import is running.
    async fn tell_closed(&self) {
        let ours = Ours::new(self.0.parts.data.clone(), self.0.parts.owners.clone(), Progress::default());
        let changes = self.0.changes.load(Ordering::Relaxed);
        match ours.closed(CLOSED_NAMED + 1).await {
            Ok(closed) if self.0.changes.load(Ordering::Relaxed) == changes => (self.0.parts.notice)(left_closed(&closed)),
            Ok(_) => {}
            Err(err) => tracing::warn!(%err, "cannot tell whether an import has left channels closed for writing"),
        }
    }

    /// Interrupts the run. The next process continues it.
    pub async fn finish(&self) {
        self.0.stop.cancel();
        self.0.tasks.close();
        self.0.tasks.wait().await;
    }

    fn begin(&self, saved: Saved, progress: Progress) {
        let (shared, stop) = (Arc::clone(&self.0), self.0.stop.child_token());
        *self.0.current.lock() = Current { progress: progress.clone(), address: saved.address.clone(), stop: Some(stop.clone()) };
        self.0.changed();
        let threads = self.0.parts.threads.clone();
        let work = async move {
            let ended = match stop.run_until_cancelled(shared.run(saved, &progress)).await {
                Some(Ok(text)) => text.map(|text| (finished(&progress.state()), text)),
                Some(Err(ending)) => Some((ending.exit(), ending.text())),
                None => None,
            };
            let has_ended = ended.is_some();
            if let Some((exit, text)) = ended {
                tracing::info!(code = exit.code(), text, "import has ended");
                shared.ended(&progress, exit, text).await;
            }
            stop.cancel();
            if has_ended {
                shared.stop.clone().run_until_cancelled(Self(shared).tell_closed()).await;
            }
        };
        self.0.tasks.spawn(async move { threads.run(Box::pin(work)).await });
    }

    /// Returns the current run, if there is one.
    fn running(&self) -> Option<(Progress, String, CancellationToken)> {
        let current = self.0.current.lock();
        let stop = current.stop.clone().filter(|stop| !stop.is_cancelled())?;
        Some((current.progress.clone(), current.address.clone(), stop))
    }
}

/// Notice about channels that are closed for writing. `None`: all are open.
fn left_closed(channels: &[String]) -> Option<String> {
    let more = if channels.len() > CLOSED_NAMED { " and others" } else { "" };
    let named = channels.iter().take(CLOSED_NAMED).map(String::as_str).collect::<Vec<_>>().join(", ");
    (!channels.is_empty())
        .then(|| format!("an import has left channels closed for writing: {named}{more}. `wkctl import --stop` opens them"))
}

/// Exit code of a run that was completed.
fn finished(state: &pb::ImportState) -> Exit {
    if state.left.iter().any(|left| super::check::DIFFERENCES.contains(&&*left.why)) { Exit::Incomplete } else { Exit::Done }
}

impl Shared {
    /// Removes the notice about closed channels, at a start or after a stop.
    fn changed(&self) {
        self.changes.fetch_add(1, Ordering::Relaxed);
        (self.parts.notice)(None);
    }

    /// Returns the final text for the operator, which may be empty. `None`: the previous process has already ended the run and saved the result.
    async fn run(&self, saved: Saved, progress: &Progress) -> Result<Option<String>, Ending> {
        let lock = Arc::new(self.lock(progress).await?);
        let (prints, later) = {
            let folder = self.folder.clone();
            let read = move || Prints::open(folder.path()).map(|prints| (prints, folder.read()));
            tokio::task::spawn_blocking(read).await.map_err(io::Error::other)??
        };
        // The previous process may have continued the run while this one waited for the lock.
        let saved = later.filter(|later| later.state.run == saved.state.run).unwrap_or(saved);
        progress.replace(saved.state.clone());
        if saved.state.end.is_some() {
            return Ok(None);
        }
        let url = address::read(&saved.address).map_err(io::Error::other)?;
        let parallel = if saved.parallel == 0 { IMPORT_PARALLEL } else { saved.parallel.min(IMPORT_PARALLEL_MAX) };
        let run = Run {
            source: Source::new(url, Secret::new(&*saved.token), parallel, progress.clone())?,
            ours: Ours::new(self.parts.data.clone(), self.parts.owners.clone(), progress.clone()),
            shown: self.parts.shown.clone(),
            prints: Arc::new(prints),
            progress: progress.clone(),
            dry: saved.state.dry_run,
            hold: saved.hold,
            at_once: parallel,
            retention: self.parts.retention.clone(),
            folder: self.folder.clone(),
            lock,
            saved: Mutex::new(saved),
            seen: Mutex::default(),
            listed: Mutex::default(),
            lists: tokio::sync::Mutex::default(),
            one_takes: Mutex::default(),
        };
        run.go().await?;
        Ok(Some(if run.dry { run.estimate() } else { String::new() }))
    }

    /// Waits until no other process uses the folder.
    async fn lock(&self, progress: &Progress) -> io::Result<std::fs::File> {
        self.folder.make()?;
        loop {
            if let Some(lock) = self.folder.lock()? {
                progress.trouble(String::new());
                return Ok(lock);
            }
            progress.trouble("the process before this one has not ended yet".to_owned());
            sleep(LOCK_EVERY).await;
        }
    }

    /// Saves the end of a run, and deletes its token.
    async fn ended(&self, progress: &Progress, exit: Exit, text: String) {
        progress.end(exit, text);
        let state = progress.state();
        if state.dry_run {
            return;
        }
        let folder = self.folder.clone();
        let written = tokio::task::spawn_blocking(move || {
            let saved = folder.read().unwrap_or_default();
            folder.write(&Saved { token: String::new(), state, ..saved })
        });
        if let Ok(Err(err)) = written.await {
            tracing::warn!(%err, "cannot save that the import has ended: the next api process will resume it");
        }
    }

    /// Checks the old server. Returns the state with which a run starts, or the reason why it cannot start.
    async fn look(&self, request: pb::StartImportRequest) -> Result<Saved, (Exit, String)> {
        let url = address::read(&request.address).map_err(|text| (Exit::Usage, text))?;
        let token = Secret::new(request.token.trim());
        let source = Source::new(url.clone(), token, 1, Progress::default()).map_err(|err| (Exit::Usage, err.to_string()))?;
        let mut found = look(&source.with_patience(IMPORT_FIRST_PATIENCE), &url, self.parts.me).await?;
        if self.parts.retention != Retention::default() {
            let text = "`retention` of this server also applies to old messages: those over a limit are deleted after the import";
            found.warnings.push(text.to_owned());
        }
        found.warnings.extend(self.parts.advice.clone());
        let before = if request.dry_run { Saved::default() } else { self.folder.read().unwrap_or_default() };
        let goes_on = before.parts > 0 && before.address == url.as_str() && before.nodes == found.nodes;
        let before = if goes_on { before } else { before.ended() };
        let state = pb::ImportState {
            run: now_ms(),
            address: without_secrets(url.as_str()),
            dry_run: request.dry_run,
            warnings: found.warnings,
            rows: before.state.rows.clone(),
            left: before.state.left.clone(),
            ..pb::ImportState::default()
        };
        Ok(Saved {
            address: url.into(),
            token: request.token.trim().to_owned(),
            hold: request.hold,
            parallel: usize::try_from(request.parallel).unwrap_or(0),
            nodes: found.nodes,
            state,
            ..before
        })
    }
}

#[tonic::async_trait]
impl Import for Imports {
    async fn start(&self, request: Request<pb::StartImportRequest>) -> Result<Response<pb::StartImportReply>, Status> {
        let _turn = self.0.turn.lock().await;
        let request = request.into_inner();
        let refused = |(exit, text): (Exit, String)| {
            let refused = Some(pb::ImportEnd { code: exit.code().into(), text });
            Ok(Response::new(pb::StartImportReply { refused, state: None }))
        };
        if let Some((progress, address, _)) = self.running() {
            let state = progress.state();
            let is_same = address::read(&request.address).is_ok_and(|url| url.as_str() == address) && state.dry_run == request.dry_run;
            if !is_same {
                let text = format!("an import from {} is running: `wkctl import --stop` ends it", state.address);
                return refused((Exit::Temporary, text));
            }
            return Ok(Response::new(pb::StartImportReply { refused: None, state: Some(state) }));
        }
        let saved = match self.0.look(request).await {
            Ok(saved) => saved,
            Err(why) => return refused(why),
        };
        let progress = Progress::of(saved.state.clone());
        if !saved.state.dry_run {
            // Once this is written, the run continues after any crash.
            let (folder, saved) = (self.0.folder.clone(), saved.clone());
            let written = tokio::task::spawn_blocking(move || folder.make().and_then(|()| folder.write(&saved))).await;
            if let Err(err) = written.unwrap_or_else(|err| Err(io::Error::other(err))) {
                return refused((Exit::Incomplete, format!("{}: {err}", self.0.folder.path().display())));
            }
        }
        self.begin(saved, progress.clone());
        Ok(Response::new(pb::StartImportReply { refused: None, state: Some(progress.state()) }))
    }

    async fn look(&self, _: Request<pb::LookImportRequest>) -> Result<Response<pb::ImportState>, Status> {
        let progress = self.0.current.lock().progress.clone();
        Ok(Response::new(progress.state()))
    }

    async fn stop(&self, _: Request<pb::StopImportRequest>) -> Result<Response<pb::ImportState>, Status> {
        let _turn = self.0.turn.lock().await;
        if let Some((progress, _, stop)) = self.running() {
            stop.cancel();
            let since = Instant::now();
            // The run releases its lock when it has ended.
            while !self.0.folder.lock().is_ok_and(|lock| lock.is_some()) && since.elapsed() < STOP_WITHIN {
                sleep(LOCK_EVERY / 10).await;
            }
            self.0.ended(&progress, Exit::Cancelled, "it was stopped".to_owned()).await;
        }
        let progress = self.0.current.lock().progress.clone();
        let ours = Ours::new(self.0.parts.data.clone(), self.0.parts.owners.clone(), progress.clone());
        let failed = |err: &dyn std::error::Error| with_code(Code::NotReady, format!("channels may still be closed for writing: {err}"));
        let opened = ours.open_all().await.map_err(|err| failed(&err))?;
        ours.forget().await.map_err(|err| failed(&err))?;
        self.0.changed();
        tracing::info!(opened, "import was stopped");
        Ok(Response::new(progress.state()))
    }
}

#[cfg(test)]
mod tests {
    use wk_business::conversations::Turns;
    use wk_business::metrics::ApiMetrics;

    use crate::world::World;
    use tokio::sync::watch;
    use wk_rpc::{Table, TableWatch};
    use wk_telemetry::Metrics;

    use super::*;

    #[test]
    fn operators_hear_which_channels_are_closed_and_how_to_open_them() {
        let told = |channels: &[&str]| left_closed(&channels.iter().map(ToString::to_string).collect::<Vec<_>>());
        assert_eq!(told(&[]), None);
        assert!(told(&["a", "b"]).is_some_and(|text| text.contains(": a, b. `wkctl import --stop`")));
        assert!(told(&["a", "b", "c", "d"]).is_some_and(|text| text.contains(": a, b, c and others.")));
    }

    /// The previous process may still use the folder, and complete the run.
    #[tokio::test]
    async fn a_run_goes_on_once_and_the_end_that_was_told_stays() {
        let (dir, metrics) = (tempfile::tempdir().unwrap(), ApiMetrics::new(&Metrics::new()));
        let (_published, table) = watch::channel(Arc::new(Table::default()));
        let table = TableWatch::from_channel(table);
        let parts = ImportParts {
            data: ClusterData::connect(table.clone()),
            owners: Owners::new(table, metrics.owner_retries),
            shown: Shown { node: Arc::new(World::default()), turns: Turns::new(metrics.conversations_cut), most: 1 },
            me: NodeId(1),
            advice: None,
            retention: Retention::default(),
            threads: Threads::start(1).unwrap(),
            notice: Arc::new(|_| ()),
        };
        let imports = Imports::new(parts, dir.path());
        let folder = imports.0.folder.clone();
        folder.make().unwrap();
        let before = folder.lock().unwrap();
        let goes_on = Saved { state: pb::ImportState { run: 7, ..pb::ImportState::default() }, ..Saved::default() };
        folder.write(&goes_on).unwrap();
        imports.resume();
        imports.resume();
        assert_eq!(imports.0.tasks.len(), 1);
        let end = Some(pb::ImportEnd { code: Exit::Unreachable.code().into(), text: "the old server is silent".to_owned() });
        folder.write(&Saved { state: pb::ImportState { end: end.clone(), ..goes_on.state.clone() }, ..goes_on }).unwrap();
        drop(before);
        imports.0.tasks.close();
        imports.0.tasks.wait().await;
        let told = imports.0.current.lock().progress.state().end;
        assert_eq!((told, folder.read().unwrap().state.end), (end.clone(), end));
    }
}
