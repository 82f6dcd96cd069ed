//! A *tag* is the list of a channel's receivers, as a channel worker caches it (`docs/protocol/http.md` §9).

use std::cmp::Reverse;

use wk_proto::cluster::v1 as cluster;
use wk_proto::worker::v1 as pb;
use wk_types::channel::{Source, base_id, source};
use wk_types::{Bucket, ChannelKey, ChannelType, NodeId};

use crate::channels::read_list;
use crate::config::Config;
use crate::conversations::key;
use crate::dto::{Status, TagInfo, TagLine, TagNode, TagRemove};
use crate::error::{ApiError, INTERNAL, internal};
use crate::history::reference;
use crate::limits::TAGS_MAX;
use crate::node::Node;
use crate::node::monitor::Monitor;
use crate::text::{hex, minute, rfc3339};

const NOT_FOUND: &str = "tag not found";

/// Key of a channel's tag: type and id in hexadecimal. Every node can decode it, and it never expires.
pub(crate) fn key_of(channel: &ChannelKey) -> String {
    hex(&[&[channel.kind.0], channel.id.as_bytes()].concat())
}

/// Decodes the key of a tag. `None`: it is invalid.
pub(crate) fn channel_of(tag_key: &str) -> Option<ChannelKey> {
    let digits: Vec<u8> = tag_key.chars().map(|char| u8::try_from(char.to_digit(16)?).ok()).collect::<Option<_>>()?;
    let (pairs, rest) = digits.as_chunks::<2>();
    let bytes: Vec<u8> = pairs.iter().map(|[high, low]| high << 4 | low).collect();
    let (kind, id) = bytes.split_first()?;
    rest.is_empty().then(|| Some(ChannelKey::new(std::str::from_utf8(id).ok()?, ChannelType(*kind))))?
}

/// Returns the channel that a request names, by the key of its tag or by its id.
pub fn named(tag_key: &str, channel_id: &str, channel_type: u8) -> Option<ChannelKey> {
    if tag_key.is_empty() {
        (!channel_id.is_empty()).then(|| ChannelKey::new(channel_id, ChannelType(channel_type)))
    } else {
        channel_of(tag_key)
    }
}

/// `GET /tag`.
pub async fn one(monitor: &dyn Monitor, node: NodeId, channel: Option<ChannelKey>) -> Result<TagInfo, ApiError> {
    let channel = channel.ok_or(ApiError::text(NOT_FOUND))?;
    let request = pb::TagsRequest { channel: Some(reference(&channel)), limit: 1 };
    let tag = monitor.tags(request).await.map_err(|err| internal(INTERNAL, &err))?.pop().ok_or(ApiError::text(NOT_FOUND))?;
    Ok(TagInfo {
        key: key_of(&channel),
        channel_id: channel.id.to_string(),
        channel_type: channel.kind.0,
        created_at: rfc3339(tag.made_at_ms),
        last_get_time: rfc3339(tag.used_at_ms),
        node_version: 0,
        get_count: tag.uses,
        nodes: vec![TagNode { uid_count: None, ..receivers(node, tag) }],
    })
}

/// `GET /tags`: tags of one channel or of all, newest first.
pub async fn list(monitor: &dyn Monitor, config: &Config, channel: Option<ChannelKey>) -> Result<Vec<TagLine>, ApiError> {
    let request = pb::TagsRequest { channel: channel.as_ref().map(reference), limit: TAGS_MAX };
    let mut tags = monitor.tags(request).await.map_err(|err| internal(INTERNAL, &err))?;
    tags.sort_by_key(|tag| Reverse(tag.made_at_ms));
    let expire_ms = i64::try_from(config.shown.tag_expire.as_millis()).unwrap_or(i64::MAX);
    let line = |tag: pb::Tag| {
        let channel = key(tag.channel.as_ref()?);
        Some(TagLine {
            key: key_of(&channel),
            channel_id: channel.id.to_string(),
            channel_type: channel.kind.0,
            created_at: minute(tag.made_at_ms),
            expire_at: minute(tag.used_at_ms.saturating_add(expire_ms)),
            last_get_at: minute(tag.used_at_ms),
            node_version: 0,
            get_count: tag.uses,
            nodes: vec![receivers(config.node, tag)],
        })
    };
    Ok(tags.into_iter().filter_map(line).take(usize::try_from(TAGS_MAX).unwrap_or(usize::MAX)).collect())
}

fn receivers(node: NodeId, tag: pb::Tag) -> TagNode {
    let mut slot_ids: Vec<u16> = tag.uids.iter().map(|uid| Bucket::of(uid).index()).collect();
    slot_ids.sort_unstable();
    slot_ids.dedup();
    TagNode { leader_id: node.0, uid_count: Some(tag.count), uids: tag.uids, slot_ids }
}

/// `POST /tag/remove`: the receivers are read again for the next message. COMPAT: a missing tag is no error.
pub async fn remove(monitor: &dyn Monitor, request: &TagRemove) -> Result<Status, ApiError> {
    if let Some(channel) = named(&request.tag_key, &request.channel_id, request.channel_type) {
        monitor.drop_tag(reference(&channel)).await.map_err(|err| internal(INTERNAL, &err))?;
    }
    Ok(Status::OK)
}

/// Reads the users of a tag, whether it is in memory or not.
pub async fn members(node: &dyn Node, channel: &ChannelKey) -> Result<Vec<String>, ApiError> {
    match source(channel.kind, &channel.id) {
        Source::Fixed(uids) => Ok(uids.into_iter().map(str::to_owned).collect()),
        Source::Members(further) => {
            let members = read_list(node, cluster::List::Subscribers, base_id(&channel.id), channel.kind.0, INTERNAL).await?;
            let mut uids: Vec<String> = members.into_iter().map(|member| member.uid).collect();
            if let Some(uid) = further.filter(|uid| !uids.iter().any(|known| known == uid)) {
                uids.push(uid.to_owned());
            }
            Ok(uids)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_names_its_channel() {
        let channel = ChannelKey::new("群/1", ChannelType::GROUP);
        let key = key_of(&channel);
        assert_eq!((key.as_str(), channel_of(&key)), ("02e7bea42f31", Some(channel)));
        for junk in ["", "x", "0", "02e", "02ff", "群"] {
            assert_eq!(channel_of(junk), None, "{junk}");
        }
        assert_eq!(named("", "g", 2), Some(ChannelKey::new("g", ChannelType::GROUP)));
        assert_eq!(named("", "", 2), None);
    }
}
