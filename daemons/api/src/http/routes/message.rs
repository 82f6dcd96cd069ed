//! Routes about messages (`docs/reference/http.md` §6, §7).

use axum::Extension;
use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use wk_business::dto::{
    AcceptedEvent, BatchSendResult, CommandSync, CommandSyncAck, CountReaders, DataResponse, EventSync, FindMessage,
    FindMessages, MaxSeq, MessageEvent, MessageLookupResult, MessageResp, MessageSend, MessageSendBatch, MessageSync,
    ReaderCounts, SendResult, Status, SyncedEvents, SyncedMessages,
};
use wk_business::error::{ApiError, Problem};
use wk_business::events::append::append;
use wk_business::events::stream_state;
use wk_business::sending::{self, SendResponse};
use wk_business::{conversations, history, message_lookup, offline_commands};
use wk_types::ChannelType;

use super::body::{StrictJson, parse_offloaded};
use super::channel::ChannelQuery;
use super::query::{self, Query};
use super::{Api, HandlerResult, Utf8Body, ok, parse_body, parse_or_malformed};
use crate::proxy::ClientMsgNo;

/// Sends a message to a channel, or a command to a list of users. The status is 200 even if the channel refuses the
/// message.
#[utoipa::path(post, path = "/message/send", tag = "message", request_body = MessageSend,
    responses((status = 200, body = SendResult), (status = 400, body = Problem)))]
pub(super) async fn send(
    State(api): State<Api>,
    client_msg_no: Option<Extension<ClientMsgNo>>,
    Utf8Body(body): Utf8Body,
) -> HandlerResult {
    match sending::send_idempotent(&*api.node, parse_body(&body).await?, default_client_msg_no(client_msg_no)).await? {
        SendResponse::Channel(sent) => ok(&sent),
        SendResponse::Subscribers(status) => ok(&status),
    }
}

/// Number of members who have read messages of a channel.
#[utoipa::path(post, path = "/message/readers", operation_id = "count_readers", tag = "message",
    request_body = CountReaders,
    responses((status = 200, body = ReaderCounts), (status = 400, body = Problem)))]
pub(super) async fn readers(State(api): State<Api>, StrictJson(request): StrictJson<CountReaders>) -> HandlerResult {
    ok(&conversations::count_readers(&*api.node, request).await?)
}

/// Sends a one-to-one message to each user in a list.
#[utoipa::path(post, path = "/message/sendbatch", tag = "message", request_body = MessageSendBatch,
    responses((status = 200, body = BatchSendResult), (status = 400, body = Problem)))]
pub(super) async fn send_batch(
    State(api): State<Api>,
    client_msg_no: Option<Extension<ClientMsgNo>>,
    Utf8Body(body): Utf8Body,
) -> HandlerResult {
    ok(&sending::send_batch(&*api.node, parse_body(&body).await?, &default_client_msg_no(client_msg_no)).await?)
}

/// Returns the `client_msg_no` to use if the request has none. It comes from the node that forwarded the request, or is
/// newly generated.
fn default_client_msg_no(forwarded: Option<Extension<ClientMsgNo>>) -> String {
    forwarded.map_or_else(sending::new_client_msg_no, |Extension(ClientMsgNo(client_msg_no))| client_msg_no.to_string())
}

/// Appends an event to a stream message, such as the next part of its text, or the end of the stream.
#[utoipa::path(post, path = "/message/event", tag = "message", request_body = MessageEvent,
    responses((status = 200, body = DataResponse<AcceptedEvent>), (status = 400, body = Problem)))]
pub(super) async fn event(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&DataResponse::new(append(&*api.node, parse_offloaded(&body, MessageEvent::parse).await?).await?))
}

/// Latest event of each key of a stream message.
#[utoipa::path(post, path = "/message/eventsync", tag = "message", request_body = EventSync,
    responses((status = 200, body = DataResponse<SyncedEvents>), (status = 400, body = Problem)))]
pub(super) async fn event_sync(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&DataResponse::new(stream_state::sync(&*api.node, parse_body(&body).await?).await?))
}

/// Messages of a channel, ascending.
#[utoipa::path(post, path = "/channel/messagesync", tag = "message", request_body = MessageSync,
    responses((status = 200, body = SyncedMessages), (status = 400, body = Problem)))]
pub(super) async fn sync(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    let request: MessageSync = parse_body(&body).await?;
    ok(&history::sync(&*api.node, request).await?)
}

/// Offline commands of a user, oldest first.
#[utoipa::path(post, path = "/message/sync", tag = "message", request_body = CommandSync,
    responses((status = 200, body = Vec<MessageResp>), (status = 400, body = Problem)))]
pub(super) async fn sync_commands(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    if api.config.offline_commands_disabled {
        return ok::<[MessageResp; 0]>(&[]);
    }
    ok(&offline_commands::sync(&*api.node, &api.read_permits, parse_body(&body).await?).await?)
}

/// Acknowledges the commands that the client has received from `/message/sync`.
#[utoipa::path(post, path = "/message/syncack", tag = "message", request_body = CommandSyncAck,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn acknowledge_commands(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    if api.config.offline_commands_disabled {
        return ok(&Status::OK);
    }
    ok(&offline_commands::acknowledge(&*api.node, parse_body(&body).await?).await?)
}

/// Last sequence of a channel.
#[utoipa::path(get, path = "/channel/max_message_seq", tag = "message", params(ChannelQuery),
    responses((status = 200, body = MaxSeq), (status = 400, body = Problem)))]
pub(super) async fn max_message_seq(State(api): State<Api>, query: ChannelQuery) -> HandlerResult {
    let kind = ChannelType(query.channel_type);
    let message_seq = history::max_seq(&*api.node, &query.channel_id, kind, &query.login_uid).await?;
    ok(&MaxSeq { message_seq })
}

/// Messages of a channel, selected by sequence, id or client number. Missing messages are left out.
#[utoipa::path(post, path = "/messages", tag = "message", request_body = FindMessages,
    responses((status = 200, body = SyncedMessages), (status = 400, body = Problem)))]
pub(super) async fn find_all(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    let request = parse_or_malformed(&body).await?;
    ok(&message_lookup::find_all(&*api.node, request).await?)
}

/// One message of a channel, by id or client number. If there is none, the body has the status 404.
#[utoipa::path(post, path = "/message", tag = "message", request_body = FindMessage,
    responses((status = 200, body = MessageLookupResult), (status = 400, body = Problem)))]
pub(super) async fn find_one(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    let request = parse_or_malformed(&body).await?;
    message_or_missing(message_lookup::find_one(&*api.node, request).await?)
}

/// Query of `/message/byclientmsgno`.
#[derive(Debug, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct ClientMsgNoQuery {
    /// Channel; for type 1 the internal id, which consists of both uids.
    #[param(min_length = 1, example = "group1")]
    channel_id: String,
    /// Channel type.
    #[param(minimum = 1, example = 2)]
    channel_type: u8,
    /// Client number of the message.
    #[param(min_length = 1, example = "number1")]
    client_msg_no: String,
}

impl<S: Sync> FromRequestParts<S> for ClientMsgNoQuery {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let query = Query::from_request_parts(parts, state).await?;
        Ok(Self {
            channel_id: query.first("channel_id").to_owned(),
            channel_type: query::lenient_channel_type(query.first("channel_type")),
            client_msg_no: query.first("client_msg_no").to_owned(),
        })
    }
}

/// The newest message with this client number. If there is none, the body has the status 404.
#[utoipa::path(get, path = "/message/byclientmsgno", operation_id = "by_number", tag = "message",
    params(ClientMsgNoQuery),
    responses((status = 200, body = MessageLookupResult), (status = 400, body = Problem)))]
pub(super) async fn find_by_client_msg_no(State(api): State<Api>, query: ClientMsgNoQuery) -> HandlerResult {
    let kind = ChannelType(query.channel_type);
    message_or_missing(
        message_lookup::find_by_client_msg_no(&*api.node, &query.channel_id, kind, &query.client_msg_no).await?,
    )
}

fn message_or_missing(message: Option<MessageResp>) -> HandlerResult {
    ok(&message.map_or(MessageLookupResult::Missing(Status::NOT_FOUND), |message| {
        MessageLookupResult::Message(Box::new(message))
    }))
}

/// Last message of a channel. If there is none, the body has the status 404.
#[utoipa::path(get, path = "/channel/last_message", tag = "message", params(ChannelQuery),
    responses((status = 200, body = MessageLookupResult), (status = 400, body = Problem)))]
pub(super) async fn last_message(State(api): State<Api>, query: ChannelQuery) -> HandlerResult {
    let kind = ChannelType(query.channel_type);
    message_or_missing(history::last_message(&*api.node, &query.channel_id, kind, &query.login_uid).await?)
}
