//! Lets operators inspect the cached lists of receivers (*tags*).

use wk_link::item::Receivers;
use wk_proto::cluster::v1::ChannelRef;
use wk_proto::worker::v1 as pb;
use wk_types::ChannelType;

use super::registry::ChannelRegistry;
use super::state::Channel;
use crate::limits::TAGS_RESPONSE_BYTES_MAX;
use crate::types::Now;

/// Returns the tag of one channel, or, if the request names no channel, up to `limit` tags. Once the uids in the reply
/// exceed [`TAGS_RESPONSE_BYTES_MAX`], the remaining tags are returned without uids.
pub(super) fn list_tags(channels: &ChannelRegistry, request: &pb::TagsRequest, now: Now) -> pb::TagsReply {
    let limit = usize::try_from(request.limit).unwrap_or(usize::MAX);
    let mut total_bytes = 0;
    let mut tags = Vec::new();
    if let Some(channel_ref) = &request.channel {
        tags.extend(
            find_channel(channels, channel_ref).and_then(|channel| describe_tag(channel, now, &mut total_bytes)),
        );
    } else {
        tags.extend(channels.iter().filter_map(|channel| describe_tag(channel, now, &mut total_bytes)).take(limit));
    }
    pb::TagsReply { tags }
}

fn find_channel<'a>(channels: &'a ChannelRegistry, channel_ref: &ChannelRef) -> Option<&'a Channel> {
    channels.find(&channel_ref.id, ChannelType(u8::try_from(channel_ref.r#type).ok()?))
}

/// Returns the tag of a channel, if it has one. `total_bytes` is the size of the uids shown so far.
fn describe_tag(channel: &Channel, now: Now, total_bytes: &mut usize) -> Option<pb::Tag> {
    // Include pending changes of members, so that the list has the users that a message would reach now.
    let tag = channel.receivers.latest_tag()?;
    let usage = channel.receivers.usage();
    *total_bytes += tag.parts.iter().map(|part| part.bytes.len()).sum::<usize>();
    let parts = if *total_bytes > TAGS_RESPONSE_BYTES_MAX { &[] } else { &*tag.parts };
    let uids = parts
        .iter()
        .flat_map(|part| Receivers::new(part.count, &part.bytes).iter().map(str::to_owned).collect::<Vec<_>>());
    Some(pb::Tag {
        channel: Some(ChannelRef { id: channel.key.id.to_string(), r#type: channel.key.kind.0.into() }),
        uids: uids.collect(),
        count: u32::try_from(tag.uid_count).unwrap_or(u32::MAX),
        created_at_ms: to_unix_ms(usage.built_ms, now),
        used_at_ms: to_unix_ms(usage.used_ms, now),
        uses: usage.uses,
    })
}

fn to_unix_ms(mono_ms: u64, now: Now) -> i64 {
    now.unix_ms.saturating_sub(i64::try_from(now.mono_ms.saturating_sub(mono_ms)).unwrap_or(i64::MAX))
}
