//! Routes about conversations (`docs/reference/http.md` §8).

use axum::extract::State;
use wk_business::conversations;
use wk_business::dto::{
    ClearUnread, Conversation, ConversationList, ConversationSync, DeleteConversation, InternalChannel,
    ListChannelsRequest, ListConversations, RecentMessages, RecentMessagesRequest, SetUnread, Status,
    SyncByChannelsRequest,
};
use wk_business::error::Problem;

use super::{Api, HandlerResult, Utf8Body, ok, parse_body, parse_or_malformed};

/// Conversations of a user with their newest messages, the newest conversation first.
#[utoipa::path(post, path = "/conversation/sync", operation_id = "sync_conversations", tag = "conversation",
    request_body = ConversationSync,
    responses((status = 200, body = Vec<Conversation>), (status = 400, body = Problem)))]
pub(super) async fn sync(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    let mut request: ConversationSync = parse_body(&body).await?;
    request.omit_open_streams.get_or_insert(api.config.omit_open_streams);
    ok(&conversations::sync(&*api.node, &api.read_permits, api.config.conversations_max, request).await?)
}

/// Conversations of a user with their last messages, in the form of version 3 of the original.
#[utoipa::path(post, path = "/conversation/list", operation_id = "list_user_conversations", tag = "conversation",
    request_body = ListConversations,
    responses((status = 200, body = ConversationList), (status = 400, body = Problem)))]
pub(super) async fn list(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&conversations::list(&*api.node, &api.read_permits, &api.config, parse_body(&body).await?).await?)
}

/// Conversations of a user with the given channels, in the order of the request.
#[utoipa::path(post, path = "/conversation/syncByChannels", tag = "conversation",
    request_body = SyncByChannelsRequest,
    responses((status = 200, body = Vec<Conversation>), (status = 400, body = Problem)))]
pub(super) async fn sync_by_channels(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    let mut request: SyncByChannelsRequest = parse_body(&body).await?;
    request.omit_open_streams.get_or_insert(api.config.omit_open_streams);
    ok(&conversations::sync_channels(&*api.node, &api.read_permits, request).await?)
}

/// Messages of channels by their internal ids.
#[utoipa::path(post, path = "/conversation/syncMessages", tag = "conversation", request_body = RecentMessagesRequest,
    responses((status = 200, body = Vec<RecentMessages>), (status = 400, body = Problem)))]
pub(super) async fn sync_messages(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    let mut request: RecentMessagesRequest = parse_or_malformed(&body).await?;
    request.omit_open_streams.get_or_insert(api.config.omit_open_streams);
    ok(&conversations::sync_messages(&*api.node, &api.read_permits, request).await?)
}

/// Internal ids of the channels that a user has conversations in.
#[utoipa::path(post, path = "/conversation/channels", tag = "conversation", request_body = ListChannelsRequest,
    responses((status = 200, body = Vec<InternalChannel>), (status = 400, body = Problem)))]
pub(super) async fn channels(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    let request: ListChannelsRequest = parse_body(&body).await?;
    ok(&conversations::list_channels(&*api.node, &api.read_permits, api.config.conversations_max, &request.uid).await?)
}

/// Marks all messages of a conversation as read.
#[utoipa::path(post, path = "/conversations/clearUnread", tag = "conversation", request_body = ClearUnread,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn clear_unread(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&conversations::clear_unread(&*api.node, parse_body(&body).await?).await?)
}

/// Sets how many messages are unread. Without `mark_unread`, the number can only be lowered.
#[utoipa::path(post, path = "/conversations/setUnread", tag = "conversation", request_body = SetUnread,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn set_unread(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&conversations::set_unread(&*api.node, parse_body(&body).await?).await?)
}

/// Deletes a conversation; the next message shows it again.
#[utoipa::path(post, path = "/conversations/delete", operation_id = "delete_conversation", tag = "conversation",
    request_body = DeleteConversation,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn delete(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&conversations::delete(&*api.node, parse_body(&body).await?).await?)
}
