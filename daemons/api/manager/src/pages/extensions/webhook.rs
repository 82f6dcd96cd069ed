//! The page of one webhook: its last requests, its dead letters (events that were given up), and the actions that
//! operators can take.

use askama::Template;
use axum::extract::{Path, State};
use axum::response::Response;
use tokio::time::Instant;
use tonic::{Request, Status};
use wk_business::audit_actions::Action;
use wk_business::operators::rights::RESOURCE_NODE;
use wk_config::events::{MSG_NOTIFY, MSG_UPDATED};
use wk_os::clock::{unix_ms, unix_ms_u64};
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::webhooks_server::Webhooks as _;
use wk_proto::cluster::v1 as cluster;
use wk_proto::cluster::v1::dead_letter::Content as DeadLetterContent;

use super::texts::{self, Badge};
use super::{FetchResult, fetch, list_webhooks};
use crate::lang::{Lang, texts};
use crate::limits::DEAD_LETTER_RETRY_TIMEOUT;
use crate::names::path;
use crate::pages::context::{PageContext, PostedForm, shorten};
use crate::pages::{Pages, not_found};

texts! {
    webhook_test = "Send a test event", "发送测试事件";
    webhook_replay = "Replay from…", "重放…";
    webhook_replay_title(name) = "Replay messages to {name}?", "向 {name} 重新发送旧消息？";
    webhook_replay_help =
        "They are sent alongside new messages, marked with webhook-replay: 1. Your backend must drop duplicates.",
        "旧消息与新消息并行发送，并带有 webhook-replay: 1 标记。后端需要自行去重。";
    webhook_replay_since = "Messages of the last", "最近的消息";
    webhook_replay_submit = "Replay", "重放";
    webhook_skip = "Skip backlog…", "跳过积压…";
    webhook_skip_title(name) = "Skip the backlog of {name}?", "跳过等待 {name} 的事件？";
    webhook_skip_help = "It gets only new events from now on. Skipped messages can be replayed later, but notices \
        about users are lost.", "之后只接收新事件。消息稍后可以重放，用户通知将被丢弃。";
    webhook_skip_submit = "Skip", "跳过";
    webhook_retry = "Retry…", "再次发送…";
    webhook_retry_title(name) = "Retry the dead letters of {name}?", "再次发送 {name} 从未接收的事件？";
    webhook_retry_help = "Each is sent once, oldest first. Events that are refused again stay in the list.",
        "从最早的开始，每个只发送一次。再次被拒收的会保留在这里。";
    webhook_retry_submit = "Retry", "再次发送";
    webhook_discard = "Discard…", "删除…";
    webhook_discard_title(name) = "Discard the dead letters of {name}?", "删除 {name} 从未接收的事件？";
    webhook_discard_help = "Your backend will never receive these events. Stored messages stay in their channels.",
        "后端将永远收不到它们。已存储的消息仍保留在频道中。";
    webhook_discard_submit = "Discard", "删除";
    webhook_address = "Address", "地址";
    webhook_events = "Events", "接收事件";
    webhook_backlog = "Backlog", "等待中";
    webhook_no_backlog = "none", "无";
    webhook_oldest(count, time) = "{count}, the oldest queued for {time}", "{count}，最早的已等待 {time}";
    webhook_retention = "Retention", "保留";
    webhook_replay_label = "Replay", "重放";
    webhook_replay_progress(count) = "messages delivered so far: {count}", "已接收 {count} 条消息";
    webhook_deliveries = "Recent requests", "最近的请求";
    webhook_no_deliveries = "No request since this process started.", "进程启动后还没有请求。";
    webhook_time = "Time", "时间";
    webhook_event = "Event", "事件";
    webhook_response = "Response", "响应";
    webhook_duration = "Duration", "耗时";
    webhook_size = "Size", "大小";
    webhook_delivered = "delivered", "已接收";
    webhook_replayed = "replay", "重放";
    webhook_dead_letters = "Dead letters", "从未接收";
    webhook_dead_message(seq, id) = "message {seq} of {id}", "{id} 的消息 {seq}";
    webhook_dead_notice = "a notice about users", "用户通知";
    webhook_dead_expired(count) = "expired messages: {count}", "{count} 条等待过久的消息";
    webhook_attempts = "Attempts", "尝试次数";
    webhook_dead_error(reason) = "Dead letters are unavailable: {reason}", "目前无法读取从未接收的事件：{reason}";
    oldest_first = "First page", "从最早的开始";
    show_more = "Show more", "显示更多";
    back_to_extensions = "All extensions", "全部扩展";
    webhook_test_ok(name, time) = "{name} accepted the test event in {time}.", "{name} 在 {time}内接收了测试事件。";
    webhook_test_failed(name, reason) = "{name} did not accept the test event: {reason}",
        "{name} 没有接收测试事件：{reason}";
    webhook_replaying(name, time) = "Replaying the messages of the last {time} to {name}.",
        "正在向 {name} 重新发送最近 {time}的消息。";
    webhook_skipped(name, count) = "Events skipped: {count}. {name} gets only new events from now on.",
        "已跳过 {count} 个事件，{name} 从现在开始接收新事件。";
    webhook_discarded(count) = "Events discarded: {count}.", "已删除 {count} 个事件。";
    webhook_retried(count) = "Events delivered: {count}. No dead letters remain.", "已接收 {count} 个事件，没有剩余。";
    webhook_retry_unfinished(count) = "Events delivered so far: {count}. Retry again to send the rest.",
        "目前已接收 {count} 个事件。其余的可以继续发送。";
    webhook_retry_refused(count, refused, reason) =
        "Events delivered: {count}. Refused again: {refused}, because {reason}",
        "已接收 {count} 个事件，{refused} 个再次被拒收：{reason}";
    webhook_retry_aborted(count, name, reason) =
        "Events delivered: {count}. Then {name} stopped accepting them: {reason}",
        "已接收 {count} 个事件，随后 {name} 不再接收：{reason}";
    nothing_changed(reason) = "Nothing was changed: {reason}", "未做任何更改：{reason}";
}

/// Actions that need a confirmation.
const DIALOGS: [&str; 4] = ["replay", "skip", "retry", "forget"];
/// Number of requests that are shown at first.
const DELIVERY_ROWS: usize = 20;
/// Number of dead letters on a page.
const DEAD_LETTER_ROWS: u32 = 20;
/// Time spans that can be replayed. Unit: minutes.
const REPLAY_MINUTES: [u64; 7] = [10, 60, 120, 360, 1_440, 4_320, 10_080];

/// A row of the table of requests.
struct DeliveryRow {
    delivery: pb::Delivery,
    at_ms: i64,
    duration: String,
    size: String,
}

/// A row of the table of dead letters.
struct DeadLetterRow {
    at_ms: i64,
    event: String,
    description: String,
    /// URL of its channel. Empty: it has none.
    href: String,
    attempts: u32,
    reason: String,
}

/// A page of dead letters, and the start of the next page. Empty: there is none.
struct DeadLetterPage {
    rows: Vec<DeadLetterRow>,
    next: String,
}

#[derive(Template)]
#[template(path = "webhook.html", blocks = ["all"])]
struct WebhookPage<'a> {
    ctx: &'a PageContext,
    href: String,
    heading: Badge,
    advice: String,
    backlog: String,
    retention: String,
    /// Number of messages that a replay has sent.
    replay_progress: Option<String>,
    deliveries: Vec<DeliveryRow>,
    /// There are more requests than the page shows.
    has_more: bool,
    dead_letters: FetchResult<DeadLetterPage>,
    cursor: String,
    /// Name of the action to confirm. Empty: there is none.
    dialog: String,
    /// The webhook gets messages, which can be replayed.
    has_messages: bool,
    replay_options: Vec<(u64, String)>,
    endpoint: pb::Endpoint,
}

pub(super) async fn show(State(pages): State<Pages>, Path(name): Path<String>, ctx: PageContext) -> Response {
    let cursor = ctx.query_param("from");
    let t = ctx.t;
    let now_ms = unix_ms();
    let (endpoints, dead_letters) = tokio::join!(list_webhooks(&pages), read_dead_letters(&pages, t, &name, &cursor));
    let found = match endpoints {
        Ok(endpoints) => endpoints.into_iter().find(|endpoint| endpoint.name == name),
        // The state is unknown, but the deliveries that this process remembers can be shown.
        Err(error) if pages.config.webhook.endpoints.iter().any(|endpoint| endpoint.name == name) => {
            Some(pb::Endpoint { name: name.clone(), error, ..pb::Endpoint::default() })
        }
        Err(_) => None,
    };
    let Some(entry) = found else { return not_found(ctx).await };
    let deliveries = pages.webhooks.deliveries(Request::new(pb::DeliveriesRequest { name: name.clone() })).await;
    let deliveries = deliveries.map(|reply| reply.into_inner().deliveries).unwrap_or_default();
    let (heading, advice) = texts::webhook_heading(t, &entry, now_ms);
    let waited_ms = texts::elapsed_ms(now_ms, entry.oldest_ms);
    let row_limit = if ctx.query_param("all").is_empty() { DELIVERY_ROWS } else { usize::MAX };
    let page = WebhookPage {
        href: path(&["extensions", "webhooks", &name]),
        heading,
        advice,
        backlog: match entry.waiting {
            0 => t.webhook_no_backlog().to_owned(),
            events => t.webhook_oldest(texts::describe_backlog(t, events, entry.notices), t.duration(waited_ms)),
        },
        retention: t.duration(entry.keep_for_ms),
        replay_progress: entry.replay.as_ref().map(|replay| t.webhook_replay_progress(t.count(replay.messages))),
        has_more: row_limit < deliveries.len(),
        deliveries: deliveries.into_iter().take(row_limit).map(|entry| delivery_row(t, entry)).collect(),
        dead_letters,
        cursor,
        dialog: Some(ctx.query_param("ask"))
            .filter(|dialog| ctx.can_change(RESOURCE_NODE) && DIALOGS.contains(&dialog.as_str()))
            .unwrap_or_default(),
        has_messages: entry.events.iter().any(|event| event == MSG_NOTIFY || event == MSG_UPDATED),
        replay_options: REPLAY_MINUTES.into_iter().map(|minutes| (minutes, t.duration(minutes * 60_000))).collect(),
        endpoint: entry,
        ctx: &ctx,
    };
    ctx.render(&page, &[("all", &|| page.as_all().render())])
}

fn delivery_row(t: Lang, entry: pb::Delivery) -> DeliveryRow {
    DeliveryRow {
        at_ms: i64::try_from(entry.at_ms).unwrap_or(0),
        duration: texts::format_ms(t, entry.took_ms),
        size: t.bytes(entry.bytes),
        delivery: entry,
    }
}

/// Reads the dead letters after `cursor`, oldest first.
async fn read_dead_letters(pages: &Pages, t: Lang, name: &str, cursor: &str) -> FetchResult<DeadLetterPage> {
    let request = cluster::DeadLettersRequest {
        endpoint: name.to_owned(),
        after: parse_cursor(name, cursor),
        limit: DEAD_LETTER_ROWS,
    };
    let reply = fetch(async { Ok(pages.webhooks.dead(Request::new(request)).await?.into_inner()) }).await?;
    let last = reply.letters.last().and_then(|dead_letter| dead_letter.key.as_ref());
    let next = match last {
        Some(key) if reply.more => format!("{}.{}", key.time_ms, key.number),
        _ => String::new(),
    };
    Ok(DeadLetterPage {
        rows: reply.letters.into_iter().map(|dead_letter| dead_letter_row(t, dead_letter)).collect(),
        next,
    })
}

/// Parses `<time>.<number>`, the format of [`DeadLetterPage::next`].
fn parse_cursor(endpoint: &str, text: &str) -> Option<cluster::DeadLetterKey> {
    let (time, number) = text.split_once('.')?;
    Some(cluster::DeadLetterKey {
        endpoint: endpoint.to_owned(),
        time_ms: time.parse().ok()?,
        number: number.parse().ok()?,
    })
}

fn dead_letter_row(t: Lang, dead_letter: cluster::DeadLetter) -> DeadLetterRow {
    let (description, href) = match dead_letter.content {
        Some(DeadLetterContent::Message(position)) => {
            let channel = position.channel.unwrap_or_default();
            (
                t.webhook_dead_message(position.seq, &channel.id),
                path(&["channels", &channel.r#type.to_string(), &channel.id]),
            )
        }
        Some(DeadLetterContent::Skipped(expired)) => (t.webhook_dead_expired(t.count(expired.messages)), String::new()),
        // Do not show the body: it may contain texts of users.
        Some(DeadLetterContent::Body(_)) | None => (t.webhook_dead_notice().to_owned(), String::new()),
    };
    let at_ms = dead_letter.key.map_or(0, |key| i64::try_from(key.time_ms).unwrap_or(0));
    DeadLetterRow {
        at_ms,
        event: dead_letter.event,
        description,
        href,
        attempts: dead_letter.attempts,
        reason: dead_letter.reason,
    }
}

/// Carries out the actions of the page.
pub(super) async fn handle_action(
    State(pages): State<Pages>,
    Path((name, action_name)): Path<(String, String)>,
    form: PostedForm,
) -> Response {
    if let Some(refusal) = form.check_right(RESOURCE_NODE) {
        return refusal;
    }
    let t = form.ctx.t;
    let webhook = (&*name).into();
    let (action, result) = match action_name.as_str() {
        "test" => (Action::TestWebhook { webhook }, send_test_event(&pages, t, &name).await),
        "replay" => (Action::ReplayWebhook { webhook }, replay(&pages, t, &name, form.field("minutes")).await),
        "skip" => (Action::SkipWebhook { webhook }, skip(&pages, t, &name).await),
        "forget" => (Action::ForgetWebhook { webhook }, discard(&pages, t, &name).await),
        "retry" => (
            Action::RetryWebhook { webhook },
            retry(&pages, &name).await.map(|totals| texts::describe_retry(t, &name, &totals)),
        ),
        _ => return not_found(form.ctx).await,
    };
    let message = result.unwrap_or_else(|status| t.nothing_changed(shorten(status.message())));
    form.audit_and_redirect(&action, &message)
}

async fn send_test_event(pages: &Pages, t: Lang, name: &str) -> Result<String, Status> {
    let reply = pages.webhooks.test(Request::new(pb::TestRequest { name: name.to_owned() })).await?.into_inner();
    let duration = texts::format_ms(t, reply.took_ms);
    Ok(if reply.accepted {
        t.webhook_test_ok(name, duration)
    } else {
        t.webhook_test_failed(name, shorten(&reply.error))
    })
}

async fn replay(pages: &Pages, t: Lang, name: &str, minutes: &str) -> Result<String, Status> {
    let minutes = minutes.parse().ok().filter(|minutes| REPLAY_MINUTES.contains(minutes)).unwrap_or(REPLAY_MINUTES[0]);
    let now_ms = unix_ms_u64();
    let request = pb::ReplayRequest { name: name.to_owned(), from_ms: now_ms.saturating_sub(minutes * 60_000) };
    let from_ms = pages.webhooks.replay(Request::new(request)).await?.into_inner().from_ms;
    // The journal may begin later than the requested time.
    Ok(t.webhook_replaying(name, t.duration(now_ms.saturating_sub(from_ms).min(minutes * 60_000))))
}

async fn skip(pages: &Pages, t: Lang, name: &str) -> Result<String, Status> {
    let reply = pages.webhooks.skip(Request::new(pb::SkipRequest { name: name.to_owned() })).await?.into_inner();
    Ok(t.webhook_skipped(name, texts::describe_backlog(t, reply.waiting, reply.notices)))
}

async fn discard(pages: &Pages, t: Lang, name: &str) -> Result<String, Status> {
    let request = pb::ForgetDeadRequest { name: name.to_owned(), upto: None };
    Ok(t.webhook_discarded(t.count(pages.webhooks.forget_dead(Request::new(request)).await?.into_inner().letters)))
}

/// Sends dead letters again, page by page, until each was tried once, the endpoint is down, or
/// [`DEAD_LETTER_RETRY_TIMEOUT`] is over.
async fn retry(pages: &Pages, name: &str) -> Result<pb::RetryDeadReply, Status> {
    let deadline = Instant::now() + DEAD_LETTER_RETRY_TIMEOUT;
    let mut totals = pb::RetryDeadReply::default();
    loop {
        let request = pb::RetryDeadRequest { name: name.to_owned(), after: totals.next.take() };
        let reply = match pages.webhooks.retry_dead(Request::new(request)).await {
            Ok(reply) => reply.into_inner(),
            // Report the letters that were already sent.
            Err(status) if totals.accepted + totals.refused > 0 => {
                return Ok(pb::RetryDeadReply { error: status.message().to_owned(), down: true, ..totals });
            }
            Err(status) => return Err(status),
        };
        totals = pb::RetryDeadReply {
            accepted: totals.accepted + reply.accepted,
            refused: totals.refused + reply.refused,
            deleted: totals.deleted + reply.deleted,
            error: if reply.error.is_empty() { totals.error } else { reply.error },
            ..reply
        };
        if totals.next.is_none() || Instant::now() >= deadline {
            return Ok(totals);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dead_letter_row_links_channel_and_hides_body() {
        let channel = Some(cluster::ChannelRef { id: "a/b".into(), r#type: 2 });
        let dead_letter = |what| cluster::DeadLetter { content: Some(what), ..cluster::DeadLetter::default() };
        let message = dead_letter_row(
            Lang::English,
            dead_letter(DeadLetterContent::Message(cluster::Position { channel, seq: 7 })),
        );
        assert_eq!(
            (message.description.as_str(), message.href.as_str()),
            ("message 7 of a/b", "/web/channels/2/a%2Fb")
        );
        let notice = dead_letter_row(Lang::English, dead_letter(DeadLetterContent::Body(b"secret".to_vec())));
        assert_eq!((notice.description.as_str(), notice.href.as_str()), ("a notice about users", ""));
    }

    #[test]
    fn parses_dead_letter_cursor() {
        let parse = |text| parse_cursor("crm", text).map(|key| (key.time_ms, key.number));
        assert_eq!([parse("5.7"), parse(""), parse("5"), parse("a.b")], [Some((5, 7)), None, None, None]);
    }
}
