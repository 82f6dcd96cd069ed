//! Splits an append request by channel, and puts each part into the queue of its channel group.

use std::sync::Arc;

use bytes::Bytes;
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::messages::command::HEADER_BYTES;
use wk_cluster_state::messages::state_machine::{check_channel_id, check_messages};
use wk_link::codec::Reader;
use wk_link::record::ChannelBatch;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_types::Bucket;
use wk_types::limits::APPEND_CHANNELS_MAX;

use super::fence::Fences;
use super::pending::PendingAppend;
use super::queue::{Item, ReplyTo};
use super::write_gate::WriteGate;
use crate::groups::Shards;
use crate::limits::ENTRY_BYTES_MAX;
use crate::metrics::{Metrics, RefusalReason};
use crate::response::PendingResponse;

/// Entry point for all appends on this node.
#[derive(Debug)]
pub struct Appender {
    shards: Shards,
    fences: Fences,
    write_gate: Arc<WriteGate>,
    metrics: Metrics,
}

/// Frame of one channel in a request, with the result of its check.
struct CheckedFrame {
    frame: Bytes,
    check_result: Result<ValidBatch, RequestRefusal>,
}

/// Summary of a batch that has passed the check.
struct ValidBatch {
    bucket: Bucket,
    message_count: usize,
}

impl Appender {
    pub fn new(shards: Shards, write_gate: Arc<WriteGate>, metrics: Metrics) -> Self {
        Self { shards, fences: Fences::default(), write_gate, metrics }
    }

    /// Decides whether this node accepts writes, of messages and of other data.
    pub fn write_gate(&self) -> &Arc<WriteGate> {
        &self.write_gate
    }

    /// Accepts a request. It is answered when every channel has a result. One channel may be refused while others are
    /// stored.
    pub fn append(&self, request: &pb::AppendRequest, response: PendingResponse) {
        if let Err(refusal) = self.write_gate.check() {
            self.metrics.count_refusal(if refusal.code == Code::DiskFull {
                RefusalReason::DiskFull
            } else {
                RefusalReason::WriteStall
            });
            return response.refuse(&refusal);
        }
        let frames = match split_frames(request) {
            Ok(frames) => frames,
            Err(refusal) => {
                self.metrics.count_refusal(RefusalReason::Invalid);
                return response.refuse(&refusal);
            }
        };
        let pending = Arc::new(PendingAppend::new(frames.len(), response));
        for (index, checked) in frames.into_iter().enumerate() {
            match self.check_owner(checked.check_result, request.owner.as_ref()) {
                Ok(ValidBatch { bucket, message_count }) => {
                    let reply_to = ReplyTo::Append(Arc::clone(&pending), index);
                    self.shards.started_channel_group(bucket).push(Item {
                        frame: checked.frame,
                        message_count,
                        reply_to,
                    });
                }
                Err(refusal) => pending.refuse(index, &refusal),
            }
        }
    }

    /// Makes `owner` the owner of a bucket. From now on, appends of older owners are refused.
    ///
    /// # Errors
    /// A newer owner is known.
    pub fn claim_bucket(&self, bucket: Bucket, owner: &pb::Owner) -> Result<(), RequestRefusal> {
        if self.fences.try_claim(bucket, owner) {
            return Ok(());
        }
        self.metrics.count_refusal(RefusalReason::Fenced);
        Err(RequestRefusal::fenced("a newer owner of the bucket was seen"))
    }

    fn check_owner(
        &self,
        check_result: Result<ValidBatch, RequestRefusal>,
        owner: Option<&pb::Owner>,
    ) -> Result<ValidBatch, RequestRefusal> {
        let batch = check_result.inspect_err(|_| self.metrics.count_refusal(RefusalReason::Invalid))?;
        owner.map_or(Ok(()), |owner| self.claim_bucket(batch.bucket, owner))?;
        Ok(batch)
    }
}

/// Splits a request into the frames of its channels, and checks each.
fn split_frames(request: &pb::AppendRequest) -> Result<Vec<CheckedFrame>, RequestRefusal> {
    let malformed = || RequestRefusal::rejected("frames are broken");
    let mut frames = Vec::new();
    let mut reader = Reader::new(&request.batches);
    while !reader.is_empty() {
        if frames.len() == APPEND_CHANNELS_MAX {
            return Err(RequestRefusal::too_large("too many channels"));
        }
        let unread = reader.rest();
        let batch = ChannelBatch::read(&mut reader).map_err(|_| malformed())?;
        let frame = unread.get(..unread.len() - reader.rest().len()).ok_or_else(malformed)?;
        frames.push(CheckedFrame {
            frame: request.batches.slice_ref(frame),
            check_result: check_batch(&batch, frame.len()),
        });
    }
    if frames.is_empty() || frames.len() != usize::try_from(request.channels).unwrap_or(usize::MAX) {
        return Err(RequestRefusal::rejected("number of channels does not fit the frames"));
    }
    Ok(frames)
}

fn check_batch(batch: &ChannelBatch<'_>, frame_bytes: usize) -> Result<ValidBatch, RequestRefusal> {
    if HEADER_BYTES + frame_bytes > ENTRY_BYTES_MAX {
        return Err(RequestRefusal::too_large("batch of the channel is larger than an entry"));
    }
    let bucket = check_channel_id(batch.channel_id)?;
    Ok(ValidBatch { bucket, message_count: check_messages(batch)?.len() })
}
