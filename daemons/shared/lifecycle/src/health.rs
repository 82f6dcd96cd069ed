//! gRPC health service. Its set of service names is fixed before the first request.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};

use futures_util::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use wk_proto::lifecycle::v1 as pb;

/// The process can receive work.
pub(crate) const READY: &str = "wk.ready";
/// Liveness. The check is answered by the executor that does the daemon's work, so it fails when that executor hangs.
pub(crate) const LIVE: &str = "wk.live";
/// Reports `SERVING` while items are still in flight during a drain.
pub(crate) const DRAIN: &str = "wk.drain";
/// State of the whole server, for external tools; the same as [`READY`].
const WHOLE: &str = "";

/// Creates a future that completes when all threads of the daemon have answered.
type LiveSource = Box<dyn Fn() -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

/// All health names with their state.
pub(crate) struct Board {
    names: BTreeMap<String, watch::Sender<bool>>,
    live: OnceLock<LiveSource>,
    /// Notices for operators about components of a ready daemon, such as the reason why one does not serve.
    notices: Mutex<BTreeMap<String, String>>,
    /// External condition that the start waits for; empty: none.
    waits: watch::Sender<String>,
}

impl fmt::Debug for Board {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Board").field("names", &self.names).finish_non_exhaustive()
    }
}

impl Board {
    /// Registers the common names and `components`. All except [`LIVE`] begin as not serving.
    pub(crate) fn new(components: &[&str]) -> Self {
        let common = [WHOLE, READY, LIVE, DRAIN];
        let names = common.iter().chain(components).map(|n| ((*n).to_owned(), watch::channel(*n == LIVE).0)).collect();
        Self { names, live: OnceLock::new(), notices: Mutex::default(), waits: watch::Sender::default() }
    }

    /// Adds a check to [`LIVE`]. Only the first call has an effect.
    pub(crate) fn set_live_source(&self, source: LiveSource) {
        drop(self.live.set(source));
    }

    /// Completes when all threads of the daemon have answered, so never while one hangs. Without a live source it completes at once.
    pub(crate) async fn alive(&self) {
        if let Some(source) = self.live.get() {
            source().await;
        }
    }

    /// Sets the state of a name. Returns true if it has changed; only then watchers are notified.
    pub(crate) fn set(&self, name: &str, serving: bool) -> bool {
        let changed = self.names.get(name).is_some_and(|state| state.send_if_modified(|s| std::mem::replace(s, serving) != serving));
        if name == READY {
            self.set(WHOLE, serving);
        }
        changed
    }

    /// Returns the state of a name; false for an unknown one.
    #[cfg(test)]
    pub(crate) fn serves(&self, name: &str) -> bool {
        self.names.get(name).is_some_and(|s| *s.borrow())
    }

    pub(crate) fn knows(&self, name: &str) -> bool {
        self.names.contains_key(name)
    }

    /// Returns the components of the daemon, without the common names.
    pub(crate) fn components(&self) -> Vec<pb::Component> {
        let own = |n: &str| ![WHOLE, READY, LIVE, DRAIN].contains(&n);
        let notices = self.notices.lock();
        let component = |name: &String, serving: &watch::Sender<bool>| {
            let why = notices.get(name).cloned().unwrap_or_default();
            pb::Component { name: name.clone(), serving: *serving.borrow(), why }
        };
        self.names.iter().filter(|(n, _)| own(n)).map(|(name, serving)| component(name, serving)).collect()
    }

    /// Sets the state of a component and its notice.
    pub(crate) fn set_notice(&self, name: &str, serves: bool, text: Option<String>) {
        self.set(name, serves);
        let mut notices = self.notices.lock();
        match text {
            Some(text) => drop(notices.insert(name.to_owned(), text)),
            None => drop(notices.remove(name)),
        }
    }

    /// Returns the first notice.
    pub(crate) fn notice(&self) -> Option<String> {
        self.notices.lock().values().next().cloned()
    }

    /// Sets the external condition that the start waits for.
    pub(crate) fn set_waits(&self, why: &str) {
        self.waits.send_if_modified(|said| {
            let news = said != why;
            why.clone_into(said);
            news
        });
    }

    /// Waits until the condition differs from `known`, and returns it.
    pub(crate) async fn waits(&self, known: &str) -> String {
        // The sender belongs to this board, so waiting cannot fail.
        self.waits.subscribe().wait_for(|why| why != known).await.map(|why| why.clone()).unwrap_or_default()
    }

    /// Watches the readiness.
    pub(crate) fn ready(&self) -> watch::Receiver<bool> {
        self.get(READY).unwrap_or_else(|| watch::channel(false).1)
    }

    fn get(&self, name: &str) -> Option<watch::Receiver<bool>> {
        self.names.get(name).map(watch::Sender::subscribe)
    }
}

/// Health state of a part of the daemon, shown by `wkctl status --deep`. It begins as not serving.
#[derive(Clone)]
pub struct Component {
    board: Arc<Board>,
    name: Arc<str>,
}

impl fmt::Debug for Component {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Component({})", self.name)
    }
}

impl Component {
    pub(crate) fn new(board: Arc<Board>, name: &str) -> Self {
        Self { board, name: name.into() }
    }

    /// Reports that the part works. A change is logged.
    pub fn serving(&self) {
        if self.board.set(&self.name, true) {
            tracing::info!(component = &*self.name, "component serving");
        }
    }

    /// Reports that the part does not work.
    pub fn not_serving(&self) {
        self.board.set(&self.name, false);
    }
}

/// gRPC interface of the health names.
pub(crate) struct HealthService(pub(crate) Arc<Board>);

fn answer(serving: bool) -> HealthCheckResponse {
    let status = if serving { ServingStatus::Serving } else { ServingStatus::NotServing };
    HealthCheckResponse { status: status.into() }
}

/// Reply to a watch of an unknown name. The call stays open, as the health protocol requires, although no name is added later.
fn unknown() -> impl Stream<Item = Result<HealthCheckResponse, Status>> {
    let said = HealthCheckResponse { status: ServingStatus::ServiceUnknown.into() };
    stream::once(async move { Ok(said) }).chain(stream::pending())
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        let state = self.0.get(&request.get_ref().service).ok_or_else(|| Status::not_found("unknown health name"))?;
        if request.get_ref().service == LIVE {
            self.0.alive().await;
        }
        let serving = *state.borrow();
        Ok(Response::new(answer(serving)))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        Ok(Response::new(match self.0.get(&request.get_ref().service) {
            Some(state) => Box::pin(WatchStream::new(state).map(|s| Ok(answer(s)))),
            None => Box::pin(unknown()),
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_daemon_whose_threads_do_not_answer_does_not_live() {
        let ask = |board: &Arc<Board>, name: &str| {
            let (service, request) = (HealthService(board.clone()), HealthCheckRequest { service: name.into() });
            async move { tokio::time::timeout(Duration::from_secs(2), service.check(Request::new(request))).await }
        };
        let serving = ServingStatus::Serving as i32;
        let board = Arc::new(Board::new(&[]));
        assert_eq!(ask(&board, LIVE).await.unwrap().unwrap().get_ref().status, serving);
        let (tell, told) = watch::channel(false);
        board.set_live_source(Box::new(move || {
            let mut told = told.clone();
            Box::pin(async move { drop(told.wait_for(|t| *t).await) })
        }));
        assert!(ask(&board, LIVE).await.is_err() && ask(&board, READY).await.is_ok());
        tell.send_replace(true);
        assert_eq!(ask(&board, LIVE).await.unwrap().unwrap().get_ref().status, serving);
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_of_an_unknown_name_says_so_and_stays_open() {
        let service = HealthService(Arc::new(Board::new(&[])));
        let request = || Request::new(HealthCheckRequest { service: "wk.none".into() });
        let mut watch = service.watch(request()).await.unwrap().into_inner();
        assert_eq!(watch.next().await.unwrap().unwrap().status(), ServingStatus::ServiceUnknown);
        assert!(tokio::time::timeout(Duration::from_secs(3600), watch.next()).await.is_err(), "the call has ended");
        assert_eq!(service.check(request()).await.unwrap_err().code(), tonic::Code::NotFound);
    }
}
