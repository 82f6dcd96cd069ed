//! `/web/find`, the search field of all pages. If a name matches exactly, its page is opened. Otherwise the names that
//! begin with the search text are listed. If there are none, [`substring`] finds names that contain the text.

mod substring;

use std::collections::HashSet;

use askama::Template;
use axum::extract::State;
use axum::response::Response;
use axum::routing::get;
use tokio::join;
use tokio::time::timeout;
use wk_business::dto::RequestedId;
use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_business::node::Node;
use wk_proto::cluster::v1::{ChannelRef, ChannelsRequest};
use wk_types::channel::split_person_id;
use wk_types::{BUCKETS, ChannelType};

use super::Pages;
use super::context::{PageContext, redirect};
use super::route::Route;
use super::users::{self, FoundUsers};
use crate::lang::{Lang, texts};
use crate::names;
use crate::names::path;
use substring::find_substring;

/// Maximum number of results, of each kind and in total.
const HITS_MAX: usize = 20;
/// Possible lengths of a text that identifies a message. A message id has at least 17 digits, and a `client_msg_no`
/// usually has 32 characters.
const MESSAGE_ID_CHARS: std::ops::RangeInclusive<usize> = 17..=64;

texts! {
    find_title = "Find", "查找";
    find_prompt = "What are you looking for?", "要查找什么？";
    find_prefix_heading(text) = "Names that begin with “{text}”", "以 “{text}” 开头的结果";
    find_substring_heading(text) = "Names that contain “{text}”", "包含 “{text}” 的结果";
    find_no_hits(text) = "No name contains “{text}”", "没有名称包含 “{text}”";
    find_help = "Search for users, channels and processes by name, and for messages by id or client message number.",
        "用户、频道和进程按名称查找；消息按 ID 或发送者的编号查找。";
    find_by_client_msg_no = "Look for a message with this number", "查找此编号的消息";
    find_in_texts(text) = "Search message texts for “{text}”", "在消息内容中搜索 “{text}”";
    find_by_sender = "Find messages by sender and time", "按发送者和时间查找消息";
    find_user_online = "user, online", "用户，在线";
    find_user = "user", "用户";
    find_person_channel = "person channel", "单聊";
    find_group = "group", "群组";
    find_channel(kind) = "channel of type {kind}", "频道，类型 {kind}";
    find_process = "process", "进程";
    find_message = "message", "消息";
    find_more = "There are more results: type more characters.", "还有更多：请继续输入。";
    find_incomplete = "Some processes are not responding, so results may be incomplete. Try again.",
        "有进程没有响应：结果可能不完整，请重试。";
}

/// A result.
#[derive(Debug, Clone, PartialEq)]
struct Hit {
    name: String,
    kind_label: String,
    href: String,
}

#[derive(Template)]
#[template(path = "search.html")]
struct SearchPage<'a> {
    ctx: &'a PageContext,
    t: Lang,
    heading: String,
    search: &'a str,
    /// URL of the message with this number. Empty: there is no search text, or something was found.
    message_href: String,
    hits: Vec<Hit>,
    has_more: bool,
    is_incomplete: bool,
}

pub(super) fn routes() -> Vec<Route> {
    vec![Route::view("/web/find", get(show))]
}

async fn show(State(pages): State<Pages>, ctx: PageContext) -> Response {
    let t = ctx.t;
    let search = ctx.query_param("q");
    let mut hits = Vec::new();
    let mut has_more = false;
    let mut is_incomplete = false;
    let mut is_substring = false;
    if !search.is_empty() {
        let (users, channels) =
            join!(users::find_by_prefix(pages.services(), &search, "", HITS_MAX), find_channels(&*pages.node, &search));
        let node_table = pages.node_table.get();
        let processes = node_table.instances().map(|row| row.name.to_string()).filter(|name| name.starts_with(&search));
        (has_more, is_incomplete) = (users.has_more, users.gateway_down || users.cluster_down || channels.is_none());
        let (channels, more_channels) = channels.unwrap_or_default();
        hits.extend(processes.map(|name| Hit {
            href: path(&["processes", &name]),
            kind_label: t.find_process().to_owned(),
            name,
        }));
        hits.extend(user_hits(t, users));
        hits.extend(channels.into_iter().map(|channel| channel_hit(t, channel)));
        if hits.is_empty() && !is_incomplete {
            hits.extend(message_hit(t, &search));
        }
        if hits.is_empty() && !is_incomplete {
            let substring_hits = find_substring(pages.services(), &search, HITS_MAX).await;
            hits.extend(substring_hits.users.into_iter().map(|uid| user_hit(t, uid)));
            hits.extend(substring_hits.channels.into_iter().map(|channel| channel_hit(t, channel)));
            (is_substring, has_more) = (true, substring_hits.is_partial);
            is_incomplete = has_more && hits.is_empty();
        }
        dedup_by_href(&mut hits);
        has_more |= more_channels || hits.len() > HITS_MAX;
        if let Some(target) = exact_match(&hits, &search) {
            return redirect(target);
        }
        // Show the shortest names first: they are closest to the search text.
        hits.sort_by_key(|hit| hit.name.len());
        hits.truncate(HITS_MAX);
    }
    let heading = match (search.as_str(), hits.is_empty()) {
        ("", _) => t.find_prompt().to_owned(),
        (_, true) if !is_incomplete => t.find_no_hits(names::inline_name(&search)),
        _ if is_substring => t.find_substring_heading(names::inline_name(&search)),
        _ => t.find_prefix_heading(names::inline_name(&search)),
    };
    let message_href = if search.is_empty() { String::new() } else { path(&["messages", &search]) };
    ctx.render(&SearchPage { ctx: &ctx, t, heading, search: &search, message_href, hits, has_more, is_incomplete }, &[])
}

/// Removes results that link to the same page. A user can be found twice, because the user's allow and deny lists are
/// stored as a channel with the same name.
fn dedup_by_href(hits: &mut Vec<Hit>) {
    let mut seen = HashSet::new();
    hits.retain(|hit| seen.insert(hit.href.clone()));
}

fn user_hit(t: Lang, uid: String) -> Hit {
    Hit { href: users::user_url(&uid), kind_label: t.find_user().to_owned(), name: uid }
}

/// Returns the URL of an exact match, if there is only one. If no name is exactly the same, upper and lower case are
/// ignored.
fn exact_match<'a>(hits: &'a [Hit], search: &str) -> Option<&'a str> {
    let mut matching: Vec<&Hit> = hits.iter().filter(|hit| hit.name == search).collect();
    if matching.is_empty() {
        let lowercase = search.to_lowercase();
        matching = hits.iter().filter(|hit| hit.name.to_lowercase() == lowercase).collect();
    }
    match matching.as_slice() {
        [hit] => Some(hit.href.as_str()),
        _ => None,
    }
}

fn user_hits(t: Lang, found: FoundUsers) -> impl Iterator<Item = Hit> {
    found.users.into_iter().map(move |user| Hit {
        href: users::user_url(&user.uid),
        kind_label: if user.conns.is_empty() { t.find_user() } else { t.find_user_online() }.to_owned(),
        name: user.uid,
    })
}

/// Returns channels whose id begins with `prefix`, and whether there are more. `None`: the cluster does not answer.
async fn find_channels(node: &dyn Node, prefix: &str) -> Option<(Vec<ChannelRef>, bool)> {
    let limit = u32::try_from(HITS_MAX).unwrap_or(u32::MAX);
    let last_bucket = Some(u32::from(BUCKETS) - 1);
    let request = ChannelsRequest { limit, prefix: prefix.to_owned(), last_bucket, ..ChannelsRequest::default() };
    let reply = timeout(MANAGER_PAGE_DEADLINE, node.call(request)).await.ok()?;
    let reply = reply.inspect_err(|err| tracing::debug!(%err, "channels cannot be listed")).ok()?;
    let has_more = !reply.next.is_empty();
    Some((reply.channels, has_more))
}

fn channel_hit(t: Lang, channel: ChannelRef) -> Hit {
    let kind = channel.r#type;
    let kind_label = match u8::try_from(kind).map(ChannelType) {
        Ok(ChannelType::PERSON) if split_person_id(&channel.id).is_none() => return user_hit(t, channel.id),
        Ok(ChannelType::PERSON) => t.find_person_channel().to_owned(),
        Ok(ChannelType::GROUP) => t.find_group().to_owned(),
        _ => t.find_channel(kind),
    };
    Hit { href: path(&["channels", &kind.to_string(), &channel.id]), kind_label, name: channel.id }
}

/// Returns a result for a text that looks like a message id or a `client_msg_no`. The page of the message does the
/// search.
fn message_hit(t: Lang, search: &str) -> Option<Hit> {
    let looks_like_id =
        MESSAGE_ID_CHARS.contains(&search.len()) && search.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    // Some programs round ids when they print them.
    let is_message_id = looks_like_id || RequestedId::parse_number(search).is_some_and(|id| !id.is_exact());
    if !is_message_id {
        return None;
    }
    Some(Hit { name: search.to_owned(), kind_label: t.find_message().to_owned(), href: path(&["messages", search]) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unique_exact_match_redirects() {
        let hit = |name: &str, href: &str| Hit { name: name.into(), kind_label: String::new(), href: href.into() };
        let hits = [hit("ann", "/a"), hit("anna", "/b"), hit("team", "/c"), hit("team", "/d")];
        assert_eq!(
            (
                exact_match(&hits, "ann"),
                exact_match(&hits, "team"),
                exact_match(&hits, "an"),
                exact_match(&hits, "ANN")
            ),
            (Some("/a"), None, None, Some("/a"))
        );
        // The lists of a banned user are found as a channel of type 1.
        let channel_hit_for = |id: &str| super::channel_hit(Lang::English, ChannelRef { id: id.into(), r#type: 1 });
        let mut eve = vec![user_hit(Lang::English, "eve".into()), channel_hit_for("eve"), channel_hit_for("eve@ann")];
        dedup_by_href(&mut eve);
        assert_eq!((eve.len(), exact_match(&eve, "eve")), (2, Some("/web/users/eve")));
    }

    #[test]
    fn long_numbers_link_to_messages() {
        let found = |text| message_hit(Lang::English, text).map(|hit| hit.href);
        assert_eq!(found("2134085242737135616").as_deref(), Some("/web/messages/2134085242737135616"));
        assert!(found("76dcccfe17064d12d928149c2190f3d30").is_some());
        assert_eq!(found("2.1340852427371356e+18").as_deref(), Some("/web/messages/2.1340852427371356e%2B18"));
        assert_eq!((found("12345"), found("213408524273713561x")), (None, None));
    }
}
