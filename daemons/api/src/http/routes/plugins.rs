//! Routes for plugins (`docs/reference/http.md` §13). Changes need an operator's right
//! ([`wk_business::operators::rights`]). COMPAT: on the business port the manager token does not give this right.

use axum::Extension;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use wk_business::audit_actions::Action;
use wk_business::dto::json::raw_member;
use wk_business::dto::{
    ConfigureResult, InstallPluginRequest, InstalledPlugin, PluginActionRequest, PluginBinding, PluginBindingRequest,
    PluginConfig, PluginInfo, Status, UninstallPluginRequest,
};
use wk_business::error::{ApiError, Problem};
use wk_business::operators::Rights;
use wk_business::plugins::{self, bindings, proxy};

use super::body::RawBody;
use super::query::{Query, lenient_number};
use super::{Api, HandlerResult, Utf8Body, ok, parse_body};

impl Api {
    fn require_local_node(&self, node_id: u64) -> Result<(), ApiError> {
        if self.is_local_node(node_id) { Ok(()) } else { Err(ApiError::bad_request("node not found")) }
    }
}

/// Plugins of this node.
#[utoipa::path(get, path = "/plugins", tag = "plugins",
    params(
        ("type" = String, Query, description = "`ai`: only plugins that reply on behalf of users", example = ""),
        ("node_id" = u64, Query, description = "0: this node", example = 0),
    ),
    responses((status = 200, body = Vec<PluginInfo>), (status = 400, body = Problem)))]
pub(super) async fn list(State(api): State<Api>, query: Query) -> HandlerResult {
    api.require_local_node(lenient_number(query.first("node_id")))?;
    ok(&plugins::list(&api.plugins, api.config.node, query.first("type").eq_ignore_ascii_case("ai")).await?)
}

/// Users on whose behalf plugins reply, newest first.
#[utoipa::path(get, path = "/plugin/bind", operation_id = "bound", tag = "plugins",
    params(
        ("uid" = String, Query, description = "Empty: all users", example = "bot"),
        ("plugin_no" = String, Query, description = "Empty: all plugins", example = ""),
        ("node_id" = u64, Query, description = "Ignored: all nodes have the same bindings", example = 0),
    ),
    responses((status = 200, body = Vec<PluginBinding>), (status = 400, body = Problem)))]
pub(super) async fn list_bindings(State(api): State<Api>, query: Query) -> HandlerResult {
    ok(&bindings::list(&*api.node, query.first("uid"), query.first("plugin_no")).await?)
}

/// Binds a plugin to a user, so that it replies on the user's behalf.
#[utoipa::path(post, path = "/user/update_plugin_no", operation_id = "update", tag = "plugins",
    request_body = PluginBindingRequest,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn update_binding(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    let request: PluginBindingRequest = parse_body(&body).await?;
    let plugin_no = request.plugin_no.clone();
    let response = bindings::update(&*api.node, request).await?;
    plugins::notify_bindings_changed(&api.plugins, &plugin_no).await;
    ok(&response)
}

/// Redirects to the path with a trailing slash, because the pages of plugins have relative links.
pub(super) async fn redirect_add_slash(method: Method, uri: Uri) -> Response {
    let location = uri.query().map_or_else(|| format!("{}/", uri.path()), |query| format!("{}/?{query}", uri.path()));
    let status = if method == Method::GET { StatusCode::MOVED_PERMANENTLY } else { StatusCode::TEMPORARY_REDIRECT };
    (status, [(header::LOCATION, location)]).into_response()
}

/// Passes a request to a plugin. The first part of the path is the plugin's id, the rest is for the plugin.
pub(super) async fn forward_to_plugin(
    State(api): State<Api>,
    Path(path_params): Path<Vec<(String, String)>>,
    (method, headers, uri): (Method, HeaderMap, Uri),
    RawBody(body): RawBody,
) -> Response {
    let mut path_params = path_params.into_iter().map(|(_, part)| part);
    let plugin_no = path_params.next().unwrap_or_default();
    let path = path_params.next().unwrap_or_default();
    let query = Query::parse(uri.query().unwrap_or_default()).into_pairs();
    let request = proxy::PluginRequest { plugin_no, method, path: format!("/{path}"), headers, query, body };
    proxy::forward(&api.plugins, request).await
}

/// Configures a plugin of this node. Like all changes of plugins, this needs an operator's right.
#[utoipa::path(post, path = "/pluginconfig/{no}", operation_id = "configure_plugin", tag = "plugins",
    params(("no" = String, Path, description = "Id of the plugin", example = "wk.plugin.ai-example")),
    request_body = PluginConfig,
    responses((status = 200, body = ConfigureResult), (status = 400, body = Problem)))]
pub(super) async fn configure(
    State(api): State<Api>,
    Path(plugin_no): Path<String>,
    Extension(rights): Extension<Rights>,
    Utf8Body(body): Utf8Body,
) -> HandlerResult {
    let request: PluginConfig = parse_body(&body).await?;
    if request.node_id == 0 {
        return Err(ApiError::bad_request("node_id is required"));
    }
    api.require_local_node(request.node_id)?;
    let result =
        plugins::configure(&api.plugins, &plugin_no, raw_member(&body, "config"), rights.can_read_messages()).await?;
    let action = Action::ConfigurePlugin { plugin: plugin_no.into(), with: result.changed.join(", ").into() };
    Ok((Extension(action), ok(&result)?).into_response())
}

/// Binds a plugin to a user, like `/user/update_plugin_no`.
#[utoipa::path(post, path = "/plugin/bind", operation_id = "bind_plugin", tag = "plugins",
    request_body = PluginBindingRequest,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn bind(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    change_binding(&api, &body, true).await
}

/// Unbinds a plugin from a user, so that it no longer replies on the user's behalf.
#[utoipa::path(post, path = "/plugin/unbind", operation_id = "unbind_plugin", tag = "plugins",
    request_body = PluginBindingRequest,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn unbind(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    change_binding(&api, &body, false).await
}

async fn change_binding(api: &Api, body: &Bytes, is_bind: bool) -> HandlerResult {
    let request: PluginBindingRequest = parse_body(body).await?;
    let plugin_no = if is_bind { request.plugin_no.clone() } else { String::new() };
    let response = bindings::set_binding(&*api.node, request, is_bind).await?;
    plugins::notify_bindings_changed(&api.plugins, &plugin_no).await;
    ok(&response)
}

/// Deletes a plugin.
#[utoipa::path(post, path = "/plugin/uninstall", operation_id = "uninstall_plugin", tag = "plugins",
    request_body = UninstallPluginRequest,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn uninstall(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    let request: UninstallPluginRequest = parse_body(&body).await?;
    api.require_local_node(request.node_id)?;
    if request.purge > 1 {
        return Err(ApiError::bad_request("purge: 0 or 1"));
    }
    ok(&plugins::uninstall(&api.plugins, request.plugin_no, request.purge == 1).await?)
}

/// Installs a plugin from a URL.
#[utoipa::path(post, path = "/plugin/install", operation_id = "install_plugin", tag = "plugins",
    request_body = InstallPluginRequest,
    responses((status = 200, body = InstalledPlugin), (status = 400, body = Problem)))]
pub(super) async fn install(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    let request: InstallPluginRequest = parse_body(&body).await?;
    ok(&plugins::install(&api.plugins, request.url).await?)
}

/// Ends the process of a plugin and starts it again.
#[utoipa::path(post, path = "/plugin/restart", operation_id = "restart_plugin", tag = "plugins",
    request_body = PluginActionRequest,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn restart(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    let request: PluginActionRequest = parse_body(&body).await?;
    api.require_local_node(request.node_id)?;
    ok(&plugins::restart(&api.plugins, request.plugin_no).await?)
}

/// Starts a plugin that was disabled.
#[utoipa::path(post, path = "/plugin/enable", operation_id = "enable_plugin", tag = "plugins",
    request_body = PluginActionRequest,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn enable(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    let request: PluginActionRequest = parse_body(&body).await?;
    api.require_local_node(request.node_id)?;
    ok(&plugins::enable(&api.plugins, request.plugin_no, true).await?)
}

/// Stops a plugin until it is enabled again.
#[utoipa::path(post, path = "/plugin/disable", operation_id = "disable_plugin", tag = "plugins",
    request_body = PluginActionRequest,
    responses((status = 200, body = Status), (status = 400, body = Problem)))]
pub(super) async fn disable(State(api): State<Api>, Utf8Body(body): Utf8Body) -> HandlerResult {
    let request: PluginActionRequest = parse_body(&body).await?;
    api.require_local_node(request.node_id)?;
    ok(&plugins::enable(&api.plugins, request.plugin_no, false).await?)
}

/// The last lines of a plugin's output.
#[utoipa::path(get, path = "/plugin/log", operation_id = "plugin_log", tag = "plugins",
    params(
        ("plugin_no" = String, Query, description = "Id of the plugin", min_length = 1,
            example = "wk.plugin.ai-example"),
        ("lines" = u32, Query, description = "Maximum number of lines; 0: all", example = 100),
        ("node_id" = u64, Query, description = "0: this node", example = 0),
    ),
    responses((status = 200, body = Vec<String>), (status = 400, body = Problem)))]
pub(super) async fn log(State(api): State<Api>, query: Query) -> HandlerResult {
    api.require_local_node(query.strict_number("node_id")?)?;
    ok(&plugins::read_log(&api.plugins, query.first("plugin_no"), query.strict_number("lines")?).await?)
}
