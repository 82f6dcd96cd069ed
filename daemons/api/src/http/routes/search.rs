//! Routes that search the texts of a user's chats (`docs/protocol/http.md` §7). Their errors have a `code`.

use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, Method, Uri};
use wk_business::dto::{MessageSearch, PluginSearch, SearchPage};
use wk_business::error::{ApiError, ErrorCode, Problem};
use wk_business::limits::{PLUGIN_SEARCH_WAIT, SEARCH_WAIT};
use wk_business::metrics::SearchOutcome;
use wk_business::plugins::proxy::{self, PluginRequest};
use wk_business::search::{self, plugin_api::PluginQuery};
use wk_proto::cluster::v1 as pb;

use super::body::{RawBody, validate_utf8};
use super::clients::authorize_channel_read;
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
    Ok(parse_body(&body?.0).await?)
}

/// Responds to a search on any port. `params` has an error if the request could not be decoded.
pub(crate) async fn search_chats(api: &Api, params: Result<MessageSearch, ApiError>) -> HandlerResult {
    let result = async {
        let params = params?;
        let mut request = search::validate(&params)?;
        let (mut permit, limit) = (api.search_budgets.acquire(&params.uid, SEARCH_WAIT).await?, request.limit);
        request.channels = channels_to_search(api, &params).await?;
        let page = search::read_page(&*api.node, &mut permit, &params.uid, request).await?;
        let is_partial = !page.next_cursor.is_empty() && page.messages.len() < limit as usize;
        Ok((page, is_partial))
    };
    respond(api, result.await)
}

/// Forwards the request to the search plugin. If there is none, the node responds itself.
pub(super) async fn plugin_search(
    State(api): State<Api>,
    (method, headers, uri): (Method, HeaderMap, Uri),
    RawBody(body): RawBody,
) -> HandlerResult {
    let (plugin_no, path, is_post) = ("wk.plugin.search".into(), "/usersearch".into(), method == Method::POST);
    let query = Query::parse(uri.query().unwrap_or_default()).into_pairs();
    let request = PluginRequest { plugin_no, method, path, headers, query, body: body.clone() };
    if !is_post {
        return Ok(proxy::forward(&api.plugins, request).await);
    }
    match proxy::forward_if_installed(&api.plugins, request).await {
        Some(response) => Ok(response),
        None => respond(&api, search_like_plugin(&api, body).await),
    }
}

async fn search_like_plugin(api: &Api, body: Bytes) -> Result<(impl serde::Serialize + use<>, bool), ApiError> {
    let body = validate_utf8(body)?;
    let params: MessageSearch = parse_body(&body).await?;
    let plugin_params: PluginSearch = parse_body(&body).await?;
    let query = PluginQuery::new(&params, &plugin_params)?;
    let mut permit = api.search_budgets.acquire(&params.uid, PLUGIN_SEARCH_WAIT).await?;
    let channels = match channels_to_search(api, &params).await {
        // COMPAT: the plugin finds nothing in a channel of other users.
        Err(ApiError::Coded(ErrorCode::NotAMember, _)) => Vec::new(),
        channels => channels?,
    };
    let page = query.read_page(&*api.node, &mut permit, channels).await?;
    let is_partial = page.incomplete;
    Ok((page, is_partial))
}

/// Applies the rules of the port for clients, also to a request of a backend.
async fn channels_to_search(api: &Api, params: &MessageSearch) -> Result<Vec<pb::SearchedChannel>, ApiError> {
    let chats = if params.channel_id.trim().is_empty() || params.channel_type == 0 {
        let chats = search::list_chats(&*api.node, &api.read_permits, params, api.config.conversations_max).await?;
        if let Some(puller) = &api.member_puller {
            let channels: Vec<_> = chats.iter().map(|chat| chat.channel.clone()).collect();
            puller.refresh(channels.into_iter(), LIST_MEMBER_CACHE_TTL).await;
        }
        chats
    } else {
        vec![authorize_channel_read(api, &params.uid, &params.channel_id, params.channel_type).await?]
    };
    search::readable_channels(&*api.node, &params.uid, &chats).await
}

/// Counts the outcome of a search. `result` has the page, and whether a limit has cut it short.
fn respond(api: &Api, result: Result<(impl serde::Serialize, bool), ApiError>) -> HandlerResult {
    api.metrics.count_search(match result {
        Ok((_, false)) => SearchOutcome::Complete,
        Ok((_, true)) => SearchOutcome::Partial,
        Err(_) => SearchOutcome::Refused,
    });
    ok(&result.map_err(ApiError::with_code)?.0)
}
