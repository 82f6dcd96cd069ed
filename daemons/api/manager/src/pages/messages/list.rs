//! `/web/messages`: searches messages by sender, `client_msg_no`, channel and time. The results include refused
//! messages. A search with words is passed to [`text_search`].

use std::cmp::Reverse;

use askama::Template;
use axum::extract::{Query, State};
use axum::http::HeaderMap;
use axum::response::Response;
use tokio::time::Instant;
use wk_business::infra::text::parse_form_time;
use wk_business::node::NodeError;
use wk_proto::cluster::v1 as pb;
use wk_proto::lifecycle::v1::RefusedMessage;
use wk_types::channel::internal_id;
use wk_types::message_ids::{first_id, time_ms};
use wk_types::{ChannelType, NodeId};

use super::channel_names::{candidate_channels, resolve_channels};
use super::lookup::{MessageInfo, SearchResult, result_from_error, search};
use super::recorded::Recorded;
use super::{MessageQuery, append_cursor, multi_channel, refusal_reason, text_search};
use crate::lang::{Lang, texts};
use crate::limits::ID_SEARCH_TIMEOUT;
use crate::names;
use crate::names::path;
use crate::pages::Pages;
use crate::pages::context::{PageContext, is_cross_site};
use crate::pages::refusals::{RefusalContext, describe_refusal};

/// Number of messages on a page.
const PAGE_ROWS: u32 = 20;
/// Unit: ms.
const MINUTE_MS: i64 = 60_000;

texts! {
    messages_menu = "Messages", "消息";
    messages_title = "Find a message", "查找消息";
    messages_lead =
        "Search by sender, client message number, channel or time. If trace.messages is true, recently refused \
         messages are found too.",
        "按发送者、应用给出的消息编号、频道以及发送时间上限查找。trace.messages 为 true 时，\
         被拒绝的消息会保留一段时间。";
    messages_found = "Matching messages", "符合条件的消息";
    messages_from_sender(name) = "Messages from {name}", "{name} 的消息";
    messages_none = "No matching messages", "没有符合条件的消息";
    messages_invalid_time(text) = "“{text}” is not a valid date and time", "“{text}” 不是有效的日期和时间";
    messages_none_so_far = "No matches so far", "目前没有找到";
    messages_refused = "Recently refused", "最近被拒绝";
    messages_until = "Sent up to", "发送时间不晚于";
    messages_to(name) = "to {name}", "发往 {name}";
    messages_stored(seq) = "message {seq} of the channel", "频道内第 {seq} 条消息";
    messages_was_refused(reason) = "refused: {reason}", "已拒绝：{reason}";
    messages_older = "Older messages", "更早的消息";
}

/// Search conditions.
struct Filter<'a> {
    from: &'a str,
    client_msg_no: &'a str,
    /// Name of the channel, as people write it.
    channel: &'a str,
    /// Type of the channel, if it is known.
    kind: Option<u32>,
    /// End of the time range, exclusive. Unit: ms since 1970.
    before_ms: i64,
}

impl Filter<'_> {
    fn is_empty(&self) -> bool {
        self.from.is_empty() && self.client_msg_no.is_empty() && self.channel.is_empty() && self.before_ms == i64::MAX
    }

    fn matches(&self, message: &RefusedMessage) -> bool {
        (self.from.is_empty() || self.from == message.from_uid)
            && (self.client_msg_no.is_empty() || self.client_msg_no == message.client_msg_no)
            && (self.channel.is_empty() || self.matches_channel(message))
    }

    fn matches_channel(&self, message: &RefusedMessage) -> bool {
        let kind = ChannelType(u8::try_from(message.channel_type).unwrap_or(0));
        let id = internal_id(kind, &message.channel_id, &message.from_uid);
        let is_same_channel =
            |candidate: &pb::ChannelRef| candidate.r#type == message.channel_type && candidate.id == *id;
        self.kind.is_none_or(|kind| kind == message.channel_type)
            && candidate_channels(self.channel, &message.from_uid).iter().any(is_same_channel)
    }
}

/// A row of the list.
#[derive(Debug, PartialEq)]
struct MessageRow {
    at_ms: i64,
    href: String,
    from: String,
    to: String,
    summary: String,
    is_refused: bool,
}

impl MessageRow {
    fn from_stored(t: Lang, message: &MessageInfo) -> Self {
        Self {
            at_ms: message.stored_ms,
            href: message.url(),
            from: message.from_uid.clone(),
            to: message.recipient_name(),
            summary: t.messages_stored(message.seq),
            is_refused: false,
        }
    }

    fn from_refused(t: Lang, message: &RefusedMessage) -> Self {
        let context =
            RefusalContext { sender: &message.from_uid, channel: &message.channel_id, refused_by: &message.by };
        Self {
            at_ms: time_ms(message.message_id),
            href: path(&["messages", &message.message_id.to_string()]),
            from: message.from_uid.clone(),
            to: names::inline_name(&message.channel_id),
            summary: t.messages_was_refused(describe_refusal(t, refusal_reason(message), context)),
            is_refused: true,
        }
    }
}

#[derive(Template)]
#[template(path = "message_list.html")]
struct MessageListPage<'a> {
    ctx: &'a PageContext,
    t: Lang,
    params: &'a MessageQuery,
    heading: String,
    /// There are no search conditions, so the page shows the last refused messages.
    shows_recent_refusals: bool,
    rows: Vec<MessageRow>,
    /// URL of the next page with older messages. Empty: there is none.
    older_href: String,
    /// Nodes whose refused messages are missing.
    missing_nodes: Vec<u16>,
}

pub(super) async fn show(
    State(pages): State<Pages>,
    Query(params): Query<MessageQuery>,
    headers: HeaderMap,
    ctx: PageContext,
) -> Response {
    let t = ctx.t;
    let empty_page = |heading: String| {
        ctx.render(
            &MessageListPage {
                ctx: &ctx,
                t,
                params: &params,
                heading,
                shows_recent_refusals: false,
                rows: Vec::new(),
                older_href: String::new(),
                missing_nodes: Vec::new(),
            },
            &[],
        )
    };
    let has_words = !ctx.query_param("text").is_empty();
    // The script polls this URL only for the name of the node. A link on another site only fills in the form, because
    // a search for words is recorded under the operator's name.
    if !ctx.is_full_page() || has_words && is_cross_site(&headers) {
        return empty_page(t.messages_title().to_owned());
    }
    let end_ms = parse_form_time(params.until.trim());
    if end_ms.is_none() && !params.until.trim().is_empty() {
        return empty_page(t.messages_invalid_time(names::inline_name(params.until.trim())));
    }
    let before_ms = end_ms.map_or(i64::MAX, |ms| {
        ms.saturating_add(params.utc_offset_minutes.saturating_add(1).saturating_mul(MINUTE_MS))
    });
    if has_words {
        return text_search::show(&pages, &ctx, &params, before_ms).await;
    }
    let kind = params.channel().map(|channel| channel.r#type);
    let filter = Filter {
        from: params.from.trim(),
        client_msg_no: params.client_msg_no.trim(),
        channel: params.channel.trim(),
        kind,
        before_ms,
    };
    let Recorded { refused, missing_nodes, .. } = Recorded::refusals(&*pages.admin).await;
    let (stored, next) = match search_stored(&pages, &filter, &params).await {
        Ok(found) => found,
        Err(err) if result_from_error(&err) == SearchResult::NeedsChannel => {
            return empty_page(t.message_needs_channel_lead().to_owned());
        }
        Err(_) => return empty_page(t.message_unavailable().to_owned()),
    };
    let newest_ms = params.cursor().map_or(before_ms, |cursor| time_ms(cursor.message_id));
    let oldest_ms = next.as_ref().map_or(i64::MIN, |cursor| time_ms(cursor.message_id));
    let mut rows: Vec<MessageRow> = stored.iter().map(|message| MessageRow::from_stored(t, message)).collect();
    let matching = refused
        .iter()
        .filter(|entry| (oldest_ms..newest_ms).contains(&time_ms(entry.message_id)) && filter.matches(entry));
    rows.extend(matching.rev().take(PAGE_ROWS as usize).map(|entry| MessageRow::from_refused(t, entry)));
    rows.sort_by_key(|row| Reverse(row.at_ms));
    let heading = match (filter.is_empty(), rows.is_empty()) {
        (true, _) => t.messages_title().to_owned(),
        (_, true) if next.is_some() => t.messages_none_so_far().to_owned(),
        (_, true) => t.messages_none().to_owned(),
        _ if filter.from.is_empty() => t.messages_found().to_owned(),
        _ => t.messages_from_sender(names::inline_name(filter.from)),
    };
    let older_href = next.map_or_else(String::new, |cursor| older_url(&params, &cursor));
    ctx.render(
        &MessageListPage {
            ctx: &ctx,
            t,
            params: &params,
            heading,
            shows_recent_refusals: filter.is_empty(),
            rows,
            older_href,
            missing_nodes,
        },
        &[],
    )
}

/// Reads a page of stored messages that match, and the position of the next page.
async fn search_stored(
    pages: &Pages,
    filter: &Filter<'_>,
    params: &MessageQuery,
) -> Result<(Vec<MessageInfo>, Option<pb::SearchCursor>), NodeError> {
    let request = search_request(filter, params);
    let deadline = Instant::now() + ID_SEARCH_TIMEOUT;
    let channels = if filter.channel.is_empty() { Vec::new() } else { resolve_channels(&*pages.node, params).await? };
    match channels.as_slice() {
        [] if filter.is_empty() || !filter.channel.is_empty() => Ok((Vec::new(), None)),
        [] => search(pages, request, PAGE_ROWS as usize, deadline).await,
        [channel] => {
            search(pages, pb::SearchRequest { channel: Some(channel.clone()), ..request }, PAGE_ROWS as usize, deadline)
                .await
        }
        _ => multi_channel::search_channels(pages, &request, channels.into_iter(), deadline).await,
    }
}

fn search_request(filter: &Filter<'_>, params: &MessageQuery) -> pb::SearchRequest {
    pb::SearchRequest {
        from_uid: filter.from.to_owned(),
        client_msg_no: filter.client_msg_no.to_owned(),
        cursor: match params.cursor() {
            None if filter.before_ms != i64::MAX => Some(cursor_before(filter.before_ms)),
            cursor => cursor,
        },
        limit: PAGE_ROWS,
        ..pb::SearchRequest::default()
    }
}

fn cursor_before(ms: i64) -> pb::SearchCursor {
    // An id contains the time of its message, so a time can be expressed as a made-up id.
    pb::SearchCursor { message_id: first_id(ms - 1, NodeId(0), 0), ..pb::SearchCursor::default() }
}

/// Returns the URL of the same search after a position.
fn older_url(params: &MessageQuery, cursor: &pb::SearchCursor) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    let utc_offset_minutes = params.utc_offset_minutes.to_string();
    let fields = [
        ("from", &params.from),
        ("number", &params.client_msg_no),
        ("channel", &params.channel),
        ("type", &params.kind),
        ("until", &params.until),
        ("zone", &utc_offset_minutes),
    ];
    query.extend_pairs(fields.into_iter().filter(|(_, value)| !value.is_empty()));
    format!("/web/messages?{}", append_cursor(&mut query, cursor).finish())
}

#[cfg(test)]
mod tests {
    use wk_types::Reason;

    use super::*;

    #[test]
    fn filter_matches_refused_messages_by_channel_name() {
        let message = |channel: &str, kind| RefusedMessage {
            message_id: 1 << 60,
            from_uid: "ann".into(),
            channel_id: channel.into(),
            channel_type: kind,
            client_msg_no: "n1".into(),
            reason: Reason::SUBSCRIBER_NOT_EXIST.0.into(),
            by: String::new(),
        };
        let filter = |from, channel, kind: u32| Filter {
            from,
            client_msg_no: "",
            channel,
            kind: Some(kind).filter(|kind| *kind > 0),
            before_ms: i64::MAX,
        };
        assert!(filter("", "", 0).is_empty());
        assert!(filter("ann", "", 0).matches(&message("team", 2)));
        assert!(!filter("ben", "", 0).matches(&message("team", 2)));
        assert!(filter("", "team", 2).matches(&message("team", 2)));
        assert!(!filter("", "team", 3).matches(&message("team", 2)));
        let pair = internal_id(ChannelType::PERSON, "ann", "ben");
        assert!(filter("", &pair, 1).matches(&message("ben", 1)));
        assert!(filter("", "ann ben", 0).matches(&message("ben", 1)));
        assert!(filter("", "team", 0).matches(&message("team", 2)));
        assert!(!filter("", "other", 0).matches(&message("team", 2)));
        let row = MessageRow::from_refused(Lang::English, &message("team", 2));
        assert_eq!(
            (row.summary.as_str(), row.href.as_str()),
            ("refused: ann is not a member of team", "/web/messages/1152921504606846976")
        );
    }

    #[test]
    fn search_starts_at_its_time_and_continues_at_cursor() {
        let before_ms = parse_form_time("2026-12-21T17:28").unwrap();
        let filter = Filter { from: "ann", client_msg_no: "", channel: "", kind: None, before_ms };
        let params = MessageQuery {
            from: "ann".into(),
            until: "2026-12-21T17:28".into(),
            utc_offset_minutes: -60,
            ..MessageQuery::default()
        };
        assert_eq!(
            search_request(&filter, &params).cursor.map(|cursor| time_ms(cursor.message_id)),
            Some(before_ms - 1)
        );
        let cursor = pb::SearchCursor { message_id: 7, seq: 2, channel: None };
        let url = older_url(&params, &cursor);
        assert!(url.starts_with("/web/messages?from=ann&until=2026-12-21T17%3A28&zone=-60&after="), "{url}");
    }
}
