//! Pages about messages. One page shows a single message: its path through the node, its receivers, and why it was
//! refused. Another lists the messages of a sender.
//!
//! - [`lookup`] finds one message, and [`list`] finds several. [`text_search`] finds words and shows excerpts.
//! - [`channel_names`] finds the channels that a typed name can mean, and [`multi_channel`] searches several channels.
//! - [`trace`] and [`delivery`] show what happened to a message. [`recorded`] collects its steps from all nodes.
//! - [`advice`] suggests what to do about a refused message.

mod advice;
mod channel_names;
mod delivery;
pub(super) mod edit_mark;
mod forms;
mod list;
mod lookup;
mod multi_channel;
mod recorded;
mod text_search;
mod trace;

use askama::Template;
use axum::extract::{Path, Query, State};
use axum::response::Response;
use axum::routing::{get, post};
use serde::Deserialize;
use tokio::time::timeout;
use wk_business::dto::RequestedId;
use wk_business::infra::text::format_minute;
use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_proto::cluster::v1 as pb;
use wk_proto::lifecycle::v1::RefusedMessage;
use wk_types::channel::{person_channel_id, split_person_id, strip_cmd_suffix};
use wk_types::message_ids::time_ms;
use wk_types::{BUCKETS, Bucket, ChannelType, Reason};

use super::Pages;
use super::context::{PageContext, redirect};
use super::refusals::{RefusalContext, describe_refusal};
use super::route::{FormRetry, Route};
use crate::lang::{Lang, texts};
use crate::names;
use crate::names::path;
use advice::Advice;
use delivery::{Delivery, load_delivery};
use lookup::{MessageInfo, SearchResult, find_message};
use recorded::Recorded;
use trace::{TraceOutcome, TraceRow, format_latency, trace_outcome, trace_rows};

texts! {
    message_stored(seq, channel) = "Message {seq} of {channel} is stored", "{channel} 的消息 {seq} 已存储";
    message_partly_delivered(stored, devices, received) =
        "Stored after {stored}, delivered to {devices} after {received}",
        "{stored} 后存储，{received} 后送达 {devices}";
    message_delivered(stored, received) = "Stored after {stored}, delivered after {received}",
        "{stored} 后存储，{received} 后送达";
    message_stored_after(stored) = "Stored after {stored}", "{stored} 后存储";
    message_not_stored(latency) = "Forwarded after {latency}, not stored", "{latency} 后转发，未存储";
    message_duplicate = "Duplicate of an earlier message", "此前已发送过，以第一条为准";
    message_duplicate_lead = "The sender got the id and the sequence number of the earlier message.",
        "发送者收到的是第一条的 ID 和序号。";
    message_refused(reason) = "Refused: {reason}", "已拒绝：{reason}";
    message_refused_lead(code, name) = "The sender got reason code {code}, {name}. The message was not stored.",
        "已告知发送者：原因 {code}，{name}。消息未存储。";
    message_trace_partial = "The message is stored. The start of its trace has expired",
        "消息已存储，开头的路径已无法得知";
    message_in_flight = "The message is in flight", "正在传输";
    message_connections(received, sent) = "{received} of {sent} connections", "{sent} 个连接中的 {received} 个";
    message_trace_expired = "The trace of this message has expired.", "传输路径已无法得知。";
    trace_times_estimated = "Times between nodes are estimates.", "跨节点的耗时为估算值。";
    message_tracing_off = "To trace messages, set trace.messages to true and restart the node.",
        "要查看消息的传输路径，请将 trace.messages 设为 true 并重启节点。";
    message_no_receivers = "No receiver was connected. Clients get the message when they reconnect.",
        "没有在线的接收者。客户端重新连接后会收到。";
    message_missing(name) = "There is no message {name}", "没有消息 {name}";
    message_missing_lead = "It was refused, not meant to be stored, or deleted. It may also be in another channel.",
        "它可能被拒绝、无需存储或已删除，也可能在其他频道中。";
    message_needs_channel = "Which channel is the message in?", "它在哪个频道？";
    message_needs_channel_lead = "There are too many channels to search them all: enter the channel or the sender.",
        "频道过多，无法逐一查找：请提供频道或发送者。";
    message_unfinished = "Not found yet", "尚未找到";
    message_unfinished_lead(percent) =
        "{percent}% of the channels have been searched. Enter the channel to find the message at once.",
        "已查找 {percent}% 的频道。提供频道可立即找到。";
    message_unfinished_since(time) =
        "Messages since {time} UTC have been searched. Enter the sender or the channel to find the message at once.",
        "已查找 {time} UTC 以来的消息。提供发送者或频道可立即找到。";
    message_continue_search = "Continue searching", "继续查找";
    message_ambiguous = "Several messages match", "可能是以下多条消息";
    message_ambiguous_lead =
        "This id has been rounded, for example by JavaScript. The field message_idstr has the exact id as text.",
        "此 ID 已被舍入（JavaScript 会如此处理）。message_idstr 中的文本是准确的。";
    message_unavailable = "Messages are temporarily unavailable", "暂时无法读取消息";
    message_unavailable_lead = "The cluster process is not responding. Nothing is lost; try again.",
        "集群进程没有应答。数据没有丢失，请重试。";
    message_find = "Find", "查找";
    message_channel = "Channel", "频道";
    message_sender = "Sender", "发送者";
    message_time = "Stored", "存储时间";
    message_seq = "Sequence", "序号";
    message_id = "Message id", "消息 ID";
    message_client_msg_no = "Client message no.", "发送者编号";
    message_size = "Size", "大小";
    message_title = "Message", "消息";
    message_trace = "Trace", "路径";
    message_advice = "Suggested fix", "解决办法";
    message_ambiguous_senders = "Several senders used this number, or one used it twice.",
        "多个发送者使用了此编号，或同一发送者使用了多次。";
    message_backend = "a backend", "业务后端";
    trace_devices = "devices", "设备";
    trace_ms(ms) = "{ms} ms", "{ms} 毫秒";
    trace_refused(reason) = "refused: {reason}", "拒绝：{reason}";
    trace_accepted(sender) = "accepted from {sender}", "接收自 {sender}";
    trace_accepted_backend(sender) = "accepted from a backend, for {sender}", "接收自业务后端，代 {sender} 发送";
    trace_backend_response = "response to the backend", "向业务后端返回结果";
    trace_checked(sender) = "{sender} may send", "{sender} 可以发送";
    trace_reached_worker = "received", "已收到";
    trace_stored = "on disk", "已落盘";
    trace_decided = "result: accepted", "回复：已接受";
    trace_response(sender) = "response to {sender}", "向 {sender} 返回结果";
    trace_distributed(receivers) = "distributed; receivers: {receivers}", "分发给 {receivers} 位接收者";
    trace_sent(connections) = "sent; connections: {connections}", "发往 {connections} 个连接";
    trace_received(connections) = "acknowledged by connections: {connections}; time of the slowest",
        "{connections} 个已确认，以最慢者计";
    trace_other = "a step recorded by a newer version", "更新版本记录的步骤";
}

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::view("/web/messages", get(list::show)),
        Route::form("/web/messages/delete", post(forms::delete), FormRetry::Never),
        Route::form("/web/messages/recall", post(forms::recall), FormRetry::Never),
        Route::view("/web/messages/{id}", get(show)),
    ]
}

/// Query of the URL: where to search, and what else the page shows.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct MessageQuery {
    channel: String,
    #[serde(rename = "type")]
    kind: String,
    /// Sender.
    from: String,
    /// The message's `client_msg_no`.
    #[serde(rename = "number")]
    client_msg_no: String,
    /// Only messages sent up to this minute match. Format: `2026-12-21T17:28`.
    until: String,
    /// Difference between UTC and the clock of `until`: UTC minus local time. Unit: minutes.
    #[serde(rename = "zone")]
    utc_offset_minutes: i64,
    /// Position of the search: the message with this id and sequence in this channel was the last one checked.
    after: String,
    after_type: u8,
    after_id: i64,
    after_seq: u32,
    /// The list of receivers starts after this one.
    #[serde(rename = "people")]
    receivers_after: String,
    /// Name of a receiver to find in the list.
    member: String,
    /// Name of the open dialog.
    #[serde(rename = "ask")]
    dialog: String,
}

impl MessageQuery {
    /// Returns the channel if the query includes its type. Links include the type, but search forms do not: see
    /// [`channel_names`].
    fn channel(&self) -> Option<pb::ChannelRef> {
        let kind = self.kind.trim().parse::<u8>().ok().filter(|kind| *kind != 0)?;
        let id = self.channel.trim();
        // The two names of a pair may have any order.
        let id = match split_person_id(id) {
            Some((uid, other)) if kind == ChannelType::PERSON.0 => person_channel_id(uid, other),
            _ => id.to_owned(),
        };
        if id.is_empty() { None } else { Some(pb::ChannelRef { id, r#type: kind.into() }) }
    }

    fn cursor(&self) -> Option<pb::SearchCursor> {
        let channel = if self.after.is_empty() {
            None
        } else {
            Some(pb::ChannelRef { id: self.after.clone(), r#type: self.after_type.into() })
        };
        // Without a channel, the position is a time.
        if channel.is_none() && self.after_id == 0 {
            return None;
        }
        Some(pb::SearchCursor { message_id: self.after_id, seq: self.after_seq, channel })
    }
}

#[derive(Template)]
#[template(path = "message.html", blocks = ["message"])]
struct MessagePage<'a> {
    ctx: &'a PageContext,
    params: &'a MessageQuery,
    title: String,
    lead: String,
    class: &'static str,
    message: Option<&'a MessageInfo>,
    sender: &'a str,
    delivery: Delivery,
    candidates: &'a [MessageInfo],
    trace_rows: Vec<TraceRow>,
    missing_nodes: &'a [u16],
    /// Sender and channel of a refused message: label, name, URL.
    refusal_links: Vec<(&'static str, String, String)>,
    refused: Option<&'a RefusedMessage>,
    advice: Option<Advice>,
    /// The search needs a channel or sender, so ask for it.
    show_search_form: bool,
    /// URL that continues the search. Empty: it is complete.
    continue_href: String,
}

async fn show(
    State(pages): State<Pages>,
    ctx: PageContext,
    Path(search_text): Path<String>,
    Query(params): Query<MessageQuery>,
) -> Response {
    let t = ctx.t;
    let search_text = search_text.trim();
    let requested_id = RequestedId::parse_number(search_text).filter(|id| id.literal > 0);
    let id = requested_id.map(|id| id.literal);
    let admin = &*pages.admin;
    let traces = async { if let Some(id) = id { Recorded::for_message(admin, id).await } else { Recorded::default() } };
    let (found, mut traces) =
        tokio::join!(timeout(MANAGER_PAGE_DEADLINE, find_message(&pages, search_text, requested_id, &params)), traces);
    let found = found.unwrap_or(SearchResult::Unavailable);
    if let SearchResult::Message(message) = &found {
        if !params.member.trim().is_empty() {
            return redirect(&message.url_with("people", &names::cursor_before(params.member.trim())));
        }
        if params.channel().is_none() || requested_id.is_some() && Some(message.id) != id {
            // Redirect to a URL that names the channel, so that later requests for this URL find the message without a
            // search.
            return redirect(&message.url());
        }
        if Some(message.id) != id {
            traces = Recorded::for_message(admin, message.id).await;
        }
    }
    let Recorded { entries, refused, is_tracing, is_partial, missing_nodes } = traces;
    let message = if let SearchResult::Message(message) = &found { Some(message) } else { None };
    let delivery = if let Some(message) = message {
        load_delivery(&pages, t, message, &params.receivers_after).await
    } else {
        Delivery::default()
    };
    let refused = refused.last();
    if refused.is_none()
        && entries.is_empty()
        && !matches!(found, SearchResult::Message(_) | SearchResult::Ambiguous(_))
    {
        // The search text may be the `client_msg_no` of a refused message.
        let all_refused = Recorded::refusals(admin).await.refused;
        if let Some(other) = all_refused.iter().rfind(|candidate| candidate.client_msg_no == search_text) {
            return redirect(&path(&["messages", &other.message_id.to_string()]));
        }
    }
    let context = refused.map_or_else(RefusalContext::default, |refusal| RefusalContext {
        sender: &refusal.from_uid,
        channel: &refusal.channel_id,
        refused_by: &refusal.by,
    });
    let refusal_links = refused.map_or_else(Vec::new, |refusal| sender_and_channel_links(t, refusal));
    let advice = refused.and_then(|refusal| advice::advice_for(t, refusal));
    // If steps are missing, the trace cannot tell whether the message was stored or delivered.
    let outcome = trace_outcome(&entries);
    let outcome = if is_partial { outcome.only_refusal() } else { outcome };
    let outcome = TraceOutcome { refused: outcome.refused.or(refused.map(refusal_reason)), ..outcome };
    let (title, lead, class) = heading(t, search_text, &found, outcome, is_tracing, context);
    let lead = if is_partial && lead == t.message_trace_expired() { String::new() } else { lead };
    let sender = match message.map_or(context.sender, |message| &message.from_uid) {
        "" if message.is_some() => t.message_backend().to_owned(),
        "" => t.unknown_sender().to_owned(),
        uid => names::inline_name(uid),
    };
    let candidates = if let SearchResult::Ambiguous(candidates) = &found { &candidates[..] } else { &[] };
    let show_search_form = message.is_none()
        && candidates.is_empty()
        && !outcome.is_traced
        && outcome.refused.is_none()
        && found != SearchResult::Unavailable;
    let continue_href = if let SearchResult::Unfinished(cursor) = &found {
        continue_url(search_text, &params, cursor)
    } else {
        String::new()
    };
    let continue_href = if show_search_form { continue_href } else { String::new() };
    let trace_rows = trace_rows(t, &entries, &sender);
    let page = MessagePage {
        ctx: &ctx,
        params: &params,
        title,
        lead,
        class,
        message,
        sender: &sender,
        delivery,
        candidates,
        trace_rows,
        missing_nodes: &missing_nodes,
        refusal_links,
        refused,
        advice,
        show_search_form,
        continue_href,
    };
    let response = ctx.render(&page, &[("message", &|| page.as_message().render())]);
    if show_search_form && found == SearchResult::NotFound { ctx.with_not_found(response) } else { response }
}

/// Returns the reason of a refusal.
fn refusal_reason(refusal: &RefusedMessage) -> Reason {
    Reason(u8::try_from(refusal.reason).unwrap_or(u8::MAX))
}

/// Returns sender and channel of a refused message.
fn sender_and_channel_links(t: Lang, refusal: &RefusedMessage) -> Vec<(&'static str, String, String)> {
    let uid = &refusal.from_uid;
    let channel = &refusal.channel_id;
    let kind = refusal.channel_type.to_string();
    vec![
        (t.message_channel(), names::display_name(channel), path(&["channels", &kind, channel])),
        (t.message_sender(), names::display_name(uid), path(&["users", uid])),
    ]
}

/// Returns the URL that continues the search after a position.
fn continue_url(search_text: &str, params: &MessageQuery, cursor: &pb::SearchCursor) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    if !params.from.is_empty() {
        query.append_pair("from", &params.from);
    }
    format!("{}?{}", path(&["messages", search_text]), append_cursor(&mut query, cursor).finish())
}

/// Adds a position to a URL, in the format of [`MessageQuery`].
fn append_cursor<'a, 'b>(
    query: &'a mut form_urlencoded::Serializer<'b, String>,
    cursor: &pb::SearchCursor,
) -> &'a mut form_urlencoded::Serializer<'b, String> {
    let channel = cursor.channel.clone().unwrap_or_default();
    query.append_pair("after", &channel.id).append_pair("after_type", &channel.r#type.to_string());
    if cursor.message_id != 0 {
        query.append_pair("after_id", &cursor.message_id.to_string()).append_pair("after_seq", &cursor.seq.to_string());
    }
    query
}

/// Returns the approximate percentage of channels that come before this position. The search goes through the channels
/// bucket by bucket.
fn percent_searched(cursor: &pb::SearchCursor) -> u32 {
    let id = cursor.channel.as_ref().map_or("", |channel| &channel.id);
    u32::from(Bucket::for_key(strip_cmd_suffix(id)).index()) * 100 / u32::from(BUCKETS)
}

/// Returns the heading, its explanation, and the class of the explanation.
fn heading(
    t: Lang,
    search_text: &str,
    found: &SearchResult,
    outcome: TraceOutcome,
    is_tracing: bool,
    context: RefusalContext<'_>,
) -> (String, String, &'static str) {
    if let Some(reason) = outcome.refused {
        return (
            t.message_refused(describe_refusal(t, reason, context)),
            t.message_refused_lead(reason.0, reason.name()),
            "",
        );
    }
    if outcome.stored_us.is_some() && !outcome.has_start {
        return (t.message_trace_partial().into(), String::new(), "");
    }
    if let Some(stored) = outcome.stored_us.map(|us| format_latency(t, us)) {
        let title = match (outcome.received_us, outcome.sent_conns) {
            (Some(received_us), Some(sent_conns)) if sent_conns > 0 && outcome.received_conns >= sent_conns => {
                t.message_delivered(stored, format_latency(t, received_us))
            }
            (Some(received_us), Some(sent_conns)) if sent_conns > 0 => t.message_partly_delivered(
                stored,
                t.message_connections(outcome.received_conns, sent_conns),
                format_latency(t, received_us),
            ),
            _ => t.message_stored_after(stored),
        };
        let lead = if outcome.sent_conns == Some(0) { t.message_no_receivers() } else { "" };
        return (title, lead.into(), "");
    }
    match found {
        SearchResult::Message(message) => {
            let lead = if is_tracing { t.message_trace_expired() } else { t.message_tracing_off() };
            (t.message_stored(message.seq, names::inline_name(&message.channel.id)), lead.into(), "")
        }
        _ if outcome.responded_us.is_some() && !outcome.distributed => {
            (t.message_duplicate().into(), t.message_duplicate_lead().into(), "")
        }
        _ if outcome.is_traced => (
            outcome
                .responded_us
                .map_or_else(|| t.message_in_flight().into(), |us| t.message_not_stored(format_latency(t, us))),
            String::new(),
            "",
        ),
        SearchResult::NotFound => {
            (t.message_missing(names::inline_name(search_text)), t.message_missing_lead().into(), "")
        }
        SearchResult::NeedsChannel => (t.message_needs_channel().into(), t.message_needs_channel_lead().into(), ""),
        SearchResult::Unfinished(cursor) if cursor.message_id == 0 => {
            (t.message_unfinished().into(), t.message_unfinished_lead(percent_searched(cursor)), "")
        }
        SearchResult::Unfinished(cursor) => {
            (t.message_unfinished().into(), t.message_unfinished_since(format_minute(time_ms(cursor.message_id))), "")
        }
        SearchResult::Ambiguous(candidates)
            if candidates.iter().any(|candidate| candidate.client_msg_no == search_text) =>
        {
            (t.message_ambiguous().into(), t.message_ambiguous_senders().into(), "")
        }
        SearchResult::Ambiguous(_) => (t.message_ambiguous().into(), t.message_ambiguous_lead().into(), ""),
        SearchResult::Unavailable => (t.message_unavailable().into(), t.message_unavailable_lead().into(), "warn"),
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::lifecycle::v1::Step;

    use super::*;
    use lookup::tests::message;
    use trace::TraceEntry;
    use trace::tests::{entry, full_trace};

    const EN: Lang = Lang::English;

    #[test]
    fn heading_summarizes_the_trace_outcome() {
        let title = |found: &SearchResult, entries: &[TraceEntry]| {
            heading(EN, "7", found, trace_outcome(entries), true, RefusalContext::default()).0
        };
        let found = SearchResult::Message(message());
        assert_eq!(title(&found, &full_trace()), "Stored after 3.1 ms, delivered to 2 of 3 connections after 10.0 ms");
        assert_eq!(title(&found, &full_trace()[2..]), "Stored after 3.1 ms");
        let fully_delivered: Vec<_> = full_trace()
            .into_iter()
            .map(|entry| if entry.step == Step::Sent { TraceEntry { value: 2, ..entry } } else { entry })
            .collect();
        assert_eq!(title(&found, &fully_delivered), "Stored after 3.1 ms, delivered after 10.0 ms");
        assert_eq!(
            title(&found, &[entry("cluster@0", Step::Stored, 9, 0)]),
            "The message is stored. The start of its trace has expired"
        );
        assert_eq!(title(&found, &[]), "Message 64 of a/b?c&d <i> is stored");
        let refused = [entry("worker.user@0", Step::Checked, 9, 25)];
        assert_eq!(title(&SearchResult::NotFound, &refused), "Refused: its sender is muted");
        let unstored = [
            entry("gateway@0", Step::Accepted, 0, 0),
            entry("worker.channel@0", Step::Distributed, 1_500, 1),
            entry("gateway@0", Step::Answered, 2_000, 1),
        ];
        assert_eq!(title(&SearchResult::NotFound, &[unstored[0], unstored[2]]), "Duplicate of an earlier message");
        assert_eq!(title(&SearchResult::NotFound, &unstored), "Forwarded after 2.0 ms, not stored");
        assert_eq!(title(&SearchResult::NotFound, &unstored[..1]), "The message is in flight");
        assert_eq!(title(&SearchResult::NotFound, &[]), "There is no message 7");
        assert!(
            heading(EN, "7", &found, TraceOutcome::default(), false, RefusalContext::default())
                .1
                .contains("trace.messages")
        );
    }

    #[test]
    fn search_cursor_round_trips_through_the_url() {
        let cursor =
            pb::SearchCursor { message_id: 9, seq: 4, channel: Some(pb::ChannelRef { id: "a&b".into(), r#type: 2 }) };
        let params = MessageQuery { from: "ann".into(), ..MessageQuery::default() };
        let url = continue_url("n/1", &params, &cursor);
        assert_eq!(url, "/web/messages/n%2F1?from=ann&after=a%26b&after_type=2&after_id=9&after_seq=4");
        let params = Query::<MessageQuery>::try_from_uri(&url.parse().unwrap()).unwrap().0;
        assert_eq!((params.cursor(), params.from.as_str()), (Some(cursor), "ann"));
        let time_cursor = pb::SearchCursor { message_id: 9, ..pb::SearchCursor::default() };
        let params = Query::<MessageQuery>::try_from_uri(
            &continue_url("n", &MessageQuery::default(), &time_cursor).parse().unwrap(),
        )
        .unwrap()
        .0;
        assert_eq!((params.cursor(), MessageQuery::default().cursor()), (Some(time_cursor), None));
        let title = heading(
            EN,
            "n",
            &SearchResult::Unfinished(pb::SearchCursor { message_id: 1 << 60, ..pb::SearchCursor::default() }),
            TraceOutcome::default(),
            true,
            RefusalContext::default(),
        );
        assert!(title.1.contains("since 2019-"), "{}", title.1);
    }

    #[test]
    fn channel_parameter_needs_id_and_type() {
        let channel_of = |channel: &str, kind: &str| {
            MessageQuery { channel: channel.into(), kind: kind.into(), ..MessageQuery::default() }.channel()
        };
        assert_eq!(channel_of(" g1 ", " 2 "), Some(pb::ChannelRef { id: "g1".into(), r#type: 2 }));
        for (channel, kind) in [("", "2"), ("g1", ""), ("g1", "0"), ("g1", "x"), ("g1", "999")] {
            assert_eq!(channel_of(channel, kind), None, "{channel} {kind}");
        }
    }
}
