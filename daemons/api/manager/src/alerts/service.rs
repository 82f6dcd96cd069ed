//! `wk.api.v1.Alerts` (`proto/wk/api/v1/api.proto`): serves `wkctl alerts` on the link socket. Only root and the node's
//! user can connect to this socket.

use tokio::time::Instant;
use tonic::{Request, Response, Status};
use wk_os::clock::{millis, unix_ms};
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::alerts_server::{self, AlertsServer};

use super::{Alerts, Receiver, message};

impl Alerts {
    /// Creates the service for the link socket.
    pub fn into_service(self) -> AlertsServer<Self> {
        AlertsServer::new(self)
    }

    fn find_receiver(&self, name: &str) -> Result<&Receiver, Status> {
        let receivers = &self.0.receivers;
        if let Some(receiver) = receivers.iter().find(|receiver| receiver.settings.name == name) {
            return Ok(receiver);
        }
        if receivers.is_empty() {
            return Err(Status::not_found("nobody is told: alerts.receivers in the configuration is empty"));
        }
        let names: Vec<_> = receivers.iter().map(|receiver| receiver.settings.name.as_str()).collect();
        Err(Status::not_found(format!("there is no receiver {name:?}; there are {}", names.join(", "))))
    }
}

#[tonic::async_trait]
impl alerts_server::Alerts for Alerts {
    async fn list(&self, _: Request<pb::ListAlertsRequest>) -> Result<Response<pb::ListAlertsReply>, Status> {
        Ok(Response::new(pb::ListAlertsReply { receivers: self.0.receivers.iter().map(receiver_to_proto).collect() }))
    }

    async fn test(&self, request: Request<pb::TestRequest>) -> Result<Response<pb::TestReply>, Status> {
        let receiver = self.find_receiver(&request.into_inner().name)?;
        let started = Instant::now();
        let result = self.0.send(receiver, &message::build_test_alert(&self.0.context, unix_ms())).await;
        let took_ms = millis(started.elapsed());
        Ok(Response::new(pb::TestReply { accepted: result.is_ok(), error: result.unwrap_or_else(|err| err), took_ms }))
    }
}

fn receiver_to_proto(receiver: &Receiver) -> pb::AlertReceiver {
    let settings = &receiver.settings;
    let state = receiver.state.lock().clone();
    let name = settings.name.clone();
    let kind = settings.effective_kind().name().to_owned();
    let delivered_ms = state.delivered_ms.unsigned_abs();
    pb::AlertReceiver { name, kind, last_accepted_ms: delivered_ms, error: state.error }
}
