//! `msg.notify`: sends messages of the journal to an endpoint.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use wk_business::dto::MessageResp;
use wk_business::metrics::ApiMetrics;
use wk_config::events::MSG_NOTIFY;
use wk_journal::{Batch, Consumer, Failure, Message};
use wk_link::record::Stored;
use wk_proto::cluster::v1 as pb;
use wk_types::ChannelType;

use super::endpoint::Endpoint;
use super::sender::Post;
use crate::limits::WEBHOOK_POSTS_MAX;

/// Default lane. Messages of different lanes are never sent in the same request.
const ALL: u8 = 0;
/// Lane for messages of agent channels, if the endpoint has a separate URL for them.
const AGENTS: u8 = 1;

/// An endpoint as a consumer of the journal.
pub(super) struct Notify {
    endpoint: Arc<Endpoint>,
    /// Limits the parallel requests of this consumer, over all raft groups together.
    permits: Semaphore,
    /// Id of the replay that an operator has started. `None`: messages are sent for the first time.
    replay: Option<String>,
    metrics: ApiMetrics,
}

impl Notify {
    pub(super) fn new(endpoint: Arc<Endpoint>, replay: Option<String>, metrics: ApiMetrics) -> Arc<Self> {
        Arc::new(Self { endpoint, permits: Semaphore::new(WEBHOOK_POSTS_MAX), replay, metrics })
    }
}

fn kind_of(channel: &pb::ChannelRef) -> ChannelType {
    ChannelType(u8::try_from(channel.r#type).unwrap_or(0))
}

#[tonic::async_trait]
impl Consumer for Notify {
    fn wants(&self, channel: &pb::ChannelRef) -> bool {
        self.endpoint.settings.types.has(kind_of(channel).0)
    }

    fn messages(&self, entry: &pb::JournalEntry) -> Option<Vec<Message>> {
        let channel = Arc::new(entry.channel.clone().unwrap_or_default());
        let kind = kind_of(&channel);
        let lane = if self.endpoint.settings.agent_url.is_some() && kind == ChannelType::AGENT { AGENTS } else { ALL };
        let message = |stored: &Stored<'_>| {
            let body = serde_json::to_vec(&MessageResp::new(&channel.id, kind, stored)).ok()?.into();
            let seq = stored.message_seq;
            let id = stored.message.message_id;
            let timestamp_s = stored.timestamp_s;
            Some(Message { channel: Arc::clone(&channel), seq, id, timestamp_s, lane, body })
        };
        Some(Stored::read_all(&entry.records).ok()?.iter().filter_map(message).collect())
    }

    async fn take(&self, batch: &Batch<'_>) -> Result<(), Failure> {
        // The semaphore is never closed. If it were, the request would be sent without a permit.
        let _permit = self.permits.acquire().await.ok();
        let started = Instant::now();
        let (agent, replay) = (batch.lane() == AGENTS, self.replay.as_deref());
        let post = Post { event: MSG_NOTIFY, body: array(batch), agent, replay, apart: batch.apart };
        let sent = self.endpoint.send(&post).await;
        self.metrics.webhook_seconds.observe(started.elapsed().as_secs_f64());
        if sent.is_ok() {
            self.metrics.webhook_messages.inc_by(u64::try_from(batch.messages.len()).unwrap_or(0));
        }
        sent
    }

    fn gave_up(&self, _: u64) {
        self.endpoint.forget_refusal();
    }
}

/// Builds a JSON array of the batch's messages.
fn array(batch: &Batch<'_>) -> Bytes {
    let bytes: usize = batch.messages.iter().map(|message| message.body.len() + 1).sum();
    let mut body = BytesMut::with_capacity(bytes + 1);
    for (at, message) in batch.messages.iter().enumerate() {
        body.put_u8(if at == 0 { b'[' } else { b',' });
        body.put_slice(&message.body);
    }
    body.put_u8(b']');
    body.freeze()
}
