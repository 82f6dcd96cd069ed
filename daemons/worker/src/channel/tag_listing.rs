//! Lets operators inspect the cached lists of receivers (*tags*).

use std::sync::Arc;

use wk_link::item::Receivers;
use wk_proto::cluster::v1::ChannelRef;
use wk_proto::worker::v1 as pb;
use wk_types::ChannelType;

use super::receiver_tag::PushOwners;
use super::registry::ChannelRegistry;
use super::state::{Channel, ReceiverTagState};
use crate::limits::TAGS_RESPONSE_BYTES_MAX;
use crate::types::Now;

impl ChannelRegistry {
    /// Returns the tag of one channel, or, if the request names no channel, up to `limit` tags. Once the uids in the
    /// reply exceed [`TAGS_RESPONSE_BYTES_MAX`], the remaining tags are returned without uids.
    #[must_use]
    pub fn list_tags(&self, request: &pb::TagsRequest, now: Now) -> pb::TagsReply {
        let limit = usize::try_from(request.limit).unwrap_or(usize::MAX);
        let mut total_bytes = 0;
        let mut tags = Vec::new();
        if let Some(channel_ref) = &request.channel {
            tags.extend(self.get_by_ref(channel_ref).and_then(|channel| describe_tag(channel, now, &mut total_bytes)));
        } else {
            tags.extend(
                self.iter().filter_map(|(_, channel)| describe_tag(channel, now, &mut total_bytes)).take(limit),
            );
        }
        pb::TagsReply { tags }
    }

    fn get_by_ref(&self, channel_ref: &ChannelRef) -> Option<&Channel> {
        let channel_type = ChannelType(u8::try_from(channel_ref.r#type).ok()?);
        self.get(self.find(&channel_ref.id, channel_type)?)
    }
}

/// Returns the tag of a channel, if it has one. `total_bytes` is the size of the uids shown so far.
fn describe_tag(channel: &Channel, now: Now, total_bytes: &mut usize) -> Option<pb::Tag> {
    let ReceiverTagState::Ready(tag) = &channel.receiver_tag else { return None };
    // Include pending changes of members, so that the list has the users that a message would reach now. Their push
    // workers are not shown.
    let tag = if channel.member_updates.is_empty() {
        Arc::clone(tag)
    } else {
        let delta = channel.member_updates.iter().map(|update| (update.uid.clone(), update.is_member)).collect();
        Arc::new(tag.with_delta(&delta, &PushOwners::default()))
    };
    *total_bytes += tag.parts.iter().map(|part| part.bytes.len()).sum::<usize>();
    let parts = if *total_bytes > TAGS_RESPONSE_BYTES_MAX { &[] } else { &*tag.parts };
    let uids = parts
        .iter()
        .flat_map(|part| Receivers::new(part.count, &part.bytes).iter().map(str::to_owned).collect::<Vec<_>>());
    Some(pb::Tag {
        channel: Some(ChannelRef { id: channel.key.id.to_string(), r#type: channel.key.kind.0.into() }),
        uids: uids.collect(),
        count: u32::try_from(tag.uid_count).unwrap_or(u32::MAX),
        created_at_ms: to_unix_ms(channel.tag_built_ms, now),
        used_at_ms: to_unix_ms(channel.tag_used_ms, now),
        uses: channel.tag_uses,
    })
}

fn to_unix_ms(mono_ms: u64, now: Now) -> i64 {
    now.unix_ms.saturating_sub(i64::try_from(now.mono_ms.saturating_sub(mono_ms)).unwrap_or(i64::MAX))
}
