//! gRPC service `wk.plugin.v1.Host`, for the api, operators and workers.

use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Request, Response, Status};
use wk_proto::plugin::v1 as pb;
use wk_proto::plugin::v1::host_server::{Host as Service, HostServer};
use wk_rpc::limits::MESSAGE_BYTES_MAX;

use crate::conn::{CallError, Conn};
use crate::host::{Host, Refused};
use crate::limits::{REBOUND_WITHIN, ROUTE_WITHIN};
use crate::record::Settings;
use crate::registry::{Absent, Method, Plugin};
use crate::{route, settings};

impl Host {
    pub(crate) fn into_service(self) -> HostServer<Self> {
        HostServer::new(self).max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX)
    }
}

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Service for Host {
    async fn list(&self, request: Request<pb::ListRequest>) -> Answer<pb::ListReply> {
        self.count_waiting().await;
        Ok(Response::new(pb::ListReply { plugins: Self::list(self, &request.get_ref().no), socket: self.address().to_string() }))
    }

    async fn route(&self, request: Request<pb::RouteRequest>) -> Answer<pb::RouteReply> {
        let request = request.into_inner();
        let deadline = Instant::now() + ROUTE_WITHIN;
        let absent = |absent| match absent {
            Absent::Unknown => Status::not_found("plugin not found"),
            Absent::Disabled => Status::failed_precondition("plugin is disabled"),
            Absent::Offline | Absent::Warming(_) => Status::unavailable("plugin offline"),
        };
        let found = timeout_at(deadline, self.callee(&request.no)).await;
        let callee = found.map_err(|_| Status::deadline_exceeded("plugin is still preparing itself"))?.map_err(absent)?;
        let has_routes = self.registry().get(&request.no).is_some_and(|plugin| plugin.has(Method::Route));
        let method = request.method.clone();
        let answer = route::ask(self, &callee, route::request(request), deadline).await.map_err(|err| match err {
            CallError::Timeout => Status::deadline_exceeded(err.to_string()),
            _ => Status::aborted(err.to_string()),
        })?;
        Ok(Response::new(route::reply(answer, &method, has_routes)))
    }

    async fn configure(&self, request: Request<pb::ConfigureRequest>) -> Answer<pb::ConfigureReply> {
        let pb::ConfigureRequest { no, config } = request.into_inner();
        let config: Settings = serde_json::from_str(&config).map_err(|err| Status::invalid_argument(format!("config: {err}")))?;
        let pushed = Self::configure(self, &no, config).await.map_err(refused)?;
        Ok(Response::new(pb::ConfigureReply { pushed }))
    }

    async fn restart(&self, request: Request<pb::RestartRequest>) -> Answer<pb::RestartReply> {
        self.programs().restart(&request.get_ref().no).await?;
        Ok(Response::new(pb::RestartReply {}))
    }

    async fn enable(&self, request: Request<pb::EnableRequest>) -> Answer<pb::EnableReply> {
        let pb::EnableRequest { no, enabled } = request.into_inner();
        let set = self.change(&no, |record| {
            record.enabled = enabled;
            Ok(())
        });
        let set = set.await;
        // If the record cannot be stored, apply the change anyway. The operator may be disabling a plugin that has filled the disk.
        if matches!(set, Ok(()) | Err(Refused::Store(_))) {
            self.programs().enabled(&no).await?;
        }
        set.map_err(refused)?;
        Ok(Response::new(pb::EnableReply {}))
    }

    async fn log(&self, request: Request<pb::LogRequest>) -> Answer<pb::LogReply> {
        let pb::LogRequest { no, lines } = request.into_inner();
        let lines = if lines == 0 { usize::MAX } else { usize::try_from(lines).unwrap_or(usize::MAX) };
        Ok(Response::new(pb::LogReply { lines: self.programs().log(&no, lines).await? }))
    }

    async fn uninstall(&self, request: Request<pb::UninstallRequest>) -> Answer<pb::UninstallReply> {
        let pb::UninstallRequest { no, purge } = request.into_inner();
        if self.registry().get(&no).is_none() {
            return Err(refused(Refused::Unknown));
        }
        if let Err(err) = self.stop(&no).await {
            tracing::warn!(no, %err, "plugin does not end when it is asked to");
        }
        self.programs().uninstall(&no, purge).await?;
        self.forget(&no).await.map_err(|err| refused(err.into()))?;
        Ok(Response::new(pb::UninstallReply {}))
    }

    async fn rebound(&self, _: Request<pb::ReboundRequest>) -> Answer<pb::ReboundReply> {
        let version = self.bindings().load(self.cluster()).await.map_err(|err| Status::unavailable(err.to_string()))?;
        // A timeout is ignored: a push worker that is down gets the bindings when it reconnects.
        timeout(REBOUND_WITHIN, self.bindings().known(version)).await.ok();
        Ok(Response::new(pb::ReboundReply {}))
    }

    async fn install(&self, request: Request<pb::InstallRequest>) -> Answer<pb::InstallReply> {
        Ok(Response::new(pb::InstallReply { name: self.programs().install(&request.get_ref().url).await? }))
    }
}

fn refused(why: Refused) -> Status {
    match why {
        Refused::Unknown => Status::not_found(why.to_string()),
        Refused::Invalid(text) => Status::invalid_argument(text),
        Refused::Store(err) => Status::internal(format!("the plugin's record cannot be stored: {err}")),
    }
}

/// Returns the description of a plugin that operators see.
pub(crate) fn shown(plugin: &Plugin<Conn>) -> pb::Plugin {
    let record = &plugin.record;
    let active = plugin.active();
    let field =
        |field: &crate::record::Field| pb::Field { name: field.name.clone(), r#type: field.kind.clone(), label: field.label.clone() };
    let config = record.config.as_ref().map(|config| settings::masked(config, &record.template));
    let status = match (record.enabled, active) {
        (false, _) => pb::Status::Disabled,
        (true, Some(_)) if plugin.is_set_up() => pb::Status::Running,
        (true, Some(_)) => pb::Status::Starting,
        (true, None) => pb::Status::Offline,
    };
    pb::Plugin {
        no: record.no.clone(),
        name: record.name.clone(),
        version: record.version.clone(),
        methods: record.methods.clone(),
        priority: record.priority,
        template: record.template.iter().map(field).collect(),
        config: config.and_then(|config| serde_json::to_string(&config).ok()).unwrap_or_default(),
        created_at_ms: record.created_at_ms,
        updated_at_ms: record.updated_at_ms,
        status: status.into(),
        pid: active.and_then(|(pid, _)| pid).unwrap_or_default(),
        started_at_ms: active.map(|(_, since_ms)| since_ms).unwrap_or_default(),
        last_seen_at_ms: plugin.seen_ms,
        enabled: record.enabled,
        calls: plugin.tallies().collect(),
        last_error: if status == pb::Status::Running { plugin.trouble(Instant::now()) } else { String::new() },
        ..pb::Plugin::default()
    }
}
