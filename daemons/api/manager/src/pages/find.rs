//! `/web/find`, the search field of all pages. If a name matches exactly, its page is opened. Otherwise the names that begin with the search text are
//! listed. If there are none, [`middle()`] finds names that contain the text.

mod middle;

use std::collections::HashSet;

use askama::Template;
use axum::Router;
use axum::extract::State;
use axum::response::Response;
use axum::routing::get;
use tokio::join;
use tokio::time::timeout;
use wk_business::dto::AskedId;
use wk_business::limits::PAGE_DEADLINE;
use wk_business::node::monitor::Monitor;
use wk_proto::cluster::v1::{ChannelRef, ChannelsRequest};
use wk_types::channel::person_parts;
use wk_types::{BUCKETS, ChannelType};

use super::lang::{Lang, texts};
use super::users::{self, FoundUsers};
use super::visit::{Visit, go};
use super::{Pages, names, path};
use middle::middle;

/// Maximum number of results, of each kind and in total.
const ENTRIES: usize = 20;
/// Possible lengths of a text that identifies a message. A message id has at least 17 digits, and a `client_msg_no` usually has 32 characters.
const MESSAGE_SIGNS: std::ops::RangeInclusive<usize> = 17..=64;

texts! {
    find_title = "Find", "查找";
    find_what = "What are you looking for?", "要查找什么？";
    find_beginning(text) = "These begin with “{text}”", "以 “{text}” 开头的结果";
    find_within(text) = "These have “{text}” in them", "包含 “{text}” 的结果";
    find_nothing(text) = "No name has “{text}” in it", "没有名称包含 “{text}”";
    find_how = "Users, channels and processes are found by their names, a message by its id or by the number that its sender gave it.", "用户、频道和进程按名称查找；消息按 ID 或发送者的编号查找。";
    find_by_number = "Look for a message with this number", "查找此编号的消息";
    find_by_sender = "Find messages by sender and time", "按发送者和时间查找消息";
    find_user_online = "user, online", "用户，在线";
    find_user = "user", "用户";
    find_channel_of_two = "conversation of two", "单聊";
    find_group = "group", "群组";
    find_channel(kind) = "channel of type {kind}", "频道，类型 {kind}";
    find_process = "process", "进程";
    find_message = "message", "消息";
    find_more = "There are more results: type more characters.", "还有更多：请继续输入。";
    find_not_all = "Not every process answers: something may be missing. Try again.", "有进程没有响应：结果可能不完整，请重试。";
}

/// A result.
#[derive(Debug, Clone, PartialEq)]
struct Hit {
    name: String,
    what: String,
    href: String,
}

#[derive(Template)]
#[template(path = "find.html")]
struct SearchPage<'a> {
    v: &'a Visit,
    t: Lang,
    heading: String,
    /// Address of the message with this number. Empty: there is no search text, or something was found.
    number: String,
    hits: Vec<Hit>,
    more: bool,
    not_all: bool,
}

pub(super) fn routes() -> Router<Pages> {
    Router::new().route("/web/find", get(show))
}

async fn show(State(pages): State<Pages>, visit: Visit) -> Response {
    let (t, asked) = (visit.t, visit.asked("q"));
    let mut hits = Vec::new();
    let mut more = false;
    let mut not_all = false;
    let mut within = false;
    if !asked.is_empty() {
        let (users, channels) = join!(users::beginning(&*pages.monitor, &asked, "", ENTRIES), channels(&*pages.monitor, &asked));
        let table = pages.table.get();
        let processes = table.instances().map(|row| row.name.to_string()).filter(|name| name.starts_with(&asked));
        (more, not_all) = (users.more, users.no_gateway || users.no_cluster || channels.is_none());
        let (channels, more_channels) = channels.unwrap_or_default();
        hits.extend(processes.map(|name| Hit { href: path(&["processes", &name]), what: t.find_process().to_owned(), name }));
        hits.extend(people(t, users));
        hits.extend(channels.into_iter().map(|channel| hit(t, channel)));
        if hits.is_empty() && !not_all {
            hits.extend(message(t, &asked));
        }
        if hits.is_empty() && !not_all {
            let middle = middle(&*pages.monitor, &asked, ENTRIES).await;
            hits.extend(middle.users.into_iter().map(|uid| user(t, uid)));
            hits.extend(middle.channels.into_iter().map(|channel| hit(t, channel)));
            (within, more) = (true, middle.is_part);
        }
        once(&mut hits);
        more |= more_channels || hits.len() > ENTRIES;
        if let Some(to) = only(&hits, &asked) {
            return go(to);
        }
        // Show the shortest names first: they are closest to the search text.
        hits.sort_by_key(|hit| hit.name.len());
        hits.truncate(ENTRIES);
    }
    let heading = match (asked.as_str(), hits.is_empty()) {
        ("", _) => t.find_what().to_owned(),
        (_, true) => t.find_nothing(names::name(&asked)),
        (_, false) if within => t.find_within(names::name(&asked)),
        (_, false) => t.find_beginning(names::name(&asked)),
    };
    let number = if asked.is_empty() { String::new() } else { path(&["messages", &asked]) };
    visit.show(&SearchPage { v: &visit, t, heading, number, hits, more, not_all }, &[])
}

/// Removes results that link to the same page. A user can be found twice, because the user's allow and deny lists are stored as a channel with the
/// same name.
fn once(hits: &mut Vec<Hit>) {
    let mut seen = HashSet::new();
    hits.retain(|hit| seen.insert(hit.href.clone()));
}

fn user(t: Lang, uid: String) -> Hit {
    Hit { href: users::address_of(&uid), what: t.find_user().to_owned(), name: uid }
}

/// Returns the address of an exact match, if there is only one. If no name is exactly the same, upper and lower case are ignored.
fn only<'a>(hits: &'a [Hit], asked: &str) -> Option<&'a str> {
    let one = |is_same: &dyn Fn(&str) -> bool| {
        let mut same = hits.iter().filter(|hit| is_same(&hit.name));
        same.next().filter(|_| same.next().is_none()).map(|hit| hit.href.as_str())
    };
    let (asked, small) = (asked.to_owned(), asked.to_lowercase());
    if hits.iter().any(|hit| hit.name == asked) { one(&|name| name == asked) } else { one(&|name| name.to_lowercase() == small) }
}

fn people(t: Lang, found: FoundUsers) -> impl Iterator<Item = Hit> {
    found.users.into_iter().map(move |user| Hit {
        href: users::address_of(&user.uid),
        what: if user.conns.is_empty() { t.find_user() } else { t.find_user_online() }.to_owned(),
        name: user.uid,
    })
}

/// Returns channels whose id begins with `prefix`, and whether there are more. `None`: the cluster does not answer.
async fn channels(monitor: &dyn Monitor, prefix: &str) -> Option<(Vec<ChannelRef>, bool)> {
    let (limit, through) = (u32::try_from(ENTRIES).unwrap_or(u32::MAX), Some(u32::from(BUCKETS) - 1));
    let request = ChannelsRequest { limit, prefix: prefix.to_owned(), through, ..ChannelsRequest::default() };
    let reply = timeout(PAGE_DEADLINE, monitor.channels(request)).await.ok()?;
    let reply = reply.inspect_err(|err| tracing::debug!(%err, "channels cannot be listed")).ok()?;
    let more = !reply.next.is_empty();
    Some((reply.channels, more))
}

fn hit(t: Lang, channel: ChannelRef) -> Hit {
    let kind = channel.r#type;
    let what = match u8::try_from(kind).map(ChannelType) {
        Ok(ChannelType::PERSON) if person_parts(&channel.id).is_none() => return user(t, channel.id),
        Ok(ChannelType::PERSON) => t.find_channel_of_two().to_owned(),
        Ok(ChannelType::GROUP) => t.find_group().to_owned(),
        _ => t.find_channel(kind),
    };
    Hit { href: path(&["channels", &kind.to_string(), &channel.id]), what, name: channel.id }
}

/// Returns a result for a text that looks like a message id or a `client_msg_no`. The page of the message does the search.
fn message(t: Lang, asked: &str) -> Option<Hit> {
    let is_number = MESSAGE_SIGNS.contains(&asked.len()) && asked.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    // Some programs round ids when they print them.
    let is_one = is_number || AskedId::of_number(asked).is_some_and(|id| !id.is_exact());
    is_one.then(|| Hit { name: asked.to_owned(), what: t.find_message().to_owned(), href: path(&["messages", asked]) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_only_thing_of_a_name_is_gone_to() {
        let hit = |name: &str, href: &str| Hit { name: name.into(), what: String::new(), href: href.into() };
        let hits = [hit("ann", "/a"), hit("anna", "/b"), hit("team", "/c"), hit("team", "/d")];
        assert_eq!((only(&hits, "ann"), only(&hits, "team"), only(&hits, "an"), only(&hits, "ANN")), (Some("/a"), None, None, Some("/a")));
        // The lists of a banned user are found as a channel of type 1.
        let lists = |id: &str| super::hit(Lang::English, ChannelRef { id: id.into(), r#type: 1 });
        let mut eve = vec![user(Lang::English, "eve".into()), lists("eve"), lists("eve@ann")];
        once(&mut eve);
        assert_eq!((eve.len(), only(&eve, "eve")), (2, Some("/web/users/eve")));
    }

    #[test]
    fn long_numbers_may_be_messages() {
        let found = |text| message(Lang::English, text).map(|hit| hit.href);
        assert_eq!(found("2134085242737135616").as_deref(), Some("/web/messages/2134085242737135616"));
        assert!(found("76dcccfe17064d12d928149c2190f3d30").is_some());
        assert_eq!(found("2.1340852427371356e+18").as_deref(), Some("/web/messages/2.1340852427371356e%2B18"));
        assert_eq!((found("12345"), found("213408524273713561x")), (None, None));
    }
}
