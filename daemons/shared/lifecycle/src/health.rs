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
use wk_proto::Reason;
use wk_proto::lifecycle::v1 as pb;

/// The process can receive work.
pub(crate) const READY_SERVICE: &str = "wk.ready";
/// Liveness. The check is answered by the executor that does the daemon's work, so it fails when that executor hangs.
pub(crate) const LIVE_SERVICE: &str = "wk.live";
/// Reports `SERVING` while items are still in flight during a drain.
pub(crate) const DRAIN_SERVICE: &str = "wk.drain";
/// State of the whole server, for external tools; the same as [`READY_SERVICE`].
const OVERALL_SERVICE: &str = "";

/// Creates a future that completes when all threads of the daemon have answered.
type LivenessCheck = Box<dyn Fn() -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

/// All health names with their state.
pub(crate) struct HealthRegistry {
    states: BTreeMap<String, watch::Sender<bool>>,
    liveness_check: OnceLock<LivenessCheck>,
    /// Messages for operators about components of a ready daemon, such as the reason why one does not serve.
    messages: Mutex<BTreeMap<String, Reason>>,
    /// External condition that the start waits for; empty: none.
    waiting_for: watch::Sender<String>,
}

impl fmt::Debug for HealthRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HealthRegistry").field("states", &self.states).finish_non_exhaustive()
    }
}

impl HealthRegistry {
    /// Registers the common names and `components`. All except [`LIVE_SERVICE`] begin as not serving.
    pub(crate) fn new(components: &[&str]) -> Self {
        let common = [OVERALL_SERVICE, READY_SERVICE, LIVE_SERVICE, DRAIN_SERVICE];
        let states =
            common.iter().chain(components).map(|n| ((*n).to_owned(), watch::channel(*n == LIVE_SERVICE).0)).collect();
        Self {
            states,
            liveness_check: OnceLock::new(),
            messages: Mutex::default(),
            waiting_for: watch::Sender::default(),
        }
    }

    /// Adds a check to [`LIVE_SERVICE`]. Only the first call has an effect.
    pub(crate) fn set_liveness_check(&self, check: LivenessCheck) {
        drop(self.liveness_check.set(check));
    }

    /// Completes when all threads of the daemon have answered, so never while one hangs. Without a liveness check it
    /// completes at once.
    pub(crate) async fn wait_alive(&self) {
        if let Some(check) = self.liveness_check.get() {
            check().await;
        }
    }

    /// Sets the state of a name. Returns true if it has changed; only then watchers are notified.
    pub(crate) fn set(&self, name: &str, serving: bool) -> bool {
        let changed = self
            .states
            .get(name)
            .is_some_and(|state| state.send_if_modified(|s| std::mem::replace(s, serving) != serving));
        if name == READY_SERVICE {
            self.set(OVERALL_SERVICE, serving);
        }
        changed
    }

    /// Returns the state of a name; false for an unknown one.
    #[cfg(test)]
    pub(crate) fn is_serving(&self, name: &str) -> bool {
        self.states.get(name).is_some_and(|s| *s.borrow())
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.states.contains_key(name)
    }

    /// Returns the components of the daemon, without the common names.
    pub(crate) fn components(&self) -> Vec<pb::Component> {
        let messages = self.messages.lock();
        let mut components = Vec::new();
        for (name, serving) in &self.states {
            if [OVERALL_SERVICE, READY_SERVICE, LIVE_SERVICE, DRAIN_SERVICE].contains(&name.as_str()) {
                continue;
            }
            let reason = messages.get(name).cloned().unwrap_or_default();
            components.push(pb::Component {
                name: name.clone(),
                serving: *serving.borrow(),
                reason: reason.to_field(),
                why: reason.text,
            });
        }
        components
    }

    /// Sets the state of a component and its message.
    pub(crate) fn set_component_status(&self, name: &str, is_serving: bool, text: Option<Reason>) {
        self.set(name, is_serving);
        let mut messages = self.messages.lock();
        match text {
            Some(text) => drop(messages.insert(name.to_owned(), text)),
            None => drop(messages.remove(name)),
        }
    }

    /// Returns the first message.
    pub(crate) fn first_message(&self) -> Option<String> {
        self.messages.lock().values().next().map(ToString::to_string)
    }

    /// Sets the external condition that the start waits for.
    pub(crate) fn set_waiting_for(&self, reason: &str) {
        self.waiting_for.send_if_modified(|current| {
            let changed = current != reason;
            reason.clone_into(current);
            changed
        });
    }

    /// Waits until the condition differs from `known`, and returns it.
    pub(crate) async fn next_wait_reason(&self, known: &str) -> String {
        // The sender belongs to this registry, so waiting cannot fail.
        self.waiting_for
            .subscribe()
            .wait_for(|reason| reason != known)
            .await
            .map(|reason| reason.clone())
            .unwrap_or_default()
    }

    /// Watches the readiness.
    pub(crate) fn watch_ready(&self) -> watch::Receiver<bool> {
        self.subscribe(READY_SERVICE).unwrap_or_else(|| watch::channel(false).1)
    }

    fn subscribe(&self, name: &str) -> Option<watch::Receiver<bool>> {
        self.states.get(name).map(watch::Sender::subscribe)
    }
}

/// Health state of a part of the daemon, shown by `wkctl status --deep`. It begins as not serving.
#[derive(Clone)]
pub struct Component {
    registry: Arc<HealthRegistry>,
    name: Arc<str>,
}

impl fmt::Debug for Component {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Component({})", self.name)
    }
}

impl Component {
    pub(crate) fn new(registry: Arc<HealthRegistry>, name: &str) -> Self {
        Self { registry, name: name.into() }
    }

    /// Reports that the part works. A change is logged.
    pub fn set_serving(&self) {
        if self.registry.set(&self.name, true) {
            tracing::info!(component = &*self.name, "component serving");
        }
    }

    /// Reports that the part does not work.
    pub fn set_not_serving(&self) {
        self.registry.set(&self.name, false);
    }
}

/// gRPC interface of the health names.
pub(crate) struct HealthService(pub(crate) Arc<HealthRegistry>);

fn to_response(serving: bool) -> HealthCheckResponse {
    let status = if serving { ServingStatus::Serving } else { ServingStatus::NotServing };
    HealthCheckResponse { status: status.into() }
}

/// Reply to a watch of an unknown name. The call stays open, as the health protocol requires, although no name is added
/// later.
fn unknown_service_stream() -> impl Stream<Item = Result<HealthCheckResponse, Status>> {
    let response = HealthCheckResponse { status: ServingStatus::ServiceUnknown.into() };
    stream::once(async move { Ok(response) }).chain(stream::pending())
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        let state =
            self.0.subscribe(&request.get_ref().service).ok_or_else(|| Status::not_found("unknown health name"))?;
        if request.get_ref().service == LIVE_SERVICE {
            self.0.wait_alive().await;
        }
        let serving = *state.borrow();
        Ok(Response::new(to_response(serving)))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        Ok(Response::new(match self.0.subscribe(&request.get_ref().service) {
            Some(state) => Box::pin(WatchStream::new(state).map(|s| Ok(to_response(s)))),
            None => Box::pin(unknown_service_stream()),
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn liveness_check_blocks_while_threads_hang() {
        let check = |registry: &Arc<HealthRegistry>, name: &str| {
            let service = HealthService(registry.clone());
            let request = HealthCheckRequest { service: name.into() };
            async move { tokio::time::timeout(Duration::from_secs(2), service.check(Request::new(request))).await }
        };
        let serving = ServingStatus::Serving as i32;
        let registry = Arc::new(HealthRegistry::new(&[]));
        assert_eq!(check(&registry, LIVE_SERVICE).await.unwrap().unwrap().get_ref().status, serving);
        let (alive_tx, alive_rx) = watch::channel(false);
        registry.set_liveness_check(Box::new(move || {
            let mut alive_rx = alive_rx.clone();
            Box::pin(async move { drop(alive_rx.wait_for(|t| *t).await) })
        }));
        assert!(check(&registry, LIVE_SERVICE).await.is_err());
        assert!(check(&registry, READY_SERVICE).await.is_ok());
        alive_tx.send_replace(true);
        assert_eq!(check(&registry, LIVE_SERVICE).await.unwrap().unwrap().get_ref().status, serving);
    }

    #[tokio::test(start_paused = true)]
    async fn watch_of_unknown_service_stays_open() {
        let service = HealthService(Arc::new(HealthRegistry::new(&[])));
        let request = || Request::new(HealthCheckRequest { service: "wk.none".into() });
        let mut watch = service.watch(request()).await.unwrap().into_inner();
        assert_eq!(watch.next().await.unwrap().unwrap().status(), ServingStatus::ServiceUnknown);
        assert!(tokio::time::timeout(Duration::from_secs(3600), watch.next()).await.is_err(), "the call has ended");
        assert_eq!(service.check(request()).await.unwrap_err().code(), tonic::Code::NotFound);
    }
}
