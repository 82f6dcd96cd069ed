//! Plugins for backends and operators (`docs/reference/http.md` §13). The plugin host manages the plugins. The cluster
//! stores which users are bound to them.

pub mod bindings;
pub mod proxy;

use std::borrow::Cow;
use std::future::Future;

use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Response, Status as GrpcStatus};
use wk_os::clock::unix_ms;
use wk_proto::plugin::v1 as pb;
use wk_proto::plugin::v1::host_client::HostClient;
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_rpc::{LocalDaemon, NodeTableWatch};
use wk_types::{Daemon, NodeId};

use crate::dto::{
    ConfigureResult, InstalledPlugin, Json, PluginCallStats, PluginField, PluginInfo, PluginTemplate, Status,
};
use crate::error::ApiError;
use crate::infra::text::rfc3339;
use crate::limits::{PLUGIN_CALL_DEADLINE, PLUGIN_HOST_CONNECT_TIMEOUT};

/// The plugin host of this node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct PluginHost(LocalDaemon);

impl PluginHost {
    /// Finds the plugin host in `table`.
    pub fn new(table: NodeTableWatch) -> Self {
        Self(LocalDaemon::new(Daemon::PluginHost, table))
    }

    /// Makes one call. If the plugin host is being replaced, waits up to [`PLUGIN_HOST_CONNECT_TIMEOUT`] for the new
    /// one.
    pub async fn call<T, F>(&self, call: impl FnOnce(HostClient<Channel>) -> F + Send) -> Result<T, GrpcStatus>
    where
        F: Future<Output = Result<Response<T>, GrpcStatus>> + Send,
    {
        let channel = timeout(PLUGIN_HOST_CONNECT_TIMEOUT, self.0.connect())
            .await
            .map_err(|_| host_unavailable())?
            .map_err(|_| host_unavailable())?;
        let client = HostClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let response = timeout(PLUGIN_CALL_DEADLINE, call(client)).await;
        response
            .map_err(|_| GrpcStatus::deadline_exceeded("the plugin host does not answer in time"))?
            .map(Response::into_inner)
    }
}

fn host_unavailable() -> GrpcStatus {
    GrpcStatus::unavailable("the plugin host does not run")
}

/// Notifies the plugin host that the bindings of users to plugins have changed. When this returns, the next message
/// uses the change. A plugin host that is not running reads the change when it starts. `plugin_no`: the plugin to which
/// a user was just bound; empty after an unbind.
pub async fn notify_bindings_changed(host: &PluginHost, plugin_no: &str) {
    if !host.0.is_running() {
        return;
    }
    if let Err(err) = host.call(|mut client| async move { client.rebound(pb::ReboundRequest {}).await }).await {
        tracing::warn!(%err, "cannot notify the plugin host of changed bindings");
    }
    let request = pb::ListRequest { no: plugin_no.to_owned() };
    // COMPAT: the plugin may be installed later, so the caller gets no error.
    if !plugin_no.is_empty()
        && let Ok(found) = host.call(|mut client| async move { client.list(request).await }).await
        && found.plugins.is_empty()
    {
        tracing::warn!(
            no = plugin_no,
            "a user was bound to a missing plugin: nothing answers until it is installed (`wkctl plugins`)"
        );
    }
}

/// Converts a refusal of the plugin host. Its text is for people, so the caller gets it unchanged.
fn to_api_error(refusal: &GrpcStatus) -> ApiError {
    tracing::warn!(code = ?refusal.code(), reason = refusal.message(), "request about plugins failed");
    let text = refusal.message().to_owned();
    if refusal.code() == Code::PermissionDenied {
        ApiError::ForbiddenBecause(text)
    } else {
        ApiError::Refused(Cow::Owned(text))
    }
}

/// `GET /plugins`. `only_ai`: only plugins that answer for users.
pub async fn list(host: &PluginHost, node: NodeId, only_ai: bool) -> Result<Vec<PluginInfo>, ApiError> {
    let request = pb::ListRequest::default();
    let reply =
        host.call(|mut client| async move { client.list(request).await }).await.map_err(|err| to_api_error(&err))?;
    let now_ms = unix_ms();
    let plugins = reply.plugins.into_iter().map(|plugin| describe_plugin(plugin, node, now_ms));
    Ok(plugins.filter(|plugin| !only_ai || plugin.is_ai == 1).collect())
}

fn describe_plugin(plugin: pb::Plugin, node: NodeId, now_ms: i64) -> PluginInfo {
    let uptime_ms = if plugin.pid == 0 { 0 } else { now_ms - plugin.started_at_ms };
    PluginInfo {
        node_id: node.0,
        is_ai: plugin.methods.iter().any(|method| method == "Receive").into(),
        status: match plugin.status() {
            pb::Status::Starting => 0,
            pb::Status::Running => 1,
            pb::Status::Error => 2,
            pb::Status::Offline => 3,
            pb::Status::Disabled => 4,
        },
        no: plugin.no,
        name: plugin.name,
        version: plugin.version,
        methods: plugin.methods,
        priority: plugin.priority,
        config_template: PluginTemplate {
            fields: plugin
                .template
                .into_iter()
                .map(|f| PluginField { name: f.name, kind: f.r#type, label: f.label })
                .collect(),
        },
        config: if plugin.config.is_empty() { None } else { Some(Json(plugin.config)) },
        created_at: format_time(plugin.created_at_ms),
        updated_at: format_time(plugin.updated_at_ms),
        pid: plugin.pid,
        uptime_s: u64::try_from(uptime_ms / 1000).unwrap_or(0),
        restarts: plugin.restarts,
        last_error: plugin.last_error,
        last_seen_at: format_time(plugin.last_seen_at_ms),
        external: plugin.external,
        enabled: plugin.enabled,
        failing: plugin.failing,
        stats: plugin.calls.into_iter().map(to_call_stats).collect(),
    }
}

fn format_time(ms: i64) -> String {
    if ms == 0 { String::new() } else { rfc3339(ms) }
}

fn to_call_stats(stats: pb::Calls) -> PluginCallStats {
    PluginCallStats {
        method: stats.method,
        calls: stats.calls,
        failed: stats.failed,
        median_us: stats.median_us,
        p99_us: stats.p99_us,
        waiting: stats.waiting,
        dropped: stats.dropped,
        paused: stats.paused,
    }
}

/// `POST /pluginconfig/{no}`.
pub async fn configure(
    host: &PluginHost,
    plugin_no: &str,
    config: Json,
    may_read_texts: bool,
) -> Result<ConfigureResult, ApiError> {
    send_config(host, plugin_no, config, may_read_texts).await.map_err(|err| to_api_error(&err))
}

/// Changes the settings of a plugin. An error has the reason of the plugin host.
pub async fn send_config(
    host: &PluginHost,
    plugin_no: &str,
    config: Json,
    may_read_texts: bool,
) -> Result<ConfigureResult, GrpcStatus> {
    let config = if matches!(config.0.as_str(), "" | "null") { "{}".to_owned() } else { config.0 };
    let request = pb::ConfigureRequest { no: plugin_no.to_owned(), config, texts_forbidden: !may_read_texts };
    let reply = host.call(|mut client| async move { client.configure(request).await }).await?;
    Ok(ConfigureResult { status: 200, pushed: reply.pushed, changed: reply.changed })
}

/// `POST /plugin/uninstall`.
pub async fn uninstall(host: &PluginHost, plugin_no: String, purge: bool) -> Result<Status, ApiError> {
    let request = pb::UninstallRequest { no: require_plugin_no(plugin_no)?, purge };
    host.call(|mut client| async move { client.uninstall(request).await }).await.map_err(|err| to_api_error(&err))?;
    Ok(Status::OK)
}

/// `POST /plugin/install`.
pub async fn install(host: &PluginHost, url: String) -> Result<InstalledPlugin, ApiError> {
    let request = pb::InstallRequest { url };
    let reply =
        host.call(|mut client| async move { client.install(request).await }).await.map_err(|err| to_api_error(&err))?;
    Ok(InstalledPlugin { status: 200, name: reply.name })
}

/// `POST /plugin/restart`.
pub async fn restart(host: &PluginHost, plugin_no: String) -> Result<Status, ApiError> {
    let request = pb::RestartRequest { no: require_plugin_no(plugin_no)? };
    host.call(|mut client| async move { client.restart(request).await }).await.map_err(|err| to_api_error(&err))?;
    Ok(Status::OK)
}

/// `POST /plugin/enable` and `/plugin/disable`.
pub async fn enable(host: &PluginHost, plugin_no: String, enabled: bool) -> Result<Status, ApiError> {
    let request = pb::EnableRequest { no: require_plugin_no(plugin_no)?, enabled };
    host.call(|mut client| async move { client.enable(request).await }).await.map_err(|err| to_api_error(&err))?;
    Ok(Status::OK)
}

/// `GET /plugin/log`.
pub async fn read_log(host: &PluginHost, plugin_no: &str, lines: u32) -> Result<Vec<String>, ApiError> {
    let request = pb::LogRequest { no: require_plugin_no(plugin_no.to_owned())?, lines };
    Ok(host.call(|mut client| async move { client.log(request).await }).await.map_err(|err| to_api_error(&err))?.lines)
}

fn require_plugin_no(plugin_no: String) -> Result<String, ApiError> {
    if plugin_no.is_empty() { Err(ApiError::bad_request("plugin_no is required")) } else { Ok(plugin_no) }
}

/// Whether a refusal means that the plugin is missing or not running.
fn is_plugin_absent(refusal: &GrpcStatus) -> bool {
    matches!(refusal.code(), Code::NotFound | Code::Unavailable | Code::FailedPrecondition)
}
