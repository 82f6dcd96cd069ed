//! A *tag* is the list of a channel's receivers, as a channel worker caches it (`docs/reference/http.md` §9).

use std::cmp::Reverse;

use wk_os::clock::millis_i64;
use wk_proto::cluster::v1 as cluster;
use wk_proto::worker::v1 as pb;
use wk_types::channel::{Recipients, recipients, strip_cmd_suffix};
use wk_types::{Bucket, ChannelKey, ChannelType, NodeId};

use crate::channels::read_list;
use crate::config::Config;
use crate::dto::{Status, TagInfo, TagListEntry, TagNode, TagRemove};
use crate::error::{ApiError, GENERIC_FAILURE, internal_error};
use crate::infra::memory_budget;
use crate::infra::text::{format_minute, hex, rfc3339};
use crate::limits::TAGS_MAX;
use crate::node::Node;
use crate::node::admin::NodeAdmin;
use crate::node::queries::{channel_ref, to_channel_key};

const NOT_FOUND: &str = "tag not found";

/// Key of a channel's tag: type and id in hexadecimal. Every node can decode it, and it never expires.
pub(crate) fn encode_key(channel: &ChannelKey) -> String {
    hex(&[&[channel.kind.0], channel.id.as_bytes()].concat())
}

/// Decodes the key of a tag. `None`: it is invalid.
pub(crate) fn decode_key(tag_key: &str) -> Option<ChannelKey> {
    let digits: Vec<u8> = tag_key.chars().map(|char| u8::try_from(char.to_digit(16)?).ok()).collect::<Option<_>>()?;
    let (pairs, []) = digits.as_chunks::<2>() else { return None };
    let bytes: Vec<u8> = pairs.iter().map(|[high, low]| high << 4 | low).collect();
    let (kind, id) = bytes.split_first()?;
    Some(ChannelKey::new(std::str::from_utf8(id).ok()?, ChannelType(*kind)))
}

/// Returns the channel that a request names, by the key of its tag or by its id.
pub fn resolve_channel(tag_key: &str, channel_id: &str, channel_type: u8) -> Option<ChannelKey> {
    if !tag_key.is_empty() {
        decode_key(tag_key)
    } else if !channel_id.is_empty() {
        Some(ChannelKey::new(channel_id, ChannelType(channel_type)))
    } else {
        None
    }
}

/// `GET /tag`.
pub async fn get(admin: &dyn NodeAdmin, node: NodeId, channel: Option<ChannelKey>) -> Result<TagInfo, ApiError> {
    let channel = channel.ok_or(ApiError::bad_request(NOT_FOUND))?;
    let request = pb::TagsRequest { channel: Some(channel_ref(&channel)), limit: 1 };
    let tag = admin
        .tags(request)
        .await
        .map_err(|err| internal_error(GENERIC_FAILURE, &err))?
        .pop()
        .ok_or(ApiError::bad_request(NOT_FOUND))?;
    Ok(TagInfo {
        key: encode_key(&channel),
        channel_id: channel.id.to_string(),
        channel_type: channel.kind.0,
        created_at: rfc3339(tag.created_at_ms),
        last_get_time: rfc3339(tag.used_at_ms),
        node_version: 0,
        get_count: tag.uses,
        nodes: vec![TagNode { uid_count: None, ..to_tag_node(node, tag) }],
    })
}

/// `GET /tags`: tags of one channel or of all, newest first.
pub async fn list(
    admin: &dyn NodeAdmin,
    config: &Config,
    channel: Option<ChannelKey>,
) -> Result<Vec<TagListEntry>, ApiError> {
    let request = pb::TagsRequest { channel: channel.as_ref().map(channel_ref), limit: TAGS_MAX };
    let mut tags = admin.tags(request).await.map_err(|err| internal_error(GENERIC_FAILURE, &err))?;
    if tags.len() >= TAGS_MAX as usize {
        memory_budget::mark_truncated();
    }
    tags.sort_by_key(|tag| Reverse(tag.created_at_ms));
    let entries = tags.into_iter().filter_map(|tag| to_list_entry(config, tag));
    Ok(entries.take(usize::try_from(TAGS_MAX).unwrap_or(usize::MAX)).collect())
}

fn to_list_entry(config: &Config, tag: pb::Tag) -> Option<TagListEntry> {
    let channel = to_channel_key(tag.channel.as_ref()?);
    let expire_ms = millis_i64(config.monitoring.tag_expire);
    Some(TagListEntry {
        key: encode_key(&channel),
        channel_id: channel.id.to_string(),
        channel_type: channel.kind.0,
        created_at: format_minute(tag.created_at_ms),
        expire_at: format_minute(tag.used_at_ms.saturating_add(expire_ms)),
        last_get_at: format_minute(tag.used_at_ms),
        node_version: 0,
        get_count: tag.uses,
        nodes: vec![to_tag_node(config.node, tag)],
    })
}

fn to_tag_node(node: NodeId, tag: pb::Tag) -> TagNode {
    // A worker leaves out the uids that do not fit into its reply.
    if tag.uids.is_empty() && tag.count > 0 {
        memory_budget::mark_truncated();
    }
    let mut slot_ids: Vec<u16> = tag.uids.iter().map(|uid| Bucket::for_key(uid).index()).collect();
    slot_ids.sort_unstable();
    slot_ids.dedup();
    TagNode { leader_id: node.0, uid_count: Some(tag.count), uids: tag.uids, slot_ids }
}

/// `POST /tag/remove`: the receivers are read again for the next message. COMPAT: a missing tag is no error.
pub async fn remove(admin: &dyn NodeAdmin, request: &TagRemove) -> Result<Status, ApiError> {
    if let Some(channel) = resolve_channel(&request.tag_key, &request.channel_id, request.channel_type) {
        admin.drop_tag(channel_ref(&channel)).await.map_err(|err| internal_error(GENERIC_FAILURE, &err))?;
    }
    Ok(Status::OK)
}

/// Reads the users of a tag, whether it is in memory or not.
pub async fn read_receivers(node: &dyn Node, channel: &ChannelKey) -> Result<Vec<String>, ApiError> {
    match recipients(channel.kind, &channel.id) {
        Recipients::Fixed(uids) => Ok(uids.into_iter().map(str::to_owned).collect()),
        Recipients::Members(embedded_uid) => {
            let members = read_list(
                node,
                cluster::List::Subscribers,
                strip_cmd_suffix(&channel.id),
                channel.kind.0,
                GENERIC_FAILURE,
            )
            .await?;
            let mut uids: Vec<String> = members.into_iter().map(|member| member.uid).collect();
            if let Some(uid) = embedded_uid.filter(|uid| !uids.iter().any(|member| member == uid)) {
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
    fn tag_key_round_trips() {
        let channel = ChannelKey::new("群/1", ChannelType::GROUP);
        let key = encode_key(&channel);
        assert_eq!((key.as_str(), decode_key(&key)), ("02e7bea42f31", Some(channel)));
        for invalid in ["", "x", "0", "02e", "02ff", "群"] {
            assert_eq!(decode_key(invalid), None, "{invalid}");
        }
        assert_eq!(resolve_channel("", "g", 2), Some(ChannelKey::new("g", ChannelType::GROUP)));
        assert_eq!(resolve_channel("", "", 2), None);
    }
}
