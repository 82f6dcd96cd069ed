//! gRPC service `wk.api.v1.Webhooks` for plugins that get stored messages. Operators use it to manage a plugin's backlog and its dead letters, which
//! are the messages that it has refused repeatedly.
//!
//! For operators such a plugin is like a webhook endpoint, so the service is the same. The endpoint name is `plugin:<plugin_no>`.

use std::sync::Arc;

use futures_util::future::join_all;
use tokio::time::timeout;
use tonic::{Request, Response, Status};
use wk_journal::dead::{self, Sender, Sent};
use wk_journal::limits::DEAD_RETRY_TIME;
use wk_journal::{Batch, Consumer as _, Lag, Trouble};
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::webhooks_server::{Webhooks, WebhooksServer};
use wk_proto::cluster::v1 as cluster;
use wk_proto::cluster::v1::dead_letter::What;
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_rpc::status::with_code;
use wk_rpc::{CallError, ClusterData};

use crate::host::Host;
use crate::limits::WAITING_WITHIN;
use crate::persist::{Archiving, number};
use crate::registry::Method;

#[derive(Debug)]
pub(crate) struct Operators(pub(crate) Host);

/// Error text for calls that do not apply to plugins.
const ELSEWHERE: &str = "use `wkctl plugins` to see the state of a plugin";

impl Host {
    /// Counts the messages that wait for each plugin.
    pub(crate) async fn count_waiting(&self) {
        let archiving: Vec<(String, Arc<Archiving>)> = self.archiving().iter().map(|(no, one)| (no.clone(), Arc::clone(one))).collect();
        let lags = join_all(archiving.iter().map(|(_, one)| timeout(WAITING_WITHIN, one.live.lag()))).await;
        for ((no, _), lag) in archiving.iter().zip(lags) {
            // After an error or a timeout, keep the previous number.
            if let (Ok(Ok(lag)), Some(plugin)) = (lag, self.registry().get_mut(no)) {
                plugin.tally(Method::PersistAfter).waiting = lag.messages;
            }
        }
    }
}

impl Operators {
    pub(crate) fn into_service(self) -> WebhooksServer<Self> {
        WebhooksServer::new(self).max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn cluster(&self) -> &ClusterData {
        self.0.cluster()
    }

    fn find(&self, name: &str) -> Result<Arc<Archiving>, Status> {
        let no = number(name).unwrap_or_default();
        let found = self.0.archiving().get(no).cloned();
        found.ok_or_else(|| Status::not_found(format!("there is no plugin {no:?} that receives stored messages")))
    }
}

/// Sends the messages of dead letters to a plugin again.
struct Again<'a> {
    archiving: &'a Archiving,
    cluster: &'a ClusterData,
}

#[tonic::async_trait]
impl Sender for Again<'_> {
    async fn send(&self, letter: &cluster::DeadLetter) -> Result<Sent, CallError> {
        let Some(What::Message(place)) = &letter.what else {
            return Ok(Sent::Refused("these messages were passed over together: `wkctl plugin replay` sends what is still kept".into()));
        };
        let request = cluster::FindRequest { channel: place.channel.clone(), seqs: vec![place.seq], ..Default::default() };
        let records = self.cluster.find(request).await?.records;
        let entry = cluster::JournalEntry { channel: place.channel.clone(), records, ..Default::default() };
        let messages = self.archiving.archive.messages(&entry).unwrap_or_default();
        if messages.is_empty() {
            return Ok(Sent::Gone);
        }
        Ok(match self.archiving.archive.offer(&Batch::of(&messages), DEAD_RETRY_TIME).await {
            Ok(()) => Sent::Taken,
            Err(failure) if matches!(failure.trouble, Trouble::Away | Trouble::TooMuch) => Sent::Away(failure.reason),
            Err(failure) => Sent::Refused(failure.reason),
        })
    }
}

#[tonic::async_trait]
impl Webhooks for Operators {
    async fn list(&self, _: Request<pb::ListRequest>) -> Result<Response<pb::ListReply>, Status> {
        Err(Status::unimplemented(ELSEWHERE))
    }

    async fn test(&self, _: Request<pb::TestRequest>) -> Result<Response<pb::TestReply>, Status> {
        Err(Status::unimplemented(ELSEWHERE))
    }

    async fn deliveries(&self, _: Request<pb::DeliveriesRequest>) -> Result<Response<pb::DeliveriesReply>, Status> {
        Err(Status::unimplemented(ELSEWHERE))
    }

    async fn dead(&self, request: Request<cluster::DeadRequest>) -> Result<Response<cluster::DeadReply>, Status> {
        let cluster::DeadRequest { endpoint, after, limit } = request.into_inner();
        let reply = self.cluster().dead(&endpoint, after, limit).await.map_err(status)?;
        if reply.count == 0 {
            self.find(&endpoint)?;
        }
        Ok(Response::new(reply))
    }

    async fn retry_dead(&self, request: Request<pb::RetryDeadRequest>) -> Result<Response<pb::RetryDeadReply>, Status> {
        let request = request.into_inner();
        let archiving = self.find(&request.name)?;
        let again = Again { archiving: &archiving, cluster: self.cluster() };
        dead::retry(self.cluster(), &again, request).await.map(Response::new).map_err(status)
    }

    async fn forget_dead(&self, request: Request<pb::ForgetDeadRequest>) -> Result<Response<pb::ForgetDeadReply>, Status> {
        let request = request.into_inner();
        let letters = dead::forget(self.cluster(), &request).await.map_err(status)?;
        if letters == 0 {
            self.find(&request.name)?;
        }
        Ok(Response::new(pb::ForgetDeadReply { letters }))
    }

    async fn skip(&self, request: Request<pb::SkipRequest>) -> Result<Response<pb::SkipReply>, Status> {
        let name = request.into_inner().name;
        let Lag { messages, oldest_s } = self.find(&name)?.live.skip().await.map_err(status)?;
        tracing::info!(plugin = name, messages, "the backlog of the plugin was skipped");
        Ok(Response::new(pb::SkipReply { waiting: messages, oldest_ms: millis(oldest_s), notices: 0 }))
    }

    async fn replay(&self, request: Request<pb::ReplayRequest>) -> Result<Response<pb::ReplayReply>, Status> {
        let pb::ReplayRequest { name, from_ms } = request.into_inner();
        let from_ms = self.find(&name)?.replay(from_ms).await.map_err(status)?;
        tracing::info!(plugin = name, from_ms, "messages are sent to the plugin once more");
        Ok(Response::new(pb::ReplayReply { from_ms }))
    }
}

fn status(err: CallError) -> Status {
    let detail = if let CallError::Refused { detail, .. } = &err { detail.clone() } else { err.to_string() };
    with_code(err.code(), detail)
}

fn millis(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000)
}
