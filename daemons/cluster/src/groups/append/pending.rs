//! Append request that waits for the results of several channel groups.

use std::sync::OnceLock;

use wk_cluster_state::error::RequestRefusal;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_telemetry::trace::{self, Step};

use crate::response::PendingResponse;

/// Collects the results of all channels of a request, possibly from several threads. Each channel holds a reference
/// until it has its result. Dropping the last reference answers the request. Channels without a result are then
/// reported as unknown.
#[derive(Debug)]
pub(super) struct PendingAppend {
    /// Results, in the order of the channels in the request.
    results: Vec<OnceLock<pb::ChannelAppended>>,
    /// `None` only while the value is being dropped.
    response: Option<PendingResponse>,
}

impl PendingAppend {
    /// `channel_count`: number of channels in the request.
    pub(super) fn new(channel_count: usize, response: PendingResponse) -> Self {
        Self { results: (0..channel_count).map(|_| OnceLock::new()).collect(), response: Some(response) }
    }

    /// Sets the result of the channel at index `index`. Call it exactly once for each channel.
    pub(super) fn complete(&self, index: usize, result: pb::ChannelAppended) {
        if trace::is_enabled() {
            let stored = result.message_ids.iter().zip(&result.message_seqs).zip(&result.duplicates);
            for ((message_id, _), _) in stored.filter(|((_, seq), is_duplicate)| **seq != 0 && !**is_duplicate) {
                trace::record(Step::Stored, *message_id);
            }
        }
        let was_set = self.results.get(index).is_some_and(|cell| cell.set(result).is_ok());
        debug_assert!(was_set, "channel {index} must exist and get only one result");
    }

    /// Refuses the channel at index `index`.
    pub(super) fn refuse(&self, index: usize, refusal: &RequestRefusal) {
        self.complete(index, refused_result(refusal));
    }
}

impl Drop for PendingAppend {
    fn drop(&mut self) {
        let Some(response) = self.response.take() else { return };
        let results = std::mem::take(&mut self.results).into_iter();
        let channels = results
            .map(|result| {
                result
                    .into_inner()
                    .unwrap_or_else(|| refused_result(&RequestRefusal::unknown_outcome("channel was dropped")))
            })
            .collect();
        response.respond(ReplyResult::Append(pb::AppendReply { channels }));
    }
}

fn refused_result(refusal: &RequestRefusal) -> pb::ChannelAppended {
    pb::ChannelAppended { error: Some(refusal.to_proto()), ..pb::ChannelAppended::default() }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::mpsc;
    use wk_proto::cluster::v1::Code;

    use super::*;
    use crate::response::NodeStatus;

    #[test]
    fn responds_when_the_last_reference_is_dropped() {
        let (sender, mut replies) = mpsc::channel(1);
        let gauge = wk_telemetry::Metrics::new().gauge("wk_test_open", "Test.");
        let response =
            PendingResponse::new(7, sender.try_reserve_owned().expect("room"), gauge.clone(), NodeStatus::default());
        let pending = Arc::new(PendingAppend::new(4, response));
        std::thread::scope(|scope| {
            for index in 0..3 {
                let pending = Arc::clone(&pending);
                scope.spawn(move || {
                    pending.complete(index, pb::ChannelAppended { index: index as u64, ..Default::default() })
                });
            }
        });
        assert!(replies.try_recv().is_err(), "one channel is missing");
        assert_eq!(gauge.get(), 1, "one channel is missing");
        drop(pending);
        let Ok(pb::Reply { id: 7, result: Some(ReplyResult::Append(reply)), .. }) = replies.try_recv() else {
            unreachable!("the request is answered")
        };
        assert_eq!(reply.channels.iter().map(|channel| channel.index).collect::<Vec<_>>(), [0, 1, 2, 0]);
        assert_eq!(reply.channels[3].error.as_ref().map(pb::Error::code), Some(Code::UnknownOutcome));
        assert_eq!(gauge.get(), 0);
    }
}
