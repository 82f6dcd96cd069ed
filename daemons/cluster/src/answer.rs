//! Answer to one request of a data stream.

use tokio::sync::mpsc;
use tonic::Status;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_telemetry::IntGauge;
use wk_types::features::to_reply;

use crate::channel::changes::LastChange;
use crate::error::Refusal;

/// Item in a stream of answers.
pub type StreamItem = Result<pb::Reply, Status>;

/// Pending answer to a request. Until it is sent, the request counts as in flight. If this value is dropped, the caller gets "unknown outcome".
#[derive(Debug)]
pub struct Answer {
    id: u64,
    place: Option<mpsc::OwnedPermit<StreamItem>>,
    open: IntGauge,
    standing: Standing,
}

/// State of the node that is sent with every answer.
#[derive(Debug, Clone, Default)]
pub struct Standing {
    pub features: u32,
    /// Less than twice the reserve is free on a disk.
    pub disk_short: bool,
    /// See [`crate::channel::gap::Restores::epoch`].
    pub content_epoch: u64,
    /// Read when the answer is sent, so that the answer to an edit includes that edit.
    pub last_change: LastChange,
}

impl Answer {
    /// Creates the answer to request `id`. It is sent through `place`. `open` counts the answers that were not sent yet.
    pub fn new(id: u64, place: mpsc::OwnedPermit<StreamItem>, open: IntGauge, standing: Standing) -> Self {
        open.inc();
        Self { id, place: Some(place), open, standing }
    }

    pub fn done(self, result: ReplyResult) {
        self.send(None, Some(result));
    }

    /// Refuses the whole request.
    pub fn refuse(self, refusal: &Refusal) {
        self.send(Some(refusal.to_proto()), None);
    }

    /// Sends a result or a refusal.
    pub fn finish(self, outcome: Result<ReplyResult, Refusal>) {
        match outcome {
            Ok(result) => self.done(result),
            Err(refusal) => self.refuse(&refusal),
        }
    }

    fn reply(&self, error: Option<pb::Error>, result: Option<ReplyResult>) -> pb::Reply {
        let Standing { features, disk_short, content_epoch, ref last_change } = self.standing;
        pb::Reply { id: self.id, error, result, features: to_reply(features), disk_short, content_epoch, changed_ms: last_change.get() }
    }

    fn send(mut self, error: Option<pb::Error>, result: Option<ReplyResult>) {
        let reply = self.reply(error, result);
        if let Some(place) = self.place.take() {
            // The error is ignored: the stream may have ended, and its reader with it.
            drop(place.send(Ok(reply)));
        }
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        self.open.dec();
        if let Some(place) = self.place.take() {
            let error = Some(Refusal::unknown("request was dropped").to_proto());
            drop(place.send(Ok(self.reply(error, None))));
        }
    }
}
