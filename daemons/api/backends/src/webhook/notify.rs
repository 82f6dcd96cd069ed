//! `msg.notify` and `msg.updated`: sends new and changed messages of the journal to an endpoint.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use serde::Serialize;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use wk_business::dto::MessageResp;
use wk_business::metrics::ApiMetrics;
use wk_config::events::{MSG_NOTIFY, MSG_UPDATED};
use wk_journal::{Batch, Consumer, Failure, Message};
use wk_link::record::Stored;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::MessageChange;
use wk_types::ChannelType;

use super::endpoint::Endpoint;
use super::sender::Post;
use crate::limits::WEBHOOK_POSTS_MAX;

/// Bit of the lane for messages of agent channels, if the endpoint has a separate URL for them. Messages of different lanes are never sent in the same
/// request.
const AGENTS: u8 = 1;
/// Bit of the lane for `msg.updated`.
const UPDATES: u8 = 2;

/// Element of `msg.updated`.
#[derive(Serialize)]
struct Updated {
    #[serde(flatten)]
    message: MessageResp,
    change: &'static str,
}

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
    fn wants(&self, entry: &pb::JournalEntry) -> bool {
        let settings = &self.endpoint.settings;
        let wants_event = if entry.change() == MessageChange::Unspecified { settings.notify } else { settings.updated };
        wants_event && entry.channel.as_ref().is_none_or(|channel| settings.types.has(kind_of(channel).0))
    }

    fn wants_changes(&self) -> bool {
        self.endpoint.settings.updated
    }

    fn messages(&self, entry: &pb::JournalEntry) -> Option<Vec<Message>> {
        let channel = Arc::new(entry.channel.clone().unwrap_or_default());
        let for_agents = self.endpoint.settings.agent_url.is_some() && kind_of(&channel) == ChannelType::AGENT;
        let lane = (u8::from(for_agents) * AGENTS) | (u8::from(entry.change() != MessageChange::Unspecified) * UPDATES);
        let message =
            |stored: &Stored<'_>| Some(Message::new(entry, &channel, stored, lane, element(&channel, stored, entry.change())?.into()));
        Some(Stored::read_all(&entry.records).ok()?.iter().filter_map(message).collect())
    }

    async fn take(&self, batch: &Batch<'_>) -> Result<(), Failure> {
        // The semaphore is never closed. If it were, the request would be sent without a permit.
        let _permit = self.permits.acquire().await.ok();
        let started = Instant::now();
        let (agent, replay) = (batch.lane() & AGENTS != 0, self.replay.as_deref());
        let event = if batch.lane() & UPDATES == 0 { MSG_NOTIFY } else { MSG_UPDATED };
        let post = Post { event, body: array(batch), agent, replay, apart: batch.apart };
        let sent = self.endpoint.send(&post).await;
        self.metrics.webhook_seconds.observe(started.elapsed().as_secs_f64());
        if sent.is_ok() {
            self.metrics.webhook_messages.inc_by(u64::try_from(batch.messages.len()).unwrap_or(0));
        }
        sent
    }

    fn adapt_letter(&self, message: &Message, letter: &mut pb::DeadLetter) {
        if message.change == MessageChange::Unspecified {
            return;
        }
        MSG_UPDATED.clone_into(&mut letter.event);
        if let Some(key) = &mut letter.key {
            // The letter must not replace that of the message itself. Ids are positive, so this bit is free.
            key.number |= 1 << 63;
        }
        if message.change == MessageChange::Delete {
            // The message cannot be read again, and the body has no text.
            letter.what = Some(pb::dead_letter::What::Body([b"[", &message.body[..], b"]"].concat()));
        }
    }

    fn gave_up(&self, _: u64) {
        self.endpoint.forget_refusal();
    }
}

/// Encodes one element of `msg.notify`, or of `msg.updated` if there is a `change`.
pub(crate) fn element(channel: &pb::ChannelRef, stored: &Stored<'_>, change: MessageChange) -> Option<Vec<u8>> {
    let message = MessageResp::new(&channel.id, kind_of(channel), stored);
    let change = match change {
        MessageChange::Unspecified => return serde_json::to_vec(&message).ok(),
        // The text is the current one, which must not be attributed to the user if a backend has replaced it since.
        MessageChange::UserEdit if stored.edited.is_some_and(|last| last.change == MessageChange::BackendEdit) => "backend_edit",
        MessageChange::UserEdit => "user_edit",
        MessageChange::BackendEdit => "backend_edit",
        MessageChange::StreamEnd => "stream_end",
        MessageChange::Delete => "delete",
    };
    serde_json::to_vec(&Updated { message, change }).ok()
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
