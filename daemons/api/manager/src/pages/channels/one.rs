//! The page of one channel: its properties, one of its lists of users, and its newest messages. Only one page of each is read, so the cost does not
//! depend on the channel's size.

use askama::Template;
use axum::extract::{Path, State};
use axum::response::Response;
use prost::Message as _;
use tokio::time::timeout;
use wk_business::bars::Kind;
use wk_business::conversations::readers;
use wk_business::dto::Reader;
use wk_business::events::view::{fill, streams};
use wk_business::history;
use wk_business::limits::PAGE_DEADLINE;
use wk_business::node::{Node, NodeError};
use wk_business::text::unix_ms;
use wk_proto::cluster::v1 as pb;

use super::lines::{HistoryRow, Says, lines};
use super::name::{Name, person, type_name};
use super::texts::Words;
use super::{Asked, ROWS};
use crate::pages::bars::told;
use crate::pages::names::Part;
use crate::pages::visit::{Visit, go};
use crate::pages::{Pages, path};

/// Lists of users, with their names in addresses.
pub(super) const LISTS: [(&str, pb::List); 3] =
    [("members", pb::List::Subscribers), ("allowed", pb::List::Allow), ("denied", pb::List::Deny)];

#[derive(Template)]
#[template(path = "channel.html", blocks = ["channel"])]
struct One<'a> {
    v: &'a Visit,
    t: Words,
    asked: &'a Asked,
    name: &'a Name,
    title: String,
    /// Name of the selected list.
    list: &'static str,
    /// Texts of messages are shown.
    open: bool,
    /// `None`: the cluster daemon does not answer.
    read: Option<Read>,
}

struct Read {
    info: Option<pb::ChannelInfoRow>,
    /// Duration and reason of a ban. `None`: the channel is not banned.
    ban: Option<String>,
    /// Lengths of [`LISTS`].
    counts: [u64; 3],
    /// Users of the selected list. Members also have their read position.
    users: Vec<Reader>,
    /// There are more users than the page shows.
    more_users: bool,
    messages: u64,
    /// Sequence of the newest message.
    last: u32,
    /// `None`: the cluster daemon is of an older release, which does not report it.
    extent: Option<pb::ExtentReply>,
    lines: Vec<HistoryRow>,
    /// Sequence of the oldest message on the page. Empty: there are no older messages.
    older: String,
}

impl Read {
    fn is_there(&self) -> bool {
        self.info.is_some() || self.messages > 0 || !self.lines.is_empty() || self.counts.iter().any(|count| *count > 0)
    }

    fn banned(&self) -> bool {
        self.info.as_ref().is_some_and(|info| info.ban)
    }

    /// Returns the lists of this channel: name in addresses, label, length.
    fn tabs(&self, name: &Name, t: Words) -> Vec<(&'static str, &'static str, u64)> {
        let words = [t.members(), t.allowed(), t.denied()];
        let all = LISTS.iter().zip(words).zip(self.counts).map(|(((list, _), word), count)| (*list, word, count));
        all.skip(usize::from(name.is_of_user())).collect()
    }

    /// Returns the number of members in words: `48 members`.
    fn members(&self, t: Words) -> String {
        match self.counts {
            [1, ..] => t.one_member().to_owned(),
            [count, ..] => t.member_count(t.count(count)),
        }
    }

    fn next_user(&self) -> Option<&str> {
        self.users.last().filter(|_| self.more_users).map(|user| user.uid.as_str())
    }

    /// Says what the user has read: `read up to 85 of 89`. `None`: unknown, or there are no messages.
    fn has_read(&self, user: &Reader, t: Words) -> Option<String> {
        let read = user.read_to_msg_seq.filter(|_| self.last > 0)?;
        let (read, last) = (t.count(read.min(self.last).into()), t.count(self.last.into()));
        Some(if user.unread == Some(0) { t.read_all().to_owned() } else { t.read_part(read, last) })
    }

    fn closed(&self) -> bool {
        self.info.as_ref().is_some_and(|info| info.disband)
    }

    /// Describes the retention limits of the channel.
    fn kept(&self, t: Words) -> Option<String> {
        let limits = self.extent.as_ref()?.limits.unwrap_or_default();
        let set = |limit: Option<u64>| limit.filter(|limit| *limit > 0);
        let words: Vec<String> = [
            set(limits.max_age_s).map(|age| t.span(age.saturating_mul(1000))),
            set(limits.max_count).map(|count| t.kept_count(t.count(count))),
            set(limits.max_bytes).map(|bytes| t.kept_bytes(t.bytes(bytes))),
        ]
        .into_iter()
        .flatten()
        .collect();
        Some(if words.is_empty() { t.for_ever().to_owned() } else { words.join(" · ") })
    }
}

pub(super) async fn show(State(pages): State<Pages>, Path((kind, Part(id))): Path<(String, Part)>, v: Visit) -> Response {
    let (asked, t) = (Asked::of(&v), Words(v.t));
    let Some(name) = Name::of(&kind, &id) else { return super::super::nowhere(v).await };
    if let Some(there) = asked.at_member() {
        return go(&there);
    }
    // A user has no members, only the lists of who may write to the user.
    let lists = LISTS.iter().skip(usize::from(name.is_of_user()));
    let (list, of) = lists.clone().find(|(list, _)| *list == asked.get("list")).or(lists.clone().next()).copied().unwrap_or(LISTS[0]);
    let open = v.may_read_texts() && asked.get("texts") == seal(&pages, &v, &name);
    let look = Look { name: &name, list: of, after: asked.get("after"), before: asked.get("before").parse().unwrap_or(0), open, t };
    let read = match timeout(PAGE_DEADLINE, read(&pages, &look)).await {
        Ok(Ok(read)) => Some(read),
        Ok(Err(err)) => {
            tracing::debug!(%err, "page of a channel");
            None
        }
        Err(_) => None,
    };
    let is_there = read.as_ref().is_none_or(Read::is_there) || name.is_of_user();
    let page = One { v: &v, t, asked: &asked, title: name.title(t), name: &name, list, open, read };
    let response = v.show(&page, &[("channel", &|| page.as_channel().render())]);
    if is_there { response } else { v.missing(response) }
}

/// Returns the token that a URL must carry to show the message texts of a channel. It is valid only in this session, and operators get it only by
/// sending a form.
pub(super) fn seal(pages: &Pages, visit: &Visit, name: &Name) -> String {
    pages.sign_in.form(&format!("texts\n{}\n{}\n{}", visit.form, name.kind.0, name.id))
}

/// Returns the choices for deleting messages: minimum age in days, and its label.
fn ages(t: Words) -> [(&'static str, &'static str); 4] {
    [("365", t.older_year()), ("30", t.older_month()), ("7", t.older_week()), ("all", t.every())]
}

/// The parts of the channel to read.
struct Look<'a> {
    name: &'a Name,
    list: pb::List,
    after: &'a str,
    before: u64,
    open: bool,
    t: Words,
}

async fn read(pages: &Pages, look: &Look<'_>) -> Result<Read, NodeError> {
    let (node, name) = (&*pages.node, look.name);
    let users = users(node, look);
    let extent = async { Ok(pages.monitor.extent(name.reference()).await.ok()) };
    let (answers, (users, more_users), extent, messages) =
        tokio::try_join!(node.lookup(questions(name)), users, extent, messages(pages, look))?;
    let mut answers = answers.into_iter();
    let head = answers.next().unwrap_or_default().head.unwrap_or_default();
    let info = answers.next().unwrap_or_default().value.and_then(|row| pb::ChannelInfoRow::decode(&*row).ok());
    let (now_ms, t) = (unix_ms(), look.t.0);
    let info = info.map(|info| info.at(now_ms));
    let ban = info.as_ref().filter(|info| info.ban).map(|info| told(t, Kind::Ban, &info.banned.clone().unwrap_or_default(), now_ms));
    let counts = LISTS.map(|_| answers.next().unwrap_or_default().number);
    let oldest = messages.first().map_or(0, |message| message.message_seq);
    let end = if look.before > 0 { look.before } else { u64::from(head.last) + 1 };
    Ok(Read {
        info,
        ban,
        counts,
        users,
        more_users,
        messages: kept(&head),
        last: head.last,
        extent,
        lines: lines(messages, end, look.open, look.t),
        older: if oldest > u64::from(head.first) { oldest.to_string() } else { String::new() },
    })
}

/// Reads a page of the list. Also returns whether there are more users.
async fn users(node: &dyn Node, look: &Look<'_>) -> Result<(Vec<Reader>, bool), NodeError> {
    if look.list == pb::List::Subscribers {
        let page = readers::page(node, &look.name.key(), look.after, ROWS).await?;
        return Ok((page.members, page.more == 1));
    }
    let scan = pb::ScanRequest { list: Some(list_of(look.name, look.list)), after: look.after.to_owned(), limit: ROWS };
    let reply = node.scan(scan).await?;
    let user = |member: pb::Member| Reader { uid: member.uid, ..Reader::default() };
    Ok((reply.members.into_iter().map(user).collect(), reply.more))
}

/// Creates the queries for the head, the row, and the length of each list.
fn questions(name: &Name) -> Vec<pb::Query> {
    use pb::query::Of;
    let head = pb::HeadOf { channel: Some(name.reference()), ..Default::default() };
    let row = pb::RowKey { table: pb::Table::ChannelInfo.into(), id: name.id.clone(), sub: name.kind.0.into() };
    let lists = LISTS.iter().map(|(_, list)| Of::Count(list_of(name, *list)));
    [Of::Head(head), Of::Row(row)].into_iter().chain(lists).map(|of| pb::Query { of: Some(of) }).collect()
}

fn list_of(name: &Name, list: pb::List) -> pb::ListKey {
    pb::ListKey { list: list.into(), channel: Some(name.reference()) }
}

/// Reads the newest messages before a sequence, ascending, with the current text of streams.
async fn messages(pages: &Pages, look: &Look<'_>) -> Result<Vec<wk_business::dto::MessageResp>, NodeError> {
    let (node, channel) = (&*pages.node, look.name.key());
    let mut messages = history::newest(node, &channel, look.before, ROWS.into()).await?;
    if let Err(err) = fill(node, streams(&channel, &mut messages).collect(), "basic").await {
        tracing::debug!(%err, "streams of a channel");
    }
    Ok(messages)
}

/// Returns the number of messages in a channel, minus the deleted ones that `head` records.
pub(super) fn kept(head: &pb::Head) -> u64 {
    if head.last == 0 { 0 } else { (u64::from(head.last) + 1).saturating_sub(head.first.into()).saturating_sub(head.gone.into()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pages::lang::Lang;

    const EN: Words = Words(Lang::English);

    #[test]
    fn deleted_messages_do_not_count() {
        let head = |first, last, gone| pb::Head { first, last, gone, ..Default::default() };
        assert_eq!([head(0, 0, 0), head(1, 1, 0), head(5, 9, 2), head(10, 9, 0)].map(|head| kept(&head)), [0, 1, 3, 0]);
    }

    #[test]
    fn limits_are_told_in_words() {
        let read = |limits| Read {
            info: None,
            ban: None,
            counts: [0; 3],
            users: Vec::new(),
            more_users: false,
            messages: 0,
            last: 89,
            extent: Some(pb::ExtentReply { bytes: 0, limits: Some(limits) }),
            lines: Vec::new(),
            older: String::new(),
        };
        let limits = pb::RetentionRow { max_age_s: Some(7_776_000), max_count: Some(1000), max_bytes: Some(0) };
        assert_eq!(read(limits).kept(EN).unwrap(), "90 d · newest 1,000");
        let page = read(pb::RetentionRow::default());
        assert_eq!(page.kept(EN).unwrap(), "for ever");
        let has_read = |to, unread| page.has_read(&Reader { read_to_msg_seq: to, unread, ..Reader::default() }, EN).unwrap_or_default();
        assert_eq!(
            [has_read(Some(85), Some(4)), has_read(Some(89), Some(0)), has_read(None, None)],
            ["read up to 85 of 89", "has read everything", ""]
        );
    }
}
