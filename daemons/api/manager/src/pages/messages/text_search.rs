//! `/web/messages?text=`: finds messages by words in their texts. A hit reveals the text, so the operator needs the
//! permission to read texts, and the audit log records every request.

use askama::Template;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use wk_business::audit_actions::{Action, TextSearch};
use wk_business::dto::ExcerptPart;
use wk_business::infra::text::format_minute;
use wk_business::node::NodeError;
use wk_business::search::{self, decode_cursor, encode_cursor, excerpts};
use wk_link::record::StoredMessage;
use wk_message_text::{QUERY_BYTES_MAX, Words};
use wk_proto::cluster::v1 as pb;

use super::MessageQuery;
use super::channel_names::resolve_channels;
use super::lookup::MessageInfo;
use super::multi_channel::conversation_channels;
use crate::lang::{Lang, texts};
use crate::pages::Pages;
use crate::pages::context::PageContext;

/// Number of hits on a page.
const PAGE_HITS: u32 = 20;

texts! {
    text_search_field = "Text", "内容";
    text_search_lead = "Every word must occur in the text or the file name. Case and accents are ignored.",
        "每个词都必须出现在消息内容或文件名中，不区分大小写和重音符号。";
    text_search_audited = "The audit log records each search for a text.", "每次搜索内容都会记入操作记录。";
    text_search_until(time) = "Searched back to {time} UTC", "已查找至 {time} UTC";
    text_search_only_conversations =
        "There are too many channels to search them all, so only the conversations of the sender were searched.",
        "频道过多，无法逐一查找，因此只查找了发送者的会话。";
    text_search_skipped_large = "Messages of more than 64 KiB were not searched.", "未搜索超过 64 KiB 的消息。";
    text_search_forbidden = "Your account may not search message texts.", "您的账号无权搜索消息内容。";
    text_search_limits(bytes) = "Enter a text of at most {bytes} bytes.",
        "请输入搜索内容，长度不超过 {bytes} 字节（一个汉字占 3 字节）。";
    text_search_invalid_cursor = "This link is incomplete. Click Find to start with the newest messages.",
        "此链接不完整。请点击“查找”，从最新的消息开始。";
    text_search_busy = "The node is busy with other searches. Wait a few seconds, then reload this page.",
        "节点正忙于其他搜索。请等待几秒后重新加载本页。";
}

/// Reason why a search has no results.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failure {
    Forbidden,
    InvalidWords,
    InvalidCursor,
    TooManyChannels,
    Busy,
    Unavailable,
}

#[derive(Default)]
struct Results {
    hits: Vec<Hit>,
    /// Position where the search can continue. `None`: it is complete.
    next: Option<pb::SearchKey>,
    is_limited_to_conversations: bool,
    skipped_large: bool,
}

struct Hit {
    message: MessageInfo,
    excerpts: Vec<Vec<ExcerptPart>>,
}

#[derive(Template)]
#[template(path = "text_search.html")]
struct TextSearchPage<'a> {
    ctx: &'a PageContext,
    t: Lang,
    params: &'a MessageQuery,
    heading: &'static str,
    /// Explanation of a failure. Empty: there was none.
    problem: String,
    results: Results,
}

impl Failure {
    fn status_and_text(self, t: Lang) -> (StatusCode, String) {
        match self {
            Self::Forbidden => (StatusCode::FORBIDDEN, t.text_search_forbidden().into()),
            Self::InvalidWords => (StatusCode::BAD_REQUEST, t.text_search_limits(QUERY_BYTES_MAX)),
            Self::InvalidCursor => (StatusCode::BAD_REQUEST, t.text_search_invalid_cursor().into()),
            Self::TooManyChannels => (StatusCode::BAD_REQUEST, t.message_needs_channel_lead().into()),
            Self::Busy => (StatusCode::SERVICE_UNAVAILABLE, t.text_search_busy().into()),
            Self::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, t.message_unavailable_lead().into()),
        }
    }
}

impl From<NodeError> for Failure {
    fn from(err: NodeError) -> Self {
        tracing::debug!(%err, "message texts could not be searched");
        match err {
            NodeError::Cluster(err) if err.code() == pb::Code::TooLarge => Self::TooManyChannels,
            NodeError::Cluster(err) if err.code() == pb::Code::Overloaded => Self::Busy,
            _ => Self::Unavailable,
        }
    }
}

impl Hit {
    fn new(found: &pb::FoundMessage, words: &Words) -> Option<Self> {
        // This call reports a damaged record.
        let message = MessageInfo::from_search_hit(found)?;
        let records = StoredMessage::read_all(&found.record).ok()?;
        Some(Self { message, excerpts: excerpts(records.first()?.message.payload, words) })
    }
}

impl TextSearchPage<'_> {
    /// Returns the URL of the same search after a position.
    fn continue_url(&self, next: &pb::SearchKey) -> String {
        let current = self.ctx.request.url.split_once('?').map_or("", |(_, query)| query);
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.extend_pairs(form_urlencoded::parse(current.as_bytes()).filter(|(name, _)| name != "cursor"));
        format!("/web/messages?{}", query.append_pair("cursor", &encode_cursor(next)).finish())
    }

    fn searched_until_html(&self, next: &pb::SearchKey) -> String {
        self.ctx.markup_times(&self.t.text_search_until(format_minute(next.time_s.saturating_mul(1000))))
    }
}

/// `before_ms`: end of the time range, exclusive. Unit: ms since 1970.
pub(super) async fn show(pages: &Pages, ctx: &PageContext, params: &MessageQuery, before_ms: i64) -> Response {
    let t = ctx.t;
    let (status, heading, problem, results) = match audit_and_search(pages, ctx, params, before_ms).await {
        Ok(results) => {
            let heading = match (results.hits.is_empty(), results.next.is_some()) {
                (false, _) => t.messages_found(),
                (true, true) => t.messages_none_so_far(),
                (true, false) => t.messages_none(),
            };
            (StatusCode::OK, heading, String::new(), results)
        }
        Err(failure) => {
            let (status, problem) = failure.status_and_text(t);
            (status, t.messages_title(), problem, Results::default())
        }
    };
    let response = ctx.render(&TextSearchPage { ctx, t, params, heading, problem, results }, &[]);
    if response.status().is_success() { (status, response).into_response() } else { response }
}

async fn audit_and_search(
    pages: &Pages,
    ctx: &PageContext,
    params: &MessageQuery,
    before_ms: i64,
) -> Result<Results, Failure> {
    let text = ctx.query_param("text");
    if !ctx.can_read_messages() {
        audit(ctx, params, &text, ctx.t.text_search_forbidden());
        return Err(Failure::Forbidden);
    }
    let words = Words::parse(&text).ok().filter(|words| !words.is_empty()).ok_or(Failure::InvalidWords)?;
    let cursor = match ctx.query_param("cursor").as_str() {
        "" => None,
        cursor => Some(decode_cursor(cursor).ok_or(Failure::InvalidCursor)?),
    };
    // Later pages are recorded too, because anybody can make up a cursor.
    audit(ctx, params, &text, "");
    // 0 would mean no limit.
    let end_time_s = if before_ms == i64::MAX { 0 } else { (before_ms / 1000 - 1).max(1) };
    let filter = pb::TextFilter { text, from_uid: params.from.trim().to_owned(), end_time_s, ..Default::default() };
    let request = pb::TextSearchRequest { filter: Some(filter), cursor, limit: PAGE_HITS, ..Default::default() };
    let (reply, is_limited_to_conversations) = search_scope(pages, params, request).await?;
    let client_msg_no = params.client_msg_no.trim();
    let hits = reply.hits.iter().filter_map(|hit| Hit::new(hit.message.as_ref()?, &words));
    let hits = hits.filter(|hit| client_msg_no.is_empty() || hit.message.client_msg_no == client_msg_no).collect();
    Ok(Results { hits, next: reply.next, is_limited_to_conversations, skipped_large: reply.skipped_large })
}

/// Records a search. Unlike other actions, it is not logged: no log line may have the words.
fn audit(ctx: &PageContext, params: &MessageQuery, words: &str, result: &str) {
    // A URL may be much longer than any valid search.
    let bounded = |text: &str| text.trim().chars().take(QUERY_BYTES_MAX).collect();
    let search = TextSearch { words: bounded(words), sender: bounded(&params.from), channel: bounded(&params.channel) };
    ctx.audit_log.record(&ctx.operator.name, &Action::SearchTexts { search }, result);
}

/// Searches the named channel, or else all channels. Also returns whether there were too many, so that only the
/// sender's conversations were searched.
async fn search_scope(
    pages: &Pages,
    params: &MessageQuery,
    request: pb::TextSearchRequest,
) -> Result<(pb::TextSearchReply, bool), Failure> {
    if !params.channel.trim().is_empty() {
        let channels = resolve_channels(&*pages.node, params).await?;
        return Ok((search_channels(pages, channels, request).await?, false));
    }
    let sender = params.from.trim();
    let everywhere = pb::TextSearchRequest { all_channels: true, ..request.clone() };
    match search::run(&*pages.node, everywhere).await.map_err(Failure::from) {
        Err(Failure::TooManyChannels) if !sender.is_empty() => {
            let channels = conversation_channels(pages, sender).await?;
            Ok((search_channels(pages, channels, request).await?, true))
        }
        reply => Ok((reply?, false)),
    }
}

async fn search_channels(
    pages: &Pages,
    channels: Vec<pb::ChannelRef>,
    request: pb::TextSearchRequest,
) -> Result<pb::TextSearchReply, NodeError> {
    if channels.is_empty() {
        return Ok(pb::TextSearchReply::default());
    }
    let channels = channels.into_iter().map(|channel| pb::SearchedChannel { channel: Some(channel), hidden_seq: 0 });
    search::run(&*pages.node, pb::TextSearchRequest { channels: channels.collect(), ..request }).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_of_the_cluster_say_what_to_do() {
        for (code, expected_status, advice) in [
            (pb::Code::Overloaded, 503, "Wait a few seconds"),
            (pb::Code::TooLarge, 400, "enter the channel"),
            (pb::Code::Rejected, 503, "try again"),
        ] {
            let err = NodeError::Cluster(pb::Error { code: code.into(), ..pb::Error::default() }.into());
            let (status, text) = Failure::from(err).status_and_text(Lang::English);
            assert!(status == expected_status, "{status} {text}");
            assert!(text.contains(advice), "{status} {text}");
        }
    }
}
