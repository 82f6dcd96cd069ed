//! Client of the cluster daemon's message path: the requests and replies of `data.proto`, in [`crate::framing`].
//!
//! Each client has one long-lived stream. Requests have ids and are answered in any order.
//! A call spawns no task: it only needs an entry in a table and a oneshot channel.
//!
//! Guarantees: if the stream ends after a request was sent, the call returns [`CallError::UnknownOutcome`]. A call that
//! returns [`CallError::NotSent`] was never sent.
//!
//! Not included: retries other than [`Retry::ByClient`], delays to collect batches, and an order between calls. A
//! caller that needs at most one append in flight for each channel has to ensure that itself.

pub use calls::{CURRENT_RECEIVERS_MAX, lookup_results, read_all_events};
pub use clock::ClusterClock;

mod calls;
mod clock;
mod driver;
mod pending;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_types::{Daemon, InstanceName};

use crate::limits::{CALLS_IN_FLIGHT_MAX, FAILOVER_DEADLINE};
use crate::requests::{ClusterRequest, ExpiryWait, Policy, Retry, Timeout};
use crate::table::NodeTableWatch;
use pending::PendingCalls;

pub use wk_proto::cluster::v1::reply::Result as ReplyResult;
pub use wk_proto::cluster::v1::request::Op;

/// First bytes of both ends of the stream. The first reply answers no request, and only has the feature level.
pub const DATA_PREFACE: crate::framing::Preface = *b"wk-data1";

/// Instance that serves the data stream.
pub const CLUSTER_INSTANCE: InstanceName = InstanceName { daemon: Daemon::Cluster, slot: 0 };

/// A call to the cluster daemon failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    /// The deadline passed before the request was sent, so it was not carried out.
    #[error("cluster is out of reach")]
    NotSent,
    /// The request was sent, then the stream ended or the deadline passed. It may have been carried out or not.
    #[error("outcome is unknown")]
    UnknownOutcome,
    /// The cluster answered with an error.
    #[error("cluster refused: {code:?}: {detail}")]
    Refused {
        /// Error code.
        code: Code,
        /// Details for the log, never for a client.
        detail: String,
        /// Delay before a retry; zero: none was requested.
        retry_after: Duration,
    },
    /// The response does not fit the request, which is a bug of the cluster daemon.
    #[error("reply does not fit the request")]
    Mismatch,
}

impl CallError {
    /// Returns the error code, for callers that pass it on.
    pub fn code(&self) -> Code {
        match self {
            Self::NotSent => Code::NotReady,
            Self::UnknownOutcome => Code::UnknownOutcome,
            Self::Refused { code, .. } => *code,
            Self::Mismatch => Code::Unspecified,
        }
    }

    /// True when the same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        self.code().is_retryable()
    }

    /// Returns the delay that the cluster requested before a retry; zero: none.
    pub fn retry_after(&self) -> Duration {
        match self {
            Self::Refused { retry_after, .. } => *retry_after,
            _ => Duration::ZERO,
        }
    }
}

impl From<pb::Error> for CallError {
    fn from(error: pb::Error) -> Self {
        let code = error.code();
        Self::Refused { code, detail: error.detail, retry_after: Duration::from_millis(error.retry_after_ms) }
    }
}

/// Client of the cluster daemon of this node. Cheap to clone; the connection ends with the last clone.
#[derive(Clone)]
pub struct ClusterDataClient {
    shared: Arc<Shared>,
    table: NodeTableWatch,
    /// Ends the driver with the last clone. It is separate from `shared`, which the driver also holds.
    _driver: Arc<DriverGuard>,
}

impl fmt::Debug for ClusterDataClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterDataClient").field("open", &self.in_flight()).finish_non_exhaustive()
    }
}

struct DriverGuard(JoinHandle<()>);

impl Drop for DriverGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// State that calls and the driver share.
struct Shared {
    /// Locked only briefly, never across an await.
    state: Mutex<State>,
    /// One permit for each open request.
    permits: Semaphore,
    /// True while there is a stream. Callers wait for it.
    connected: watch::Sender<bool>,
    /// Last known feature level of the cluster, see [`ClusterDataClient::feature_level`].
    feature_level: AtomicU32,
    /// See [`ClusterDataClient::is_disk_low`].
    disk_low: AtomicBool,
    /// See [`ClusterDataClient::content_epoch`].
    content_epoch: AtomicU64,
    /// See [`ClusterDataClient::last_change_ms`].
    last_change_ms: AtomicI64,
    /// See [`ClusterClock`].
    clock_correction_ms: AtomicI64,
    clocks_valid_since_ms: AtomicI64,
}

/// Open requests and the sender to the current stream. They change together, so that no request is given to a stream
/// that has ended.
#[derive(Default)]
struct State {
    pending: PendingCalls,
    /// Sender to the current stream; `None`: there is no stream.
    stream: Option<mpsc::Sender<pb::Request>>,
}

impl ClusterDataClient {
    /// Finds the cluster daemon in `table` and keeps one stream to it. Must be called inside a tokio runtime.
    #[must_use]
    pub fn connect(table: NodeTableWatch) -> Self {
        let shared = Arc::new(Shared {
            state: Mutex::new(State::default()),
            permits: Semaphore::new(CALLS_IN_FLIGHT_MAX),
            connected: watch::channel(false).0,
            feature_level: AtomicU32::new(0),
            disk_low: AtomicBool::new(false),
            content_epoch: AtomicU64::new(0),
            last_change_ms: AtomicI64::new(0),
            clock_correction_ms: AtomicI64::new(0),
            clocks_valid_since_ms: AtomicI64::new(0),
        });
        let task = tokio::spawn(driver::run(table.clone(), Arc::clone(&shared)));
        Self { shared, table, _driver: Arc::new(DriverGuard(task)) }
    }

    /// Sends a request and returns its reply, with the timeout and the retry that [`crate::requests`] declares for it.
    ///
    /// # Errors
    /// [`CallError`]. After [`CallError::UnknownOutcome`] a write must be retried unchanged or looked up, never
    /// changed. A cluster daemon of a release without this request refuses it with [`Code::Rejected`].
    ///
    /// # Cancel safety
    /// A cancelled call frees its entry. The request may still be carried out.
    pub async fn call<R: ClusterRequest>(&self, request: R) -> Result<R::Reply, CallError> {
        let result = self.execute(request.into_op()).await?;
        R::unwrap_reply(result).ok_or(CallError::Mismatch)
    }

    /// Like [`Self::call`], for a request of any type.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub async fn execute(&self, op: Op) -> Result<ReplyResult, CallError> {
        let policy = Policy::of(&op);
        let mut timeout = match policy.timeout {
            Timeout::OrFailover(timeout) if self.table.get().cluster_node_id().0 != 0 => timeout.max(FAILOVER_DEADLINE),
            Timeout::OrFailover(timeout) | Timeout::Fixed(timeout) => timeout,
        };
        if ExpiryWait::of(&op) == Some(ExpiryWait::Read) {
            timeout += ExpiryWait::Read.limit();
        }
        if policy.retry == Retry::ByClient {
            return self.send_with_retries(op, timeout).await;
        }
        let mut search_guard = CancelSearchOnDrop { client: self, id: None };
        if let Op::TextSearch(request) = &op {
            search_guard.id = Some(request.id);
        }
        let result = self.send_once(op, timeout).await;
        if result.is_ok() {
            search_guard.id = None;
        }
        result
    }

    /// Repeats a request whose stream ends before the response, until `timeout` has passed.
    async fn send_with_retries(&self, op: Op, timeout: Duration) -> Result<ReplyResult, CallError> {
        let deadline = Instant::now() + timeout;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match self.send_once(op.clone(), remaining).await {
                Err(CallError::UnknownOutcome) if Instant::now() < deadline => {}
                result => return result,
            }
        }
    }

    /// Sends one request and waits for its response, both within `timeout`. Waits for the connection if there is none.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub async fn send_once(&self, op: Op, timeout: Duration) -> Result<ReplyResult, CallError> {
        let deadline = Instant::now() + timeout;
        let shared = &*self.shared;
        let _permit = match shared.permits.try_acquire() {
            Ok(permit) => permit,
            Err(_) => timeout_at(deadline, shared.permits.acquire())
                .await
                .ok()
                .and_then(Result::ok)
                .ok_or(CallError::NotSent)?,
        };
        let (response_tx, response_rx) = oneshot::channel();
        let id = shared.submit(op, response_tx, deadline).await.ok_or(CallError::NotSent)?;
        let _guard = CallGuard { shared, id };
        match timeout_at(deadline, response_rx).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) | Err(_) => Err(CallError::UnknownOutcome),
        }
    }

    /// Sends a request if the stream has capacity, and ignores its response. It does not wait, so a `Drop` can call it.
    fn send_best_effort(&self, op: Op) {
        if let SubmitResult::Submitted(id) = self.shared.try_submit(&mut Some((op, oneshot::channel().0))) {
            drop(CallGuard { shared: &self.shared, id });
        }
    }

    /// Waits until a stream to the cluster is open.
    ///
    /// # Cancel safety
    /// Cancelling loses nothing.
    pub async fn ready(&self) {
        let mut connected = self.shared.connected.subscribe();
        // The sender lives in `shared`, so the wait cannot end without a value.
        if connected.wait_for(|c| *c).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Returns the feature level of the cluster, see [`wk_types::features`]. 0 before the first stream is open
    /// ([`Self::ready`]); without a stream, the last known value. Fast enough to be called for each message.
    pub fn feature_level(&self) -> u32 {
        self.shared.feature_level.load(Ordering::Relaxed)
    }

    /// True when a disk of the cluster has less free space than twice the reserve, according to the last reply. Then
    /// the oldest events for backends must be dropped.
    pub fn is_disk_low(&self) -> bool {
        self.shared.disk_low.load(Ordering::Relaxed)
    }

    /// Returns a counter that increases with each restore of a backup, which may bring back older texts of messages. 0:
    /// no restore, or no reply yet.
    pub fn content_epoch(&self) -> u64 {
        self.shared.content_epoch.load(Ordering::Relaxed)
    }

    /// Time of the last edit or removal of any message, according to the last reply. While it stays the same, copies of
    /// messages need no check with [`Self::current_versions`]. Unit: ms since 1970.
    pub fn last_change_ms(&self) -> i64 {
        self.shared.last_change_ms.load(Ordering::Relaxed)
    }

    /// State of the clocks, according to the last reply.
    pub fn clock(&self) -> ClusterClock {
        ClusterClock {
            correction_ms: self.shared.clock_correction_ms.load(Ordering::Relaxed),
            valid_since_ms: self.shared.clocks_valid_since_ms.load(Ordering::Relaxed),
        }
    }

    /// See [`crate::Table::is_stopped`].
    pub fn is_stopped(&self, bucket: wk_types::Bucket) -> bool {
        self.table.get().is_stopped(bucket)
    }

    /// Number of open requests: `0..=`[`CALLS_IN_FLIGHT_MAX`].
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.shared.state.lock().pending.len()
    }
}

impl Shared {
    /// Registers `response_tx` and gives the request to the stream. Waits for a stream until `deadline`. Returns the id
    /// of the request.
    async fn submit(
        &self,
        op: Op,
        response_tx: oneshot::Sender<pending::CallResult>,
        deadline: Instant,
    ) -> Option<u64> {
        let mut unsent = Some((op, response_tx));
        loop {
            let result = self.try_submit(&mut unsent);
            if let SubmitResult::Submitted(id) = result {
                return Some(id);
            }
            let wait = async {
                match result {
                    SubmitResult::Submitted(_) | SubmitResult::Closed => {}
                    // If the stream ends during the wait, the next round sees it.
                    SubmitResult::Full(stream) => drop(stream.reserve().await),
                    SubmitResult::NoStream => drop(self.connected.subscribe().wait_for(|c| *c).await),
                }
            };
            timeout_at(deadline, wait).await.ok()?;
        }
    }

    /// Stores the sender to a new stream.
    fn on_stream_open(&self, stream: mpsc::Sender<pb::Request>) {
        let mut state = self.state.lock();
        state.stream = Some(stream);
        self.connected.send_replace(true);
    }

    /// Handles the end of the stream. All its requests have an unknown outcome.
    fn on_stream_closed(&self) {
        let mut state = self.state.lock();
        self.connected.send_replace(false);
        state.stream = None;
        state.pending.clear();
    }

    /// Moves the request out of `unsent` to the stream, if that has capacity.
    fn try_submit(&self, unsent: &mut Option<(Op, oneshot::Sender<pending::CallResult>)>) -> SubmitResult {
        let mut state = self.state.lock();
        let Some(stream) = state.stream.clone() else { return SubmitResult::NoStream };
        let permit = match stream.try_reserve() {
            Ok(permit) => permit,
            // The channel can be full despite the permits, because a cancelled call returns its permit while its
            // request is still queued.
            Err(TrySendError::Full(())) => return SubmitResult::Full(stream.clone()),
            Err(TrySendError::Closed(())) => {
                state.stream = None;
                self.connected.send_replace(false);
                return SubmitResult::Closed;
            }
        };
        let (op, response_tx) = unsent.take().expect("the loop ends with the hand-over");
        let id = state.pending.insert(response_tx);
        permit.send(pb::Request { id, op: Some(op) });
        SubmitResult::Submitted(id)
    }
}

/// Result of one attempt to give a request to the stream.
enum SubmitResult {
    /// The request was given to the stream and has this id.
    Submitted(u64),
    /// The stream is full at the moment.
    Full(mpsc::Sender<pb::Request>),
    /// The stream has ended, but the driver has not noticed it yet.
    Closed,
    /// There is no stream.
    NoStream,
}

/// Frees the entry of a call that ends without a response.
struct CallGuard<'a> {
    shared: &'a Shared,
    id: u64,
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        self.shared.state.lock().pending.take(self.id);
    }
}

/// Cancels a text search that has not returned a reply.
struct CancelSearchOnDrop<'a> {
    client: &'a ClusterDataClient,
    id: Option<u64>,
}

impl Drop for CancelSearchOnDrop<'_> {
    fn drop(&mut self) {
        let Some(id) = self.id else { return };
        // `all_channels` takes the request to every node that may run a part of the search.
        let request = pb::TextSearchRequest { id, cancel: true, all_channels: true, ..Default::default() };
        self.client.send_best_effort(Op::TextSearch(request));
    }
}
