//! The page of one channel: its properties, one of its lists of users, and its newest messages. Only one page of each
//! is read, so the cost does not depend on the channel's size.

use askama::Template;
use axum::extract::{Path, State};
use axum::response::Response;
use prost::Message as _;
use tokio::time::timeout;
use wk_business::conversations::readers;
use wk_business::dto::Reader;
use wk_business::events::stream_state::{fill_stream_state, select_stream_messages};
use wk_business::history;
use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_business::node::queries::lookup_all;
use wk_business::node::{Node, NodeError};
use wk_business::restrictions::RestrictionKind;
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_telemetry::OkOrReport as _;

use super::message_rows::{HistoryRow, Preview, history_rows};
use super::name::{ChannelName, type_name, user_label};
use super::texts::ChannelTexts;
use super::{PAGE_ROWS, PageUrl};
use crate::names::{PathSegment, path};
use crate::pages::Pages;
use crate::pages::context::{PageContext, redirect};
use crate::pages::restrictions::describe_restriction;

/// Lists of users, with their names in URLs.
pub(super) const USER_LISTS: [(&str, pb::List); 3] =
    [("members", pb::List::Subscribers), ("allowed", pb::List::Allow), ("denied", pb::List::Deny)];

#[derive(Template)]
#[template(path = "channel.html", blocks = ["channel"])]
struct ChannelPage<'a> {
    ctx: &'a PageContext,
    t: ChannelTexts,
    url: &'a PageUrl,
    name: &'a ChannelName,
    title: String,
    /// Name of the selected list.
    list: &'static str,
    /// Texts of messages are shown.
    show_content: bool,
    /// `None`: the cluster daemon does not answer.
    data: Option<ChannelData>,
}

struct ChannelData {
    info: Option<pb::ChannelInfoRow>,
    /// Duration and reason of a ban. `None`: the channel is not banned.
    ban: Option<String>,
    /// Lengths of [`USER_LISTS`].
    list_lengths: [u64; 3],
    /// Users of the selected list. Members also have their read position.
    users: Vec<Reader>,
    /// There are more users than the page shows.
    more_users: bool,
    message_count: u64,
    /// Sequence of the newest message.
    last_seq: u32,
    /// `None`: the cluster daemon is of an older release, which does not report it.
    storage_info: Option<pb::ChannelUsageReply>,
    rows: Vec<HistoryRow>,
    /// Sequence of the oldest message on the page. Empty: there are no older messages.
    older_cursor: String,
}

impl ChannelData {
    fn exists(&self) -> bool {
        self.info.is_some()
            || self.message_count > 0
            || !self.rows.is_empty()
            || self.list_lengths.iter().any(|count| *count > 0)
    }

    fn is_banned(&self) -> bool {
        self.info.as_ref().is_some_and(|info| info.ban)
    }

    /// Returns the lists of this channel: name in URLs, label, length.
    fn tabs(&self, name: &ChannelName, t: ChannelTexts) -> Vec<(&'static str, &'static str, u64)> {
        let labels = [t.members(), t.allowed(), t.denied()];
        let all = USER_LISTS
            .iter()
            .zip(labels)
            .zip(self.list_lengths)
            .map(|(((list, _), label), count)| (*list, label, count));
        all.skip(usize::from(name.holds_only_access_lists())).collect()
    }

    /// Returns the number of members in words: `48 members`.
    fn member_count_text(&self, t: ChannelTexts) -> String {
        match self.list_lengths {
            [1, ..] => t.one_member().to_owned(),
            [count, ..] => t.member_count(t.count(count)),
        }
    }

    fn next_user(&self) -> Option<&str> {
        if !self.more_users {
            return None;
        }
        self.users.last().map(|user| user.uid.as_str())
    }

    /// Says what the user has read: `read up to 85 of 89`. `None`: unknown, or there are no messages.
    fn read_progress(&self, user: &Reader, t: ChannelTexts) -> Option<String> {
        if self.last_seq == 0 {
            return None;
        }
        let read_seq = user.read_to_msg_seq?;
        let read_seq = t.count(read_seq.min(self.last_seq).into());
        let last_seq = t.count(self.last_seq.into());
        Some(if user.unread == Some(0) { t.read_all().to_owned() } else { t.read_up_to(read_seq, last_seq) })
    }

    fn is_disbanded(&self) -> bool {
        self.info.as_ref().is_some_and(|info| info.disband)
    }

    /// Describes the retention limits of the channel.
    fn retention_text(&self, t: ChannelTexts) -> Option<String> {
        let limits = self.storage_info.as_ref()?.limits.unwrap_or_default();
        let mut labels: Vec<String> = Vec::new();
        if let Some(age @ 1..) = limits.max_age_s {
            labels.push(t.duration(age.saturating_mul(1000)));
        }
        if let Some(count @ 1..) = limits.max_count {
            labels.push(t.retention_count(t.count(count)));
        }
        if let Some(bytes @ 1..) = limits.max_bytes {
            labels.push(t.retention_bytes(t.bytes(bytes)));
        }
        Some(if labels.is_empty() { t.retention_unlimited().to_owned() } else { labels.join(" · ") })
    }
}

pub(super) async fn show(
    State(pages): State<Pages>,
    Path((kind, PathSegment(id))): Path<(String, PathSegment)>,
    ctx: PageContext,
) -> Response {
    let url = PageUrl::from_context(&ctx);
    let t = ChannelTexts(ctx.t);
    let Some(name) = ChannelName::parse(&kind, &id) else { return super::super::not_found(ctx).await };
    if let Some(target) = url.jump_to_member() {
        return redirect(&target);
    }
    // A user has no members, only the lists of who may write to the user.
    let lists = USER_LISTS.iter().skip(usize::from(name.holds_only_access_lists()));
    let (list, list_kind) = lists
        .clone()
        .find(|(list, _)| *list == url.get("list"))
        .or(lists.clone().next())
        .copied()
        .unwrap_or(USER_LISTS[0]);
    let show_content = ctx.can_read_messages() && url.get("texts") == reveal_token(&pages, &ctx, &name);
    let request = ReadRequest {
        name: &name,
        list: list_kind,
        after: url.get("after"),
        before_seq: url.get("before").parse().unwrap_or(0),
        show_content,
        t,
    };
    let data = match timeout(MANAGER_PAGE_DEADLINE, read_channel(&pages, &request)).await {
        Ok(Ok(data)) => Some(data),
        Ok(Err(err)) => {
            tracing::debug!(%err, "cannot load the channel page");
            None
        }
        Err(_) => None,
    };
    let exists = data.as_ref().is_none_or(ChannelData::exists) || name.holds_only_access_lists();
    let page = ChannelPage { ctx: &ctx, t, url: &url, title: name.title(t), name: &name, list, show_content, data };
    let response = ctx.render(&page, &[("channel", &|| page.as_channel().render())]);
    if exists { response } else { ctx.with_not_found(response) }
}

/// Returns the token that a URL must carry to show the message texts of a channel. It is valid only in this session,
/// and operators get it only by sending a form.
pub(super) fn reveal_token(pages: &Pages, ctx: &PageContext, name: &ChannelName) -> String {
    pages.authenticator.csrf_token(&format!("texts\n{}\n{}\n{}", ctx.csrf_token, name.kind.0, name.id))
}

/// Returns the choices for deleting messages: minimum age in days, and its label.
fn delete_age_options(t: ChannelTexts) -> [(&'static str, &'static str); 4] {
    [("365", t.older_than_year()), ("30", t.older_than_month()), ("7", t.older_than_week()), ("all", t.all_messages())]
}

/// The parts of the channel to read.
struct ReadRequest<'a> {
    name: &'a ChannelName,
    list: pb::List,
    after: &'a str,
    before_seq: u64,
    show_content: bool,
    t: ChannelTexts,
}

async fn read_channel(pages: &Pages, request: &ReadRequest<'_>) -> Result<ChannelData, NodeError> {
    let node = &*pages.node;
    let name = request.name;
    let users = read_users(node, request);
    let storage_info =
        async { Ok(pages.node.call(pb::ChannelUsageRequest { channel: Some(name.to_ref()) }).await.ok()) };
    let (responses, (users, more_users), storage_info, messages) =
        tokio::try_join!(lookup_all(node, lookup_queries(name)), users, storage_info, read_messages(pages, request))?;
    let mut responses = responses.into_iter();
    let head = responses.next().unwrap_or_default().head.unwrap_or_default();
    let info_row = responses.next().unwrap_or_default().value;
    let info = info_row.and_then(|row| pb::ChannelInfoRow::decode(&*row).ok_or_report_row("channel row", &name.id));
    let now_ms = unix_ms();
    let t = request.t.0;
    let info = info.map(|info| info.without_expired(now_ms));
    let ban = info
        .as_ref()
        .filter(|info| info.ban)
        .map(|info| describe_restriction(t, RestrictionKind::Ban, &info.banned.clone().unwrap_or_default(), now_ms));
    let list_lengths = USER_LISTS.map(|_| responses.next().unwrap_or_default().number);
    let oldest_seq = messages.first().map_or(0, |message| message.message_seq);
    let end_seq = if request.before_seq > 0 { request.before_seq } else { u64::from(head.last) + 1 };
    Ok(ChannelData {
        info,
        ban,
        list_lengths,
        users,
        more_users,
        message_count: message_count(&head),
        last_seq: head.last,
        storage_info,
        rows: history_rows(messages, end_seq, request.show_content, request.t),
        older_cursor: if oldest_seq > u64::from(head.first) { oldest_seq.to_string() } else { String::new() },
    })
}

/// Reads a page of the list. Also returns whether there are more users.
async fn read_users(node: &dyn Node, request: &ReadRequest<'_>) -> Result<(Vec<Reader>, bool), NodeError> {
    if request.list == pb::List::Subscribers {
        let page = readers::read_page(node, &request.name.key(), request.after, PAGE_ROWS).await?;
        return Ok((page.members, page.more == 1));
    }
    let scan = pb::ScanRequest {
        list: Some(list_key(request.name, request.list)),
        after: request.after.to_owned(),
        limit: PAGE_ROWS,
        changes_after: None,
    };
    let reply = node.call(scan).await?;
    let users = reply.members.into_iter().map(|member| Reader { uid: member.uid, ..Reader::default() });
    Ok((users.collect(), reply.more))
}

/// Creates the queries for the head, the row, and the length of each list.
fn lookup_queries(name: &ChannelName) -> Vec<pb::Query> {
    use pb::query::Kind;
    let head = pb::HeadQuery { channel: Some(name.to_ref()), ..Default::default() };
    let row = pb::RowKey { table: pb::Table::ChannelInfo.into(), id: name.id.clone(), sub: name.kind.0.into() };
    let lists = USER_LISTS.iter().map(|(_, list)| Kind::Count(list_key(name, *list)));
    [Kind::Head(head), Kind::Row(row)].into_iter().chain(lists).map(|query| pb::Query { kind: Some(query) }).collect()
}

fn list_key(name: &ChannelName, list: pb::List) -> pb::ListKey {
    pb::ListKey { list: list.into(), channel: Some(name.to_ref()) }
}

/// Reads the newest messages before a sequence, ascending, with the current text of streams.
async fn read_messages(
    pages: &Pages,
    request: &ReadRequest<'_>,
) -> Result<Vec<wk_business::dto::MessageResp>, NodeError> {
    let node = &*pages.node;
    let channel = request.name.key();
    let mut messages = history::read_newest(node, &channel, request.before_seq, PAGE_ROWS.into()).await?;
    fill_stream_state(node, select_stream_messages(&channel, &mut messages).collect(), "basic").await?;
    Ok(messages)
}

/// Returns the number of messages in a channel, minus the deleted ones that `head` records.
pub(super) fn message_count(head: &pb::Head) -> u64 {
    if head.last == 0 {
        0
    } else {
        (u64::from(head.last) + 1).saturating_sub(head.first.into()).saturating_sub(head.missing_count.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lang::Lang;

    const EN: ChannelTexts = ChannelTexts(Lang::English);

    #[test]
    fn message_count_excludes_deleted() {
        let head = |first, last, gone| pb::Head { first, last, missing_count: gone, ..Default::default() };
        assert_eq!(
            [head(0, 0, 0), head(1, 1, 0), head(5, 9, 2), head(10, 9, 0)].map(|head| message_count(&head)),
            [0, 1, 3, 0]
        );
    }

    #[test]
    fn formats_retention_and_read_progress() {
        let channel_data = |limits| ChannelData {
            info: None,
            ban: None,
            list_lengths: [0; 3],
            users: Vec::new(),
            more_users: false,
            message_count: 0,
            last_seq: 89,
            storage_info: Some(pb::ChannelUsageReply { bytes: 0, limits: Some(limits) }),
            rows: Vec::new(),
            older_cursor: String::new(),
        };
        let limits = pb::RetentionRow { max_age_s: Some(7_776_000), max_count: Some(1000), max_bytes: Some(0) };
        assert_eq!(channel_data(limits).retention_text(EN).unwrap(), "90 d · newest 1,000");
        let page = channel_data(pb::RetentionRow::default());
        assert_eq!(page.retention_text(EN).unwrap(), "unlimited");
        let read_progress = |read_seq, unread| {
            page.read_progress(&Reader { read_to_msg_seq: read_seq, unread, ..Reader::default() }, EN)
                .unwrap_or_default()
        };
        assert_eq!(
            [read_progress(Some(85), Some(4)), read_progress(Some(89), Some(0)), read_progress(None, None)],
            ["read up to 85 of 89", "has read everything", ""]
        );
    }
}
