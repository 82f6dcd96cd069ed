//! gRPC services for lifecycle and administration. Each request is one call on the context.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_server::HealthServer;
use wk_proto::lifecycle::v1 as pb;
use wk_proto::lifecycle::v1::admin_server::{Admin, AdminServer};
use wk_proto::lifecycle::v1::lifecycle_server::{Lifecycle, LifecycleServer};
use wk_telemetry::trace;
use wk_types::MessageId;

use crate::context::Context;
use crate::health::HealthService;

/// Returns all services of the health socket.
pub(crate) fn routes(context: &Context) -> Routes {
    Routes::new(HealthServer::new(HealthService(context.inner.health.clone())))
        .add_service(LifecycleServer::new(LifecycleService(context.clone())))
        .add_service(AdminServer::new(AdminService { context: context.clone(), reset_timer: Mutex::default() }))
}

struct LifecycleService(Context);

#[tonic::async_trait]
impl Lifecycle for LifecycleService {
    async fn activate(&self, _: Request<pb::ActivateRequest>) -> Result<Response<pb::ActivateReply>, Status> {
        self.0.inner.activate.request(None).await;
        Ok(Response::new(self.0.activate_reply()))
    }

    async fn admit(&self, _: Request<pb::AdmitRequest>) -> Result<Response<pb::AdmitReply>, Status> {
        self.0.inner.allow_clients.request(None).await;
        Ok(Response::new(pb::AdmitReply {}))
    }

    async fn quiesce(&self, request: Request<pb::QuiesceRequest>) -> Result<Response<pb::QuiesceReply>, Status> {
        let duration = Duration::from_millis(request.get_ref().deadline_ms);
        let deadline = if duration.is_zero() { None } else { Some(Instant::now() + duration) };
        self.0.inner.quiesce.request(deadline).await;
        Ok(Response::new(pb::QuiesceReply {}))
    }

    async fn reexec(&self, request: Request<pb::ReexecRequest>) -> Result<Response<pb::ReexecReply>, Status> {
        Ok(Response::new(self.0.reexec(request.into_inner()).await))
    }

    async fn waits(&self, request: Request<pb::WaitsRequest>) -> Result<Response<pb::WaitsReply>, Status> {
        let reason = self.0.inner.health.next_wait_reason(&request.get_ref().known).await;
        Ok(Response::new(pb::WaitsReply { why: reason }))
    }

    async fn in_flight(&self, _: Request<pb::InFlightRequest>) -> Result<Response<pb::InFlightReply>, Status> {
        Ok(Response::new(self.0.in_flight()))
    }
}

struct AdminService {
    context: Context,
    /// Timer task that restores the initial log filter.
    reset_timer: Mutex<JoinSet<()>>,
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn metrics(&self, _: Request<pb::MetricsRequest>) -> Result<Response<pb::MetricsReply>, Status> {
        Ok(Response::new(pb::MetricsReply { text: self.context.metrics().gather() }))
    }

    async fn components(&self, _: Request<pb::ComponentsRequest>) -> Result<Response<pb::ComponentsReply>, Status> {
        Ok(Response::new(pb::ComponentsReply { components: self.context.inner.health.components() }))
    }

    async fn reread(&self, _: Request<pb::RereadRequest>) -> Result<Response<pb::RereadReply>, Status> {
        self.context.run_reload_hook();
        Ok(Response::new(pb::RereadReply {}))
    }

    async fn hops(&self, request: Request<pb::TraceRequest>) -> Result<Response<pb::TraceReply>, Status> {
        let id = request.get_ref().message_id;
        Ok(Response::new(pb::TraceReply {
            on: trace::is_enabled(),
            entries: trace::entries(id).into_iter().map(encode_entry).collect(),
            refused: trace::refused_messages(id).into_iter().map(encode_refused).collect(),
        }))
    }

    async fn set_log_filter(
        &self,
        request: Request<pb::SetLogFilterRequest>,
    ) -> Result<Response<pb::SetLogFilterReply>, Status> {
        let pb::SetLogFilterRequest { filter, for_ms } = request.get_ref();
        let log_handle =
            self.context.inner.log_handle.as_ref().ok_or_else(|| Status::failed_precondition("no log handle"))?;
        log_handle.set_filter(filter).map_err(|e| Status::invalid_argument(e.to_string()))?;
        tracing::info!(filter, for_ms, "log filter changed");
        // Replacing `self.reset_timer` cancels the timer of an earlier change, which must not reset this filter.
        let mut reset_timer = JoinSet::new();
        let log_handle = log_handle.clone();
        let duration = Duration::from_millis(*for_ms);
        if !duration.is_zero() {
            reset_timer.spawn(async move {
                sleep(duration).await;
                log_handle.reset_filter();
                tracing::info!("the initial log filter is restored");
            });
        }
        *self.reset_timer.lock() = reset_timer;
        Ok(Response::new(pb::SetLogFilterReply {}))
    }
}

fn encode_entry(entry: trace::Entry) -> pb::TraceEntry {
    pb::TraceEntry { step: entry.step.into(), at_us: entry.at_us, number: entry.value.into() }
}

fn encode_refused((message_id, message): (MessageId, trace::RefusedMessage)) -> pb::RefusedMessage {
    pb::RefusedMessage {
        message_id,
        from_uid: message.uid,
        channel_id: message.channel_id,
        channel_type: message.channel_type.into(),
        client_msg_no: message.client_msg_no,
        reason: message.reason.into(),
        by: message.refused_by,
    }
}
