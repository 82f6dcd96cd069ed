//! Search in a user's chats (`docs/reference/semantics.md` §14). The cluster daemon reads and compares the messages.
//! This module validates the request, selects the chats that the user may read, and builds the page.

mod budget;
mod cursor;
mod excerpt;
mod highlight;
pub mod plugin_api;
mod type_ahead;

use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;
use wk_message_text::Words;
use wk_proto::cluster::v1 as pb;
use wk_rpc::CallError;
use wk_types::ChannelKey;
use wk_types::limits::ID_BYTES_MAX;
use wk_types::sync_filter::user_facing_id;

use crate::access::{is_receiver_of, to_unavailable};
use crate::channel_log::{ChannelView, decode_messages};
use crate::conversations::{self, ReadPermits};
use crate::dto::json::raw_member;
use crate::dto::strict::describe_error;
use crate::dto::{ExcerptPart, IncompleteReason, MessageResp, MessageSearch, SearchPage, decode};
use crate::error::{ApiError, ErrorCode};
use crate::events::stream_state::{fill_stream_state_with, select_stream_messages};
use crate::history_start;
use crate::infra::memory_budget;
use crate::limits::{SEARCH_LIMIT_DEFAULT, SEARCH_LIMIT_MAX, SEARCH_PAYLOAD_TYPES_MAX};
use crate::node::queries::{channel_ref, to_channel_key};
use crate::node::{Node, NodeError};

pub use budget::{SearchBudgets, SearchPermit};
pub use cursor::{decode_cursor, encode_cursor};
pub use excerpt::excerpts;
pub use type_ahead::TypeAhead;

const UNAVAILABLE: &str = "the search is not available at the moment: send the request again";
/// Times in this range are taken for milliseconds: the years 2001 to 2128.
const MILLISECOND_TIMES: Range<i64> = 1_000_000_000_000..5_000_000_000_000;

/// The chats of one search.
#[derive(Debug, Default)]
pub struct Chats {
    pub views: Vec<ChannelView>,
    /// Whether older chats were left out.
    pub is_truncated: bool,
}

fn invalid(text: impl Into<String>) -> ApiError {
    ApiError::Coded(ErrorCode::InvalidRequest, text.into().into())
}

/// Decodes the body of `/message/search`. Unknown fields are ignored, except the usual wrong names for `text`, with
/// which the search would return all messages.
///
/// # Errors
/// [`ErrorCode::InvalidRequest`].
pub fn decode_request(body: &[u8]) -> Result<MessageSearch, ApiError> {
    let request: MessageSearch = decode(body).map_err(|err| invalid(describe_error(&err)))?;
    let has_value = |name: &&str| !matches!(raw_member(body, name).0.as_str(), "" | "null" | "\"\"");
    if request.text.trim().is_empty()
        && let Some(name) = ["keyword", "query"].into_iter().find(has_value)
    {
        return Err(invalid(format!("{name} is not a field of this request: put the words into text")));
    }
    Ok(request)
}

/// Validates a request, and converts it into one for the cluster that has no channels yet.
///
/// # Errors
/// [`ErrorCode::InvalidRequest`].
pub fn validate(request: &MessageSearch) -> Result<pb::TextSearchRequest, ApiError> {
    if request.uid.trim().is_empty() {
        return Err(invalid("uid is missing: it names the user whose chats are searched"));
    }
    let MessageSearch { uid, channel_id, from_uid, topic, .. } = request;
    for (name, value) in [("uid", uid), ("channel_id", channel_id), ("from_uid", from_uid), ("topic", topic)] {
        if value.len() > 2 * ID_BYTES_MAX {
            return Err(invalid(format!("{name} is longer than {} bytes", 2 * ID_BYTES_MAX)));
        }
    }
    parse_words(&request.text)?;
    if request.payload_types.len() > SEARCH_PAYLOAD_TYPES_MAX {
        return Err(invalid(format!("payload_types has more than {SEARCH_PAYLOAD_TYPES_MAX} entries")));
    }
    if MILLISECOND_TIMES.contains(&request.start_time) || MILLISECOND_TIMES.contains(&request.end_time) {
        return Err(invalid("start_time and end_time are seconds since 1970, not milliseconds"));
    }
    let cursor = match request.cursor.trim() {
        "" => None,
        text => Some(decode_cursor(text).ok_or_else(|| invalid("cursor is not the next_cursor of a response"))?),
    };
    let filter = pb::TextFilter {
        text: request.text.trim().to_owned(),
        from_uid: from_uid.clone(),
        payload_types: request.payload_types.clone(),
        topic: topic.clone(),
        start_time_s: request.start_time,
        end_time_s: request.end_time.max(0),
        ..pb::TextFilter::default()
    };
    let limit = u32::try_from(request.limit.min(SEARCH_LIMIT_MAX.into())).ok().filter(|limit| *limit > 0);
    let limit = limit.unwrap_or(SEARCH_LIMIT_DEFAULT);
    Ok(pb::TextSearchRequest { filter: Some(filter), cursor, limit, ..pb::TextSearchRequest::default() })
}

fn parse_words(text: &str) -> Result<Words, ApiError> {
    Words::parse(text).map_err(|err| invalid(err.to_string()))
}

/// The newest `count` conversations of the user that have the requested type and id, if the request names any. A
/// conversation does not prove that the user may read its channel: see [`readable_channels`].
///
/// # Errors
/// [`ErrorCode::Unavailable`].
pub async fn list_chats(
    node: &dyn Node,
    permits: &ReadPermits,
    request: &MessageSearch,
    count: usize,
) -> Result<Chats, ApiError> {
    let MessageSearch { uid, channel_id, channel_type, .. } = request;
    let is_wanted = |channel: &ChannelKey| {
        [0, channel.kind.0].contains(channel_type)
            && (channel_id.trim().is_empty() || channel_id == user_facing_id(uid, &channel.id, channel.kind))
    };
    let _permit = permits.acquire(uid).await;
    let (views, is_truncated) =
        conversations::newest_views(node, uid, count, is_wanted).await.map_err(to_unavailable(UNAVAILABLE))?;
    Ok(Chats { views, is_truncated })
}

/// Selects the chats that the user may read now. Each begins after the messages that the user has deleted, and after
/// those of an erased user with the same uid.
async fn readable_channels(
    node: &dyn Node,
    uid: &str,
    chats: &[ChannelView],
) -> Result<Vec<pb::SearchedChannel>, ApiError> {
    let channels: Vec<ChannelKey> = chats.iter().map(|chat| chat.channel.clone()).collect();
    let references: Vec<&ChannelKey> = channels.iter().collect();
    let (may_read, erased_seqs) = tokio::try_join!(
        is_receiver_of(node, uid, &channels, true),
        history_start::hidden_seqs(node, uid, &references)
    )
    .map_err(to_unavailable(UNAVAILABLE))?;
    let mut readable = Vec::new();
    for ((chat, erased_seq), may_read) in chats.iter().zip(erased_seqs).zip(may_read) {
        if may_read {
            readable.push(pb::SearchedChannel {
                channel: Some(channel_ref(&chat.channel)),
                hidden_seq: chat.deleted_seq.max(erased_seq),
            });
        }
    }
    Ok(readable)
}

/// `POST /message/search`.
///
/// # Errors
/// [`ErrorCode::Unavailable`].
pub async fn read_page(
    node: &dyn Node,
    permit: &mut SearchPermit,
    params: &MessageSearch,
    chats: Chats,
    request: pb::TextSearchRequest,
) -> Result<SearchPage, ApiError> {
    let uid = &params.uid;
    let limit = request.limit as usize;
    let channels = readable_channels(node, uid, &chats.views).await?;
    let reply = run_for_user(node, permit, pb::TextSearchRequest { channels, ..request }).await?;
    let messages = async {
        let mut hits = decode_hits(uid, &reply.hits).await?;
        let streams = hits
            .iter_mut()
            .flat_map(|(channel, message)| select_stream_messages(channel, std::slice::from_mut(message)))
            .collect();
        fill_stream_state_with(node, streams, "", params.include_private == 1).await?;
        Ok::<_, NodeError>(hits.into_iter().map(|(_, message)| message).collect())
    };
    let messages: Vec<MessageResp> = messages.await.map_err(to_unavailable(UNAVAILABLE))?;
    let incomplete_reasons = select_reasons([
        (IncompleteReason::PageLimit, reply.next.is_some() && messages.len() < limit),
        (IncompleteReason::TooManyChats, chats.is_truncated),
        (IncompleteReason::MessageTooLarge, reply.skipped_large),
    ]);
    Ok(SearchPage {
        excerpts: if params.include_excerpts == 1 { Some(page_excerpts(&messages, &params.text).await?) } else { None },
        messages,
        next_cursor: reply.next.as_ref().map(encode_cursor).unwrap_or_default(),
        searched_until: reply.next.map_or(0, |next| next.time_s),
        incomplete: !incomplete_reasons.is_empty(),
        incomplete_reasons,
    })
}

async fn page_excerpts(messages: &[MessageResp], text: &str) -> Result<Vec<Vec<Vec<ExcerptPart>>>, ApiError> {
    let words = parse_words(text)?;
    let mut page = Vec::new();
    for message in messages {
        page.push(excerpts(&message.payload, &words));
        // Other requests share this thread.
        tokio::task::yield_now().await;
    }
    Ok(page)
}

fn select_reasons(candidates: impl IntoIterator<Item = (IncompleteReason, bool)>) -> Vec<IncompleteReason> {
    candidates.into_iter().filter(|(_, applies)| *applies).map(|(reason, _)| reason).collect()
}

/// Sends one search to the cluster, without a check of permissions or budgets.
///
/// # Errors
/// [`NodeError`].
///
/// # Cancel safety
/// Cancelling ends the search in the cluster.
pub async fn run(node: &dyn Node, request: pb::TextSearchRequest) -> Result<pb::TextSearchReply, NodeError> {
    // Without an id the search cannot be cancelled, and ends at its time limit.
    node.call(pb::TextSearchRequest { id: getrandom::u64().unwrap_or(0), ..request }).await
}

/// Like [`run`], for a user. The budget is charged only for the time in which the search had a thread.
async fn run_for_user(
    node: &dyn Node,
    permit: &mut SearchPermit,
    request: pb::TextSearchRequest,
) -> Result<pb::TextSearchReply, ApiError> {
    if request.channels.is_empty() {
        return Ok(pb::TextSearchReply::default());
    }
    let started = Instant::now();
    let outcome = run(node, request).await;
    let busy = Duration::from_micros(outcome.as_ref().map_or(0, |reply| reply.busy_us));
    permit.record_wait(started.elapsed().saturating_sub(busy));
    outcome.map_err(|err| match err {
        NodeError::Cluster(err) if err.code() == pb::Code::Overloaded => {
            ApiError::Coded(ErrorCode::Unavailable, "too many searches are waiting: send the request again".into())
        }
        err => to_unavailable(UNAVAILABLE)(err),
    })
}

fn size_bytes(hits: &[pb::TextHit]) -> usize {
    hits.iter().filter_map(|hit| hit.message.as_ref()).map(|found| found.record.len()).sum()
}

/// Decodes hits, with the channel ids by which the user names the chats.
async fn decode_hits(uid: &str, hits: &[pb::TextHit]) -> Result<Vec<(ChannelKey, MessageResp)>, NodeError> {
    // The search itself runs outside of this call, because it would hold a permit that reads of histories need.
    memory_budget::read(|| std::future::ready(Ok::<_, NodeError>(size_bytes(hits))), |bytes| *bytes).await?;
    hits.iter().map(|hit| decode_hit(uid, hit)).collect()
}

fn decode_hit(uid: &str, hit: &pb::TextHit) -> Result<(ChannelKey, MessageResp), NodeError> {
    let found = hit.message.as_ref().ok_or(CallError::Mismatch)?;
    let channel = to_channel_key(found.channel.as_ref().ok_or(CallError::Mismatch)?);
    let mut message = decode_messages(&channel, &found.record)?.pop().ok_or(CallError::Mismatch)?;
    user_facing_id(uid, &channel.id, channel.kind).clone_into(&mut message.channel_id);
    Ok((channel, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn validated(fields: &str) -> Result<pb::TextSearchRequest, String> {
        let request = decode_request(format!(r#"{{"uid":"ann",{fields}}}"#).as_bytes());
        request.and_then(|request| validate(&request)).map_err(|err| err.to_string())
    }

    #[test]
    fn limit_has_a_default_and_a_maximum() {
        let limits = ["null", "-1", "1", "101", "9999999999"].map(|limit| validated(&format!(r#""limit":{limit}"#)));
        assert_eq!(limits.map(|request| request.unwrap().limit), [20, 20, 1, 100, 100]);
    }

    #[test]
    fn refusals_name_the_field_or_limit() {
        for (fields, expected) in [
            (r#""uid":" ""#.to_owned(), "uid is missing"),
            (r#""keyword":"invoice""#.to_owned(), "put the words into text"),
            (r#""text":"","Query":["invoice"]"#.to_owned(), "query is not a field"),
            (r#""channel_type":"2""#.to_owned(), "channel_type: expected a whole number from 0 to 255, found a text"),
            (format!(r#""text":"{}""#, "字".repeat(342)), "longer than 1024 bytes"),
            (format!(r#""topic":"{}""#, "a".repeat(1025)), "topic is longer"),
            (format!(r#""payload_types":{:?}"#, [1; 101]), "more than 100 entries"),
            (r#""end_time":1700000000000"#.to_owned(), "not milliseconds"),
            (r#""cursor":"20""#.to_owned(), "cursor is not"),
        ] {
            let refusal = validated(&fields).unwrap_err();
            assert!(refusal.contains(expected), "{refusal}");
        }
    }

    #[test]
    fn other_unknown_fields_are_ignored() {
        for fields in [r#""text":"a","keyword":7"#, r#""keyword":"","query":null"#, r#""channelId":"g""#] {
            assert!(validated(fields).is_ok(), "{fields}");
        }
    }
}
