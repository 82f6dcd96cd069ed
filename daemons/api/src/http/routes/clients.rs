//! Port for clients (`docs/protocol/http.md` §14). Users authenticate with their login token. They can then use some routes of the business API, but
//! only for data that they may see.
//!
//! Each handler decodes the request, replaces the user in it with the authenticated one, checks the channel with [`view`], and calls the
//! function of the business route. So a client cannot send requests in the name of another user.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{ConnectInfo, DefaultBodyLimit, Request, State};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, post};
use axum::{Extension, Router};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use wk_business::access::{self, View, check_user, check_writer, readable};
use wk_business::changes::Author;
use wk_business::client::Peer;
use wk_business::conversations::{self, Turns, readers};
use wk_business::dto::{
    Blob, ChannelName, ClearUnread, CommandSync, CommandSyncAck, ConversationSync, CountReaders, DeleteConversation, MessageResp,
    MessageSend, MessageSync, MessageUpdate, MessageUpdates, SendHeader, SetUnread, Status,
};
use wk_business::error::{ApiError, Code};
use wk_business::metrics::Bound;
use wk_business::threads::Threads;
use wk_business::{changes, commands, history, plugins, room, sending};
use wk_config::Secret;
use wk_token::Keys;
use wk_types::channel::CMD_SUFFIX;
use wk_types::limits::ID_BYTES_MAX;
use wk_types::{ChannelKey, ChannelType};

use super::body::Strict;
use super::query::Query;
use super::system::{self, Intranet};
use super::{Answer, Api, Raw, Shared, before, not_found, ok, read};
use crate::http::status::readiness;
use crate::limits::{
    CLIENT_BODY_BYTES_MAX, CLIENT_EDIT_BYTES_MAX, CLIENT_LIST_PULL_AGE, CLIENT_LISTS_MAX, CLIENT_PAGE, CLIENT_PULL_AGE, CLIENT_RECENTS,
    CLIENT_REQUESTS_MAX,
};

mod failed_logins;
mod rates;

use failed_logins::FailedLogins;
use rates::{InFlight, Rates};

/// `type` of a command in the payload of a message.
const COMMAND: u8 = 99;

const EDIT: &str = "/message/update";
/// Burst of edits, as a multiple of `limits.messagesPerSecond`. Messages have the same.
const EDIT_BURST_SECONDS: u32 = 5;
/// Routes that read lists. A user may have only [`CLIENT_LISTS_MAX`] of these requests in flight.
const LISTS: [&str; 2] = ["/conversation/sync", "/message/sync"];

/// Data that [`know_user`] uses.
struct Checks {
    keys: Keys,
    failed_logins: FailedLogins,
    rates: Rates,
    /// `None`: `limits.messagesPerSecond` is not set.
    edits: Option<Rates>,
    requests: InFlight,
    lists: InFlight,
}

/// The authenticated user.
#[derive(Debug, Clone)]
struct User(String);

/// Creates the routes. Requests of clients have their own limits, so they cannot block backends.
pub fn router(api: &Api, threads: Threads) -> Router {
    let (bounds, turns) = (before::Bounds::of_clients(), Turns::new(api.metrics.conversations_cut.clone()));
    let api = Api::from(Shared { bounds, turns, threads, ..Shared::clone(api) });
    let per_second = api.config.messages_per_second;
    let checks = Arc::new(Checks {
        keys: Keys::new(api.config.clients.secret.iter().map(Secret::expose)),
        failed_logins: FailedLogins::default(),
        rates: Rates::default(),
        edits: Duration::from_secs(1).checked_div(per_second).map(|every| Rates::new(every, per_second.saturating_mul(EDIT_BURST_SECONDS))),
        requests: InFlight::new(CLIENT_REQUESTS_MAX),
        lists: InFlight::new(CLIENT_LISTS_MAX),
    });
    let allowed = own().into_iter().filter(|(path, _)| !api.config.clients.deny.iter().any(|denied| denied == path));
    // An edit has its own limit, because a payload may be large.
    let edits = api.config.clients.edit_for.map(|_| (EDIT, post(update).layer(DefaultBodyLimit::max(CLIENT_EDIT_BYTES_MAX))));
    let closed = allowed
        .chain(edits)
        .fold(Router::new(), |router, (path, handler)| router.route(path, handler))
        .layer(DefaultBodyLimit::max(CLIENT_BODY_BYTES_MAX))
        // This limit applies only to authenticated users, so that others cannot use it up.
        .layer(from_fn_with_state(api.clone(), before::within_bounds))
        .layer(from_fn_with_state((api.clone(), checks), know_user));
    let open = Router::new().route("/healthz", get(system::healthz)).route("/readyz", get(readyz)).route("/route", get(route));
    let router = open.merge(closed).method_not_allowed_fallback(not_found).fallback(not_found).with_state(api.clone());
    let metrics = Arc::new(api.metrics.clone());
    router.layer(from_fn_with_state(api, before::beside)).layer(from_fn(for_apps)).layer(from_fn_with_state(metrics, before::measure))
}

/// Routes that need a token: those of [`wk_config::CLIENT_PATHS`].
fn own() -> [(&'static str, MethodRouter<Api>); 10] {
    [
        ("/channel/messagesync", post(messages)),
        ("/channel/messageupdates", post(updates)),
        ("/channel/readers", get(members)),
        ("/conversation/sync", post(list)),
        ("/conversations/clearUnread", post(clear_unread)),
        ("/conversations/delete", post(delete)),
        ("/conversations/setUnread", post(set_unread)),
        ("/message/readers", post(count_readers)),
        ("/message/sync", post(sync_commands)),
        ("/message/syncack", post(acknowledge_commands)),
    ]
}

/// Adds headers for web pages of all origins. Answers are not cached: edits and deletions change old ones.
pub(super) async fn for_apps(request: Request, next: Next) -> Response {
    let asked = request.headers().get(header::ACCESS_CONTROL_REQUEST_HEADERS).cloned();
    let mut response = before::cors(request, next).await;
    let headers = response.headers_mut();
    // Tracing libraries add headers of their own. Allowing them is safe, because the port uses no cookies.
    headers.extend(asked.map(|asked| (header::ACCESS_CONTROL_ALLOW_HEADERS, asked)));
    headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("X-WK-Content-Epoch, Retry-After"));
    headers.insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("7200"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Accepts requests of users who show a valid token and do not send too many requests. The answer has no `WWW-Authenticate`, because browsers would
/// open a login window.
async fn know_user(State((api, checks)): State<(Api, Arc<Checks>)>, mut request: Request, next: Next) -> Response {
    let (uid, token) = credentials(request.headers()).filter(|(uid, _)| !api.config.is_manager(uid)).unwrap_or_default();
    let peer = request.extensions().get::<ConnectInfo<Peer>>().map_or(Ipv4Addr::UNSPECIFIED.into(), |info| info.0.0.ip());
    let address = api.config.proxies.client(peer, request.headers());
    if !checks.failed_logins.admits(address, (&uid, &token)) && !checks.keys.has_signed(&token) {
        api.metrics.refused(Bound::User);
        return ApiError::Coded(Code::Unavailable, "too many failed logins from this address".into()).into_response();
    }
    match check_user(&*api.node, &uid, &token, &checks.keys).await {
        Ok(()) => checks.failed_logins.record(address, (&uid, &token), true),
        Err(err) => {
            if matches!(err, ApiError::Coded(Code::Unauthorized, _)) {
                checks.failed_logins.record(address, (&uid, &token), false);
            }
            return err.into_response();
        }
    }
    // Count only after the token was checked. Otherwise anybody could use up the rate limit of another user.
    let edits = checks.edits.as_ref().filter(|_| request.uri().path() == EDIT);
    let begun = (checks.rates.take(&uid) && edits.is_none_or(|edits| edits.take(&uid))).then(|| checks.requests.begin(&uid)).flatten();
    let list = LISTS.contains(&request.uri().path()).then(|| checks.lists.begin(&uid));
    if begun.is_none() || matches!(list, Some(None)) {
        api.metrics.refused(Bound::User);
        return ApiError::Coded(Code::Unavailable, "too many requests of this user".into()).into_response();
    }
    room::for_client(&uid);
    request.extensions_mut().insert(User(uid.clone()));
    next.run(request).await
}

/// Reads uid and token from `Authorization: Basic`.
fn credentials(headers: &HeaderMap) -> Option<(String, String)> {
    let (scheme, text) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let shown = String::from_utf8(STANDARD.decode(text.trim()).ok()?).ok()?;
    let (uid, token) = shown.split_once(':').filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    Some((uid.to_owned(), token.to_owned()))
}

/// Returns only the public addresses. Those of the internal network are for backends.
async fn route(State(api): State<Api>) -> Answer {
    ok(&api.addresses(&Intranet::default()))
}

async fn readyz(State(api): State<Api>) -> Response {
    system::ready_in_short(&readiness(api.gate.phase(), &api.table.get()))
}

/// Calls [`access::view`], after the backend was asked for the members if `datasource.pull` is set.
async fn view(api: &Api, uid: &str, channel_id: &str, channel_type: u8) -> Result<View, ApiError> {
    if let Some(pulls) = api.pulls.as_ref().filter(|_| (1..=ID_BYTES_MAX).contains(&channel_id.len()) && !channel_id.ends_with(CMD_SUFFIX))
    {
        pulls.refresh(std::iter::once(ChannelKey::new(channel_id, ChannelType(channel_type))), CLIENT_PULL_AGE).await;
    }
    access::view(&*api.node, uid, channel_id, channel_type).await
}

/// Limits the requested number of entries to [`CLIENT_PAGE`]. A request for 0 gets this maximum.
fn at_most(asked: i64) -> i64 {
    if asked == 0 { CLIENT_PAGE.into() } else { asked.min(CLIENT_PAGE.into()) }
}

async fn list(State(api): State<Api>, Extension(User(uid)): Extension<User>, Raw(body): Raw) -> Answer {
    let asked: ConversationSync = read(&body).await?;
    let request = ConversationSync {
        login_uid: uid.clone(),
        uid: uid.clone(),
        msg_count: asked.msg_count.min(CLIENT_RECENTS),
        page: asked.page.max(1),
        page_size: at_most(asked.page_size),
        ..asked
    };
    let found = conversations::sync_own(&*api.node, &api.turns, api.config.conversations_max, request).await?;
    if let Some(pulls) = &api.pulls {
        let channels: Vec<_> = found.iter().map(|one| ChannelKey::new(&*one.channel_id, ChannelType(one.channel_type))).collect();
        pulls.refresh(channels.into_iter(), CLIENT_LIST_PULL_AGE).await;
    }
    ok(&readable(&*api.node, &uid, found).await?)
}

async fn messages(State(api): State<Api>, Extension(User(uid)): Extension<User>, Raw(body): Raw) -> Answer {
    let asked: MessageSync = read(&body).await?;
    let view = view(&api, &uid, &asked.channel_id, asked.channel_type).await?;
    let request = MessageSync { login_uid: uid.clone(), uid, limit: at_most(asked.limit), ..asked };
    ok(&history::sync_view(&*api.node, request, &view).await?)
}

async fn updates(State(api): State<Api>, Extension(User(uid)): Extension<User>, body: Result<Raw, ApiError>) -> Answer {
    let answer = async {
        let asked: MessageUpdates = read(&body?.0).await?;
        let view = view(&api, &uid, &asked.channel_id, asked.channel_type).await?;
        let request = MessageUpdates { login_uid: uid, limit: asked.limit.min(CLIENT_PAGE), ..asked };
        changes::list_view(&*api.node, request, &view).await
    };
    ok(&answer.await.map_err(ApiError::coded)?)
}

async fn members(State(api): State<Api>, Extension(User(uid)): Extension<User>, query: Query) -> Answer {
    query.strict(&["channel_id", "channel_type", "login_uid", "uid", "after", "limit"])?;
    let view = view(&api, &uid, query.first("channel_id"), query.strict_number("channel_type")?).await?;
    let limit = match query.strict_number("limit")? {
        0 => CLIENT_PAGE,
        limit => CLIENT_PAGE.min(limit),
    };
    ok(&readers::page_for_user(&*api.node, &uid, &view.channel, query.first("after"), limit, api.config.person_allow_on).await?)
}

async fn count_readers(State(api): State<Api>, Extension(User(uid)): Extension<User>, Strict(asked): Strict<CountReaders>) -> Answer {
    let view = view(&api, &uid, &asked.channel_id, asked.channel_type).await?;
    ok(&readers::count_readers_for_user(&*api.node, &view.channel, CountReaders { login_uid: uid, ..asked }).await?)
}

async fn clear_unread(State(api): State<Api>, Extension(User(uid)): Extension<User>, Raw(body): Raw) -> Answer {
    let ClearUnread { channel_id, channel_type, .. } = read(&body).await?;
    read_up_to(&api, &uid, ChannelName { channel_id, channel_type }, 0, None).await
}

async fn set_unread(State(api): State<Api>, Extension(User(uid)): Extension<User>, Raw(body): Raw) -> Answer {
    let SetUnread { channel_id, channel_type, unread, read_to_msg_seq, .. } = read(&body).await?;
    read_up_to(&api, &uid, ChannelName { channel_id, channel_type }, unread, read_to_msg_seq).await
}

/// Moves the read position, and notifies all devices of the user.
async fn read_up_to(api: &Api, uid: &str, channel: ChannelName, unread: i64, seen: Option<u32>) -> Answer {
    let view = view(api, uid, &channel.channel_id, channel.channel_type).await?;
    if let Some(unread) = conversations::read_own(&*api.node, uid, &view, unread, seen).await? {
        tell_devices(api, uid, &channel, unread).await;
    }
    ok(&Status::OK)
}

/// Sends the command `unreadClear`, which the mobile SDKs handle. It is not stored, because an offline device reloads its conversations when it
/// reconnects.
async fn tell_devices(api: &Api, uid: &str, ChannelName { channel_id, channel_type }: &ChannelName, unread: u32) {
    let param = serde_json::json!({ "channel_id": channel_id, "channel_type": channel_type, "unread": unread });
    let command = serde_json::json!({ "type": COMMAND, "cmd": "unreadClear", "param": param });
    let request = MessageSend {
        header: SendHeader { no_persist: 1, sync_once: 1, ..SendHeader::default() },
        from_uid: uid.to_owned(),
        subscribers: vec![uid.to_owned()],
        payload: Blob(command.to_string().into_bytes()),
        ..MessageSend::default()
    };
    if let Err(err) = sending::send(&*api.node, request).await {
        tracing::debug!(%err, uid, "cannot notify the devices of a new read position");
    }
}

/// Edits the user's own message in a channel to which the user may write. If a hook or a plugin checks messages, only the backend may edit, because
/// hooks and plugins do not see edits.
async fn update(State(api): State<Api>, Extension(User(uid)): Extension<User>, body: Result<Raw, ApiError>) -> Answer {
    let answer = async {
        let asked: MessageUpdate = read(&body?.0).await?;
        let view = view(&api, &uid, &asked.channel_id, asked.channel_type).await?;
        check_writer(&*api.node, &uid, &view.channel, api.config.person_allow_on).await?;
        let hook = &api.config.before_send;
        let has_hook = !hook.url.is_empty() && (hook.channel_types.is_empty() || hook.channel_types.contains(&asked.channel_type));
        if has_hook || has_judge(&api).await? {
            return Err(ApiError::Coded(Code::AskYourBackend, "a hook or plugin checks messages: only your backend can edit".into()));
        }
        // `changes::update` builds the full id only for person channels. For all others pass the internal id, because a client may name only the
        // agent of `user@agent`.
        let channel_id = if view.channel.kind == ChannelType::PERSON { asked.channel_id } else { view.channel.id.into() };
        let author = Author { uid: &uid, within: api.config.clients.edit_for.unwrap_or_default() };
        changes::update(&*api.node, MessageUpdate { login_uid: uid.clone(), channel_id, ..asked }, Some(author)).await
    };
    ok(&answer.await.map_err(ApiError::coded)?)
}

/// Whether a plugin is asked about each message.
async fn has_judge(api: &Api) -> Result<bool, ApiError> {
    let all = plugins::list(&api.plugins, api.config.node, false).await;
    let all = all.map_err(|err| ApiError::Coded(Code::Unavailable, err.to_string().into()))?;
    Ok(all.iter().any(|plugin| plugin.enabled && plugin.methods.iter().any(|method| method == "Send")))
}

async fn delete(State(api): State<Api>, Extension(User(uid)): Extension<User>, Raw(body): Raw) -> Answer {
    let DeleteConversation { channel_id, channel_type, .. } = read(&body).await?;
    let view = view(&api, &uid, &channel_id, channel_type).await?;
    ok(&conversations::delete_own(&*api.node, &uid, &view.channel).await?)
}

async fn sync_commands(State(api): State<Api>, Extension(User(uid)): Extension<User>, Raw(body): Raw) -> Answer {
    if api.config.commands_off {
        return ok::<[MessageResp; 0]>(&[]);
    }
    let asked: CommandSync = read(&body).await?;
    ok(&commands::sync_own(&*api.node, &api.turns, CommandSync { uid, limit: at_most(asked.limit), ..asked }).await?)
}

async fn acknowledge_commands(State(api): State<Api>, Extension(User(uid)): Extension<User>, Raw(body): Raw) -> Answer {
    if api.config.commands_off {
        return ok(&Status::OK);
    }
    let asked: CommandSyncAck = read(&body).await?;
    ok(&commands::acknowledge(&*api.node, CommandSyncAck { uid, ..asked }).await?)
}
