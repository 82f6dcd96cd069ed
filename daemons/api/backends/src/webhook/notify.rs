//! `msg.notify` and `msg.updated`: sends new and changed messages of the journal to an endpoint.

use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use serde::Serialize;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use wk_business::dto::MessageResp;
use wk_business::metrics::ApiMetrics;
use wk_config::events::{MSG_NOTIFY, MSG_UPDATED};
use wk_journal::{Batch, Consumer, Failure, Message};
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::MessageChange;
use wk_types::ChannelType;

use super::endpoint::Endpoint;
use super::lag::Bottleneck;
use super::sender::WebhookRequest;

/// Bit of the batch key for messages of agent channels, if the endpoint has a separate URL for them. Messages of
/// different batch keys are never sent in the same request.
const AGENT_KEY_BIT: u8 = 1;
/// Bit of the batch key for `msg.updated`.
const UPDATE_KEY_BIT: u8 = 2;

/// Element of `msg.updated`.
#[derive(Serialize)]
struct UpdatedPayload {
    #[serde(flatten)]
    message: MessageResp,
    change: &'static str,
}

/// An endpoint as a consumer of the journal.
pub(super) struct NotifyConsumer {
    endpoint: Arc<Endpoint>,
    /// Limits the parallel requests of this consumer, over all raft groups together.
    permits: Semaphore,
    /// Id of the replay that an operator has started. `None`: messages are sent for the first time.
    replay_id: Option<String>,
    metrics: ApiMetrics,
}

impl NotifyConsumer {
    pub(super) fn new(endpoint: Arc<Endpoint>, replay_id: Option<String>, metrics: ApiMetrics) -> Arc<Self> {
        Arc::new(Self { permits: Semaphore::new(endpoint.settings.concurrency), endpoint, replay_id, metrics })
    }

    /// A feed that is behind either has a request in flight, or reads the journal. `elapsed`: duration of the request
    /// that has just ended.
    fn record_bottleneck(&self, elapsed: Option<Duration>) {
        let bottleneck = match self.permits.available_permits() {
            0 => Bottleneck::Concurrency,
            free if free < self.endpoint.settings.concurrency => Bottleneck::Order,
            _ => Bottleneck::Storage,
        };
        if self.replay_id.is_none() {
            self.endpoint.update_lag(MSG_NOTIFY, |meter, now| {
                meter.set(Some(bottleneck), now);
                elapsed.into_iter().for_each(|elapsed| meter.on_response(elapsed, now));
            });
        }
    }
}

fn channel_type(channel: &pb::ChannelRef) -> ChannelType {
    ChannelType(u8::try_from(channel.r#type).unwrap_or(0))
}

#[tonic::async_trait]
impl Consumer for NotifyConsumer {
    fn wants(&self, entry: &pb::JournalEntry) -> bool {
        let settings = &self.endpoint.settings;
        let wants_event =
            if entry.change() == MessageChange::Unspecified { settings.wants_notify } else { settings.wants_updated };
        wants_event
            && entry.channel.as_ref().is_none_or(|channel| settings.channel_types.contains(channel_type(channel).0))
    }

    fn wants_changes(&self) -> bool {
        self.endpoint.settings.wants_updated
    }

    fn decode_entry(&self, entry: &pb::JournalEntry) -> Option<Vec<Message>> {
        let channel = Arc::new(entry.channel.clone().unwrap_or_default());
        let for_agent = self.endpoint.settings.agent_url.is_some() && channel_type(&channel) == ChannelType::AGENT;
        let batch_key = (u8::from(for_agent) * AGENT_KEY_BIT)
            | (u8::from(entry.change() != MessageChange::Unspecified) * UPDATE_KEY_BIT);
        let stored_messages = StoredMessage::read_all(&entry.records).ok()?;
        let mut messages = Vec::with_capacity(stored_messages.len());
        for stored_message in &stored_messages {
            if let Some(body) = encode_message(&channel, stored_message, entry.change()) {
                messages.push(Message::new(entry, &channel, stored_message, batch_key, body.into()));
            }
        }
        Some(messages)
    }

    async fn consume(&self, batch: &Batch<'_>) -> Result<(), Failure> {
        // The semaphore is never closed. If it were, the request would be sent without a permit.
        let permit = self.permits.acquire().await.ok();
        self.record_bottleneck(None);
        let started = Instant::now();
        let for_agent = batch.key() & AGENT_KEY_BIT != 0;
        let replay_id = self.replay_id.as_deref();
        let event = if batch.key() & UPDATE_KEY_BIT == 0 { MSG_NOTIFY } else { MSG_UPDATED };
        let request =
            WebhookRequest { event, body: encode_array(batch), for_agent, replay_id, isolated: batch.isolated };
        let result = self.endpoint.send(&request).await;
        drop(permit);
        self.record_bottleneck(Some(started.elapsed()));
        self.metrics.webhook_seconds.observe(started.elapsed().as_secs_f64());
        if result.is_ok() {
            self.metrics.webhook_messages.inc_by(u64::try_from(batch.messages.len()).unwrap_or(0));
        }
        result
    }

    fn adapt_dead_letter(&self, message: &Message, dead_letter: &mut pb::DeadLetter) {
        if message.change == MessageChange::Unspecified {
            return;
        }
        MSG_UPDATED.clone_into(&mut dead_letter.event);
        if let Some(key) = &mut dead_letter.key {
            // The dead letter must not replace that of the message itself. Ids are positive, so this bit is free.
            key.number |= 1 << 63;
        }
        if message.change == MessageChange::Delete {
            // The message cannot be read again, and the body has no text.
            dead_letter.content = Some(pb::dead_letter::Content::Body([b"[", &message.body[..], b"]"].concat()));
        }
    }

    fn on_dead_lettered(&self, _: u64) {
        self.endpoint.clear_refusal();
    }
}

/// Encodes one element of `msg.notify`, or of `msg.updated` if there is a `change`.
pub(crate) fn encode_message(
    channel: &pb::ChannelRef,
    stored_message: &StoredMessage<'_>,
    change: MessageChange,
) -> Option<Vec<u8>> {
    let message = MessageResp::new(&channel.id, channel_type(channel), stored_message);
    let change = match change {
        MessageChange::Unspecified => return serde_json::to_vec(&message).ok(),
        // The text is the current one, which must not be attributed to the user if a backend has replaced it since.
        MessageChange::UserEdit
            if stored_message.last_edit.is_some_and(|last| last.change == MessageChange::BackendEdit) =>
        {
            "backend_edit"
        }
        MessageChange::UserEdit => "user_edit",
        MessageChange::BackendEdit => "backend_edit",
        MessageChange::StreamEnd => "stream_end",
        MessageChange::Delete => "delete",
    };
    serde_json::to_vec(&UpdatedPayload { message, change }).ok()
}

/// Builds a JSON array of the batch's messages.
fn encode_array(batch: &Batch<'_>) -> Bytes {
    let bytes: usize = batch.messages.iter().map(|message| message.body.len() + 1).sum();
    let mut body = BytesMut::with_capacity(bytes + 1);
    for (index, message) in batch.messages.iter().enumerate() {
        body.put_u8(if index == 0 { b'[' } else { b',' });
        body.put_slice(&message.body);
    }
    body.put_u8(b']');
    body.freeze()
}
