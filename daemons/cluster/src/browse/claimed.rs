//! Lists channels that an import has claimed. An import needs this list if it has lost its own records. Reads all channel rows.

use std::time::Instant;

use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, DataDb, Direction};
use wk_types::Bucket;

use super::search::log_of;
use crate::error::Refusal;
use crate::limits::SORTED_TIME;

/// Lists the claimed channels of `bucket` and all later buckets. Ends early after [`SORTED_TIME`].
pub(super) fn channels(db: &DataDb, request: &pb::ChannelsRequest, bucket: Bucket, limit: usize) -> Result<pb::ChannelsReply, Refusal> {
    let begin = bucket.index().to_be_bytes();
    let from = if request.after.is_empty() { begin.to_vec() } else { [&request.after[..], &[0]].concat() };
    let mut reply = pb::ChannelsReply::default();
    let mut fault = Ok(());
    let begun = Instant::now();
    db.visit(Cf::Chan, &from, &[u8::MAX; 3], Direction::Forward, |key, value| {
        match log_of(key, value) {
            Ok((_, row, channel)) if row.claimed => reply.channels.push(channel),
            Ok(_) => {}
            Err(error) => fault = Err(error),
        }
        if reply.channels.len() == limit || begun.elapsed() > SORTED_TIME {
            reply.next = key.to_vec();
        }
        fault.is_ok() && reply.next.is_empty()
    })?;
    fault?;
    Ok(reply)
}
