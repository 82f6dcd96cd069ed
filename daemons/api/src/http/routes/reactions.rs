//! Routes about reactions (`docs/reference/http.md` §7).

use axum::extract::State;
use wk_business::access::{authorize_reaction, authorize_user};
use wk_business::channel_log::ChannelView;
use wk_business::dto::{ListReactions, ReactRequest, Reaction};
use wk_business::error::{ApiError, Problem};
use wk_business::reactions::{self, ReactionChange};

use super::access::authorize_channel_read;
use super::body::EnglishJson;
use super::{Api, HandlerResult, ok};
use crate::limits::MEMBER_CACHE_TTL;

/// Sets or clears a user's reaction to a message, and notifies the online members. To set one, the user must be allowed
/// to write to the channel, or be a member with `channel.membersMayReact`.
#[utoipa::path(post, path = "/message/react", operation_id = "react_to_message", tag = "message",
    request_body = ReactRequest,
    responses((status = 200, body = Reaction), (status = 400, body = Problem), (status = 403, body = Problem),
        (status = 404, body = Problem), (status = 503, body = Problem)))]
pub(super) async fn react(State(api): State<Api>, EnglishJson(request): EnglishJson<ReactRequest>) -> HandlerResult {
    let change = ReactionChange::new(&request)?;
    // A moderator can also remove the reaction of a user who was banned, or has left.
    let view = if change.is_clear() {
        let view = change.unrestricted_view();
        // The notice goes to the stored members.
        if let Some(puller) = &api.member_puller {
            puller.refresh(std::iter::once(view.channel.clone()), MEMBER_CACHE_TTL).await;
        }
        view
    } else {
        authorize_user(&*api.node, &request.login_uid).await?;
        authorize_change(&api, &request, &change).await?
    };
    ok(&change.apply(&*api.node, &api.reaction_notifier, &view).await?)
}

/// Checks that the user may read the channel. To set a reaction, the user must also be allowed to react.
pub(crate) async fn authorize_change(
    api: &Api,
    request: &ReactRequest,
    change: &ReactionChange<'_>,
) -> Result<ChannelView, ApiError> {
    let view = authorize_channel_read(api, &request.login_uid, &request.channel_id, request.channel_type).await?;
    if !change.is_clear() {
        authorize_reaction(&*api.node, &api.config, &request.login_uid, &view.channel).await?;
    }
    Ok(view)
}

/// Reactions of a channel that were set or cleared after `seq`, in the order of their last changes. Repeat the request
/// with the `seq` of the last row until the response is empty.
#[utoipa::path(post, path = "/channel/reactions", operation_id = "list_reactions", tag = "message",
    request_body = ListReactions,
    responses((status = 200, body = Vec<Reaction>), (status = 400, body = Problem), (status = 503, body = Problem)))]
pub(super) async fn list(State(api): State<Api>, EnglishJson(request): EnglishJson<ListReactions>) -> HandlerResult {
    let view = reactions::check_list_request(&request)?;
    ok(&reactions::list(&*api.node, &request, &view).await?)
}
