//! Routes that search the texts of a user's chats (`docs/reference/http.md` §7). Their errors have a `code`.

use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, Method, Uri};
use wk_business::dto::{IncompleteReason, MessageSearch, PluginSearch, PluginSearchPage, SearchPage};
use wk_business::error::{ApiError, ErrorCode, Problem};
use wk_business::limits::SEARCH_WAIT;
use wk_business::metrics::SearchOutcome;
use wk_business::plugins::proxy::{self, PluginRequest};
use wk_business::search::{self, Chats, plugin_api::PluginQuery};
use wk_proto::search_plugin;

use super::access::authorize_channel_read;
use super::body::{RawBody, parse_offloaded, validate_utf8};
use super::query::Query;
use super::{Api, HandlerResult, Utf8Body, ok, parse_body};
use crate::limits::LIST_MEMBER_CACHE_TTL;

/// Route of the original's search plugin.
pub(super) const PLUGIN_PATH: &str = "/plugins/wk.plugin.search/usersearch";

/// Finds messages in the chats of a user by any part of their text, newest first. Only messages that the user may read
/// are searched.
#[utoipa::path(post, path = "/message/search", operation_id = "search_messages", tag = "message",
    request_body = MessageSearch,
    responses((status = 200, body = SearchPage), (status = 400, body = Problem), (status = 403, body = Problem),
        (status = 503, body = Problem)))]
pub(super) async fn search(State(api): State<Api>, body: Result<Utf8Body, ApiError>) -> HandlerResult {
    search_chats(&api, parse_search(body).await).await
}

pub(super) async fn parse_search(body: Result<Utf8Body, ApiError>) -> Result<MessageSearch, ApiError> {
    parse_offloaded(&body?.0, search::decode_request).await
}

/// Responds to a search on any port. `params` has an error if the request could not be decoded.
pub(crate) async fn search_chats(api: &Api, params: Result<MessageSearch, ApiError>) -> HandlerResult {
    let result = async {
        let params = params?;
        let request = search::validate(&params)?;
        let mut permit = api.search_budgets.acquire(&params.uid, SEARCH_WAIT).await?;
        search::read_page(&*api.node, &mut permit, &params, chats_to_search(api, &params).await?, request).await
    };
    respond(api, result.await, |page| &page.incomplete_reasons)
}

/// Forwards the request to the search plugin. If that does not run or lacks messages, the node responds itself.
pub(super) async fn plugin_search(
    State(api): State<Api>,
    (method, headers, uri): (Method, HeaderMap, Uri),
    RawBody(body): RawBody,
) -> HandlerResult {
    let plugin_no = search_plugin::PLUGIN_NO.into();
    let path = search_plugin::PATH.into();
    let is_post = method == Method::POST;
    let query = Query::parse(uri.query().unwrap_or_default()).into_pairs();
    let request = PluginRequest { plugin_no, method, path, headers, query, body: body.clone() };
    if !is_post {
        return Ok(proxy::forward(&api.plugins, request).await);
    }
    match proxy::forward_if_running(&api.plugins, request).await {
        Some(response) => Ok(response),
        None => respond(&api, search_like_plugin(&api, body).await, |page| &page.incomplete_reasons),
    }
}

async fn search_like_plugin(api: &Api, body: Bytes) -> Result<PluginSearchPage, ApiError> {
    let body = validate_utf8(body)?;
    let params: MessageSearch = parse_body(&body).await?;
    let plugin_params: PluginSearch = parse_body(&body).await?;
    let list_chats = async {
        match chats_to_search(api, &params).await {
            // COMPAT: the plugin finds nothing in a channel of other users.
            Err(ApiError::Coded(ErrorCode::NotAMember, _)) => Ok(Chats::default()),
            chats => chats,
        }
    };
    Box::pin(PluginQuery::new(&params, &plugin_params)?.run(&*api.node, &api.type_ahead, list_chats)).await
}

/// Returns the chat that the request names, or else the conversations of the user.
async fn chats_to_search(api: &Api, params: &MessageSearch) -> Result<Chats, ApiError> {
    if !params.channel_id.trim().is_empty() && params.channel_type != 0 {
        let view = authorize_channel_read(api, &params.uid, &params.channel_id, params.channel_type).await?;
        return Ok(Chats { views: vec![view], is_truncated: false });
    }
    let chats = search::list_chats(&*api.node, &api.read_permits, params, api.config.conversations_max).await?;
    if let Some(puller) = &api.member_puller {
        let channels: Vec<_> = chats.views.iter().map(|chat| chat.channel.clone()).collect();
        puller.refresh(channels.into_iter(), LIST_MEMBER_CACHE_TTL).await;
    }
    Ok(chats)
}

/// Counts the outcome of a search, and encodes its page.
fn respond<P: serde::Serialize>(
    api: &Api,
    result: Result<P, ApiError>,
    incomplete_reasons: fn(&P) -> &[IncompleteReason],
) -> HandlerResult {
    api.metrics.count_search(match result.as_ref().map(incomplete_reasons) {
        Ok([IncompleteReason::Replaced]) => SearchOutcome::Replaced,
        Ok(reasons) if reasons.contains(&IncompleteReason::PageLimit) => SearchOutcome::Partial,
        Ok(_) => SearchOutcome::Complete,
        Err(_) => SearchOutcome::Refused,
    });
    ok(&result.map_err(ApiError::with_code)?)
}
