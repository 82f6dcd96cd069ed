//! Pages about messages. One page shows a single message: its path through the node, its receivers, and why it was refused. Another lists the
//! messages of a sender.
//!
//! - [`look`] finds one message, and [`list`] finds several.
//! - [`mod@named`] finds the channels that a typed name can mean, and [`talks`] searches several channels.
//! - [`way`] and [`people()`] show what happened to a message.
//! - [`advice`] suggests what to do about a refused message.

mod advice;
pub(super) mod edit_mark;
mod list;
mod look;
mod named;
mod orders;
mod people;
mod talks;
mod way;

use askama::Template;
use axum::Router;
use axum::extract::{Path, Query, State};
use axum::response::Response;
use axum::routing::{get, post};
use serde::Deserialize;
use tokio::time::timeout;
use wk_business::dto::AskedId;
use wk_business::limits::PAGE_DEADLINE;
use wk_business::node::gather::merged;
use wk_business::node::monitor::Noted;
use wk_business::text::minute;
use wk_proto::cluster::v1 as pb;
use wk_proto::lifecycle::v1::RefusedMessage;
use wk_types::channel::{base_id, person_channel_id, person_parts};
use wk_types::message_ids::time_ms;
use wk_types::{BUCKETS, Bucket, ChannelType, Reason};

use super::lang::{Lang, texts};
use super::refusals::{Whose, told};
use super::visit::{Visit, go};
use super::{Pages, names, path};
use advice::Advice;
use look::{SearchResult, Shown, find};
use people::{People, people};
use way::{Outcome, TraceEntry, TraceRow, brief, lines, outcome};

texts! {
    message_stored(seq, channel) = "Message {seq} of {channel} is stored", "{channel} 的消息 {seq} 已存储";
    message_way(stored, devices, received) = "Stored after {stored}, on {devices} after {received}", "{stored} 后存储，{received} 后送达 {devices}";
    message_delivered(stored, received) = "Stored after {stored}, delivered after {received}", "{stored} 后存储，{received} 后送达";
    message_way_stored(stored) = "Stored after {stored}", "{stored} 后存储";
    message_passed(answered) = "Sent on after {answered}, and not stored", "{answered} 后转发，未存储";
    message_repeated = "It had been sent before, and the first one counts", "此前已发送过，以第一条为准";
    message_repeated_lead = "Its sender got the id and the sequence of the first one.", "发送者收到的是第一条的 ID 和序号。";
    message_refused(reason) = "Refused: {reason}", "已拒绝：{reason}";
    message_refused_lead(code, word) = "Its sender was told so with reason {code}, {word}. It is not stored.", "已告知发送者：原因 {code}，{word}。消息未存储。";
    message_begin_lost = "It is stored. How it began is no longer known", "消息已存储，开头的路径已无法得知";
    message_under_way = "It is under way", "正在传输";
    message_connections(received, sent) = "{received} of {sent} connections", "{sent} 个连接中的 {received} 个";
    message_place_only = "How it travelled is no longer known.", "传输路径已无法得知。";
    message_ways_off = "To see how messages travel, set trace.messages to true and restart the node.",
        "要查看消息的传输路径，请将 trace.messages 设为 true 并重启节点。";
    message_nobody = "No receiver was connected. Clients get it when they come back.", "没有在线的接收者。客户端重新连接后会收到。";
    message_missing(name) = "There is no message {name}", "没有消息 {name}";
    message_missing_lead = "It was refused, was not meant to be stored, or has been deleted. Or it lies in another channel.",
        "它可能被拒绝、无需存储或已删除，也可能在其他频道中。";
    message_which = "In which channel is it?", "它在哪个频道？";
    message_which_lead = "There are too many channels to look into each: name its channel, or its sender.",
        "频道过多，无法逐一查找：请提供频道或发送者。";
    message_later = "It is not found yet", "尚未找到";
    message_later_lead(percent) = "{percent}% of the channels have been looked through. With its channel it is found at once.",
        "已查找 {percent}% 的频道。提供频道可立即找到。";
    message_later_since(time) = "Messages since {time} UTC have been looked through. With its sender or its channel it is found at once.",
        "已查找 {time} UTC 以来的消息。提供发送者或频道可立即找到。";
    message_further = "Look further", "继续查找";
    message_several = "Several messages may be meant", "可能是以下多条消息";
    message_several_lead = "This id has been rounded, for example by JavaScript. The field message_idstr has the exact id as text.",
        "此 ID 已被舍入（JavaScript 会如此处理）。message_idstr 中的文本是准确的。";
    message_silent = "Messages cannot be read for a moment", "暂时无法读取消息";
    message_silent_lead = "The cluster daemon does not answer. Nothing is lost; try again.", "集群进程没有应答。数据没有丢失，请重试。";
    message_find = "Find", "查找";
    message_channel = "Channel", "频道";
    message_sender = "Sender", "发送者";
    message_time = "Stored", "存储时间";
    message_seq = "Sequence", "序号";
    message_id = "Message id", "消息 ID";
    message_number = "Sender's number", "发送者编号";
    message_size = "Size", "大小";
    message_title = "Message", "消息";
    message_its_way = "Its way", "路径";
    message_what_helps = "What helps", "解决办法";
    message_several_senders = "Several senders gave this number, or one gave it twice.", "多个发送者使用了此编号，或同一发送者使用了多次。";
    message_backend = "a backend", "业务后端";
    way_devices = "devices", "设备";
    way_ms(ms) = "{ms} ms", "{ms} 毫秒";
    way_refused(reason) = "refused: {reason}", "拒绝：{reason}";
    way_accepted(sender) = "accepted from {sender}", "接收自 {sender}";
    way_accepted_backend(sender) = "accepted from a backend, for {sender}", "接收自业务后端，代 {sender} 发送";
    way_answered_backend = "answer to the backend", "向业务后端返回结果";
    way_checked(sender) = "{sender} may send", "{sender} 可以发送";
    way_taken = "has it", "已收到";
    way_stored = "on disk", "已落盘";
    way_decided = "answers: accepted", "回复：已接受";
    way_answered(sender) = "answer to {sender}", "向 {sender} 返回结果";
    way_distributed(receivers) = "sent on; receivers: {receivers}", "分发给 {receivers} 位接收者";
    way_sent(connections) = "sent; connections: {connections}", "发往 {connections} 个连接";
    way_received(connections) = "confirmed by connections: {connections}; time of the slowest", "{connections} 个已确认，以最慢者计";
    way_other = "a step recorded by a newer version", "更新版本记录的步骤";
}

pub(super) fn routes() -> Router<Pages> {
    Router::new()
        .route("/web/messages", get(list::show))
        .route("/web/messages/delete", post(orders::delete))
        .route("/web/messages/recall", post(orders::recall))
        .route("/web/messages/{id}", get(show))
}

/// Query of the address: where to search, and what else the page shows.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Asked {
    channel: String,
    #[serde(rename = "type")]
    kind: String,
    /// Sender.
    from: String,
    /// The message's `client_msg_no`.
    number: String,
    /// Only messages sent up to this minute match. Format: `2026-12-21T17:28`.
    until: String,
    /// Difference between UTC and the clock of `until`: UTC minus local time. Unit: minutes.
    zone: i64,
    /// Position of the search: the message with this id and sequence in this channel was the last one checked.
    after: String,
    after_type: u8,
    after_id: i64,
    after_seq: u32,
    /// The list of receivers starts after this one.
    people: String,
    /// Name of a receiver to find in the list.
    member: String,
    /// Name of the open dialog.
    ask: String,
}

impl Asked {
    /// Returns the channel if the query includes its type. Links include the type, but search forms do not: see [`mod@named`].
    fn channel(&self) -> Option<pb::ChannelRef> {
        let (kind, id) = (self.kind.trim().parse::<u8>().ok().filter(|kind| *kind != 0)?, self.channel.trim());
        // The two names of a pair may have any order.
        let pair = person_parts(id).filter(|_| kind == ChannelType::PERSON.0);
        let id = pair.map_or_else(|| id.to_owned(), |(one, other)| person_channel_id(one, other));
        (!id.is_empty()).then_some(pb::ChannelRef { id, r#type: kind.into() })
    }

    fn after(&self) -> Option<pb::Place> {
        let channel = (!self.after.is_empty()).then(|| pb::ChannelRef { id: self.after.clone(), r#type: self.after_type.into() });
        // Without a channel, the position is a time.
        (channel.is_some() || self.after_id != 0).then_some(pb::Place { message_id: self.after_id, seq: self.after_seq, channel })
    }
}

#[derive(Template)]
#[template(path = "messages.html", blocks = ["message"])]
struct MessagePage<'a> {
    v: &'a Visit,
    asked: &'a Asked,
    title: String,
    lead: String,
    class: &'static str,
    message: Option<&'a Shown>,
    sender: &'a str,
    people: People,
    several: &'a [Shown],
    lines: Vec<TraceRow>,
    /// Sender and channel of a refused message: label, name, address.
    parties: Vec<(&'static str, String, String)>,
    refused: Option<&'a RefusedMessage>,
    advice: Option<Advice>,
    /// The search needs a channel or sender, so ask for it.
    ask: bool,
    /// Address that continues the search. Empty: it is complete.
    further: String,
}

async fn show(State(pages): State<Pages>, visit: Visit, Path(name): Path<String>, Query(asked): Query<Asked>) -> Response {
    let (t, name) = (visit.t, name.trim());
    let wanted = AskedId::of_number(name).filter(|id| id.written > 0);
    let id = wanted.map(|id| id.written);
    let monitor = &pages.monitor;
    let noted = async { if let Some(id) = id { monitor.noted(id).await } else { Vec::new() } };
    let (found, mut noted) = tokio::join!(timeout(PAGE_DEADLINE, find(&pages, name, wanted, &asked)), noted);
    let found = found.unwrap_or(SearchResult::Silent);
    if let SearchResult::Message(message) = &found {
        if !asked.member.trim().is_empty() {
            return go(&message.page_with("people", &names::before(asked.member.trim())));
        }
        if asked.channel().is_none() || wanted.is_some() && Some(message.id) != id {
            // Redirect to an address that names the channel, so that later requests for this address find the message without a search.
            return go(&message.page());
        }
        if Some(message.id) != id {
            noted = monitor.noted(message.id).await;
        }
    }
    let (entries, on) = (trace(&noted), noted.iter().any(|noted| noted.reply.on));
    let message = if let SearchResult::Message(message) = &found { Some(message) } else { None };
    let people = if let Some(message) = message { people(&pages, t, message, &asked.people).await } else { People::default() };
    let refused = merged(noted.iter().flat_map(|noted| noted.reply.refused.clone())).pop();
    let refused = refused.as_ref();
    if refused.is_none() && entries.is_empty() && !matches!(found, SearchResult::Message(_) | SearchResult::Several(_)) {
        // The search text may be the `client_msg_no` of a refused message.
        let all = monitor.refused().await;
        if let Some(other) = all.iter().rfind(|one| one.client_msg_no == name) {
            return go(&path(&["messages", &other.message_id.to_string()]));
        }
    }
    let whose = refused.map_or_else(Whose::default, |of| Whose { sender: &of.from_uid, channel: &of.channel_id, by: &of.by });
    let parties = refused.map_or_else(Vec::new, |of| parties(t, of));
    let advice = refused.and_then(|of| advice::advice(t, of));
    let outcome = outcome(&entries);
    let outcome = Outcome { refused: outcome.refused.or(refused.map(reason)), ..outcome };
    let (title, lead, class) = heading(t, name, &found, outcome, on, whose);
    let sender = match message.map_or(whose.sender, |message| &message.from_uid) {
        "" if message.is_some() => t.message_backend().to_owned(),
        "" => t.refused_sender().to_owned(),
        uid => names::name(uid),
    };
    let several = if let SearchResult::Several(several) = &found { &several[..] } else { &[] };
    let ask = message.is_none() && several.is_empty() && entries.is_empty() && refused.is_none() && found != SearchResult::Silent;
    let further = if let SearchResult::Later(after) = &found { further(name, &asked, after) } else { String::new() };
    let further = if ask { further } else { String::new() };
    let lines = lines(t, &entries, &sender);
    let page = MessagePage {
        v: &visit,
        asked: &asked,
        title,
        lead,
        class,
        message,
        sender: &sender,
        people,
        several,
        lines,
        parties,
        refused,
        advice,
        ask,
        further,
    };
    let response = visit.show(&page, &[("message", &|| page.as_message().render())]);
    if ask && found == SearchResult::Missing { visit.missing(response) } else { response }
}

/// Returns the reason of a refusal.
fn reason(of: &RefusedMessage) -> Reason {
    Reason(u8::try_from(of.reason).unwrap_or(u8::MAX))
}

/// Returns sender and channel of a refused message.
fn parties(t: Lang, of: &RefusedMessage) -> Vec<(&'static str, String, String)> {
    let uid = &of.from_uid;
    let channel = &of.channel_id;
    let kind = of.channel_type.to_string();
    vec![
        (t.message_channel(), names::shown(channel), path(&["channels", &kind, channel])),
        (t.message_sender(), names::shown(uid), path(&["users", uid])),
    ]
}

/// Returns the address that continues the search after a position.
fn further(name: &str, asked: &Asked, after: &pb::Place) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    if !asked.from.is_empty() {
        query.append_pair("from", &asked.from);
    }
    format!("{}?{}", path(&["messages", name]), with_place(&mut query, after).finish())
}

/// Adds a position to an address, in the format of [`Asked`].
fn with_place<'a, 'b>(
    query: &'a mut form_urlencoded::Serializer<'b, String>,
    place: &pb::Place,
) -> &'a mut form_urlencoded::Serializer<'b, String> {
    let channel = place.channel.clone().unwrap_or_default();
    query.append_pair("after", &channel.id).append_pair("after_type", &channel.r#type.to_string());
    if place.message_id != 0 {
        query.append_pair("after_id", &place.message_id.to_string()).append_pair("after_seq", &place.seq.to_string());
    }
    query
}

/// Returns the approximate percentage of channels that come before this position. The search goes through the channels bucket by bucket.
fn percent(place: &pb::Place) -> u32 {
    let id = place.channel.as_ref().map_or("", |channel| &channel.id);
    u32::from(Bucket::of(base_id(id)).index()) * 100 / u32::from(BUCKETS)
}

fn trace(noted: &[Noted]) -> Vec<TraceEntry> {
    let of = |noted: &Noted| {
        let process = noted.process;
        noted
            .reply
            .entries
            .iter()
            .map(move |entry| TraceEntry { process, step: entry.step(), at_us: entry.at_us, number: entry.number })
            .collect::<Vec<_>>()
    };
    noted.iter().flat_map(of).collect()
}

/// Returns the heading, its explanation, and the class of the explanation.
fn heading(t: Lang, name: &str, found: &SearchResult, outcome: Outcome, on: bool, whose: Whose<'_>) -> (String, String, &'static str) {
    if let Some(reason) = outcome.refused {
        return (t.message_refused(told(t, reason, whose)), t.message_refused_lead(reason.0, reason.name()), "");
    }
    if outcome.stored_us.is_some() && !outcome.begins {
        return (t.message_begin_lost().into(), String::new(), "");
    }
    if let Some(stored) = outcome.stored_us.map(|us| brief(t, us)) {
        let title = match (outcome.received_us, outcome.sent) {
            (Some(received), Some(sent)) if sent > 0 && outcome.received >= sent => t.message_delivered(stored, brief(t, received)),
            (Some(received), Some(sent)) if sent > 0 => {
                t.message_way(stored, t.message_connections(outcome.received, sent), brief(t, received))
            }
            _ => t.message_way_stored(stored),
        };
        let lead = if outcome.sent == Some(0) { t.message_nobody() } else { "" };
        return (title, lead.into(), "");
    }
    match found {
        SearchResult::Message(message) => {
            let why = if on { t.message_place_only() } else { t.message_ways_off() };
            (t.message_stored(message.seq, names::name(&message.channel.id)), why.into(), "")
        }
        _ if outcome.answered_us.is_some() && !outcome.distributed => (t.message_repeated().into(), t.message_repeated_lead().into(), ""),
        _ if outcome.known => {
            (outcome.answered_us.map_or_else(|| t.message_under_way().into(), |us| t.message_passed(brief(t, us))), String::new(), "")
        }
        SearchResult::Missing => (t.message_missing(names::name(name)), t.message_missing_lead().into(), ""),
        SearchResult::Which => (t.message_which().into(), t.message_which_lead().into(), ""),
        SearchResult::Later(place) if place.message_id == 0 => (t.message_later().into(), t.message_later_lead(percent(place)), ""),
        SearchResult::Later(place) => (t.message_later().into(), t.message_later_since(minute(time_ms(place.message_id))), ""),
        SearchResult::Several(several) if several.iter().any(|one| one.client_msg_no == name) => {
            (t.message_several().into(), t.message_several_senders().into(), "")
        }
        SearchResult::Several(_) => (t.message_several().into(), t.message_several_lead().into(), ""),
        SearchResult::Silent => (t.message_silent().into(), t.message_silent_lead().into(), "warn"),
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::lifecycle::v1::Step;

    use super::*;
    use look::tests::message;
    use way::tests::{entry, whole};

    const EN: Lang = Lang::English;

    #[test]
    fn the_heading_tells_the_end_of_the_way() {
        let title = |found: &SearchResult, entries: &[TraceEntry]| heading(EN, "7", found, outcome(entries), true, Whose::default()).0;
        let found = SearchResult::Message(message());
        assert_eq!(title(&found, &whole()), "Stored after 3.1 ms, on 2 of 3 connections after 10.0 ms");
        assert_eq!(title(&found, &whole()[2..]), "Stored after 3.1 ms");
        let all: Vec<_> =
            whole().into_iter().map(|entry| if entry.step == Step::Sent { TraceEntry { number: 2, ..entry } } else { entry }).collect();
        assert_eq!(title(&found, &all), "Stored after 3.1 ms, delivered after 10.0 ms");
        assert_eq!(title(&found, &[entry("cluster@0", Step::Stored, 9, 0)]), "It is stored. How it began is no longer known");
        assert_eq!(title(&found, &[]), "Message 64 of a/b?c&d <i> is stored");
        let refused = [entry("worker.user@0", Step::Checked, 9, 25)];
        assert_eq!(title(&SearchResult::Missing, &refused), "Refused: its sender is muted");
        let passed = [
            entry("gateway@0", Step::Accepted, 0, 0),
            entry("worker.channel@0", Step::Distributed, 1_500, 1),
            entry("gateway@0", Step::Answered, 2_000, 1),
        ];
        assert_eq!(title(&SearchResult::Missing, &[passed[0], passed[2]]), "It had been sent before, and the first one counts");
        assert_eq!(title(&SearchResult::Missing, &passed), "Sent on after 2.0 ms, and not stored");
        assert_eq!(title(&SearchResult::Missing, &passed[..1]), "It is under way");
        assert_eq!(title(&SearchResult::Missing, &[]), "There is no message 7");
        assert!(heading(EN, "7", &found, Outcome::default(), false, Whose::default()).1.contains("trace.messages"));
    }

    #[test]
    fn a_search_goes_on_where_it_was() {
        let place = pb::Place { message_id: 9, seq: 4, channel: Some(pb::ChannelRef { id: "a&b".into(), r#type: 2 }) };
        let asked = Asked { from: "ann".into(), ..Asked::default() };
        let address = further("n/1", &asked, &place);
        assert_eq!(address, "/web/messages/n%2F1?from=ann&after=a%26b&after_type=2&after_id=9&after_seq=4");
        let asked = Query::<Asked>::try_from_uri(&address.parse().unwrap()).unwrap().0;
        assert_eq!((asked.after(), asked.from.as_str()), (Some(place), "ann"));
        let time = pb::Place { message_id: 9, ..pb::Place::default() };
        let asked = Query::<Asked>::try_from_uri(&further("n", &Asked::default(), &time).parse().unwrap()).unwrap().0;
        assert_eq!((asked.after(), Asked::default().after()), (Some(time), None));
        let title = heading(
            EN,
            "n",
            &SearchResult::Later(pb::Place { message_id: 1 << 60, ..pb::Place::default() }),
            Outcome::default(),
            true,
            Whose::default(),
        );
        assert!(title.1.contains("since 2019-"), "{}", title.1);
    }

    #[test]
    fn a_channel_needs_id_and_type() {
        let asked = |channel: &str, kind: &str| Asked { channel: channel.into(), kind: kind.into(), ..Asked::default() }.channel();
        assert_eq!(asked(" g1 ", " 2 "), Some(pb::ChannelRef { id: "g1".into(), r#type: 2 }));
        for (channel, kind) in [("", "2"), ("g1", ""), ("g1", "0"), ("g1", "x"), ("g1", "999")] {
            assert_eq!(asked(channel, kind), None, "{channel} {kind}");
        }
    }
}
