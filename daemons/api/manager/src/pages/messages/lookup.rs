//! Finds a message by its id, or by the `client_msg_no` that its sender gave it.

use std::time::Duration;

use tokio::time::{Instant, timeout};
use wk_business::dto::{MessageResp, RequestedId};
use wk_business::node::NodeError;
use wk_business::node::queries::to_channel_key;
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;
use wk_telemetry::OkOrReport as _;
use wk_types::ChannelType;
use wk_types::sync_filter::user_facing_id;

use super::channel_names::resolve_channels;
use super::edit_mark::EditMark;
use super::{MessageQuery, multi_channel};
use crate::limits::ID_SEARCH_TIMEOUT;
use crate::names;
use crate::names::path;
use crate::pages::Pages;

/// Maximum number of messages that are shown for one rounded id.
const CANDIDATES_MAX: u32 = 20;
/// Minimum value of an id: all ids made since 2012 are larger. A smaller number may be a `client_msg_no`.
const ID_MIN: i64 = 1 << 57;
/// Maximum number of channels that one search can check.
const CHANNELS_MAX: u64 = 10_000;
/// Timeout of the request for the number of channels. The first such request may be slower than this; later ones are
/// fast.
const CHANNEL_COUNT_TIMEOUT: Duration = Duration::from_millis(200);
/// Minimum time for a search. Unit: ms.
const SEARCH_MS_MIN: u128 = 100;

/// A stored message, without its text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MessageInfo {
    pub(super) id: i64,
    pub(super) seq: u64,
    pub(super) channel: pb::ChannelRef,
    pub(super) from_uid: String,
    pub(super) client_msg_no: String,
    pub(super) stored_ms: i64,
    pub(super) bytes: u64,
    /// Number of edits.
    pub(super) version: u32,
    pub(super) edit: Option<EditMark>,
}

impl MessageInfo {
    /// Name of the channel, or of the other user in a personal chat.
    pub(super) fn recipient_name(&self) -> String {
        let channel = to_channel_key(&self.channel);
        names::inline_name(user_facing_id(&self.from_uid, &channel.id, channel.kind))
    }

    /// Returns the URL of the channel, with this message as the newest one.
    pub(super) fn channel_url(&self) -> String {
        format!(
            "{}?before={}",
            path(&["channels", &self.channel.r#type.to_string(), &self.channel.id]),
            self.next_seq()
        )
    }

    /// Returns the sequence after this message.
    pub(super) fn next_seq(&self) -> u64 {
        self.seq + 1
    }

    pub(super) fn sender_url(&self) -> String {
        path(&["users", &self.from_uid])
    }

    pub(super) fn channel_type(&self) -> u32 {
        self.channel.r#type
    }

    /// Returns the URL of the message, which includes the channel.
    pub(super) fn url(&self) -> String {
        self.url_with("", "")
    }

    /// Returns the same URL with one more parameter.
    pub(super) fn url_with(&self, name: &str, value: &str) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.append_pair("channel", &self.channel.id).append_pair("type", &self.channel.r#type.to_string());
        if !name.is_empty() {
            query.append_pair(name, value);
        }
        format!("{}?{}", path(&["messages", &self.id.to_string()]), query.finish())
    }

    pub(super) fn from_search_hit(hit: &pb::FoundMessage) -> Option<Self> {
        parse_message(hit.channel.as_ref()?, &hit.record)
    }
}

/// Result of a search.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum SearchResult {
    Message(MessageInfo),
    /// Several messages match: the id was rounded, or several senders used this `client_msg_no`.
    Ambiguous(Vec<MessageInfo>),
    NotFound,
    /// Time ran out. The search can continue after this position.
    Unfinished(pb::SearchCursor),
    /// The search needs a channel or a sender.
    NeedsChannel,
    Unavailable,
}

/// Finds the message with this id or `client_msg_no`. The search stops after [`ID_SEARCH_TIMEOUT`].
pub(super) async fn find_message(
    pages: &Pages,
    search_text: &str,
    requested_id: Option<RequestedId>,
    params: &MessageQuery,
) -> SearchResult {
    let deadline = Instant::now() + ID_SEARCH_TIMEOUT;
    if !params.channel.trim().is_empty() {
        let channels = match resolve_channels(&*pages.node, params).await {
            Ok(channels) => channels,
            Err(err) => return result_from_error(&err),
        };
        for channel in channels {
            let found = find_in_channel(pages, &channel, search_text, requested_id.map(|id| id.literal)).await;
            let found = match requested_id {
                Some(requested_id) if found == SearchResult::NotFound && !requested_id.is_exact() => {
                    find_by_id(pages, requested_id, Some(channel), None).await
                }
                _ => found,
            };
            if found != SearchResult::NotFound {
                return found;
            }
        }
        return SearchResult::NotFound;
    }
    let Some(requested_id) = requested_id else {
        return find_by_client_msg_no(pages, search_text, params, deadline).await;
    };
    let found = match (
        find_by_id(pages, requested_id.primary_range(), None, params.cursor()).await,
        requested_id.fallback_range(),
    ) {
        (SearchResult::NotFound, Some(other)) => find_by_id(pages, other, None, None).await,
        (found, _) => found,
    };
    if found == SearchResult::NotFound && requested_id.literal < ID_MIN {
        find_by_client_msg_no(pages, search_text, params, deadline).await
    } else {
        found
    }
}

/// Searches in one channel, by id or by `client_msg_no`.
async fn find_in_channel(pages: &Pages, channel: &pb::ChannelRef, search_text: &str, id: Option<i64>) -> SearchResult {
    let request = pb::FindRequest {
        channel: Some(channel.clone()),
        message_ids: id.into_iter().collect(),
        client_msg_nos: vec![search_text.to_owned()],
        ..pb::FindRequest::default()
    };
    match pages.node.call(request).await {
        Ok(reply) => parse_message(channel, &reply.records).map_or(SearchResult::NotFound, SearchResult::Message),
        Err(err) => {
            tracing::debug!(%err, "a message could not be looked up");
            SearchResult::Unavailable
        }
    }
}

/// Searches by id in one channel, or in those after `after`, until the time is over.
async fn find_by_id(
    pages: &Pages,
    requested_id: RequestedId,
    channel: Option<pb::ChannelRef>,
    after: Option<pb::SearchCursor>,
) -> SearchResult {
    let request = pb::SearchRequest {
        channel,
        message_id: requested_id.literal,
        ids: if requested_id.is_exact() {
            None
        } else {
            Some(pb::IdRange { first: requested_id.first, last: requested_id.last })
        },
        cursor: after,
        limit: CANDIDATES_MAX,
        timeout_ms: u32::try_from(ID_SEARCH_TIMEOUT.as_millis()).unwrap_or(u32::MAX),
        ..pb::SearchRequest::default()
    };
    let reply = match pages.node.call(request).await {
        Ok(reply) => reply,
        Err(err) => return result_from_error(&err),
    };
    let mut found: Vec<MessageInfo> = reply.messages.iter().filter_map(MessageInfo::from_search_hit).collect();
    // Prefer the message with exactly the written id: URLs contain text, so the id was probably not rounded.
    if let Some(exact) = found.iter().position(|message| message.id == requested_id.literal) {
        return SearchResult::Message(found.swap_remove(exact));
    }
    to_search_result(found, reply.next)
}

/// Searches by `client_msg_no`. If the sender is known, there is an index. Otherwise the newest messages of all
/// channels are compared.
async fn find_by_client_msg_no(
    pages: &Pages,
    client_msg_no: &str,
    params: &MessageQuery,
    deadline: Instant,
) -> SearchResult {
    let request = pb::SearchRequest {
        client_msg_no: client_msg_no.to_owned(),
        from_uid: params.from.trim().to_owned(),
        cursor: params.cursor(),
        limit: CANDIDATES_MAX,
        ..pb::SearchRequest::default()
    };
    match search(pages, request, 1, deadline).await {
        Ok((found, next)) => to_search_result(found, next),
        Err(err) => result_from_error(&err),
    }
}

/// Searches until `min_count` messages were found, all channels were checked, or the time is over. Also returns the
/// position where the search can continue.
pub(super) async fn search(
    pages: &Pages,
    mut request: pb::SearchRequest,
    min_count: usize,
    deadline: Instant,
) -> Result<(Vec<MessageInfo>, Option<pb::SearchCursor>), NodeError> {
    let mut found = Vec::new();
    let can_use_conversations = request.channel.is_none() && !request.from_uid.is_empty();
    if can_use_conversations && has_many_channels(pages).await {
        return multi_channel::search_conversations(pages, &request, deadline).await;
    }
    loop {
        let remaining_ms = deadline.saturating_duration_since(Instant::now()).as_millis();
        // Search all channels for half of the time. If there are too many, the rest of the time is for the sender's
        // conversations.
        let remaining_ms = if can_use_conversations { remaining_ms / 2 } else { remaining_ms }.max(SEARCH_MS_MIN);
        request.timeout_ms = u32::try_from(remaining_ms).unwrap_or(u32::MAX);
        let reply = match pages.node.call(request.clone()).await {
            Err(err) if can_use_conversations && result_from_error(&err) == SearchResult::NeedsChannel => {
                return multi_channel::search_conversations(pages, &request, deadline).await;
            }
            reply => reply?,
        };
        request.limit = request.limit.saturating_sub(u32::try_from(reply.messages.len()).unwrap_or(u32::MAX));
        found.extend(reply.messages.iter().filter_map(MessageInfo::from_search_hit));
        if found.len() >= min_count || request.limit == 0 || reply.next.is_none() || Instant::now() >= deadline {
            return Ok((found, reply.next));
        }
        request.cursor = reply.next;
    }
}

/// Returns whether there are too many channels to check each. The cluster daemon knows their number without counting.
async fn has_many_channels(pages: &Pages) -> bool {
    let request = pb::NewestRequest { page: Some(pb::AgePage::default()), limit: 1, ..pb::NewestRequest::default() };
    let result = timeout(CHANNEL_COUNT_TIMEOUT, pages.node.call(request)).await;
    result.is_ok_and(|reply| reply.is_ok_and(|reply| reply.total > CHANNELS_MAX))
}

fn to_search_result(mut found: Vec<MessageInfo>, next: Option<pb::SearchCursor>) -> SearchResult {
    match (found.len(), next) {
        (0, Some(next)) => SearchResult::Unfinished(next),
        (0, None) => SearchResult::NotFound,
        (1, _) => SearchResult::Message(found.swap_remove(0)),
        _ => SearchResult::Ambiguous(found),
    }
}

pub(super) fn result_from_error(err: &NodeError) -> SearchResult {
    tracing::debug!(%err, "a message could not be searched for");
    match err {
        // There are too many channels to check each.
        NodeError::Cluster(err) if err.code() == pb::Code::TooLarge => SearchResult::NeedsChannel,
        _ => SearchResult::Unavailable,
    }
}

fn parse_message(channel: &pb::ChannelRef, records: &[u8]) -> Option<MessageInfo> {
    let records = StoredMessage::read_all(records).ok_or_report_row("message row", &channel.id)?;
    let stored_message = records.first()?;
    let message = &stored_message.message;
    Some(MessageInfo {
        id: message.message_id,
        seq: stored_message.message_seq,
        channel: channel.clone(),
        from_uid: message.from_uid.to_owned(),
        client_msg_no: message.client_msg_no.to_owned(),
        stored_ms: stored_message.timestamp_s.saturating_mul(1000),
        bytes: message.payload.len() as u64,
        version: stored_message.version(),
        edit: EditMark::from_message(&MessageResp::from_stored_verbatim("", ChannelType(0), stored_message)),
    })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in super::super) fn message() -> MessageInfo {
        let channel = pb::ChannelRef { id: "a/b?c&d <i>".into(), r#type: 2 };
        MessageInfo {
            id: 7,
            seq: 64,
            channel,
            from_uid: "ann".into(),
            client_msg_no: String::new(),
            stored_ms: 0,
            bytes: 3,
            version: 0,
            edit: None,
        }
    }

    #[test]
    fn message_url_escapes_the_channel_id() {
        assert_eq!(message().url(), "/web/messages/7?channel=a%2Fb%3Fc%26d+%3Ci%3E&type=2");
        assert_eq!(
            message().url_with("ask", "delete"),
            "/web/messages/7?channel=a%2Fb%3Fc%26d+%3Ci%3E&type=2&ask=delete"
        );
    }

    #[test]
    fn unfinished_search_is_not_reported_as_missing() {
        let cursor = || Some(pb::SearchCursor { seq: 3, ..pb::SearchCursor::default() });
        assert_eq!(
            (to_search_result(vec![], None), to_search_result(vec![], cursor())),
            (SearchResult::NotFound, SearchResult::Unfinished(cursor().unwrap()))
        );
        assert_eq!(to_search_result(vec![message()], cursor()), SearchResult::Message(message()));
        assert_eq!(
            to_search_result(vec![message(), message()], None),
            SearchResult::Ambiguous(vec![message(), message()])
        );
    }
}
