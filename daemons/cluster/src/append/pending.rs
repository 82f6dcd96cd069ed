//! Append request that waits for the results of several channel groups.

use std::sync::OnceLock;

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_telemetry::trace::{self, Step};

use crate::answer::Answer;
use crate::error::Refusal;

/// Collects the results of all channels of a request, possibly from several threads. Each channel holds a reference until it has its result. Dropping
/// the last reference answers the request. Channels without a result are then reported as unknown.
#[derive(Debug)]
pub(super) struct PendingAppend {
    /// Results, in the order of the channels in the request.
    results: Vec<OnceLock<pb::ChannelAppended>>,
    /// `None` only while the value is being dropped.
    answer: Option<Answer>,
}

impl PendingAppend {
    /// `channels`: number of channels in the request.
    pub(super) fn new(channels: usize, answer: Answer) -> Self {
        Self { results: (0..channels).map(|_| OnceLock::new()).collect(), answer: Some(answer) }
    }

    /// Sets the result of the channel at index `at`. Call it exactly once for each channel.
    pub(super) fn complete(&self, at: usize, result: pb::ChannelAppended) {
        if trace::is_on() {
            let stored = result.message_ids.iter().zip(&result.message_seqs).zip(&result.duplicates);
            for ((message_id, _), _) in stored.filter(|((_, seq), again)| **seq != 0 && !**again) {
                trace::note(Step::Stored, *message_id);
            }
        }
        let taken = self.results.get(at).is_some_and(|place| place.set(result).is_ok());
        debug_assert!(taken, "channel {at} must exist and get only one result");
    }

    /// Refuses the channel at index `at`.
    pub(super) fn refuse(&self, at: usize, refusal: &Refusal) {
        self.complete(at, refused(refusal));
    }
}

impl Drop for PendingAppend {
    fn drop(&mut self) {
        let Some(answer) = self.answer.take() else { return };
        let results = std::mem::take(&mut self.results).into_iter();
        let channels =
            results.map(|result| result.into_inner().unwrap_or_else(|| refused(&Refusal::unknown("channel was dropped")))).collect();
        answer.done(ReplyResult::Append(pb::AppendReply { channels }));
    }
}

fn refused(refusal: &Refusal) -> pb::ChannelAppended {
    pb::ChannelAppended { error: Some(refusal.to_proto()), ..pb::ChannelAppended::default() }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::mpsc;
    use wk_proto::cluster::v1::Code;

    use super::*;
    use crate::answer::Standing;

    #[test]
    fn a_request_is_answered_with_its_last_channel_whatever_thread_has_it() {
        let (sender, mut replies) = mpsc::channel(1);
        let gauge = wk_telemetry::Metrics::new().gauge("wk_test_open", "Test.");
        let answer = Answer::new(7, sender.try_reserve_owned().expect("room"), gauge.clone(), Standing::default());
        let pending = Arc::new(PendingAppend::new(4, answer));
        std::thread::scope(|scope| {
            for at in 0..3 {
                let pending = Arc::clone(&pending);
                scope.spawn(move || pending.complete(at, pb::ChannelAppended { index: at as u64, ..Default::default() }));
            }
        });
        assert!(replies.try_recv().is_err() && gauge.get() == 1, "one channel is missing");
        drop(pending);
        let Ok(Ok(pb::Reply { id: 7, result: Some(ReplyResult::Append(reply)), .. })) = replies.try_recv() else {
            unreachable!("the request is answered")
        };
        assert_eq!(reply.channels.iter().map(|channel| channel.index).collect::<Vec<_>>(), [0, 1, 2, 0]);
        assert_eq!(reply.channels[3].error.as_ref().map(pb::Error::code), Some(Code::UnknownOutcome));
        assert_eq!(gauge.get(), 0);
    }
}
