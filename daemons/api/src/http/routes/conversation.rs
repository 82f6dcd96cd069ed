//! Routes about conversations (`docs/reference/http.md` §8).

use axum::extract::State;
use wk_business::access::{Standing, authorize_standing};
use wk_business::conversations;
use wk_business::conversations::settings::{self, SettingsChange};
use wk_business::dto::{
    ChangeConversationSettings, ClearUnread, Conversation, ConversationList, ConversationSettings, ConversationSync,
    DeleteConversation, InternalChannel, ListChannelsRequest, ListConversationSettings, ListConversations,
    RecentMessages, RecentMessagesRequest, SetUnread, Status, SyncByChannelsRequest, UnreadTotal, UnreadTotalsRequest,
};
use wk_business::error::Problem;

use super::access::pull_members;
use super::body::EnglishJson;
use super::{Api, HandlerResult, Utf8Body, ok, parse_body, parse_or_malformed};

/// Conversations of a user with their newest messages, the newest conversation first.
#[utoipa::path(post, path = "/conversation/sync", operation_id = "sync_conversations", tag = "conversation",
    request_body = ConversationSync,
    responses((status = 200, body = Vec<Conversation>), (status = 400, body = Problem)))]
pub(super) async fn sync(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    let request: ConversationSync = parse_body(&body).await?;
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
    let request: SyncByChannelsRequest = parse_body(&body).await?;
    ok(&conversations::sync_channels(&*api.node, &api.read_permits, request).await?)
}

/// Messages of channels by their internal ids.
#[utoipa::path(post, path = "/conversation/syncMessages", tag = "conversation", request_body = RecentMessagesRequest,
    responses((status = 200, body = Vec<RecentMessages>), (status = 400, body = Problem)))]
pub(super) async fn sync_messages(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    let request: RecentMessagesRequest = parse_or_malformed(&body).await?;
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

/// Deletes a conversation, and notifies the user's online devices. The next message shows it again.
#[utoipa::path(post, path = "/conversations/delete", operation_id = "delete_conversation", tag = "conversation",
    request_body = DeleteConversation,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn delete(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    ok(&conversations::delete(&*api.node, parse_body(&body).await?).await?)
}

/// Mutes or pins a chat for a user, and notifies the user's online devices.
#[utoipa::path(post, path = "/conversations/settings", operation_id = "change_conversation_settings",
    tag = "conversation", request_body = ChangeConversationSettings,
    responses((status = 200, body = ConversationSettings), (status = 400, body = Problem),
        (status = 403, body = Problem), (status = 503, body = Problem)))]
pub(super) async fn change_settings(
    State(api): State<Api>,
    EnglishJson(request): EnglishJson<ChangeConversationSettings>,
) -> HandlerResult {
    let change = SettingsChange::new(&request)?;
    let standing = change.required_standing();
    if standing != Standing::Anybody {
        pull_members(&api, &request.channel_id, request.channel_type).await;
    }
    let channel =
        authorize_standing(&*api.node, &request.uid, &request.channel_id, request.channel_type, standing).await?;
    ok(&change.apply(&*api.node, &api.read_permits, &channel).await?)
}

/// All chats that a user has muted or pinned.
#[utoipa::path(post, path = "/conversations/settings/list", operation_id = "list_conversation_settings",
    tag = "conversation", request_body = ListConversationSettings,
    responses((status = 200, body = Vec<ConversationSettings>), (status = 400, body = Problem),
        (status = 503, body = Problem)))]
pub(super) async fn list_settings(
    State(api): State<Api>,
    EnglishJson(request): EnglishJson<ListConversationSettings>,
) -> HandlerResult {
    ok(&settings::list(&*api.node, &api.read_permits, &request.uid).await?)
}

/// Unread messages of up to 100 users, without muted chats, for the badges of push notifications.
#[utoipa::path(post, path = "/conversations/unread", tag = "conversation", request_body = UnreadTotalsRequest,
    responses((status = 200, body = Vec<UnreadTotal>), (status = 400, body = Problem), (status = 503, body = Problem)))]
pub(super) async fn unread_totals(
    State(api): State<Api>,
    EnglishJson(request): EnglishJson<UnreadTotalsRequest>,
) -> HandlerResult {
    ok(&conversations::unread_totals(&*api.node, &api.read_permits, request).await?)
}
