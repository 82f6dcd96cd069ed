//! Lets operators inspect the cached lists of receivers (*tags*).

use std::sync::Arc;

use wk_link::item::Receivers;
use wk_proto::cluster::v1::ChannelRef;
use wk_proto::worker::v1 as pb;
use wk_types::ChannelType;

use super::cache::{Chan, TagState};
use super::chans::Chans;
use super::tag::Owners;
use crate::limits::SHOWN_UIDS_BYTES_MAX;
use crate::origin::Now;

impl Chans {
    /// Returns the tag of one channel, or, if the request names no channel, up to `limit` tags. Once the uids in the reply exceed
    /// [`SHOWN_UIDS_BYTES_MAX`], the remaining tags are returned without uids.
    #[must_use]
    pub fn tags(&self, request: &pb::TagsRequest, now: Now) -> pb::TagsReply {
        let limit = usize::try_from(request.limit).unwrap_or(usize::MAX);
        let mut bytes = 0;
        let mut shown = |chan: &Chan| shown(chan, now, &mut bytes);
        let tags = match &request.channel {
            Some(channel) => self.known(channel).and_then(&mut shown).into_iter().collect(),
            None => self.iter().filter_map(|(_, chan)| shown(chan)).take(limit).collect(),
        };
        pb::TagsReply { tags }
    }

    fn known(&self, channel: &ChannelRef) -> Option<&Chan> {
        let kind = ChannelType(u8::try_from(channel.r#type).ok()?);
        self.get(self.find(&channel.id, kind)?)
    }
}

/// Returns the tag of a channel, if it has one. `bytes` is the size of the uids shown so far.
fn shown(chan: &Chan, now: Now, bytes: &mut usize) -> Option<pb::Tag> {
    let TagState::Ready(tag) = &chan.tag else { return None };
    // Include pending changes of members, so that the list has the users that a message would reach now. Their push workers are not shown.
    let tag = if chan.since.is_empty() { Arc::clone(tag) } else { Arc::new(tag.after(&chan.since, &Owners::default())) };
    *bytes += tag.parts.iter().map(|part| part.bytes.len()).sum::<usize>();
    let parts = if *bytes > SHOWN_UIDS_BYTES_MAX { &[] } else { &*tag.parts };
    let uids = parts.iter().flat_map(|part| Receivers::new(part.count, &part.bytes).iter().map(str::to_owned).collect::<Vec<_>>());
    let unix_ms = |mono_ms: u64| now.unix_ms.saturating_sub(i64::try_from(now.mono_ms.saturating_sub(mono_ms)).unwrap_or(i64::MAX));
    Some(pb::Tag {
        channel: Some(ChannelRef { id: chan.key.id.to_string(), r#type: chan.key.kind.0.into() }),
        uids: uids.collect(),
        count: u32::try_from(tag.uids).unwrap_or(u32::MAX),
        made_at_ms: unix_ms(chan.tag_made_ms),
        used_at_ms: unix_ms(chan.tag_used_ms),
        uses: chan.tag_uses,
    })
}
