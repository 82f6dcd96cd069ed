//! gRPC service `wk.api.v1.Webhooks` for plugins that get stored messages. Operators use it to manage a plugin's
//! backlog and its dead letters, which are the messages that it has refused repeatedly.
//!
//! For operators such a plugin is like a webhook endpoint, so the service is the same. The endpoint name is
//! `plugin:<plugin_no>`.

use std::sync::Arc;

use futures_util::future::join_all;
use tokio::time::timeout;
use tonic::{Request, Response, Status};
use wk_journal::dead_letters::{self, ResendOutcome, Resender};
use wk_journal::limits::DEAD_LETTER_RETRY_TIMEOUT;
use wk_journal::{Batch, Consumer as _, FailureKind, Lag};
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::webhooks_server::{Webhooks, WebhooksServer};
use wk_proto::cluster::v1 as cluster;
use wk_proto::cluster::v1::dead_letter::Content;
use wk_proto::search_plugin;
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_rpc::status::with_code;
use wk_rpc::{CallError, ClusterDataClient};
use wk_telemetry::Damaged;

use crate::host::Host;
use crate::limits::BACKLOG_COUNT_TIMEOUT;
use crate::persist_hook::{PersistSubscription, parse_consumer_name};
use crate::registry::Method;
use crate::search_index;

#[derive(Debug)]
pub(crate) struct BacklogService(pub(crate) Host);

/// Error text for calls that do not apply to plugins.
const UNSUPPORTED_HINT: &str = "use `wkctl plugins` to see the state of a plugin";

impl Host {
    /// Counts the messages that wait for each plugin.
    pub(crate) async fn refresh_backlog_counts(&self) {
        let subscriptions: Vec<(String, Arc<PersistSubscription>)> = self
            .subscriptions()
            .iter()
            .map(|(plugin_no, subscription)| (plugin_no.clone(), Arc::clone(subscription)))
            .collect();
        let lags = join_all(
            subscriptions.iter().map(|(_, subscription)| timeout(BACKLOG_COUNT_TIMEOUT, subscription.live_feeds.lag())),
        )
        .await;
        for ((plugin_no, _), lag) in subscriptions.iter().zip(lags) {
            // After an error or a timeout, keep the previous number.
            if let Ok(Ok(lag)) = lag
                && let Some(plugin) = self.registry().get_mut(plugin_no)
            {
                plugin.stats_mut(Method::PersistAfter).waiting = lag.messages;
            }
        }
    }
}

impl BacklogService {
    pub(crate) fn into_service(self) -> WebhooksServer<Self> {
        WebhooksServer::new(self).max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn cluster(&self) -> &ClusterDataClient {
        self.0.cluster()
    }

    /// Records that the plugin will never get `count` messages.
    async fn record_skipped(&self, name: &str, count: u64) -> Result<(), Status> {
        if count > 0 && parse_consumer_name(name) == Some(search_plugin::PLUGIN_NO) {
            search_index::mark_incomplete(&self.0).await.map_err(to_status)?;
        }
        Ok(())
    }

    fn find_subscription(&self, name: &str) -> Result<Arc<PersistSubscription>, Status> {
        let plugin_no = parse_consumer_name(name).unwrap_or_default();
        let found = self.0.subscriptions().get(plugin_no).cloned();
        found
            .ok_or_else(|| Status::not_found(format!("there is no plugin {plugin_no:?} that receives stored messages")))
    }
}

/// Sends the messages of dead letters to a plugin again.
struct DeadLetterResender<'a> {
    subscription: &'a PersistSubscription,
    cluster: &'a ClusterDataClient,
}

#[tonic::async_trait]
impl Resender for DeadLetterResender<'_> {
    async fn send(&self, dead_letter: &cluster::DeadLetter) -> Result<ResendOutcome, CallError> {
        let Some(Content::Message(position)) = &dead_letter.content else {
            return Ok(ResendOutcome::Refused(
                "these messages were skipped together: `wkctl plugin replay` sends what is still kept".into(),
            ));
        };
        let request =
            cluster::FindRequest { channel: position.channel.clone(), seqs: vec![position.seq], ..Default::default() };
        let records = self.cluster.call(request).await?.records;
        let entry = cluster::JournalEntry { channel: position.channel.clone(), records, ..Default::default() };
        let messages = self.subscription.consumer.decode_entry(&entry).unwrap_or_else(|| {
            Damaged::Row.report("message row", "it cannot be decoded");
            Vec::new()
        });
        if messages.is_empty() {
            return Ok(ResendOutcome::Obsolete);
        }
        Ok(match self.subscription.consumer.send_batch(&Batch::new(&messages), DEAD_LETTER_RETRY_TIMEOUT).await {
            Ok(()) => ResendOutcome::Accepted,
            Err(failure) if matches!(failure.kind, FailureKind::Unavailable | FailureKind::Overloaded) => {
                ResendOutcome::Unavailable(failure.reason)
            }
            Err(failure) => ResendOutcome::Refused(failure.reason),
        })
    }
}

#[tonic::async_trait]
impl Webhooks for BacklogService {
    async fn list(&self, _: Request<pb::ListRequest>) -> Result<Response<pb::ListReply>, Status> {
        Err(Status::unimplemented(UNSUPPORTED_HINT))
    }

    async fn test(&self, _: Request<pb::TestRequest>) -> Result<Response<pb::TestReply>, Status> {
        Err(Status::unimplemented(UNSUPPORTED_HINT))
    }

    async fn deliveries(&self, _: Request<pb::DeliveriesRequest>) -> Result<Response<pb::DeliveriesReply>, Status> {
        Err(Status::unimplemented(UNSUPPORTED_HINT))
    }

    async fn dead(
        &self,
        request: Request<cluster::DeadLettersRequest>,
    ) -> Result<Response<cluster::DeadLettersReply>, Status> {
        let cluster::DeadLettersRequest { endpoint, after, limit } = request.into_inner();
        let reply = self.cluster().list_dead_letters(&endpoint, after, limit).await.map_err(to_status)?;
        if reply.count == 0 {
            self.find_subscription(&endpoint)?;
        }
        Ok(Response::new(reply))
    }

    async fn retry_dead(&self, request: Request<pb::RetryDeadRequest>) -> Result<Response<pb::RetryDeadReply>, Status> {
        let request = request.into_inner();
        let subscription = self.find_subscription(&request.name)?;
        let resender = DeadLetterResender { subscription: &subscription, cluster: self.cluster() };
        dead_letters::retry(self.cluster(), &resender, request).await.map(Response::new).map_err(to_status)
    }

    async fn forget_dead(
        &self,
        request: Request<pb::ForgetDeadRequest>,
    ) -> Result<Response<pb::ForgetDeadReply>, Status> {
        let request = request.into_inner();
        let removed = dead_letters::delete(self.cluster(), &request).await.map_err(to_status)?;
        if removed == 0 {
            self.find_subscription(&request.name)?;
        }
        self.record_skipped(&request.name, removed).await?;
        Ok(Response::new(pb::ForgetDeadReply { letters: removed }))
    }

    async fn skip(&self, request: Request<pb::SkipRequest>) -> Result<Response<pb::SkipReply>, Status> {
        let name = request.into_inner().name;
        let Lag { messages, oldest_timestamp_s } =
            self.find_subscription(&name)?.live_feeds.skip_backlog().await.map_err(to_status)?;
        tracing::info!(plugin = name, messages, "the backlog of the plugin was skipped");
        self.record_skipped(&name, messages).await?;
        Ok(Response::new(pb::SkipReply { waiting: messages, oldest_ms: secs_to_ms(oldest_timestamp_s), notices: 0 }))
    }

    async fn replay(&self, request: Request<pb::ReplayRequest>) -> Result<Response<pb::ReplayReply>, Status> {
        let pb::ReplayRequest { name, from_ms } = request.into_inner();
        let from_ms = self.find_subscription(&name)?.start_replay(from_ms).await.map_err(to_status)?;
        tracing::info!(plugin = name, from_ms, "replaying messages to the plugin");
        Ok(Response::new(pb::ReplayReply { from_ms }))
    }
}

fn to_status(err: CallError) -> Status {
    let detail = if let CallError::Refused { detail, .. } = &err { detail.clone() } else { err.to_string() };
    with_code(err.code(), detail)
}

fn secs_to_ms(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000)
}
