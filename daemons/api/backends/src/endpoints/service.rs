//! `wk.api.v1.Webhooks` (`proto/wk/api/v1/api.proto`).

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use wk_business::actions::Action;
use wk_business::ledger::Ledger;
use wk_business::text::rfc3339;
use wk_config::events::MSG_NOTIFY;
use wk_journal::dead::{self, Letters};
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::webhooks_server::{Webhooks, WebhooksServer};
use wk_proto::cluster::v1::{self as cluster, Code};
use wk_rpc::CallError;
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_rpc::status::with_code;

use super::letters::Again;
use super::{Endpoints, offline_letters};

/// The gRPC service. Clones share its state. It answers `NotReady` until the endpoints are set.
#[derive(Clone, Default)]
pub struct EndpointService {
    parts: Arc<OnceLock<Running>>,
    /// Audit log for the actions of operators. `None` for calls from the manager's pages, which record the action themselves, with the operator's
    /// name.
    ledger: Option<Ledger>,
}

struct Running {
    endpoints: Arc<dyn Endpoints>,
    letters: Arc<dyn Letters>,
}

impl std::fmt::Debug for EndpointService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EndpointService").field("ready", &self.parts.get().is_some()).finish()
    }
}

impl EndpointService {
    /// Sets the endpoints, so that calls are answered. Only the first call has an effect.
    pub fn ready(&self, endpoints: Arc<dyn Endpoints>, letters: Arc<dyn Letters>) {
        self.parts.get_or_init(|| Running { endpoints, letters });
    }

    /// Creates the service for the link socket, which `wkctl` calls.
    pub fn into_service(self, ledger: Ledger) -> WebhooksServer<Self> {
        WebhooksServer::new(self.noted(ledger)).max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Records the actions of `wkctl` in this ledger.
    pub(super) fn noted(self, ledger: Ledger) -> Self {
        Self { ledger: Some(ledger), ..self }
    }

    fn note(&self, action: &Action, result: &str) {
        if let Some(ledger) = &self.ledger {
            ledger.note("wkctl", action, result);
        }
    }

    fn parts(&self) -> Result<&Running, Status> {
        self.parts.get().ok_or_else(|| with_code(Code::NotReady, "the api is starting"))
    }

    /// Like `parts`, but fails if no endpoint has this name.
    fn of(&self, name: &str) -> Result<&Running, Status> {
        let parts = self.parts()?;
        let names = parts.endpoints.names();
        match names.as_slice() {
            names if names.iter().any(|known| known == name) => Ok(parts),
            [] => Err(Status::not_found("no webhook is configured")),
            names => Err(Status::not_found(format!("there is no webhook {name:?}; there are {}", names.join(", ")))),
        }
    }
}

fn status(err: CallError) -> Status {
    let detail = if let CallError::Refused { detail, .. } = &err { detail.clone() } else { err.to_string() };
    with_code(err.code(), detail)
}

#[tonic::async_trait]
impl Webhooks for EndpointService {
    async fn list(&self, _: Request<pb::ListRequest>) -> Result<Response<pb::ListReply>, Status> {
        let parts = self.parts()?;
        let mut endpoints = parts.endpoints.list().await.map_err(status)?;
        for endpoint in &mut endpoints {
            let count = cluster::DeadRequest { endpoint: endpoint.name.clone(), after: None, limit: 0 };
            endpoint.dead = match parts.letters.read(count).await {
                Ok(reply) => reply.count,
                // For 10 minutes after an upgrade from a release without dead letters, the cluster refuses this request.
                Err(err) if err.code() == Code::NotReady => 0,
                Err(err) => return Err(status(err)),
            };
        }
        Ok(Response::new(pb::ListReply { endpoints }))
    }

    async fn test(&self, request: Request<pb::TestRequest>) -> Result<Response<pb::TestReply>, Status> {
        let name = request.into_inner().name;
        let (parts, began) = (self.of(&name)?, Instant::now());
        // An empty list of events changes nothing at the backend, but tests the whole path to the backend.
        let sent = parts.endpoints.send(&name, MSG_NOTIFY, Bytes::from_static(b"[]"), false).await;
        let took_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let error = sent.as_ref().err().map(|failure| failure.reason.clone()).unwrap_or_default();
        Ok(Response::new(pb::TestReply { taken: sent.is_ok(), error, took_ms }))
    }

    async fn dead(&self, request: Request<cluster::DeadRequest>) -> Result<Response<cluster::DeadReply>, Status> {
        let request = request.into_inner();
        let (parts, name) = (self.parts()?, request.endpoint.clone());
        let mut reply = parts.letters.read(request).await.map_err(status)?;
        if reply.count == 0 {
            self.of(&name)?;
        }
        for letter in &mut reply.letters {
            if let Some(cluster::dead_letter::What::Body(body)) = &mut letter.what {
                *body = offline_letters::refreshed(&*parts.letters, &letter.event, body).await.map_err(status)?.unwrap_or_default();
            }
        }
        Ok(Response::new(reply))
    }

    async fn retry_dead(&self, request: Request<pb::RetryDeadRequest>) -> Result<Response<pb::RetryDeadReply>, Status> {
        let request = request.into_inner();
        let (parts, name) = (self.of(&request.name)?, request.name.clone());
        let again = Again { endpoints: &*parts.endpoints, letters: &*parts.letters, name: &name };
        dead::retry(&*parts.letters, &again, request).await.map(Response::new).map_err(status)
    }

    async fn forget_dead(&self, request: Request<pb::ForgetDeadRequest>) -> Result<Response<pb::ForgetDeadReply>, Status> {
        let (parts, request) = (self.parts()?, request.into_inner());
        let letters = dead::forget(&*parts.letters, &request).await.map_err(status)?;
        if letters == 0 {
            self.of(&request.name)?;
        }
        self.note(&Action::ForgetWebhook { webhook: request.name.into() }, &format!("{letters} dead letters"));
        Ok(Response::new(pb::ForgetDeadReply { letters }))
    }

    async fn skip(&self, request: Request<pb::SkipRequest>) -> Result<Response<pb::SkipReply>, Status> {
        let name = request.into_inner().name;
        let reply = self.of(&name)?.endpoints.skip(&name).await.map_err(status)?;
        self.note(&Action::SkipWebhook { webhook: name.into() }, &format!("{} passed over", reply.waiting));
        Ok(Response::new(reply))
    }

    async fn replay(&self, request: Request<pb::ReplayRequest>) -> Result<Response<pb::ReplayReply>, Status> {
        let pb::ReplayRequest { name, from_ms } = request.into_inner();
        let reply = self.of(&name)?.endpoints.replay(&name, from_ms).await.map_err(status)?;
        self.note(
            &Action::ReplayWebhook { webhook: name.into() },
            &format!("from {}", rfc3339(i64::try_from(reply.from_ms).unwrap_or(i64::MAX))),
        );
        Ok(Response::new(reply))
    }

    async fn deliveries(&self, request: Request<pb::DeliveriesRequest>) -> Result<Response<pb::DeliveriesReply>, Status> {
        let name = request.into_inner().name;
        Ok(Response::new(pb::DeliveriesReply { deliveries: self.of(&name)?.endpoints.deliveries(&name) }))
    }
}
