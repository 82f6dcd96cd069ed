//! Searches for messages in a list of channels. The list has either the channels that a typed name can mean, or a
//! sender's conversations. The latter is used when there are too many channels to search all of them.

use std::cmp::Reverse;

use tokio::time::Instant;
use wk_business::conversations;
use wk_business::node::NodeError;
use wk_business::node::queries::channel_ref;
use wk_proto::cluster::v1 as pb;
use wk_types::NodeId;
use wk_types::message_ids::{first_id, time_ms};

use super::lookup::MessageInfo;
use crate::pages::Pages;

/// Maximum number of conversations that are searched, newest first.
const CONVERSATIONS_MAX: usize = 50;

/// Searches the sender's newest conversations. The request must have a sender and no channel. Returns the same as
/// `lookup::search`.
pub(super) async fn search_conversations(
    pages: &Pages,
    request: &pb::SearchRequest,
    deadline: Instant,
) -> Result<(Vec<MessageInfo>, Option<pb::SearchCursor>), NodeError> {
    let channels = conversation_channels(pages, &request.from_uid).await?;
    search_channels(pages, request, channels.into_iter().take(CONVERSATIONS_MAX), deadline).await
}

/// Returns the channels of a user's conversations, newest first.
pub(super) async fn conversation_channels(pages: &Pages, uid: &str) -> Result<Vec<pb::ChannelRef>, NodeError> {
    let _permit = pages.read_permits.acquire(uid).await;
    let entries = conversations::list_newest(&*pages.node, &pages.read_permits, uid).await?;
    Ok(entries.iter().map(|entry| channel_ref(&entry.channel)).collect())
}

/// Returns the newest matching messages of these channels, and the position where the search can continue.
pub(super) async fn search_channels(
    pages: &Pages,
    request: &pb::SearchRequest,
    channels: impl Iterator<Item = pb::ChannelRef>,
    deadline: Instant,
) -> Result<(Vec<MessageInfo>, Option<pb::SearchCursor>), NodeError> {
    let mut found = Vec::new();
    let mut cutoff_s = None;
    for channel in channels {
        let remaining_ms = deadline.saturating_duration_since(Instant::now()).as_millis();
        let request = pb::SearchRequest {
            channel: Some(channel),
            timeout_ms: u32::try_from(remaining_ms).unwrap_or(u32::MAX).max(1),
            ..request.clone()
        };
        let reply = pages.node.call(request).await?;
        found.extend(reply.messages.iter().filter_map(MessageInfo::from_search_hit));
        cutoff_s = cutoff_s.max(reply.next.map(|cursor| time_ms(cursor.message_id).div_euclid(1000)));
    }
    Ok(paginate(found, cutoff_s, usize::try_from(request.limit).unwrap_or(usize::MAX)))
}

/// Returns the newest messages, about `limit`, and the position of the next page. `found` may be incomplete for the
/// second `cutoff_s` and earlier. A page ends between two seconds, because within a second the messages of different
/// channels have no order.
fn paginate(
    mut found: Vec<MessageInfo>,
    cutoff_s: Option<i64>,
    limit: usize,
) -> (Vec<MessageInfo>, Option<pb::SearchCursor>) {
    found.sort_by_key(|message| Reverse((message.stored_ms, message.id)));
    let Some(cutoff_s) = cutoff_s.max(found.get(limit).map(stored_second)) else { return (found, None) };
    let complete_count = found.iter().filter(|message| stored_second(message) > cutoff_s).count();
    // If no message is newer than `cutoff_s`, show those found in that second and skip the rest of it, so that paging
    // always advances.
    let end_s = if complete_count > 0 { cutoff_s + 1 } else { cutoff_s };
    found.retain(|message| stored_second(message) >= end_s);
    // An id contains the time of its message, so a time can be expressed as a made-up id.
    (
        found,
        Some(pb::SearchCursor { message_id: first_id(end_s * 1000 - 1, NodeId(0), 0), ..pb::SearchCursor::default() }),
    )
}

fn stored_second(message: &MessageInfo) -> i64 {
    message.stored_ms.div_euclid(1000)
}

#[cfg(test)]
mod tests {
    use super::super::lookup::tests::message;
    use super::*;

    #[test]
    fn a_page_ends_between_two_seconds() {
        let messages = |seconds: &[i64]| {
            seconds.iter().map(|second| MessageInfo { stored_ms: second * 1000, ..message() }).collect::<Vec<_>>()
        };
        let base_s = 1_900_000_000;
        let paged = |seconds: &[i64], cutoff_s, limit| {
            let (found, next) = paginate(messages(seconds), cutoff_s, limit);
            let next = next.map(|cursor| time_ms(cursor.message_id).div_euclid(1000) - base_s);
            (found.iter().map(|message| message.stored_ms / 1000 - base_s).collect::<Vec<_>>(), next)
        };
        assert_eq!(paged(&[base_s, base_s + 9], None, 2), (vec![9, 0], None));
        assert_eq!(
            paged(&[base_s, base_s + 9, base_s + 5, base_s + 5], None, 2),
            (vec![9], Some(5)),
            "messages of the same second stay on one page"
        );
        assert_eq!(
            paged(&[base_s, base_s + 9], Some(base_s + 3), 2),
            (vec![9], Some(3)),
            "the page ends at the cutoff"
        );
        assert_eq!(paged(&[base_s, base_s, base_s], None, 2), (vec![0, 0, 0], Some(-1)), "paging always advances");
    }
}
