//! The page of one webhook: its last requests, its dead letters (events that were given up), and the actions (*orders*) that operators can take.

use askama::Template;
use axum::extract::{Path, State};
use axum::response::Response;
use tokio::time::Instant;
use tonic::{Request, Status};
use wk_business::actions::Action;
use wk_business::operators::rights::NODE;
use wk_business::text::unix_ms;
use wk_config::events::{MSG_NOTIFY, MSG_UPDATED};
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::webhooks_server::Webhooks as _;
use wk_proto::cluster::v1 as cluster;
use wk_proto::cluster::v1::dead_letter::What;

use super::texts::{self, Shown};
use super::{Known, known, webhooks};
use crate::limits::PAGE_RETRY_TIME;
use crate::pages::lang::{Lang, texts};
use crate::pages::visit::{Order, Visit, short};
use crate::pages::{Pages, nowhere, path};

texts! {
    webhook_test = "Send a test event", "发送测试事件";
    webhook_replay = "Replay from…", "重放…";
    webhook_replay_question(name) = "Send old messages to {name} again?", "向 {name} 重新发送旧消息？";
    webhook_replay_means = "They are sent alongside new messages, marked with webhook-replay: 1. Your backend must drop duplicates.", "旧消息与新消息并行发送，并带有 webhook-replay: 1 标记。后端需要自行去重。";
    webhook_replay_since = "Messages of the last", "最近的消息";
    webhook_replay_do = "Replay", "重放";
    webhook_skip = "Skip what waits…", "跳过积压…";
    webhook_skip_question(name) = "Skip the events that wait for {name}?", "跳过等待 {name} 的事件？";
    webhook_skip_means = "It gets only new events from now on. Skipped messages can be replayed later, but notices about users are lost.", "之后只接收新事件。消息稍后可以重放，用户通知将被丢弃。";
    webhook_skip_do = "Skip", "跳过";
    webhook_retry = "Send them again…", "再次发送…";
    webhook_retry_question(name) = "Send again what {name} never took?", "再次发送 {name} 从未接收的事件？";
    webhook_retry_means = "Oldest first, each once. What is refused again stays here.", "从最早的开始，每个只发送一次。再次被拒收的会保留在这里。";
    webhook_retry_do = "Send again", "再次发送";
    webhook_forget = "Remove them…", "删除…";
    webhook_forget_question(name) = "Remove what {name} never took?", "删除 {name} 从未接收的事件？";
    webhook_forget_means = "Your backend will never hear of them. Stored messages stay in their channels.", "后端将永远收不到它们。已存储的消息仍保留在频道中。";
    webhook_forget_do = "Remove", "删除";
    webhook_address = "Address", "地址";
    webhook_events = "Hears of", "接收事件";
    webhook_waits = "Waiting", "等待中";
    webhook_nothing_waits = "nothing", "无";
    webhook_oldest(count, time) = "{count}, the oldest for {time}", "{count}，最早的已等待 {time}";
    webhook_keeps = "Kept for", "保留";
    webhook_again = "Replay", "重放";
    webhook_again_taken(count) = "messages taken so far: {count}", "已接收 {count} 条消息";
    webhook_deliveries = "Last requests", "最近的请求";
    webhook_no_deliveries = "No request since this process started.", "进程启动后还没有请求。";
    webhook_time = "Time", "时间";
    webhook_event = "Event", "事件";
    webhook_answer = "Answer", "响应";
    webhook_took = "Took", "耗时";
    webhook_size = "Size", "大小";
    webhook_taken = "taken", "已接收";
    webhook_replayed = "replay", "重放";
    webhook_dead = "Never taken", "从未接收";
    webhook_dead_message(seq, id) = "message {seq} of {id}", "{id} 的消息 {seq}";
    webhook_dead_notice = "a notice about users", "用户通知";
    webhook_dead_passed(count) = "messages that waited too long: {count}", "{count} 条等待过久的消息";
    webhook_attempts = "Attempts", "尝试次数";
    webhook_dead_away(why) = "What it never took cannot be read now: {why}", "目前无法读取从未接收的事件：{why}";
    older_first = "From the oldest", "从最早的开始";
    show_more = "Show more", "显示更多";
    back_to_extensions = "All extensions", "全部扩展";
    webhook_tested(name, time) = "{name} took the test event in {time}.", "{name} 在 {time}内接收了测试事件。";
    webhook_not_tested(name, why) = "{name} did not take the test event: {why}", "{name} 没有接收测试事件：{why}";
    webhook_replaying(name, time) = "{name} gets the messages of the last {time} again.", "正在向 {name} 重新发送最近 {time}的消息。";
    webhook_skipped(name, count) = "Events passed over: {count}. {name} gets what comes from now on.", "已跳过 {count} 个事件，{name} 从现在开始接收新事件。";
    webhook_forgotten(count) = "Events removed: {count}.", "已删除 {count} 个事件。";
    webhook_retried(count) = "Events taken: {count}. None is left.", "已接收 {count} 个事件，没有剩余。";
    webhook_retried_part(count) = "Events taken so far: {count}. Others are left: send them, too.", "目前已接收 {count} 个事件。其余的可以继续发送。";
    webhook_retried_some(count, refused, why) = "Events taken: {count}. Refused again: {refused}, because {why}", "已接收 {count} 个事件，{refused} 个再次被拒收：{why}";
    webhook_retried_down(count, name, why) = "Events taken: {count}. Then {name} took nothing more: {why}", "已接收 {count} 个事件，随后 {name} 不再接收：{why}";
    not_done(why) = "Nothing was changed: {why}", "未做任何更改：{why}";
}

/// Orders that need a confirmation.
const ASKS: [&str; 4] = ["replay", "skip", "retry", "forget"];
/// Number of requests that are shown at first.
const DELIVERY_ROWS: usize = 20;
/// Number of dead letters on a page.
const DEAD_ROWS: u32 = 20;
/// Time spans that can be replayed. Unit: minutes.
const REPLAYS: [u64; 7] = [10, 60, 120, 360, 1_440, 4_320, 10_080];

/// A row of the table of requests.
struct Sent {
    of: pb::Delivery,
    at_ms: i64,
    took: String,
    size: String,
}

/// A row of the table of dead letters.
struct Dead {
    at_ms: i64,
    event: String,
    what: String,
    /// Address of its channel. Empty: it has none.
    href: String,
    attempts: u32,
    reason: String,
}

/// A page of dead letters, and the start of the next page. Empty: there is none.
struct Letters {
    rows: Vec<Dead>,
    next: String,
}

#[derive(Template)]
#[template(path = "extensions-webhook.html", blocks = ["all"])]
struct WebhookPage<'a> {
    v: &'a Visit,
    here: String,
    head: Shown,
    advice: &'static str,
    waits: String,
    keeps: String,
    /// Number of messages that a replay has sent.
    again: Option<String>,
    deliveries: Vec<Sent>,
    /// There are more requests than the page shows.
    more: bool,
    dead: Known<Letters>,
    from: String,
    /// Name of the order to confirm. Empty: there is none.
    ask: String,
    /// The webhook gets messages, which can be replayed.
    has_messages: bool,
    replays: Vec<(u64, String)>,
    of: pb::Endpoint,
}

pub(super) async fn show(State(pages): State<Pages>, Path(name): Path<String>, v: Visit) -> Response {
    let from = v.asked("from");
    let t = v.t;
    let now_ms = unix_ms();
    let (all, dead) = tokio::join!(webhooks(&pages), dead(&pages, t, &name, &from));
    let found = match all {
        Ok(all) => all.into_iter().find(|endpoint| endpoint.name == name),
        // The state is unknown, but the deliveries that this process remembers can be shown.
        Err(error) => pages.config.webhook.endpoints.iter().any(|endpoint| endpoint.name == name).then(|| pb::Endpoint {
            name: name.clone(),
            error,
            ..pb::Endpoint::default()
        }),
    };
    let Some(of) = found else { return nowhere(v).await };
    let deliveries = pages.webhooks.deliveries(Request::new(pb::DeliveriesRequest { name: name.clone() })).await;
    let deliveries = deliveries.map(|reply| reply.into_inner().deliveries).unwrap_or_default();
    let sent = |of: pb::Delivery| Sent {
        at_ms: i64::try_from(of.at_ms).unwrap_or(0),
        took: texts::time_ms(t, of.took_ms),
        size: t.bytes(of.bytes),
        of,
    };
    let (head, advice) = texts::webhook_sentence(t, &of, now_ms);
    let waited = texts::since(now_ms, of.oldest_ms);
    let shown = if v.asked("all").is_empty() { DELIVERY_ROWS } else { usize::MAX };
    let page = WebhookPage {
        here: path(&["extensions", "webhooks", &name]),
        head,
        advice,
        waits: match of.waiting {
            0 => t.webhook_nothing_waits().to_owned(),
            events => t.webhook_oldest(texts::waiting(t, events, of.notices), t.span(waited)),
        },
        keeps: t.span(of.keep_for_ms),
        again: of.replay.as_ref().map(|replay| t.webhook_again_taken(t.count(replay.messages))),
        more: shown < deliveries.len(),
        deliveries: deliveries.into_iter().take(shown).map(sent).collect(),
        dead,
        from,
        ask: Some(v.asked("ask")).filter(|ask| v.may(NODE) && ASKS.contains(&ask.as_str())).unwrap_or_default(),
        has_messages: of.events.iter().any(|event| event == MSG_NOTIFY || event == MSG_UPDATED),
        replays: REPLAYS.into_iter().map(|minutes| (minutes, t.span(minutes * 60_000))).collect(),
        of,
        v: &v,
    };
    v.show(&page, &[("all", &|| page.as_all().render())])
}

/// Reads the dead letters after `from`, oldest first.
async fn dead(pages: &Pages, t: Lang, name: &str, from: &str) -> Known<Letters> {
    let request = cluster::DeadRequest { endpoint: name.to_owned(), after: key(name, from), limit: DEAD_ROWS };
    let reply = known(async { Ok(pages.webhooks.dead(Request::new(request)).await?.into_inner()) }).await?;
    let last = reply.letters.last().and_then(|letter| letter.key.as_ref()).filter(|_| reply.more);
    let next = last.map(|key| format!("{}.{}", key.time_ms, key.number)).unwrap_or_default();
    Ok(Letters { rows: reply.letters.into_iter().map(|letter| row(t, letter)).collect(), next })
}

/// Parses `<time>.<number>`, the format of [`Letters::next`].
fn key(endpoint: &str, text: &str) -> Option<cluster::DeadKey> {
    let (time, number) = text.split_once('.')?;
    Some(cluster::DeadKey { endpoint: endpoint.to_owned(), time_ms: time.parse().ok()?, number: number.parse().ok()? })
}

fn row(t: Lang, letter: cluster::DeadLetter) -> Dead {
    let (what, href) = match letter.what {
        Some(What::Message(place)) => {
            let channel = place.channel.unwrap_or_default();
            (t.webhook_dead_message(place.seq, &channel.id), path(&["channels", &channel.r#type.to_string(), &channel.id]))
        }
        Some(What::Passed(passed)) => (t.webhook_dead_passed(t.count(passed.messages)), String::new()),
        // Do not show the body: it may contain texts of users.
        Some(What::Body(_)) | None => (t.webhook_dead_notice().to_owned(), String::new()),
    };
    let at_ms = letter.key.map_or(0, |key| i64::try_from(key.time_ms).unwrap_or(0));
    Dead { at_ms, event: letter.event, what, href, attempts: letter.attempts, reason: letter.reason }
}

/// Carries out the orders of the page.
pub(super) async fn order(State(pages): State<Pages>, Path((name, what)): Path<(String, String)>, order: Order) -> Response {
    if let Some(no) = order.refuse(NODE) {
        return no;
    }
    let (t, webhook) = (order.visit.t, (&*name).into());
    let (action, result) = match what.as_str() {
        "test" => (Action::TestWebhook { webhook }, test(&pages, t, &name).await),
        "replay" => (Action::ReplayWebhook { webhook }, replay(&pages, t, &name, order.field("minutes")).await),
        "skip" => (Action::SkipWebhook { webhook }, skip(&pages, t, &name).await),
        "forget" => (Action::ForgetWebhook { webhook }, forget(&pages, t, &name).await),
        "retry" => (Action::RetryWebhook { webhook }, retry(&pages, &name).await.map(|sum| texts::retried(t, &name, &sum))),
        _ => return nowhere(order.visit).await,
    };
    let said = result.unwrap_or_else(|status| t.not_done(short(&t.quoted(status.message()))));
    order.done(&action, &said)
}

async fn test(pages: &Pages, t: Lang, name: &str) -> Result<String, Status> {
    let reply = pages.webhooks.test(Request::new(pb::TestRequest { name: name.to_owned() })).await?.into_inner();
    let took = texts::time_ms(t, reply.took_ms);
    Ok(if reply.taken { t.webhook_tested(name, took) } else { t.webhook_not_tested(name, short(&t.quoted(&reply.error))) })
}

async fn replay(pages: &Pages, t: Lang, name: &str, minutes: &str) -> Result<String, Status> {
    let minutes = minutes.parse().ok().filter(|minutes| REPLAYS.contains(minutes)).unwrap_or(REPLAYS[0]);
    let now_ms = u64::try_from(unix_ms()).unwrap_or(0);
    let request = pb::ReplayRequest { name: name.to_owned(), from_ms: now_ms.saturating_sub(minutes * 60_000) };
    let from_ms = pages.webhooks.replay(Request::new(request)).await?.into_inner().from_ms;
    // The journal may begin later than the requested time.
    Ok(t.webhook_replaying(name, t.span(now_ms.saturating_sub(from_ms).min(minutes * 60_000))))
}

async fn skip(pages: &Pages, t: Lang, name: &str) -> Result<String, Status> {
    let reply = pages.webhooks.skip(Request::new(pb::SkipRequest { name: name.to_owned() })).await?.into_inner();
    Ok(t.webhook_skipped(name, texts::waiting(t, reply.waiting, reply.notices)))
}

async fn forget(pages: &Pages, t: Lang, name: &str) -> Result<String, Status> {
    let request = pb::ForgetDeadRequest { name: name.to_owned(), upto: None };
    Ok(t.webhook_forgotten(t.count(pages.webhooks.forget_dead(Request::new(request)).await?.into_inner().letters)))
}

/// Sends dead letters again, page by page, until each was tried once, the endpoint is down, or [`PAGE_RETRY_TIME`] is over.
async fn retry(pages: &Pages, name: &str) -> Result<pb::RetryDeadReply, Status> {
    let until = Instant::now() + PAGE_RETRY_TIME;
    let mut sum = pb::RetryDeadReply::default();
    loop {
        let request = pb::RetryDeadRequest { name: name.to_owned(), after: sum.next.take() };
        let reply = match pages.webhooks.retry_dead(Request::new(request)).await {
            Ok(reply) => reply.into_inner(),
            // Report the letters that were already sent.
            Err(status) if sum.taken + sum.refused > 0 => {
                return Ok(pb::RetryDeadReply { error: status.message().to_owned(), down: true, ..sum });
            }
            Err(status) => return Err(status),
        };
        sum = pb::RetryDeadReply {
            taken: sum.taken + reply.taken,
            refused: sum.refused + reply.refused,
            gone: sum.gone + reply.gone,
            error: if reply.error.is_empty() { sum.error } else { reply.error },
            ..reply
        };
        if sum.next.is_none() || Instant::now() >= until {
            return Ok(sum);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dead_letter_shows_where_and_never_what() {
        let channel = Some(cluster::ChannelRef { id: "a/b".into(), r#type: 2 });
        let letter = |what| cluster::DeadLetter { what: Some(what), ..cluster::DeadLetter::default() };
        let message = row(Lang::English, letter(What::Message(cluster::Position { channel, seq: 7 })));
        assert_eq!((message.what.as_str(), message.href.as_str()), ("message 7 of a/b", "/web/channels/2/a%2Fb"));
        let notice = row(Lang::English, letter(What::Body(b"secret".to_vec())));
        assert_eq!((notice.what.as_str(), notice.href.as_str()), ("a notice about users", ""));
    }

    #[test]
    fn a_place_in_the_list_is_read_as_it_is_written() {
        let read = |text| key("crm", text).map(|key| (key.time_ms, key.number));
        assert_eq!([read("5.7"), read(""), read("5"), read("a.b")], [Some((5, 7)), None, None, None]);
    }
}
