//! Access to the rest of the node for requests: reads from the cluster, writes through [`owners`], message ids, and
//! sent messages with their [`pending_sends`]. [`admin`] shows the processes of the node to operators, and
//! [`diagnostics`] collects the metrics of all of them. Other nodes get this data as a [`report`].

pub mod admin;
pub mod deleted_chats;
pub mod diagnostics;
pub mod live_stream_state;
pub mod owners;
pub mod pending_events;
pub mod pending_sends;
pub mod queries;
pub mod report;
pub mod send_admission;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout_at};
use wk_link::item::{ApiSendack, Body as _, ChannelSend, EditNotice, Encoder, Event, MessagesDeleted, Sendack};
use wk_link::{Kind, LinkSet, Outgoing, RetainUntil};
use wk_proto::cluster::v1 as cluster;
use wk_proto::worker::v1 as worker;
use wk_rpc::client::ReplyResult;
use wk_rpc::requests::{Policy, Retry};
use wk_rpc::{CallError, ClusterClock, ClusterDataClient, ClusterRequest, IdAllocator, Op};
use wk_telemetry::trace::{self, Step};
use wk_types::features::LEVEL_CONVERSATIONS;
use wk_types::{Bucket, ChannelKey, ChannelType, MessageId, Reason};

use crate::limits::{CLUSTER_CALL_DEADLINE, CLUSTER_RETRY_DELAY, SEND_DEADLINE};
use deleted_chats::{ChatDeletion, DeletedChats};
use live_stream_state::fetch_live_stream_state;
use owners::{OwnerError, Owners};
use pending_events::{EventOutcome, PendingEvents};
use pending_sends::PendingSends;
use send_admission::SendAdmission;

/// Failed call to the rest of the node.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The cluster refused the call, or did not respond.
    #[error("cluster")]
    Cluster(#[from] CallError),
    /// The owner of the key refused the call, or did not respond.
    #[error("owner")]
    Owner(#[from] OwnerError),
    /// The message was sent to the channel worker, but its result did not arrive in time. It may still be stored.
    #[error("message is not settled in time")]
    SendDeadline,
    /// A disk of the node is nearly full. Nothing was stored.
    #[error("a disk of the node is nearly full")]
    DiskFull,
    /// The channel worker could not store the message, or two workers crashed while they handled it. It may still be
    /// stored.
    #[error("message was given up")]
    SendFailed,
    /// An import has closed the channel for writing. Nothing was stored.
    #[error("an import has closed the channel")]
    Importing,
    /// Too many messages wait for their channel workers.
    #[error("too many messages in flight")]
    Congested,
    /// Admission control has refused the message. Nothing was stored.
    #[error("the node is overloaded")]
    Overloaded,
    /// No message id was available in time.
    #[error("no message id")]
    NoMessageId,
    /// A stored row cannot be decoded.
    #[error("a stored row is malformed")]
    MalformedRow,
}

impl NodeError {
    /// Code with which the cluster daemon has refused the request, directly or through a worker.
    pub fn code(&self) -> Option<cluster::Code> {
        match self {
            Self::Cluster(err) => Some(err.code()),
            Self::Owner(err) => err.code(),
            Self::DiskFull => Some(cluster::Code::DiskFull),
            Self::MalformedRow => Some(cluster::Code::Damaged),
            _ => None,
        }
    }
}

/// State of the cluster according to its last reply.
#[derive(Debug, Clone, Copy)]
pub struct NodeStatus {
    /// Feature level of the cluster, see [`wk_types::features`].
    pub feature_level: u32,
    /// Number that grows each time a backup is restored, because a restore may undo edits of messages. 0: no backup was
    /// ever restored.
    pub content_epoch: u64,
    pub clock: ClusterClock,
}

/// A change of stored messages about which the owner of their channel is told.
#[derive(Debug, Clone, Copy)]
pub enum Announcement<'a> {
    /// Streams may have been marked as deleted, so the owner must refuse their next event. Later events use the same
    /// link, so they cannot overtake this. If it is lost, the owner notices the mark when it reads the stream again.
    Deletion(&'a cluster::ChannelRef),
    /// A message was edited, and the owner notifies the online clients. If this is lost, clients fetch the edit when
    /// the chat is opened.
    Edit(&'a EditNotice<'a>),
}

/// Access to the rest of the node. It is a trait so that tests of routes can make it fail.
#[tonic::async_trait]
pub trait Node: Send + Sync + 'static {
    /// Carries out a request to the cluster daemon. Use `call`, which also knows the type of the reply.
    async fn execute(&self, op: Op) -> Result<ReplyResult, NodeError>;
    fn status(&self) -> NodeStatus;
    /// Cache that learns of each chat that is deleted through [`Self::execute`], if there is one.
    fn deleted_chats(&self) -> Option<&DeletedChats> {
        None
    }
    /// Tells the owner of a channel about a change, without waiting.
    fn announce(&self, announcement: Announcement<'_>);
    /// Stores a token through the owner of the uid. Returns 200, or the reason of a refusal.
    async fn set_token(&self, request: worker::SetTokenRequest) -> Result<u32, NodeError>;
    /// Deletes tokens and closes connections, through the owner of the uid.
    async fn sign_out(&self, request: worker::QuitRequest) -> Result<(), NodeError>;
    /// Live connections of all these users, from their owners.
    async fn online_conns(&self, uids: Vec<String>) -> Result<Vec<worker::OnlineConn>, NodeError>;
    /// Splits users into groups that each depend on one owner.
    fn group_by_owner(&self, uids: Vec<String>) -> Vec<Vec<String>> {
        vec![uids]
    }
    /// Changes the rows and lists of a user (channel type 1) through the owner of the uid.
    async fn change_user(&self, uid: &str, commands: Vec<cluster::Command>) -> Result<(), NodeError>;
    /// Changes rows and lists of a channel through its owner. `routing_id` is the base id.
    async fn change_channel(&self, routing_id: &str, commands: Vec<cluster::Command>) -> Result<(), NodeError>;
    /// Makes every channel worker read the system accounts again. Returns when all of them have done so.
    async fn reload_system_uids(&self) -> Result<(), NodeError>;
    /// False while a part of the node is of an earlier release, which does not support events.
    fn supports_events(&self) -> bool;
    /// Sends an event of a stream to the owner of its channel, and returns the outcome.
    async fn send_event(&self, event: Event<'_>) -> Result<EventOutcome, NodeError>;
    /// Current state of streams, in the same order. If an entry has no keys, the stored state is current.
    async fn live_stream_state(&self, request: cluster::EventsRequest) -> Vec<cluster::Events>;
    /// A fresh message id.
    async fn next_message_id(&self) -> Result<MessageId, NodeError>;
    /// Sends an encoded `ChannelSend` with this id to the owner of the bucket. Returns whether the message was stored
    /// or refused by the rules.
    async fn send(&self, bucket: Bucket, message_id: MessageId, body: Bytes) -> Result<Sendack, NodeError>;
}

impl dyn Node {
    /// Sends a request of [`wk_rpc::requests`] to the cluster daemon, and returns its reply. Rows that a worker owns
    /// must be changed through that worker instead.
    pub async fn call<R: ClusterRequest>(&self, request: R) -> Result<R::Reply, NodeError> {
        let result = self.execute(request.into_op()).await?;
        R::unwrap_reply(result).ok_or(NodeError::Cluster(CallError::Mismatch))
    }
}

/// The implementation for a running node.
#[derive(Clone)]
pub struct LiveNode {
    /// Client of the cluster daemon.
    pub cluster_client: ClusterDataClient,
    /// Control calls to the workers.
    pub owners: Owners,
    /// Message ids.
    pub id_allocator: IdAllocator,
    /// Links for sending to the channel workers.
    pub links: LinkSet,
    /// Responses of channel workers to messages.
    pub pending_sends: PendingSends,
    /// Responses of channel workers to events.
    pub pending_events: PendingEvents,
    /// Refuses messages during overload.
    pub admission: SendAdmission,
    pub deleted_chats: DeletedChats,
}

impl LiveNode {
    /// Retries a request until it succeeds, is refused permanently, or the deadline passes. A cluster daemon that is
    /// being replaced is back before the deadline, and so is the leader of a group. A request with an unknown outcome
    /// is repeated too.
    async fn execute_with_retries(&self, op: Op) -> Result<ReplyResult, NodeError> {
        let deadline = self.owners.deadline(CLUSTER_CALL_DEADLINE);
        loop {
            match self.cluster_client.execute(op.clone()).await {
                Ok(result) => return Ok(result),
                Err(err) if err.code() == cluster::Code::DiskFull => return Err(NodeError::DiskFull),
                Err(err) => {
                    let backoff = err.retry_after().max(CLUSTER_RETRY_DELAY);
                    if !err.is_retryable() || Instant::now() + backoff >= deadline {
                        return Err(err.into());
                    }
                    sleep(backoff).await;
                }
            }
        }
    }
}

impl std::fmt::Debug for LiveNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LiveNode").finish_non_exhaustive()
    }
}

#[tonic::async_trait]
impl Node for LiveNode {
    async fn execute(&self, op: Op) -> Result<ReplyResult, NodeError> {
        // Recorded before, because this call may be cancelled, and after, because a channel may be loaded meanwhile.
        let deletions = ChatDeletion::from_op(&op);
        self.deleted_chats.record(&deletions);
        let result = match Policy::of(&op).retry {
            Retry::ByCaller => self.execute_with_retries(op).await,
            Retry::ByClient | Retry::Never => self.cluster_client.execute(op).await.map_err(NodeError::from),
        };
        self.deleted_chats.record(&deletions);
        result
    }

    fn deleted_chats(&self) -> Option<&DeletedChats> {
        Some(&self.deleted_chats)
    }

    fn status(&self) -> NodeStatus {
        NodeStatus {
            feature_level: self.cluster_client.feature_level(),
            content_epoch: self.cluster_client.content_epoch(),
            clock: self.cluster_client.clock(),
        }
    }

    fn announce(&self, announcement: Announcement<'_>) {
        match announcement {
            Announcement::Deletion(channel) => {
                let key = ChannelKey::new(&*channel.id, ChannelType(u8::try_from(channel.r#type).unwrap_or(0)));
                let body = Encoder::default().encode(&MessagesDeleted { channel_type: key.kind, channel_id: &key.id });
                self.links.push(key.bucket(), Kind::MessagesDeleted, body, RetainUntil::Received, 0);
            }
            Announcement::Edit(_) if self.links.is_congested() => {}
            Announcement::Edit(notice) => {
                let bucket = ChannelKey::new(notice.channel_id, notice.channel_type).bucket();
                self.links.push(bucket, Kind::EditNotice, Encoder::default().encode(notice), RetainUntil::Received, 0);
            }
        }
    }

    async fn set_token(&self, request: worker::SetTokenRequest) -> Result<u32, NodeError> {
        Ok(self.owners.set_token(request).await?)
    }

    async fn sign_out(&self, request: worker::QuitRequest) -> Result<(), NodeError> {
        Ok(self.owners.sign_out(request).await?)
    }

    async fn online_conns(&self, uids: Vec<String>) -> Result<Vec<worker::OnlineConn>, NodeError> {
        Ok(self.owners.online_conns(uids).await?)
    }

    fn group_by_owner(&self, uids: Vec<String>) -> Vec<Vec<String>> {
        self.owners.group_by_owner(uids)
    }

    async fn change_user(&self, uid: &str, commands: Vec<cluster::Command>) -> Result<(), NodeError> {
        Ok(self.owners.change_user(uid, commands).await?)
    }

    async fn change_channel(&self, routing_id: &str, commands: Vec<cluster::Command>) -> Result<(), NodeError> {
        Ok(self.owners.change_channel(routing_id, commands).await?)
    }

    async fn reload_system_uids(&self) -> Result<(), NodeError> {
        Ok(self.owners.reload_system_uids().await?)
    }

    fn supports_events(&self) -> bool {
        self.cluster_client.feature_level() >= LEVEL_CONVERSATIONS && self.links.supports(Kind::Event)
    }

    async fn send_event(&self, event: Event<'_>) -> Result<EventOutcome, NodeError> {
        self.pending_events.send(&self.links, event, self.owners.deadline(SEND_DEADLINE)).await
    }

    async fn live_stream_state(&self, request: cluster::EventsRequest) -> Vec<cluster::Events> {
        fetch_live_stream_state(&self.owners, request).await
    }

    async fn next_message_id(&self) -> Result<MessageId, NodeError> {
        let limit = self.owners.deadline(SEND_DEADLINE).saturating_duration_since(Instant::now());
        self.id_allocator.generate_or_wait(limit).await.ok_or(NodeError::NoMessageId)
    }

    async fn send(&self, bucket: Bucket, message_id: MessageId, body: Bytes) -> Result<Sendack, NodeError> {
        if self.links.is_congested() {
            return Err(NodeError::Congested);
        }
        let admitted_ms = wk_os::clock::monotonic_ms();
        if !self.admission.admit(ChannelSend::decode(&body).map_or("", |send| send.message.from_uid), admitted_ms) {
            return Err(NodeError::Overloaded);
        }
        trace::record(Step::Accepted, message_id);
        let waiter = self.pending_sends.register(message_id);
        let settled = self.links.push_to_owner_acked(Outgoing {
            bucket,
            kind: Kind::ChannelSend,
            body,
            retain_until: RetainUntil::Settled,
        });
        let response = timeout_at(self.owners.deadline(SEND_DEADLINE), waiter.wait(settled));
        match self.admission.wait_for_response(admitted_ms, response).await {
            Ok(Some(ApiSendack { ack, .. })) if ack.reason != Reason::SYSTEM_ERROR => {
                trace::record_response(Step::Responded, message_id, ack.reason);
                Ok(ack)
            }
            Ok(response) => Err(match response.map(|response| response.code) {
                Some(cluster::Code::DiskFull) => NodeError::DiskFull,
                Some(cluster::Code::Importing) => NodeError::Importing,
                Some(cluster::Code::Overloaded) => NodeError::Overloaded,
                Some(code @ cluster::Code::Damaged) => {
                    CallError::from(cluster::Error { code: code.into(), ..cluster::Error::default() }).into()
                }
                _ => NodeError::SendFailed,
            }),
            Err(_) => Err(NodeError::SendDeadline),
        }
    }
}
