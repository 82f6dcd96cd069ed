//! `wk.api.v1.Webhooks` (`proto/wk/api/v1/api.proto`).

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use wk_business::audit_actions::Action;
use wk_business::audit_log::AuditLog;
use wk_business::infra::text::rfc3339;
use wk_config::events::MSG_NOTIFY;
use wk_journal::dead_letters::{self, DeadLetterStore};
use wk_os::clock::millis;
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::webhooks_server::{Webhooks, WebhooksServer};
use wk_proto::cluster::v1::{self as cluster, Code};
use wk_proto::{Reason, reasons};
use wk_rpc::CallError;
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_rpc::status::with_code;

use super::resend::DeadLetterResender;
use super::{Endpoints, offline_dead_letters};

/// The gRPC service. Clones share its state. It answers `NotReady` until the endpoints are set.
#[derive(Clone, Default)]
pub struct EndpointService {
    state: Arc<OnceLock<ServiceState>>,
    /// Audit log for the actions of operators. `None` for calls from the manager's pages, which record the action
    /// themselves, with the operator's name.
    audit_log: Option<AuditLog>,
}

struct ServiceState {
    endpoints: Arc<dyn Endpoints>,
    dead_letters: Arc<dyn DeadLetterStore>,
}

impl std::fmt::Debug for EndpointService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EndpointService").field("ready", &self.state.get().is_some()).finish()
    }
}

impl EndpointService {
    /// Sets the endpoints, so that calls are answered. Only the first call has an effect.
    pub fn init(&self, endpoints: Arc<dyn Endpoints>, dead_letters: Arc<dyn DeadLetterStore>) {
        self.state.get_or_init(|| ServiceState { endpoints, dead_letters });
    }

    /// Creates the service for the link socket, which `wkctl` calls.
    pub fn into_service(self, audit_log: AuditLog) -> WebhooksServer<Self> {
        WebhooksServer::new(self.with_audit_log(audit_log)).max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Records the actions of `wkctl` in this audit log.
    pub(super) fn with_audit_log(self, audit_log: AuditLog) -> Self {
        Self { audit_log: Some(audit_log), ..self }
    }

    fn audit(&self, action: &Action, result: impl Into<Reason>) {
        if let Some(audit_log) = &self.audit_log {
            audit_log.record("wkctl", action, result);
        }
    }

    fn state(&self) -> Result<&ServiceState, Status> {
        self.state.get().ok_or_else(|| with_code(Code::NotReady, "the api is starting"))
    }

    /// Like `state`, but fails if no endpoint has this name.
    fn state_for(&self, name: &str) -> Result<&ServiceState, Status> {
        let state = self.state()?;
        let names = state.endpoints.names();
        match names.as_slice() {
            names if names.iter().any(|configured| configured == name) => Ok(state),
            [] => Err(Status::not_found("no webhook is configured")),
            names => Err(Status::not_found(format!("there is no webhook {name:?}; there are {}", names.join(", ")))),
        }
    }
}

fn to_status(err: CallError) -> Status {
    let detail = if let CallError::Refused { detail, .. } = &err { detail.clone() } else { err.to_string() };
    with_code(err.code(), detail)
}

#[tonic::async_trait]
impl Webhooks for EndpointService {
    async fn list(&self, _: Request<pb::ListRequest>) -> Result<Response<pb::ListReply>, Status> {
        let state = self.state()?;
        let mut endpoints = state.endpoints.list().await.map_err(to_status)?;
        for endpoint in &mut endpoints {
            let count_request = cluster::DeadLettersRequest { endpoint: endpoint.name.clone(), after: None, limit: 0 };
            endpoint.dead_letters = match state.dead_letters.read(count_request).await {
                Ok(reply) => reply.count,
                // For 10 minutes after an upgrade from a release without dead letters, the cluster refuses this
                // request.
                Err(err) if err.code() == Code::NotReady => 0,
                Err(err) => return Err(to_status(err)),
            };
        }
        Ok(Response::new(pb::ListReply { endpoints }))
    }

    async fn test(&self, request: Request<pb::TestRequest>) -> Result<Response<pb::TestReply>, Status> {
        let name = request.into_inner().name;
        let state = self.state_for(&name)?;
        let started = Instant::now();
        // An empty list of events changes nothing at the backend, but tests the whole path to the backend.
        let result = state.endpoints.send(&name, MSG_NOTIFY, Bytes::from_static(b"[]"), false).await;
        let elapsed_ms = millis(started.elapsed());
        let error = result.as_ref().err().map(|failure| failure.reason.clone()).unwrap_or_default();
        Ok(Response::new(pb::TestReply { accepted: result.is_ok(), error, took_ms: elapsed_ms }))
    }

    async fn dead(
        &self,
        request: Request<cluster::DeadLettersRequest>,
    ) -> Result<Response<cluster::DeadLettersReply>, Status> {
        let request = request.into_inner();
        let state = self.state()?;
        let name = request.endpoint.clone();
        let mut reply = state.dead_letters.read(request).await.map_err(to_status)?;
        if reply.count == 0 {
            self.state_for(&name)?;
        }
        for dead_letter in &mut reply.letters {
            if let Some(cluster::dead_letter::Content::Body(body)) = &mut dead_letter.content {
                *body = offline_dead_letters::refresh_body(&*state.dead_letters, &dead_letter.event, body)
                    .await
                    .map_err(to_status)?
                    .unwrap_or_default();
            }
        }
        Ok(Response::new(reply))
    }

    async fn retry_dead(&self, request: Request<pb::RetryDeadRequest>) -> Result<Response<pb::RetryDeadReply>, Status> {
        let request = request.into_inner();
        let state = self.state_for(&request.name)?;
        let name = request.name.clone();
        let resender =
            DeadLetterResender { endpoints: &*state.endpoints, dead_letters: &*state.dead_letters, name: &name };
        dead_letters::retry(&*state.dead_letters, &resender, request).await.map(Response::new).map_err(to_status)
    }

    async fn forget_dead(
        &self,
        request: Request<pb::ForgetDeadRequest>,
    ) -> Result<Response<pb::ForgetDeadReply>, Status> {
        let state = self.state()?;
        let request = request.into_inner();
        let count = dead_letters::delete(&*state.dead_letters, &request).await.map_err(to_status)?;
        if count == 0 {
            self.state_for(&request.name)?;
        }
        self.audit(&Action::ForgetWebhook { webhook: request.name.into() }, reasons::dead_letters_removed(count));
        Ok(Response::new(pb::ForgetDeadReply { letters: count }))
    }

    async fn skip(&self, request: Request<pb::SkipRequest>) -> Result<Response<pb::SkipReply>, Status> {
        let name = request.into_inner().name;
        let reply = self.state_for(&name)?.endpoints.skip(&name).await.map_err(to_status)?;
        self.audit(&Action::SkipWebhook { webhook: name.into() }, reasons::events_skipped(reply.waiting));
        Ok(Response::new(reply))
    }

    async fn replay(&self, request: Request<pb::ReplayRequest>) -> Result<Response<pb::ReplayReply>, Status> {
        let pb::ReplayRequest { name, from_ms } = request.into_inner();
        let reply = self.state_for(&name)?.endpoints.replay(&name, from_ms).await.map_err(to_status)?;
        self.audit(
            &Action::ReplayWebhook { webhook: name.into() },
            format!("from {}", rfc3339(i64::try_from(reply.from_ms).unwrap_or(i64::MAX))),
        );
        Ok(Response::new(reply))
    }

    async fn deliveries(
        &self,
        request: Request<pb::DeliveriesRequest>,
    ) -> Result<Response<pb::DeliveriesReply>, Status> {
        let name = request.into_inner().name;
        Ok(Response::new(pb::DeliveriesReply { deliveries: self.state_for(&name)?.endpoints.deliveries(&name) }))
    }
}
