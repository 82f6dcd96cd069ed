//! Lists channels that an import has claimed. An import needs this list if it has lost its own records. Reads all
//! channel rows.

use std::time::Instant;

use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, DataDb, Direction};
use wk_types::Bucket;

use super::message_filter::decode_channel;
use crate::error::RequestRefusal;
use crate::limits::LIST_PAGE_TIMEOUT;

/// Lists the claimed channels of `bucket` and all later buckets. Ends early after [`LIST_PAGE_TIMEOUT`].
pub(super) fn list_claimed_by_import(
    db: &DataDb,
    request: &pb::ChannelsRequest,
    bucket: Bucket,
    limit: usize,
) -> Result<pb::ChannelsReply, RequestRefusal> {
    let bucket_prefix = bucket.index().to_be_bytes();
    let from = if request.after.is_empty() { bucket_prefix.to_vec() } else { [&request.after[..], &[0]].concat() };
    let mut reply = pb::ChannelsReply::default();
    let mut result = Ok(());
    let started = Instant::now();
    db.scan(Cf::Chan, &from, &[u8::MAX; 3], Direction::Forward, |key, value| {
        match decode_channel(key, value) {
            Ok((bucket, row, channel)) if row.claimed_by_import && db.covers(bucket) => reply.channels.push(channel),
            Ok(_) => {}
            Err(error) => result = Err(error),
        }
        if reply.channels.len() == limit || started.elapsed() > LIST_PAGE_TIMEOUT {
            reply.next = key.to_vec();
        }
        result.is_ok() && reply.next.is_empty()
    })?;
    result?;
    Ok(reply)
}
