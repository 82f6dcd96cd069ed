//! Port for clients (`docs/reference/http.md` §14). Users authenticate with their login token. They can then use some
//! routes of the business API, but only for data that they may see.
//!
//! Each handler decodes the request, replaces the user in it with the authenticated one, checks the channel with
//! [`authorize_channel_read`], and calls the function of the business route. So a client cannot send requests in the
//! name of another user.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{ConnectInfo, DefaultBodyLimit, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, get};
use axum::{Extension, Router};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use wk_business::access::{authenticate_user, authorize_write, retain_readable};
use wk_business::client_info::PeerAddr;
use wk_business::conversations::{self, ReadPermits, readers};
use wk_business::dto::{
    ChangeConversationSettings, ClearUnread, CommandSync, CommandSyncAck, ConversationSync, CountReaders,
    DeleteConversation, ExtraSync, ListConversationSettings, ListReactions, ListUpdatesRequest, MessageResp,
    MessageSearch, MessageSync, MessageUpdate, ReactRequest, SetUnread, Status,
};
use wk_business::edits::{self, Author};
use wk_business::error::{ApiError, ErrorCode};
use wk_business::infra::memory_budget;
use wk_business::infra::thread_pool::ThreadPool;
use wk_business::metrics::UnavailableReason;
use wk_business::reactions::{self, ReactionChange};
use wk_business::{extras, offline_commands, plugins};
use wk_config::Secret;
use wk_token::UserTokenKeys;
use wk_types::{ChannelKey, ChannelType, DeviceFlag};

use super::access::{authorize_channel_read, read_history};
use super::addresses::RouteQuery;
use super::body::{EnglishJson, StrictJson};
use super::policy::Callers;
use super::query::Query;
use super::reactions::authorize_change;
use super::registry::{ENDPOINTS, Endpoint, policy_for};
use super::{Api, ApiState, HandlerResult, Utf8Body, conversation, layers, not_found, ok, parse_body, search, system};
use crate::http::readiness::readiness;
use crate::limits::{
    CLIENT_BODY_BYTES_MAX, CLIENT_EDIT_BYTES_MAX, CLIENT_LIST_REQUESTS_MAX, CLIENT_PAGE_SIZE_MAX,
    CLIENT_RECENT_MESSAGES_MAX, CLIENT_REQUESTS_MAX, CLIENT_SYNC_BODY_BYTES_MAX, CLIENT_SYNC_NAMES_MAX,
    LIST_MEMBER_CACHE_TTL,
};

mod failed_logins;
mod rate_limit;

use failed_logins::FailedLogins;
use rate_limit::{InFlightLimiter, RateLimiter};

/// Burst of edits and reactions, as a multiple of `limits.messagesPerSecond`. Messages have the same.
const WRITE_BURST_SECONDS: u32 = 5;

/// The route whose body names all chats of a device.
pub(super) const SYNC_PATH: &str = "/conversation/sync";

/// Data that [`authenticate`] uses.
struct AuthState {
    keys: UserTokenKeys,
    failed_logins: FailedLogins,
    request_rate: RateLimiter,
    /// `None`: `limits.messagesPerSecond` is not set.
    write_rate: Option<RateLimiter>,
    requests_in_flight: InFlightLimiter,
    lists_in_flight: InFlightLimiter,
}

/// The authenticated user.
#[derive(Debug, Clone)]
pub(super) struct AuthUser(String);

/// Default of `omit_open_streams` for a client. `None`: the user's connections decide.
#[derive(Debug, Clone, Copy)]
pub(super) struct OmitOpenStreams(Option<bool>);

impl OmitOpenStreams {
    /// A phone may read before it connects. Its flag is not enough, because many backends store the same token for all
    /// devices. Browsers send `Origin`.
    fn for_client(device_flag: DeviceFlag, headers: &HeaderMap) -> Self {
        Self(if headers.contains_key(header::ORIGIN) {
            Some(false)
        } else {
            (device_flag == DeviceFlag::APP).then_some(true)
        })
    }
}

/// Creates the routes. Requests of clients have their own limits, so they cannot block backends.
pub fn router(api: &Api, thread_pool: ThreadPool) -> Router {
    let request_limits = layers::RequestLimits::for_clients();
    let read_permits = ReadPermits::new(api.metrics.conversations_truncated.clone());
    let api = Api::from(ApiState { request_limits, read_permits, thread_pool, ..ApiState::clone(api) });
    let per_second = api.config.messages_per_second;
    let auth = Arc::new(AuthState {
        keys: UserTokenKeys::new(api.config.clients.secret.iter().map(Secret::expose)),
        failed_logins: FailedLogins::default(),
        request_rate: RateLimiter::default(),
        write_rate: Duration::from_secs(1)
            .checked_div(per_second)
            .map(|interval| RateLimiter::new(interval, per_second.saturating_mul(WRITE_BURST_SECONDS))),
        requests_in_flight: InFlightLimiter::new(CLIENT_REQUESTS_MAX),
        lists_in_flight: InFlightLimiter::new(CLIENT_LIST_REQUESTS_MAX),
    });
    let protected = user_routes(&api.config.clients)
        .layer(DefaultBodyLimit::max(CLIENT_BODY_BYTES_MAX))
        // This limit applies only to authenticated users, so that others cannot use it up.
        .layer(from_fn_with_state(api.clone(), layers::limit_client))
        .layer(from_fn_with_state((api.clone(), auth), authenticate));
    let public =
        Router::new().route("/healthz", get(system::healthz)).route("/readyz", get(readyz)).route("/route", get(route));
    let router =
        public.merge(protected).method_not_allowed_fallback(not_found).fallback(not_found).with_state(api.clone());
    let metrics = Arc::new(api.metrics.clone());
    router
        .layer(from_fn_with_state(api, layers::offload_to_pool))
        .layer(from_fn(add_client_headers))
        .layer(from_fn_with_state(metrics, layers::record_metrics))
}

/// Routes that need the token of a user.
fn user_routes(config: &wk_config::Clients) -> Router<Api> {
    ENDPOINTS.iter().fold(Router::new(), |router, Endpoint { method, path, policy }| {
        let method = if *method == Some(Method::GET) { MethodFilter::GET } else { MethodFilter::POST };
        match policy.callers {
            Callers::ClientList(handler) if *path == SYNC_PATH && !config.denies(path) => {
                router.route(path, handler(method).layer(DefaultBodyLimit::max(CLIENT_SYNC_BODY_BYTES_MAX)))
            }
            Callers::Clients(handler) | Callers::ClientList(handler) | Callers::ClientWrite(handler)
                if !config.denies(path) =>
            {
                router.route(path, handler(method))
            }
            // An edit has its own limit, because a payload may be large.
            Callers::ClientEdit(handler) if config.edit_for.is_some() => {
                router.route(path, handler(method).layer(DefaultBodyLimit::max(CLIENT_EDIT_BYTES_MAX)))
            }
            _ => router,
        }
    })
}

/// Adds headers for web pages of all origins. Answers are not cached: edits and deletions change old ones.
pub(super) async fn add_client_headers(request: Request, next: Next) -> Response {
    let requested_headers = request.headers().get(header::ACCESS_CONTROL_REQUEST_HEADERS).cloned();
    let mut response = layers::cors(request, next).await;
    let headers = response.headers_mut();
    // Tracing libraries add headers of their own. Allowing them is safe, because the port uses no cookies.
    headers.extend(requested_headers.map(|names| (header::ACCESS_CONTROL_ALLOW_HEADERS, names)));
    headers.insert(
        header::ACCESS_CONTROL_EXPOSE_HEADERS,
        HeaderValue::from_static("X-WK-Content-Epoch, X-WK-Truncated, Retry-After"),
    );
    headers.insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("7200"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Accepts requests of users who show a valid token and do not send too many requests. The answer has no
/// `WWW-Authenticate`, because browsers would open a login window.
async fn authenticate(State((api, auth)): State<(Api, Arc<AuthState>)>, mut request: Request, next: Next) -> Response {
    let (uid, token) =
        basic_auth_credentials(request.headers()).filter(|(uid, _)| !api.config.is_manager(uid)).unwrap_or_default();
    let peer_addr =
        request.extensions().get::<ConnectInfo<PeerAddr>>().map_or(Ipv4Addr::UNSPECIFIED.into(), |info| info.0.0.ip());
    let address = api.config.proxies.client_ip(peer_addr, request.headers());
    if !auth.failed_logins.allows_attempt(address, (&uid, &token)) && !auth.keys.has_signed(&token) {
        api.metrics.count_unavailable(UnavailableReason::UserRateLimit);
        return ApiError::Coded(ErrorCode::Unavailable, "too many failed logins from this address".into())
            .into_response();
    }
    match authenticate_user(&*api.node, &uid, &token, &auth.keys).await {
        Ok(device_flag) => {
            auth.failed_logins.record(address, (&uid, &token), true);
            let default = OmitOpenStreams::for_client(device_flag, request.headers());
            request.extensions_mut().insert(default);
        }
        Err(err) => {
            if matches!(err, ApiError::Coded(ErrorCode::Unauthorized, _)) {
                auth.failed_logins.record(address, (&uid, &token), false);
            }
            return err.into_response();
        }
    }
    let callers = policy_for(&request).callers;
    // Count only after the token was checked. Otherwise anybody could use up the rate limit of another user.
    let is_write = matches!(callers, Callers::ClientEdit(_) | Callers::ClientWrite(_));
    let write_rate = if is_write { auth.write_rate.as_ref() } else { None };
    let is_within_rate =
        auth.request_rate.try_acquire(&uid) && write_rate.is_none_or(|write_rate| write_rate.try_acquire(&uid));
    let request_guard = if is_within_rate { auth.requests_in_flight.try_acquire(&uid) } else { None };
    let is_list = matches!(callers, Callers::ClientList(_));
    let list_guard = if is_list { auth.lists_in_flight.try_acquire(&uid) } else { None };
    if request_guard.is_none() || is_list && list_guard.is_none() {
        api.metrics.count_unavailable(UnavailableReason::UserRateLimit);
        return ApiError::Coded(ErrorCode::Unavailable, "too many requests from this user".into()).into_response();
    }
    memory_budget::use_client_budget(&uid);
    request.extensions_mut().insert(AuthUser(uid.clone()));
    next.run(request).await
}

/// Reads uid and token from `Authorization: Basic`.
fn basic_auth_credentials(headers: &HeaderMap) -> Option<(String, String)> {
    let (scheme, text) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let decoded = String::from_utf8(STANDARD.decode(text.trim()).ok()?).ok()?;
    let (uid, token) = decoded.split_once(':')?;
    Some((uid.to_owned(), token.to_owned()))
}

/// Returns only the public addresses. Those of the internal network are for backends.
async fn route(State(api): State<Api>, uri: axum::http::Uri) -> HandlerResult {
    ok(&api.addresses(RouteQuery::public(&uri)).for_query())
}

async fn readyz(State(api): State<Api>, query: system::ReadyQuery) -> Response {
    let readiness = readiness(api.request_gate.phase(), &api.node_table.get());
    system::brief_readiness_response(&query.restrict(readiness, &api.runtime_dir))
}

/// Limits the requested number of entries to [`CLIENT_PAGE_SIZE_MAX`]. A request for 0 gets this maximum.
fn clamp_page_size(requested: i64) -> i64 {
    if requested == 0 { CLIENT_PAGE_SIZE_MAX.into() } else { requested.min(CLIENT_PAGE_SIZE_MAX.into()) }
}

/// Marks the response if a list has reached `max`, and the client has asked for more.
fn mark_if_clamped(requested: i64, max: i64, count: usize) {
    if requested > max && i64::try_from(count) == Ok(max) {
        memory_budget::mark_truncated();
    }
}

pub(super) async fn sync_conversations(
    State(api): State<Api>,
    Extension(AuthUser(uid)): Extension<AuthUser>,
    Extension(OmitOpenStreams(omit_default)): Extension<OmitOpenStreams>,
    Utf8Body(body): Utf8Body,
) -> HandlerResult {
    let params: ConversationSync = parse_body(&body).await?;
    // The request may wait for a permit, and its body can have megabytes.
    drop(body);
    let names = &params.last_msg_seqs;
    if names.len() > CLIENT_SYNC_NAMES_MAX && names.split('|').nth(CLIENT_SYNC_NAMES_MAX).is_some() {
        return Err(ApiError::TooLarge);
    }
    // A phone whose first sync was empty has no version, although live messages have given it chats.
    let lacks_version = params.page <= 0 && params.version <= 0 && !names.is_empty();
    let request = ConversationSync {
        version: if lacks_version { conversations::UNKNOWN_VERSION } else { params.version },
        login_uid: uid.clone(),
        uid: uid.clone(),
        msg_count: params.msg_count.min(CLIENT_RECENT_MESSAGES_MAX),
        omit_open_streams: params.omit_open_streams.or(omit_default),
        page_size: clamp_page_size(params.page_size),
        ..params
    };
    let found = conversations::sync(&*api.node, &api.read_permits, api.config.conversations_max, request).await?;
    if params.page > 0 {
        mark_if_clamped(params.page_size, clamp_page_size(params.page_size), found.len());
    }
    for conversation in &found {
        mark_if_clamped(params.msg_count, CLIENT_RECENT_MESSAGES_MAX, conversation.recents.len());
    }
    if let Some(puller) = &api.member_puller {
        // Removals come last. The backend is not asked about all of them, because a client can name any channel.
        let chat_count = found.iter().filter(|conversation| conversation.removed.is_none()).count();
        let channels: Vec<_> = found
            .iter()
            .take(chat_count + CLIENT_PAGE_SIZE_MAX as usize)
            .map(|conversation| ChannelKey::new(&*conversation.channel_id, ChannelType(conversation.channel_type)))
            .collect();
        puller.refresh(channels.into_iter(), LIST_MEMBER_CACHE_TTL).await;
    }
    ok(&retain_readable(&*api.node, &uid, found).await?)
}

pub(super) async fn sync_messages(
    State(api): State<Api>,
    Extension(AuthUser(uid)): Extension<AuthUser>,
    Extension(OmitOpenStreams(omit_default)): Extension<OmitOpenStreams>,
    Utf8Body(body): Utf8Body,
) -> HandlerResult {
    let mut params: MessageSync = parse_body(&body).await?;
    params.omit_open_streams = params.omit_open_streams.or(omit_default);
    read_history(&api, MessageSync { login_uid: uid, limit: clamp_page_size(params.limit), ..params }).await
}

pub(super) async fn list_updates(
    State(api): State<Api>,
    Extension(AuthUser(uid)): Extension<AuthUser>,
    body: Result<Utf8Body, ApiError>,
) -> HandlerResult {
    let result = async {
        let params: ListUpdatesRequest = parse_body(&body?.0).await?;
        let view = authorize_channel_read(&api, &uid, &params.channel_id, params.channel_type).await?;
        let request = ListUpdatesRequest { login_uid: uid, limit: params.limit.min(CLIENT_PAGE_SIZE_MAX), ..params };
        edits::list_for_view(&*api.node, request, &view).await
    };
    ok(&result.await.map_err(ApiError::with_code)?)
}

pub(super) async fn sync_extras(
    State(api): State<Api>,
    Extension(AuthUser(uid)): Extension<AuthUser>,
    body: Result<Utf8Body, ApiError>,
) -> HandlerResult {
    let result = async {
        let params: ExtraSync = parse_body(&body?.0).await?;
        let view = authorize_channel_read(&api, &uid, &params.channel_id, params.channel_type).await?;
        let request = ExtraSync { login_uid: uid, limit: params.limit.min(CLIENT_PAGE_SIZE_MAX), ..params };
        extras::sync(&*api.node, &request, &view).await
    };
    ok(&result.await.map_err(ApiError::with_code)?)
}

pub(super) async fn react(
    State(api): State<Api>,
    Extension(AuthUser(uid)): Extension<AuthUser>,
    EnglishJson(params): EnglishJson<ReactRequest>,
) -> HandlerResult {
    let request = ReactRequest { login_uid: uid, ..params };
    let change = ReactionChange::new(&request)?;
    let view = authorize_change(&api, &request, &change).await?;
    ok(&change.apply(&*api.node, &api.reaction_notifier, &view).await?)
}

pub(super) async fn list_reactions(
    State(api): State<Api>,
    Extension(AuthUser(uid)): Extension<AuthUser>,
    EnglishJson(params): EnglishJson<ListReactions>,
) -> HandlerResult {
    let request = ListReactions { login_uid: uid, limit: params.limit.min(CLIENT_PAGE_SIZE_MAX), ..params };
    reactions::check_list_request(&request)?;
    let view = authorize_channel_read(&api, &request.login_uid, &request.channel_id, request.channel_type).await?;
    ok(&reactions::list(&*api.node, &request, &view).await?)
}

pub(super) async fn list_readers(
    State(api): State<Api>,
    Extension(AuthUser(uid)): Extension<AuthUser>,
    query: Query,
) -> HandlerResult {
    query.check_names(&["channel_id", "channel_type", "login_uid", "uid", "after", "limit"])?;
    let view =
        authorize_channel_read(&api, &uid, query.first("channel_id"), query.strict_number("channel_type")?).await?;
    let limit = match query.strict_number("limit")? {
        0 => CLIENT_PAGE_SIZE_MAX,
        limit => CLIENT_PAGE_SIZE_MAX.min(limit),
    };
    ok(&readers::read_page_for_user(
        &*api.node,
        &uid,
        &view.channel,
        query.first("after"),
        limit,
        api.config.person_allowlist_enabled,
    )
    .await?)
}

pub(super) async fn count_readers(
    State(api): State<Api>,
    Extension(AuthUser(uid)): Extension<AuthUser>,
    StrictJson(params): StrictJson<CountReaders>,
) -> HandlerResult {
    let view = authorize_channel_read(&api, &uid, &params.channel_id, params.channel_type).await?;
    ok(&readers::count_readers_for_user(&*api.node, &view.channel, CountReaders { login_uid: uid, ..params }).await?)
}

pub(super) async fn search_messages(
    State(api): State<Api>,
    Extension(AuthUser(uid)): Extension<AuthUser>,
    body: Result<Utf8Body, ApiError>,
) -> HandlerResult {
    let params = search::parse_search(body).await;
    search::search_chats(&api, params.map(|params| MessageSearch { uid, ..params })).await
}

pub(super) async fn clear_unread(
    State(api): State<Api>,
    Extension(AuthUser(uid)): Extension<AuthUser>,
    Utf8Body(body): Utf8Body,
) -> HandlerResult {
    let ClearUnread { channel_id, channel_type, .. } = parse_body(&body).await?;
    move_read_position(&api, SetUnread { uid, channel_id, channel_type, ..SetUnread::default() }).await
}

pub(super) async fn set_unread(
    State(api): State<Api>,
    Extension(AuthUser(uid)): Extension<AuthUser>,
    Utf8Body(body): Utf8Body,
) -> HandlerResult {
    let params: SetUnread = parse_body(&body).await?;
    move_read_position(&api, SetUnread { uid, ..params }).await
}

/// Moves the read position, and notifies all devices of the user.
async fn move_read_position(api: &Api, request: SetUnread) -> HandlerResult {
    let view = authorize_channel_read(api, &request.uid, &request.channel_id, request.channel_type).await?;
    if let Some(state) = conversations::set_unread_for_user(&*api.node, &view.channel, &request).await? {
        state.notify_devices(&*api.node, &request.uid).await;
    }
    ok(&Status::OK)
}

pub(super) async fn change_settings(
    api: State<Api>,
    Extension(AuthUser(uid)): Extension<AuthUser>,
    EnglishJson(params): EnglishJson<ChangeConversationSettings>,
) -> HandlerResult {
    conversation::change_settings(api, EnglishJson(ChangeConversationSettings { uid, ..params })).await
}

pub(super) async fn list_settings(
    api: State<Api>,
    Extension(AuthUser(uid)): Extension<AuthUser>,
    // The body is ignored. It is still read, so that the connection can be reused.
    _: Utf8Body,
) -> HandlerResult {
    conversation::list_settings(api, EnglishJson(ListConversationSettings { uid })).await
}

/// Edits the user's own message in a channel to which the user may write. If a hook or a plugin checks messages, only
/// the backend may edit, because hooks and plugins do not see edits.
pub(super) async fn update_message(
    State(api): State<Api>,
    Extension(AuthUser(uid)): Extension<AuthUser>,
    body: Result<Utf8Body, ApiError>,
) -> HandlerResult {
    let result = async {
        let params: MessageUpdate = parse_body(&body?.0).await?;
        let view = authorize_channel_read(&api, &uid, &params.channel_id, params.channel_type).await?;
        authorize_write(&*api.node, &uid, &view.channel, api.config.person_allowlist_enabled).await?;
        let hook = &api.config.before_send;
        let has_hook = !hook.url.is_empty()
            && (hook.channel_types.is_empty() || hook.channel_types.contains(&params.channel_type));
        if has_hook || has_send_plugin(&api).await? {
            return Err(ApiError::Coded(
                ErrorCode::BackendEditRequired,
                "a hook or plugin checks messages: only your backend can edit".into(),
            ));
        }
        // `edits::update` builds the full id only for person channels. For all others pass the internal id, because a
        // client may name only the agent of `user@agent`.
        let channel_id =
            if view.channel.kind == ChannelType::PERSON { params.channel_id } else { view.channel.id.into() };
        let author = Author { uid: &uid, edit_window: api.config.clients.edit_for.unwrap_or_default() };
        edits::update(&*api.node, MessageUpdate { login_uid: uid.clone(), channel_id, ..params }, Some(author)).await
    };
    ok(&result.await.map_err(ApiError::with_code)?)
}

/// Whether a plugin is asked about each message.
async fn has_send_plugin(api: &Api) -> Result<bool, ApiError> {
    let installed = plugins::list(&api.plugins, api.config.node, false).await;
    let installed = installed.map_err(|err| ApiError::Coded(ErrorCode::Unavailable, err.to_string().into()))?;
    Ok(installed.iter().any(|plugin| plugin.enabled && plugin.methods.iter().any(|method| method == "Send")))
}

pub(super) async fn delete_conversation(
    State(api): State<Api>,
    Extension(AuthUser(uid)): Extension<AuthUser>,
    Utf8Body(body): Utf8Body,
) -> HandlerResult {
    let DeleteConversation { channel_id, channel_type, .. } = parse_body(&body).await?;
    let view = authorize_channel_read(&api, &uid, &channel_id, channel_type).await?;
    ok(&conversations::delete_for_user(&*api.node, &uid, &view.channel).await?)
}

pub(super) async fn sync_commands(
    State(api): State<Api>,
    Extension(AuthUser(uid)): Extension<AuthUser>,
    Utf8Body(body): Utf8Body,
) -> HandlerResult {
    if api.config.offline_commands_disabled {
        return ok::<[MessageResp; 0]>(&[]);
    }
    let params: CommandSync = parse_body(&body).await?;
    let request = CommandSync { uid, limit: clamp_page_size(params.limit), ..params };
    let commands = offline_commands::sync(&*api.node, &api.read_permits, request).await?;
    mark_if_clamped(params.limit, CLIENT_PAGE_SIZE_MAX.into(), commands.len());
    ok(&commands)
}

pub(super) async fn acknowledge_commands(
    State(api): State<Api>,
    Extension(AuthUser(uid)): Extension<AuthUser>,
    Utf8Body(body): Utf8Body,
) -> HandlerResult {
    if api.config.offline_commands_disabled {
        return ok(&Status::OK);
    }
    let params: CommandSyncAck = parse_body(&body).await?;
    ok(&offline_commands::acknowledge(&*api.node, CommandSyncAck { uid, ..params }).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn browser_with_the_token_of_a_phone_gets_open_streams() {
        let browser = HeaderMap::from_iter([(header::ORIGIN, "null".try_into().unwrap())]);
        assert_eq!(OmitOpenStreams::for_client(DeviceFlag::APP, &browser).0, Some(false));
        assert_eq!(OmitOpenStreams::for_client(DeviceFlag::APP, &HeaderMap::new()).0, Some(true));
        assert_eq!(OmitOpenStreams::for_client(DeviceFlag(2), &HeaderMap::new()).0, None);
    }
}
