//! Routes that edit messages (`docs/reference/http.md` §7). Their errors have a `code`.

use axum::extract::State;

use super::{Api, HandlerResult, Utf8Body, ok, parse_body};
use wk_business::channel_log::{ChannelView, resolve_channel_strict};
use wk_business::dto::{
    DataResponse, ExtraSync, ListUpdatesRequest, MessageExtra, MessageUpdate, UpdatedMessage, UpdatedMessages,
};
use wk_business::error::{ApiError, Problem};
use wk_business::{edits, extras};

/// Replaces the payload of a stored message. Its id, sequence, time and order do not change, and it does not become
/// unread again.
#[utoipa::path(post, path = "/message/update", operation_id = "update_message", tag = "message",
    request_body = MessageUpdate,
    responses((status = 200, body = DataResponse<UpdatedMessage>), (status = 400, body = Problem),
        (status = 404, body = Problem),
        (status = 409, body = Problem), (status = 422, body = Problem), (status = 503, body = Problem)))]
pub(super) async fn update(State(api): State<Api>, body: Result<Utf8Body, ApiError>) -> HandlerResult {
    let result = async { edits::update(&*api.node, parse_body(&body?.0).await?, None).await };
    ok(&result.await.map_err(ApiError::with_code)?)
}

/// Messages of a channel that were edited since the last request, each once and with its newest payload.
#[utoipa::path(post, path = "/channel/messageupdates", operation_id = "list_message_updates", tag = "message",
    request_body = ListUpdatesRequest,
    responses((status = 200, body = UpdatedMessages), (status = 400, body = Problem), (status = 503, body = Problem)))]
pub(super) async fn list(State(api): State<Api>, body: Result<Utf8Body, ApiError>) -> HandlerResult {
    let result = async { edits::list(&*api.node, parse_body(&body?.0).await?).await };
    ok(&result.await.map_err(ApiError::with_code)?)
}

/// Edits and recalls of a channel since `extra_version`, in the form in which the SDKs for phones store them.
#[utoipa::path(post, path = "/message/extra/sync", tag = "message", request_body = ExtraSync,
    responses((status = 200, body = Vec<MessageExtra>), (status = 400, body = Problem),
        (status = 503, body = Problem)))]
pub(super) async fn sync_extras(State(api): State<Api>, body: Result<Utf8Body, ApiError>) -> HandlerResult {
    let result = async {
        let request: ExtraSync = parse_body(&body?.0).await?;
        let channel = resolve_channel_strict(&request.login_uid, &request.channel_id, request.channel_type)?;
        extras::sync(&*api.node, &request, &ChannelView { channel, deleted_seq: 0 }).await
    };
    ok(&result.await.map_err(ApiError::with_code)?)
}
