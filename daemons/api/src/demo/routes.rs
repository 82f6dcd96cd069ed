//! Routes of the demo that do the work of an application's backend: new users, histories, conversations, edits,
//! reactions, read positions, mutes and pins, search.
//!
//! User and channel always come from the session of the key, never from the body of a request.

use std::io;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use tokio::time::timeout;
use wk_business::channel_log::resolve_channel_strict;
use wk_business::conversations::settings::{self, SettingsChange};
use wk_business::dto::{
    ChangeConversationSettings, CountReaders, Decode, ListUpdatesRequest, MessageSearch, MessageSync, MessageUpdate,
    ReactRequest, RequestedChannel, SetUnread, Status, SyncByChannelsRequest, decode,
};
use wk_business::edits::{self, Author};
use wk_business::error::{ApiError, DISK_FULL, json_response};
use wk_business::infra::text::hex;
use wk_business::limits::REQUEST_DEADLINE;
use wk_business::reactions::ReactionChange;
use wk_business::{access, conversations, history};
use wk_manager::lang::Lang;
use wk_manager::pages::context::RequestInfo;
use wk_os::clock::unix_ms;
use wk_types::ChannelType;
use wk_types::demo::{NAMES, SESSION_DIGITS, make_id};

use super::daemons::stopped_daemons;
use super::sessions::{AddError, visitor_key};
use super::users::{ASSISTANT, GROUP_NAME, create_users};
use super::{Demo, DemoUser, assistant};
use crate::http::readiness::Phase;
use crate::http::routes::reactions::authorize_change;
use crate::http::routes::search_chats;
use crate::limits::{DEMO_FRAME_BYTES_MAX, DEMO_HISTORY_MAX, DEMO_SESSION_TTL_S};

type HandlerResult = Result<Response, ApiError>;

/// A new session, for the page.
#[derive(Debug, Serialize)]
struct NewSession {
    session: String,
    /// Key for these routes, and token of both users.
    key: String,
}

/// Creates a session with two users and a group.
pub(super) async fn create_session(State(demo): State<Demo>, request: Request) -> HandlerResult {
    let (parts, _) = request.into_parts();
    // Otherwise another site could use up the sessions through the browsers of its visitors.
    if parts.headers.get("sec-fetch-site").is_some_and(|site| site != "same-origin") {
        return Ok(StatusCode::FORBIDDEN.into_response());
    }
    let stopped = stopped_daemons(&demo.api.node_table.get());
    if !stopped.is_empty() {
        return Ok((StatusCode::FAILED_DEPENDENCY, stopped).into_response());
    }
    if demo.api.request_gate.phase() != Phase::Open {
        return Err(ApiError::Unavailable("server is starting"));
    }
    let mut random = [0; SESSION_DIGITS / 2];
    getrandom::fill(&mut random).map_err(|_| ApiError::Unavailable("no randomness"))?;
    let session = hex(&random);
    let sessions = demo.sessions.clone();
    let id = session.clone();
    let visitor_ip = visitor_key(RequestInfo::from_parts(&parts, &demo.api.config.proxies).client_ip);
    let added = tokio::task::spawn_blocking(move || sessions.add(&id, visitor_ip, unix_ms() / 1000)).await;
    match added {
        Ok(Ok(())) => {}
        // The text tells the page which limit was reached.
        Ok(Err(AddError::TotalLimit)) => return Ok((StatusCode::TOO_MANY_REQUESTS, "all").into_response()),
        Ok(Err(AddError::VisitorLimit)) => return Ok((StatusCode::TOO_MANY_REQUESTS, "own").into_response()),
        Ok(Err(AddError::Write(err))) if err.kind() == io::ErrorKind::StorageFull => return Ok(disk_full()),
        failure => {
            tracing::warn!(?failure, "cannot save a demo session");
            return Err(ApiError::Unavailable("the data folder cannot be written"));
        }
    }
    let key = demo.session_key(&session);
    if let Err(err) = create_users(&*demo.api.node, &session, &key).await {
        tracing::warn!(%err, "cannot create the users of a demo session");
        let sessions = demo.sessions.clone();
        let id = session.clone();
        let expired = tokio::task::spawn_blocking(move || sessions.expire(&id)).await;
        tracing::debug!(?expired, "the incomplete session will be removed with the expired ones");
        let is_disk_full = err == ApiError::bad_request(DISK_FULL) || err == ApiError::NotStored(DISK_FULL);
        return if is_disk_full { Ok(disk_full()) } else { Err(err) };
    }
    Ok(json_response(StatusCode::OK, &NewSession { session, key }))
}

fn disk_full() -> Response {
    StatusCode::INSUFFICIENT_STORAGE.into_response()
}

/// Returns the channel of this user with `peer`.
fn channel_with(user: &DemoUser, peer: &str) -> RequestedChannel {
    let channel_type = if peer == GROUP_NAME { ChannelType::GROUP } else { ChannelType::PERSON };
    RequestedChannel { channel_id: make_id(peer, &user.session_id), channel_type: channel_type.0 }
}

/// Returns the channel that a request names.
fn requested_channel(user: &DemoUser) -> Result<RequestedChannel, ApiError> {
    let peer = NAMES.into_iter().find(|peer| *peer == user.param("with") && *peer != user.role);
    peer.map(|peer| channel_with(user, peer)).ok_or(ApiError::bad_request("with: ann, ben, team or assistant"))
}

/// Returns all conversations with their newest messages and unread counts.
pub(super) async fn conversations(State(demo): State<Demo>, user: DemoUser) -> HandlerResult {
    let channels = NAMES.into_iter().filter(|peer| *peer != user.role).map(|peer| channel_with(&user, peer)).collect();
    let request =
        SyncByChannelsRequest { uid: user.uid(), channels, msg_count: DEMO_HISTORY_MAX / 2, omit_open_streams: None };
    Ok(json_response(
        StatusCode::OK,
        &conversations::sync_channels(&*demo.api.node, &demo.api.read_permits, request).await?,
    ))
}

/// Returns messages from a sequence on, oldest first.
pub(super) async fn history(State(demo): State<Demo>, user: DemoUser) -> HandlerResult {
    let RequestedChannel { channel_id, channel_type } = requested_channel(&user)?;
    let request = MessageSync {
        login_uid: user.uid(),
        channel_id,
        channel_type,
        start_message_seq: user.param("from").parse().unwrap_or(1),
        limit: DEMO_HISTORY_MAX,
        pull_mode: 1,
        ..MessageSync::default()
    };
    Ok(json_response(StatusCode::OK, &history::sync(&*demo.api.node, request).await?))
}

/// Moves the read position to the sequence `to`. Without it, everything is read.
pub(super) async fn mark_read(State(demo): State<Demo>, user: DemoUser) -> HandlerResult {
    read_up_to(&demo, user.uid(), requested_channel(&user)?, &user).await
}

/// Like [`mark_read`], for the assistant in the group.
pub(super) async fn mark_read_by_assistant(State(demo): State<Demo>, user: DemoUser) -> HandlerResult {
    read_up_to(&demo, make_id(ASSISTANT, &user.session_id), channel_with(&user, GROUP_NAME), &user).await
}

async fn read_up_to(
    demo: &Demo,
    uid: String,
    RequestedChannel { channel_id, channel_type }: RequestedChannel,
    user: &DemoUser,
) -> HandlerResult {
    let request = SetUnread {
        mark_unread: false,
        uid,
        channel_id,
        channel_type,
        unread: 0,
        read_to_msg_seq: user.param("to").parse().ok(),
    };
    let node = &*demo.api.node;
    let channel = resolve_channel_strict(&request.uid, &request.channel_id, channel_type)?;
    if let Some(state) = conversations::set_unread_for_user(node, &channel, &request).await? {
        state.notify_devices(node, &request.uid).await;
    }
    Ok(json_response(StatusCode::OK, &Status::OK))
}

/// Decodes a body of the business API. It may be as large as a frame, because an edit carries a whole message.
async fn decode_body<T: Decode>(body: Body) -> Result<T, ApiError> {
    let bytes = timeout(REQUEST_DEADLINE, to_bytes(body, DEMO_FRAME_BYTES_MAX)).await;
    let bytes =
        bytes.map_err(|_| ApiError::Unavailable("the body did not arrive in time"))?.map_err(|_| ApiError::TooLarge)?;
    decode(&bytes).map_err(|err| ApiError::from(err).with_code())
}

/// `POST /conversations/settings`: mutes or pins a chat.
pub(super) async fn change_settings(State(demo): State<Demo>, user: DemoUser, body: Body) -> HandlerResult {
    let RequestedChannel { channel_id, channel_type } = requested_channel(&user)?;
    let request = ChangeConversationSettings { uid: user.uid(), channel_id, channel_type, ..decode_body(body).await? };
    let node = &*demo.api.node;
    let view = access::authorize_read(node, &request.uid, &request.channel_id, channel_type).await?;
    let settings = SettingsChange::new(&request)?.apply(node, &demo.api.read_permits, &view.channel).await;
    Ok(json_response(StatusCode::OK, &settings.map_err(ApiError::with_code)?))
}

/// `POST /conversations/settings/list`.
pub(super) async fn list_settings(State(demo): State<Demo>, user: DemoUser) -> HandlerResult {
    Ok(json_response(StatusCode::OK, &settings::list(&*demo.api.node, &demo.api.read_permits, &user.uid()).await?))
}

/// `POST /message/update`: edits or recalls one of the user's own messages.
pub(super) async fn update_message(State(demo): State<Demo>, user: DemoUser, body: Body) -> HandlerResult {
    let RequestedChannel { channel_id, channel_type } = requested_channel(&user)?;
    let uid = user.uid();
    let request = MessageUpdate { login_uid: uid.clone(), channel_id, channel_type, ..decode_body(body).await? };
    let author = Author { uid: &uid, edit_window: Duration::from_secs(DEMO_SESSION_TTL_S.unsigned_abs()) };
    Ok(json_response(
        StatusCode::OK,
        &edits::update(&*demo.api.node, request, Some(author)).await.map_err(ApiError::with_code)?,
    ))
}

/// `POST /channel/messageupdates`: returns the messages that were edited after a cursor.
pub(super) async fn list_updates(State(demo): State<Demo>, user: DemoUser, body: Body) -> HandlerResult {
    let RequestedChannel { channel_id, channel_type } = requested_channel(&user)?;
    let request =
        ListUpdatesRequest { login_uid: user.uid(), channel_id, channel_type, limit: 0, ..decode_body(body).await? };
    Ok(json_response(StatusCode::OK, &edits::list(&*demo.api.node, request).await?))
}

/// `POST /message/react`.
pub(super) async fn react(State(demo): State<Demo>, user: DemoUser, body: Body) -> HandlerResult {
    let RequestedChannel { channel_id, channel_type } = requested_channel(&user)?;
    let request = ReactRequest { login_uid: user.uid(), channel_id, channel_type, ..decode_body(body).await? };
    let reaction = async {
        let change = ReactionChange::new(&request)?;
        let view = authorize_change(&demo.api, &request, &change).await?;
        change.apply(&*demo.api.node, &demo.api.reaction_notifier, &view).await
    };
    Ok(json_response(StatusCode::OK, &reaction.await.map_err(ApiError::with_code)?))
}

/// `POST /message/readers`: counts the readers of messages.
pub(super) async fn count_readers(State(demo): State<Demo>, user: DemoUser, body: Body) -> HandlerResult {
    let RequestedChannel { channel_id, channel_type } = requested_channel(&user)?;
    let request = CountReaders { login_uid: user.uid(), channel_id, channel_type, ..decode_body(body).await? };
    Ok(json_response(StatusCode::OK, &conversations::readers::count_readers(&*demo.api.node, request).await?))
}

/// `POST /message/search`: searches the user's conversations, with the same limits as on the other ports.
pub(super) async fn search_messages(State(demo): State<Demo>, user: DemoUser, body: Body) -> HandlerResult {
    let restrict = |params| MessageSearch { uid: user.uid(), channel_id: String::new(), include_private: 0, ..params };
    search_chats(&demo.api, decode_body(body).await.map(restrict)).await
}

/// Lets the assistant answer. The user's clients get the text word by word.
pub(super) async fn ask_assistant(State(demo): State<Demo>, headers: HeaderMap, user: DemoUser) -> HandlerResult {
    let header_lang = headers.get(header::ACCEPT_LANGUAGE).and_then(|value| value.to_str().ok()).and_then(Lang::parse);
    let lang = Lang::parse(user.param("lang")).or(header_lang).unwrap_or(Lang::English);
    let client_msg_no = assistant::start_reply(&demo, &user, lang).await?;
    Ok(json_response(StatusCode::OK, &serde_json::json!({ "clientMsgNo": client_msg_no })))
}
