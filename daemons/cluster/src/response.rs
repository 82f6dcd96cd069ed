//! Response to one request of a data stream.

use tokio::sync::mpsc;
use tokio_util::task::task_tracker::TaskTrackerToken;
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::messages::changes::LastChangeTime;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_telemetry::IntGauge;
use wk_types::features::to_wire_level;

/// Pending response to a request. Until it is sent, the request counts as in flight. If this value is dropped, the
/// caller gets "unknown outcome".
#[derive(Debug)]
pub struct PendingResponse {
    id: u64,
    permit: Option<mpsc::OwnedPermit<pb::Reply>>,
    in_flight: IntGauge,
    node_status: NodeStatus,
    /// Keeps the replicas that the request reads.
    pin: Option<TaskTrackerToken>,
}

/// State of the node that is sent with every response.
#[derive(Debug, Clone, Default)]
pub struct NodeStatus {
    pub feature_level: u32,
    /// Less than twice the reserve is free on a disk.
    pub disk_low: bool,
    /// See [`wk_cluster_state::messages::restore_gap::RestoreHistory::content_epoch`].
    pub content_epoch: u64,
    /// Read when the response is sent, so that the response to an edit includes that edit.
    pub last_change: LastChangeTime,
    pub clock: wk_rpc::ClusterClock,
}

impl PendingResponse {
    /// Creates the response to request `id`. It is sent through `permit`. `in_flight` counts the responses that were
    /// not sent yet.
    pub fn new(id: u64, permit: mpsc::OwnedPermit<pb::Reply>, in_flight: IntGauge, node_status: NodeStatus) -> Self {
        in_flight.inc();
        Self { id, permit: Some(permit), in_flight, node_status, pin: None }
    }

    /// Holds a result of [`crate::groups::Shards::pin_replicas`] until the response is sent.
    #[must_use]
    pub fn with_pin(mut self, pin: TaskTrackerToken) -> Self {
        self.pin = Some(pin);
        self
    }

    pub fn respond(self, result: ReplyResult) {
        self.send(None, Some(result));
    }

    /// Refuses the whole request.
    pub fn refuse(self, refusal: &RequestRefusal) {
        self.send(Some(refusal.to_proto()), None);
    }

    /// Sends a result or a refusal.
    pub fn finish(self, outcome: Result<ReplyResult, RequestRefusal>) {
        match outcome {
            Ok(result) => self.respond(result),
            Err(refusal) => self.refuse(&refusal),
        }
    }

    fn build_reply(&self, error: Option<pb::Error>, result: Option<ReplyResult>) -> pb::Reply {
        let NodeStatus { feature_level, disk_low, content_epoch, ref last_change, clock } = self.node_status;
        pb::Reply {
            id: self.id,
            error,
            result,
            features: to_wire_level(feature_level),
            disk_low,
            content_epoch,
            changed_ms: last_change.get(),
            clock_correction_ms: clock.correction_ms,
            clocks_valid_since_ms: clock.valid_since_ms,
            enforces_expiry: false,
        }
    }

    fn send(mut self, error: Option<pb::Error>, result: Option<ReplyResult>) {
        let reply = self.build_reply(error, result);
        if let Some(permit) = self.permit.take() {
            // The error is ignored: the stream may have ended, and its reader with it.
            drop(permit.send(reply));
        }
    }
}

impl Drop for PendingResponse {
    fn drop(&mut self) {
        self.in_flight.dec();
        if let Some(permit) = self.permit.take() {
            let error = Some(RequestRefusal::unknown_outcome("request was dropped").to_proto());
            drop(permit.send(self.build_reply(error, None)));
        }
    }
}

/// Result or refusal in a reply.
pub fn into_outcome(reply: pb::Reply) -> Result<ReplyResult, RequestRefusal> {
    match (reply.error, reply.result) {
        (Some(error), _) => Err(error.into()),
        (None, result) => result.ok_or_else(|| RequestRefusal::unknown_outcome("reply is empty")),
    }
}
