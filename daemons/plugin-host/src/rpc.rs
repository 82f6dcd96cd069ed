//! gRPC service `wk.plugin.v1.Host`, for the api, operators and workers.

use tokio::time::{Instant, timeout_at};
use tonic::{Code, Request, Response, Status};
use wk_proto::plugin::v1 as pb;
use wk_proto::plugin::v1::host_server::{Host as HostService, HostServer};
use wk_proto::search_plugin;
use wk_proto::{Reason, reasons};
use wk_rpc::limits::MESSAGE_BYTES_MAX;

use crate::conn::{CallError, Conn};
use crate::host::{Host, HostError};
use crate::limits::ROUTE_TIMEOUT;
use crate::persist_hook::consumer_name;
use crate::plugin_record::Settings;
use crate::registry::{Method, Plugin, Unavailable};
use crate::settings::ChangeRefusal;
use crate::{route, search_index, settings};

impl Host {
    pub(crate) fn into_service(self) -> HostServer<Self> {
        HostServer::new(self).max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX)
    }
}

type RpcResult<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl HostService for Host {
    async fn list(&self, request: Request<pb::ListRequest>) -> RpcResult<pb::ListReply> {
        self.refresh_backlog_counts().await;
        let mut plugins = Self::list(self, &request.get_ref().no);
        if let Some(plugin) = plugins.iter_mut().find(|plugin| plugin.no == search_plugin::PLUGIN_NO)
            && plugin.status() == pb::Status::Running
            && plugin.last_error.is_empty()
        {
            plugin.last_error = search_fallback_reason(self).await.unwrap_or_default();
        }
        Ok(Response::new(pb::ListReply { plugins, socket: self.address().to_string() }))
    }

    async fn route(&self, request: Request<pb::RouteRequest>) -> RpcResult<pb::RouteReply> {
        let request = request.into_inner();
        let deadline = Instant::now() + ROUTE_TIMEOUT;
        let found = timeout_at(deadline, self.ready_plugin(&request.no)).await;
        let target = found
            .map_err(|_| Status::deadline_exceeded("plugin is still preparing itself"))?
            .map_err(unavailable_status)?;
        if (&*request.no, &*request.method, &*request.path) == (search_plugin::PLUGIN_NO, "POST", search_plugin::PATH)
            && let Some(reason) = search_fallback_reason(self).await
        {
            return Err(Status::not_found(reason));
        }
        let has_routes = self.registry().get(&request.no).is_some_and(|plugin| plugin.implements(Method::Route));
        let method = request.method.clone();
        let response = route::call_route(self, &target, route::to_plugin_request(request), deadline).await.map_err(
            |err| match err {
                CallError::Timeout => Status::deadline_exceeded(err.to_string()),
                _ => Status::aborted(err.to_string()),
            },
        )?;
        Ok(Response::new(route::to_route_reply(response, &method, has_routes)))
    }

    async fn configure(&self, request: Request<pb::ConfigureRequest>) -> RpcResult<pb::ConfigureReply> {
        let pb::ConfigureRequest { no: plugin_no, config, texts_forbidden } = request.into_inner();
        let config: Settings =
            serde_json::from_str(&config).map_err(|err| Status::invalid_argument(format!("config: {err}")))?;
        Self::configure(self, &plugin_no, config, !texts_forbidden).await.map(Response::new).map_err(to_status)
    }

    async fn restart(&self, request: Request<pb::RestartRequest>) -> RpcResult<pb::RestartReply> {
        self.programs().restart(&request.get_ref().no).await?;
        Ok(Response::new(pb::RestartReply {}))
    }

    async fn enable(&self, request: Request<pb::EnableRequest>) -> RpcResult<pb::EnableReply> {
        let pb::EnableRequest { no: plugin_no, enabled } = request.into_inner();
        let result = self.update_record(&plugin_no, |record| record.enabled = enabled).await;
        // If the record cannot be stored, apply the change anyway. The operator may be disabling a plugin that has
        // filled the disk.
        if matches!(result, Ok(()) | Err(HostError::Store(_))) {
            self.programs().on_enabled_changed(&plugin_no).await?;
        }
        result.map_err(to_status)?;
        Ok(Response::new(pb::EnableReply {}))
    }

    async fn log(&self, request: Request<pb::LogRequest>) -> RpcResult<pb::LogReply> {
        let pb::LogRequest { no: plugin_no, lines } = request.into_inner();
        let lines = if lines == 0 { usize::MAX } else { usize::try_from(lines).unwrap_or(usize::MAX) };
        Ok(Response::new(pb::LogReply { lines: self.programs().recent_output(&plugin_no, lines).await? }))
    }

    async fn uninstall(&self, request: Request<pb::UninstallRequest>) -> RpcResult<pb::UninstallReply> {
        let pb::UninstallRequest { no: plugin_no, purge } = request.into_inner();
        if self.registry().get(&plugin_no).is_none() {
            return Err(to_status(HostError::NotFound));
        }
        if let Err(err) = self.request_stop(&plugin_no).await {
            tracing::warn!(plugin_no, %err, "stop request to the plugin failed");
        }
        self.programs().uninstall(&plugin_no, purge).await?;
        self.remove_plugin(&plugin_no).await.map_err(|err| to_status(err.into()))?;
        Ok(Response::new(pb::UninstallReply {}))
    }

    async fn rebound(&self, _: Request<pb::ReboundRequest>) -> RpcResult<pb::ReboundReply> {
        self.bindings().reload(self.cluster()).await.map_err(|err| Status::unavailable(err.to_string()))?;
        Ok(Response::new(pb::ReboundReply {}))
    }

    async fn install(&self, request: Request<pb::InstallRequest>) -> RpcResult<pb::InstallReply> {
        Ok(Response::new(pb::InstallReply { name: self.programs().install(&request.get_ref().url).await? }))
    }
}

fn unavailable_status(reason: Unavailable) -> Status {
    match reason {
        Unavailable::Unknown => Status::not_found("plugin not found"),
        Unavailable::Disabled => Status::failed_precondition("plugin is disabled"),
        Unavailable::Offline | Unavailable::WarmingUp(_) => Status::unavailable("plugin offline"),
    }
}

async fn search_fallback_reason(host: &Host) -> Option<String> {
    let missing = search_index::missing_messages(host, &consumer_name(search_plugin::PLUGIN_NO)).await?;
    Some(format!("the node answers /usersearch itself, because the plugin's index lacks {missing}"))
}

fn to_status(error: HostError) -> Status {
    match error {
        HostError::NotFound => Status::not_found(error.to_string()),
        HostError::Invalid(reason) => reason.into_status(Code::InvalidArgument),
        HostError::Change(refusal) => match &refusal {
            ChangeRefusal::TextsForbidden(name) => {
                reasons::setting_needs_texts(&refusal, name).into_status(Code::PermissionDenied)
            }
            ChangeRefusal::SecretRequired { address, secret } => {
                reasons::setting_needs_secret(&refusal, address, secret).into_status(Code::InvalidArgument)
            }
            ChangeRefusal::MaskedAddress(name) => {
                reasons::setting_masked(&refusal, name).into_status(Code::InvalidArgument)
            }
            ChangeRefusal::Type(_) => Status::invalid_argument(refusal.to_string()),
        },
        HostError::Unchecked(err) => Status::aborted(format!("nothing was changed, because the check failed: {err}")),
        HostError::Store(err) => Status::internal(format!("the plugin's record cannot be stored: {err}")),
    }
}

/// Returns the description of a plugin that operators see.
pub(crate) fn plugin_to_proto(plugin: &Plugin<Conn>) -> pb::Plugin {
    let record = &plugin.record;
    let active = plugin.active_process();
    let config = record.config.as_ref().map(|config| settings::mask_secrets(config, &record.template));
    let status = match (record.enabled, active) {
        (false, _) => pb::Status::Disabled,
        (true, Some(_)) if plugin.is_subscription_ready() => pb::Status::Running,
        (true, Some(_)) => pb::Status::Starting,
        (true, None) => pb::Status::Offline,
    };
    let problem = plugin.problem();
    let error = match problem {
        Some(problem) => problem.into(),
        None if status == pb::Status::Running => plugin.recent_error(Instant::now()),
        None => Reason::default(),
    };
    pb::Plugin {
        no: record.no.clone(),
        name: record.name.clone(),
        version: record.version.clone(),
        methods: record.methods.clone(),
        priority: record.priority,
        template: record.template.iter().map(field_to_proto).collect(),
        config: config.and_then(|config| serde_json::to_string(&config).ok()).unwrap_or_default(),
        created_at_ms: record.created_at_ms,
        updated_at_ms: record.updated_at_ms,
        status: status.into(),
        pid: active.and_then(|(pid, _)| pid).unwrap_or_default(),
        started_at_ms: active.map(|(_, connected_at_ms)| connected_at_ms).unwrap_or_default(),
        last_seen_at_ms: plugin.last_seen_ms,
        enabled: record.enabled,
        calls: plugin.stats_to_proto().collect(),
        failing: problem.is_some(),
        reason: error.to_field(),
        last_error: error.text,
        ..pb::Plugin::default()
    }
}

fn field_to_proto(field: &crate::plugin_record::TemplateField) -> pb::Field {
    pb::Field { name: field.name.clone(), r#type: field.kind.clone(), label: field.label.clone() }
}
