//! Finds a message by its id, or by its *number*: the `client_msg_no` that its sender gave it.

use std::time::Duration;

use tokio::time::{Instant, timeout};
use wk_business::dto::{AskedId, MessageResp};
use wk_business::node::NodeError;
use wk_link::record::Stored;
use wk_proto::cluster::v1 as pb;
use wk_types::ChannelType;

use super::edit_mark::EditMark;
use super::named::named;
use super::{Asked, talks};
use crate::limits::FIND_ID_WITHIN;
use crate::pages::{Pages, path};

/// Maximum number of messages that are shown for one rounded id.
const SEVERAL_MAX: u32 = 20;
/// Minimum value of an id: all ids made since 2012 are larger. A smaller number may be a `client_msg_no`.
const ID_MIN: i64 = 1 << 57;
/// Maximum number of channels that one search can check.
const CHANNELS_MAX: u64 = 10_000;
/// Timeout of the request for the number of channels. The first such request may be slower than this; later ones are fast.
const COUNTED_WITHIN: Duration = Duration::from_millis(200);
/// Minimum time for a search. Unit: ms.
const WITHIN_MIN_MS: u128 = 100;

/// A stored message, without its text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Shown {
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

impl Shown {
    /// Returns the address of the channel, with this message as the newest one.
    pub(super) fn channel_page(&self) -> String {
        format!("{}?before={}", path(&["channels", &self.channel.r#type.to_string(), &self.channel.id]), self.before())
    }

    /// Returns the sequence after this message.
    pub(super) fn before(&self) -> u64 {
        self.seq + 1
    }

    pub(super) fn sender_page(&self) -> String {
        path(&["users", &self.from_uid])
    }

    pub(super) fn kind(&self) -> u32 {
        self.channel.r#type
    }

    /// Returns the address of the message, which includes the channel.
    pub(super) fn page(&self) -> String {
        self.page_with("", "")
    }

    /// Returns the same address with one more parameter.
    pub(super) fn page_with(&self, name: &str, value: &str) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.append_pair("channel", &self.channel.id).append_pair("type", &self.channel.r#type.to_string());
        if !name.is_empty() {
            query.append_pair(name, value);
        }
        format!("{}?{}", path(&["messages", &self.id.to_string()]), query.finish())
    }

    pub(super) fn of(found: &pb::Found) -> Option<Self> {
        shown(found.channel.as_ref()?, &found.record)
    }
}

/// Result of a search.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum SearchResult {
    Message(Shown),
    /// Several messages match: the id was rounded, or several senders used this number.
    Several(Vec<Shown>),
    Missing,
    /// Time ran out. The search can continue after this position.
    Later(pb::Place),
    /// The search needs a channel or a sender.
    Which,
    Silent,
}

/// Finds the message with this id or number. The search stops after [`FIND_ID_WITHIN`].
pub(super) async fn find(pages: &Pages, name: &str, wanted: Option<AskedId>, asked: &Asked) -> SearchResult {
    let until = Instant::now() + FIND_ID_WITHIN;
    if !asked.channel.trim().is_empty() {
        let channels = match named(&*pages.node, asked).await {
            Ok(channels) => channels,
            Err(err) => return failed(&err),
        };
        for channel in channels {
            let found = in_channel(pages, &channel, name, wanted.map(|id| id.written)).await;
            let found = match wanted {
                Some(wanted) if found == SearchResult::Missing && !wanted.is_exact() => by_id(pages, wanted, Some(channel), None).await,
                _ => found,
            };
            if found != SearchResult::Missing {
                return found;
            }
        }
        return SearchResult::Missing;
    }
    let Some(wanted) = wanted else { return by_number(pages, name, asked, until).await };
    let found = match (by_id(pages, wanted.first_guess(), None, asked.after()).await, wanted.second_guess()) {
        (SearchResult::Missing, Some(other)) => by_id(pages, other, None, None).await,
        (found, _) => found,
    };
    if found == SearchResult::Missing && wanted.written < ID_MIN { by_number(pages, name, asked, until).await } else { found }
}

/// Searches in one channel, by id or by the number that the sender gave it.
async fn in_channel(pages: &Pages, channel: &pb::ChannelRef, name: &str, id: Option<i64>) -> SearchResult {
    let request = pb::FindRequest {
        channel: Some(channel.clone()),
        message_ids: id.into_iter().collect(),
        client_msg_nos: vec![name.to_owned()],
        ..pb::FindRequest::default()
    };
    match pages.node.find(request).await {
        Ok(reply) => shown(channel, &reply.records).map_or(SearchResult::Missing, SearchResult::Message),
        Err(err) => {
            tracing::debug!(%err, "a message could not be looked up");
            SearchResult::Silent
        }
    }
}

/// Searches by id in one channel, or in those after `after`, until the time is over.
async fn by_id(pages: &Pages, wanted: AskedId, channel: Option<pb::ChannelRef>, after: Option<pb::Place>) -> SearchResult {
    let request = pb::SearchRequest {
        channel,
        message_id: wanted.written,
        ids: (!wanted.is_exact()).then_some(pb::IdRange { first: wanted.first, last: wanted.last }),
        from: after,
        limit: SEVERAL_MAX,
        within_ms: u32::try_from(FIND_ID_WITHIN.as_millis()).unwrap_or(u32::MAX),
        ..pb::SearchRequest::default()
    };
    let reply = match pages.monitor.search(request).await {
        Ok(reply) => reply,
        Err(err) => return failed(&err),
    };
    let mut found: Vec<Shown> = reply.messages.iter().filter_map(Shown::of).collect();
    // Prefer the message with exactly the written id: addresses contain text, so the id was probably not rounded.
    if let Some(exact) = found.iter().position(|message| message.id == wanted.written) {
        return SearchResult::Message(found.swap_remove(exact));
    }
    outcome(found, reply.next)
}

/// Searches by the number that the sender gave it. If the sender is known, there is an index. Otherwise the newest messages of all channels are
/// compared.
async fn by_number(pages: &Pages, number: &str, asked: &Asked, until: Instant) -> SearchResult {
    let request = pb::SearchRequest {
        client_msg_no: number.to_owned(),
        from_uid: asked.from.trim().to_owned(),
        from: asked.after(),
        limit: SEVERAL_MAX,
        ..pb::SearchRequest::default()
    };
    match search(pages, request, 1, until).await {
        Ok((found, next)) => outcome(found, next),
        Err(err) => failed(&err),
    }
}

/// Searches until `enough` messages were found, all channels were checked, or the time is over. Also returns the position where the search can
/// continue.
pub(super) async fn search(
    pages: &Pages,
    mut request: pb::SearchRequest,
    enough: usize,
    until: Instant,
) -> Result<(Vec<Shown>, Option<pb::Place>), NodeError> {
    let (mut found, has_talks) = (Vec::new(), request.channel.is_none() && !request.from_uid.is_empty());
    if has_talks && has_many_channels(pages).await {
        return talks::search(pages, &request, until).await;
    }
    loop {
        let left = until.saturating_duration_since(Instant::now()).as_millis();
        // Search all channels for half of the time. If there are too many, the rest of the time is for the sender's conversations.
        let left = if has_talks { left / 2 } else { left }.max(WITHIN_MIN_MS);
        request.within_ms = u32::try_from(left).unwrap_or(u32::MAX);
        let reply = match pages.monitor.search(request.clone()).await {
            Err(err) if has_talks && failed(&err) == SearchResult::Which => return talks::search(pages, &request, until).await,
            reply => reply?,
        };
        request.limit = request.limit.saturating_sub(u32::try_from(reply.messages.len()).unwrap_or(u32::MAX));
        found.extend(reply.messages.iter().filter_map(Shown::of));
        if found.len() >= enough || request.limit == 0 || reply.next.is_none() || Instant::now() >= until {
            return Ok((found, reply.next));
        }
        request.from = reply.next;
    }
}

/// Returns whether there are too many channels to check each. The cluster daemon knows their number without counting.
async fn has_many_channels(pages: &Pages) -> bool {
    let request = pb::NewestRequest { page: Some(pb::AgePage::default()), limit: 1, ..pb::NewestRequest::default() };
    let known = timeout(COUNTED_WITHIN, pages.monitor.newest(request)).await;
    known.is_ok_and(|reply| reply.is_ok_and(|reply| reply.total > CHANNELS_MAX))
}

fn outcome(mut found: Vec<Shown>, next: Option<pb::Place>) -> SearchResult {
    match (found.len(), next) {
        (0, Some(next)) => SearchResult::Later(next),
        (0, None) => SearchResult::Missing,
        (1, _) => SearchResult::Message(found.swap_remove(0)),
        _ => SearchResult::Several(found),
    }
}

pub(super) fn failed(err: &NodeError) -> SearchResult {
    tracing::debug!(%err, "a message could not be searched for");
    match err {
        // There are too many channels to check each.
        NodeError::Cluster(err) if err.code() == pb::Code::TooLarge => SearchResult::Which,
        _ => SearchResult::Silent,
    }
}

fn shown(channel: &pb::ChannelRef, records: &[u8]) -> Option<Shown> {
    let records = Stored::read_all(records).ok()?;
    let stored = records.first()?;
    let message = &stored.message;
    Some(Shown {
        id: message.message_id,
        seq: stored.message_seq,
        channel: channel.clone(),
        from_uid: message.from_uid.to_owned(),
        client_msg_no: message.client_msg_no.to_owned(),
        stored_ms: stored.timestamp_s.saturating_mul(1000),
        bytes: message.payload.len() as u64,
        version: stored.version(),
        edit: EditMark::of(&MessageResp::as_sent("", ChannelType(0), stored)),
    })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in super::super) fn message() -> Shown {
        let channel = pb::ChannelRef { id: "a/b?c&d <i>".into(), r#type: 2 };
        Shown {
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
    fn addresses_lead_back_whatever_the_channel_is_called() {
        assert_eq!(message().page(), "/web/messages/7?channel=a%2Fb%3Fc%26d+%3Ci%3E&type=2");
        assert_eq!(message().page_with("ask", "delete"), "/web/messages/7?channel=a%2Fb%3Fc%26d+%3Ci%3E&type=2&ask=delete");
    }

    #[test]
    fn what_is_found_later_is_not_missing() {
        let place = || Some(pb::Place { seq: 3, ..pb::Place::default() });
        assert_eq!((outcome(vec![], None), outcome(vec![], place())), (SearchResult::Missing, SearchResult::Later(place().unwrap())));
        assert_eq!(outcome(vec![message()], place()), SearchResult::Message(message()));
        assert_eq!(outcome(vec![message(), message()], None), SearchResult::Several(vec![message(), message()]));
    }
}
