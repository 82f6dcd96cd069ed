//! `/web/messages`: searches messages by sender, `client_msg_no`, channel and time. The results include refused messages.

use std::cmp::Reverse;

use askama::Template;
use axum::extract::{Query, State};
use axum::response::Response;
use tokio::time::Instant;
use wk_business::node::NodeError;
use wk_business::text::ms_of;
use wk_proto::cluster::v1 as pb;
use wk_proto::lifecycle::v1::RefusedMessage;
use wk_types::channel::internal_id;
use wk_types::message_ids::{first_id, time_ms};
use wk_types::{ChannelType, NodeId};

use super::look::{SearchResult, Shown, failed, search};
use super::named::{meant, named};
use super::{Asked, reason, talks, with_place};
use crate::limits::FIND_ID_WITHIN;
use crate::pages::lang::{Lang, texts};
use crate::pages::refusals::{Whose, told};
use crate::pages::visit::Visit;
use crate::pages::{Pages, names, path};

/// Number of messages on a page.
const LINES: u32 = 20;
/// Unit: ms.
const MINUTE_MS: i64 = 60_000;

texts! {
    messages_title = "Find a message", "查找消息";
    messages_lead = "Search by sender, by the number that the app gave the message, by channel, or by time. If trace.messages is true, recently refused messages are found too.",
        "按发送者、应用给出的消息编号、频道以及发送时间上限查找。trace.messages 为 true 时，被拒绝的消息会保留一段时间。";
    messages_found = "These messages fit", "符合条件的消息";
    messages_of(name) = "Messages of {name}", "{name} 的消息";
    messages_none = "No message fits", "没有符合条件的消息";
    messages_odd_time(text) = "“{text}” is no date with a time", "“{text}” 不是有效的日期和时间";
    messages_not_yet = "Nothing fits so far", "目前没有找到";
    messages_refused = "Refused lately", "最近被拒绝";
    messages_until = "Written up to", "发送时间不晚于";
    messages_to(name) = "to {name}", "发往 {name}";
    messages_stored(seq) = "message {seq} of the channel", "频道内第 {seq} 条消息";
    messages_was_refused(why) = "refused: {why}", "已拒绝：{why}";
    messages_older = "Older messages", "更早的消息";
}

/// Search conditions.
struct Filter<'a> {
    from: &'a str,
    number: &'a str,
    /// Name of the channel, as people write it.
    channel: &'a str,
    /// Type of the channel, if it is known.
    kind: Option<u32>,
    /// End of the time range, exclusive. Unit: ms since 1970.
    before_ms: i64,
}

impl Filter<'_> {
    fn is_empty(&self) -> bool {
        self.from.is_empty() && self.number.is_empty() && self.channel.is_empty() && self.before_ms == i64::MAX
    }

    fn fits(&self, message: &RefusedMessage) -> bool {
        let is_there = || {
            let kind = ChannelType(u8::try_from(message.channel_type).unwrap_or(0));
            let id = internal_id(kind, &message.channel_id, &message.from_uid);
            let is_meant = |one: &pb::ChannelRef| one.r#type == message.channel_type && one.id == *id;
            self.kind.is_none_or(|kind| kind == message.channel_type) && meant(self.channel, &message.from_uid).iter().any(is_meant)
        };
        (self.from.is_empty() || self.from == message.from_uid)
            && (self.number.is_empty() || self.number == message.client_msg_no)
            && (self.channel.is_empty() || is_there())
    }
}

/// A row of the list.
#[derive(Debug, PartialEq)]
struct MessageRow {
    at_ms: i64,
    href: String,
    from: String,
    to: String,
    what: String,
    is_refused: bool,
}

impl MessageRow {
    fn stored(t: Lang, message: &Shown) -> Self {
        Self {
            at_ms: message.stored_ms,
            href: message.page(),
            from: message.from_uid.clone(),
            to: names::name(&message.channel.id),
            what: t.messages_stored(message.seq),
            is_refused: false,
        }
    }

    fn refused(t: Lang, message: &RefusedMessage) -> Self {
        let whose = Whose { sender: &message.from_uid, channel: &message.channel_id, by: &message.by };
        Self {
            at_ms: time_ms(message.message_id),
            href: path(&["messages", &message.message_id.to_string()]),
            from: message.from_uid.clone(),
            to: names::name(&message.channel_id),
            what: t.messages_was_refused(told(t, reason(message), whose)),
            is_refused: true,
        }
    }
}

#[derive(Template)]
#[template(path = "messages-list.html")]
struct MessageListPage<'a> {
    v: &'a Visit,
    t: Lang,
    asked: &'a Asked,
    heading: String,
    /// There are no search conditions, so the page shows the last refused messages.
    lately: bool,
    lines: Vec<MessageRow>,
    /// Address of the next page with older messages. Empty: there is none.
    older: String,
}

pub(super) async fn show(State(pages): State<Pages>, Query(asked): Query<Asked>, v: Visit) -> Response {
    let t = v.t;
    let nothing = |heading: String| {
        v.show(&MessageListPage { v: &v, t, asked: &asked, heading, lately: false, lines: Vec::new(), older: String::new() }, &[])
    };
    let end_ms = ms_of(asked.until.trim());
    if end_ms.is_none() && !asked.until.trim().is_empty() {
        return nothing(t.messages_odd_time(names::name(asked.until.trim())));
    }
    let before_ms = end_ms.map_or(i64::MAX, |ms| ms.saturating_add(asked.zone.saturating_add(1).saturating_mul(MINUTE_MS)));
    let kind = asked.channel().map(|channel| channel.r#type);
    let filter = Filter { from: asked.from.trim(), number: asked.number.trim(), channel: asked.channel.trim(), kind, before_ms };
    let refused = pages.monitor.refused().await;
    let (stored, next) = match stored(&pages, &filter, &asked).await {
        Ok(found) => found,
        Err(err) if failed(&err) == SearchResult::Which => return nothing(t.message_which_lead().to_owned()),
        Err(_) => return nothing(t.message_silent().to_owned()),
    };
    let newest_ms = asked.after().map_or(before_ms, |place| time_ms(place.message_id));
    let oldest_ms = next.as_ref().map_or(i64::MIN, |place| time_ms(place.message_id));
    let mut lines: Vec<MessageRow> = stored.iter().map(|message| MessageRow::stored(t, message)).collect();
    let fitting = refused.iter().filter(|one| (oldest_ms..newest_ms).contains(&time_ms(one.message_id)) && filter.fits(one));
    lines.extend(fitting.rev().take(LINES as usize).map(|one| MessageRow::refused(t, one)));
    lines.sort_by_key(|line| Reverse(line.at_ms));
    let heading = match (filter.is_empty(), lines.is_empty()) {
        (true, _) => t.messages_title().to_owned(),
        (_, true) if next.is_some() => t.messages_not_yet().to_owned(),
        (_, true) => t.messages_none().to_owned(),
        _ if filter.from.is_empty() => t.messages_found().to_owned(),
        _ => t.messages_of(names::name(filter.from)),
    };
    let older = next.map_or_else(String::new, |place| older(&asked, &place));
    v.show(&MessageListPage { v: &v, t, asked: &asked, heading, lately: filter.is_empty(), lines, older }, &[])
}

/// Reads a page of stored messages that match, and the position of the next page.
async fn stored(pages: &Pages, filter: &Filter<'_>, asked: &Asked) -> Result<(Vec<Shown>, Option<pb::Place>), NodeError> {
    let (request, until) = (request(filter, asked), Instant::now() + FIND_ID_WITHIN);
    let channels = if filter.channel.is_empty() { Vec::new() } else { named(&*pages.node, asked).await? };
    match channels.as_slice() {
        [] if filter.is_empty() || !filter.channel.is_empty() => Ok((Vec::new(), None)),
        [] => search(pages, request, LINES as usize, until).await,
        [one] => search(pages, pb::SearchRequest { channel: Some(one.clone()), ..request }, LINES as usize, until).await,
        _ => talks::in_channels(pages, &request, channels.into_iter(), until).await,
    }
}

fn request(filter: &Filter<'_>, asked: &Asked) -> pb::SearchRequest {
    // An id contains the time of its message, so a time can be expressed as a made-up id.
    let at = |ms: i64| pb::Place { message_id: first_id(ms - 1, NodeId(0), 0), ..pb::Place::default() };
    pb::SearchRequest {
        from_uid: filter.from.to_owned(),
        client_msg_no: filter.number.to_owned(),
        from: asked.after().or_else(|| (filter.before_ms != i64::MAX).then(|| at(filter.before_ms))),
        limit: LINES,
        ..pb::SearchRequest::default()
    }
}

/// Returns the address of the same search after a position.
fn older(asked: &Asked, place: &pb::Place) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    let zone = asked.zone.to_string();
    let fields = [
        ("from", &asked.from),
        ("number", &asked.number),
        ("channel", &asked.channel),
        ("type", &asked.kind),
        ("until", &asked.until),
        ("zone", &zone),
    ];
    query.extend_pairs(fields.into_iter().filter(|(_, value)| !value.is_empty()));
    format!("/web/messages?{}", with_place(&mut query, place).finish())
}

#[cfg(test)]
mod tests {
    use wk_types::Reason;

    use super::*;

    #[test]
    fn refused_ones_fit_as_their_sender_named_the_channel() {
        let message = |channel: &str, kind| RefusedMessage {
            message_id: 1 << 60,
            from_uid: "ann".into(),
            channel_id: channel.into(),
            channel_type: kind,
            client_msg_no: "n1".into(),
            reason: Reason::SUBSCRIBER_NOT_EXIST.0.into(),
            by: String::new(),
        };
        let filter =
            |from, channel, kind: u32| Filter { from, number: "", channel, kind: Some(kind).filter(|kind| *kind > 0), before_ms: i64::MAX };
        assert!(
            filter("", "", 0).is_empty()
                && filter("ann", "", 0).fits(&message("team", 2))
                && !filter("ben", "", 0).fits(&message("team", 2))
        );
        assert!(filter("", "team", 2).fits(&message("team", 2)) && !filter("", "team", 3).fits(&message("team", 2)));
        let pair = internal_id(ChannelType::PERSON, "ann", "ben");
        assert!(filter("", &pair, 1).fits(&message("ben", 1)) && filter("", "ann ben", 0).fits(&message("ben", 1)));
        assert!(filter("", "team", 0).fits(&message("team", 2)) && !filter("", "other", 0).fits(&message("team", 2)));
        let line = MessageRow::refused(Lang::English, &message("team", 2));
        assert_eq!((line.what.as_str(), line.href.as_str()), ("refused: ann is not a member of team", "/web/messages/1152921504606846976"));
    }

    #[test]
    fn a_search_begins_at_its_time_and_goes_on_behind_a_place() {
        let before_ms = ms_of("2026-12-21T17:28").unwrap();
        let filter = Filter { from: "ann", number: "", channel: "", kind: None, before_ms };
        let asked = Asked { from: "ann".into(), until: "2026-12-21T17:28".into(), zone: -60, ..Asked::default() };
        assert_eq!(request(&filter, &asked).from.map(|place| time_ms(place.message_id)), Some(before_ms - 1));
        let place = pb::Place { message_id: 7, seq: 2, channel: None };
        let address = older(&asked, &place);
        assert!(address.starts_with("/web/messages?from=ann&until=2026-12-21T17%3A28&zone=-60&after="), "{address}");
    }
}
