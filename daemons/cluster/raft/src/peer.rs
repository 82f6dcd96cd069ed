//! Connects openraft's network traits to [`Network`], and answers frames from other nodes.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use futures_util::stream::once;
use futures_util::{Stream, StreamExt};
use openraft::RaftNetworkFactory;
use openraft::alias::SnapshotOf;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use wk_store::{GroupId, GroupRows};
use wk_types::NodeId;

use crate::adapter::{Progress, SnapshotRows};
use crate::codec::{self, Reader};
use crate::group::Group;
use crate::limits::VOTE_TIMEOUT;
use crate::log_store::GroupLog;
use crate::network::{Network, NetworkError, RpcKind};
use crate::types::{TypeConfig, Vote, from_raw_node_id};
use crate::{commit_notice, snapshot};

type AppendReply = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// Maximum number of entries in one append frame. A frame with more is damaged.
const ENTRIES_MAX: u32 = 1 << 20;

/// Creates the clients with which one group calls other nodes.
#[derive(Clone)]
pub(crate) struct PeerFactory {
    pub(crate) group: GroupId,
    pub(crate) network: Arc<dyn Network>,
    pub(crate) rows: GroupRows,
    pub(crate) log: GroupLog,
    pub(crate) progress: Arc<Progress>,
}

/// Client with which one group calls one other node.
pub(crate) struct PeerClient {
    target: Option<NodeId>,
    factory: PeerFactory,
}

impl RaftNetworkFactory<TypeConfig> for PeerFactory {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, _node: &()) -> PeerClient {
        PeerClient { target: from_raw_node_id(target), factory: self.clone() }
    }
}

impl PeerClient {
    async fn call(&self, kind: RpcKind, frame: Bytes, timeout: Duration) -> Result<Reader, NetworkError> {
        let target = self.target.ok_or(NetworkError::Unreachable)?;
        let reply = self.factory.network.call(target, self.factory.group, kind, frame, timeout).await?;
        let mut reader = Reader::new(reply);
        reader.check_version().ok_or(NetworkError::Refused)?;
        Ok(reader)
    }

    async fn request_vote(
        &self,
        kind: RpcKind,
        rpc: &VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        // This node lacks entries that it had confirmed, so it must not become the leader.
        if !self.factory.log.has_required_entries(rpc.last_log_id.as_ref()) {
            return Err(rpc_error(NetworkError::Unreachable));
        }
        let reply = self.call(kind, vote_request_encode(rpc), VOTE_TIMEOUT).await.map_err(rpc_error)?;
        vote_reply_decode(reply).ok_or(NetworkError::Refused).map_err(rpc_error)
    }
}

/// Converts errors for openraft. It retries a lost call at once, and calls an unreachable or refusing node again after
/// a delay.
fn rpc_error(error: NetworkError) -> RPCError<TypeConfig> {
    match error {
        NetworkError::Lost => RPCError::Network(openraft::errors::NetworkError::new(&error)),
        NetworkError::Unreachable | NetworkError::Refused => RPCError::Unreachable(Unreachable::new(&error)),
    }
}

impl NetBackoff<TypeConfig> for PeerClient {
    fn backoff(&self) -> Option<Backoff> {
        None
    }
}

impl NetVote<TypeConfig> for PeerClient {
    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(RpcKind::Vote, &rpc).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(RpcKind::PreVote, &rpc).await
    }
}

impl NetStreamAppend<TypeConfig> for PeerClient {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendReply>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            let target = self.target.ok_or(NetworkError::Unreachable).map_err(rpc_error)?;
            let group = self.factory.group;
            let network = &self.factory.network;
            let input = commit_notice::coalesce(input, &self.factory.progress.urgent_index);
            let mut frames = Box::pin(input.map(|request| append_request_encode(&request)).peekable());
            let replies = once(async move {
                // Wait for the first frame before connecting. So an idle group does not retry an unreachable node, and
                // builds up no backoff that would delay its next entry.
                frames.as_mut().peek().await;
                network.append(target, group, frames)
            });
            let results = replies.flatten().map(|reply| {
                let reply = reply.map_err(rpc_error)?;
                append_reply_decode(reply).ok_or(NetworkError::Refused).map_err(rpc_error)
            });
            let results: BoxStream<'s, AppendReply> = Box::pin(results);
            Ok(results)
        })
    }
}

impl NetSnapshot<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotRows;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotRows>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let target = self.target.ok_or(NetworkError::Unreachable).map_err(rpc_error)?;
        let PeerFactory { group, network, rows, progress, .. } = &self.factory;
        // The snapshot will contain at least the entries up to this index. Keep the later log entries for the node.
        progress.sent_snapshot_indexes.lock().insert(target, snapshot.meta.last_log_id.map_or(0, |id| id.index));
        let transfer = tokio::time::timeout(
            option.soft_ttl(),
            network.send_snapshot(target, *group, snapshot::frames(&vote, rows.clone())),
        );
        tokio::select! {
            // Cancel-safe: the other node installs a snapshot completely or not at all.
            closed = cancel => Err(StreamingError::Closed(closed)),
            reply = transfer => {
                let reply = reply.unwrap_or(Err(NetworkError::Lost)).map_err(rpc_error)?;
                Ok(SnapshotResponse::new(snapshot::decode_response(reply).ok_or(NetworkError::Refused)
                    .map_err(rpc_error)?))
            }
        }
    }
}

impl NetTransferLeader<TypeConfig> for PeerClient {
    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut out = codec::new_record(64);
        codec::put_vote(&mut out, req.from_leader());
        out.put_u64(*req.to_node_id());
        codec::put_log_id(&mut out, req.last_log_id());
        let reply = self.call(RpcKind::TransferLeader, out.freeze(), option.soft_ttl()).await.map_err(rpc_error)?;
        transfer_reply_decode(reply).ok_or(NetworkError::Refused).map_err(rpc_error)
    }
}

fn vote_request_encode(rpc: &VoteRequest<TypeConfig>) -> Bytes {
    let mut out = codec::new_record(64);
    codec::put_vote(&mut out, &rpc.vote);
    codec::put_log_id(&mut out, rpc.last_log_id.as_ref());
    out.put_u8(u8::from(rpc.leadership_transfer_from.is_some()));
    out.freeze()
}

/// The frame of a leadership transfer does not name the leader that has ordered it. That is the leader of the term
/// before the candidate's, and a term has only one. So it is taken from `local_vote`. openraft ignores a lease only if
/// the result equals its own vote, which keeps a late transfer from ending the lease of another term.
fn vote_request_decode(mut reader: Reader, local_vote: Option<Vote>) -> Option<VoteRequest<TypeConfig>> {
    let mut request = VoteRequest::<TypeConfig>::new(reader.vote()?, reader.log_id()?);
    if reader.flag()? {
        let previous_term = request.vote.leader_id.term.checked_sub(1)?;
        let leader = local_vote.unwrap_or(request.vote).leader_id.voted_for;
        request.leadership_transfer_from = Some(Vote::new_committed(previous_term, leader));
    }
    reader.finish(request)
}

fn vote_reply_encode(reply: &VoteResponse<TypeConfig>) -> Bytes {
    let mut out = codec::new_record(64);
    codec::put_vote(&mut out, &reply.vote);
    codec::put_log_id(&mut out, reply.last_log_id.as_ref());
    out.put_u8(u8::from(reply.vote_granted));
    out.freeze()
}

fn vote_reply_decode(mut reader: Reader) -> Option<VoteResponse<TypeConfig>> {
    let vote = reader.vote()?;
    let last = reader.log_id()?;
    let granted = reader.flag()?;
    reader.finish(VoteResponse::new(vote, last, granted))
}

fn append_request_encode(request: &AppendEntriesRequest<TypeConfig>) -> Bytes {
    let mut out = codec::new_record(128);
    codec::put_vote(&mut out, &request.vote);
    codec::put_log_id(&mut out, request.prev_log_id.as_ref());
    codec::put_log_id(&mut out, request.leader_commit.as_ref());
    codec::put_length(&mut out, request.entries.len());
    for entry in &request.entries {
        codec::put_entry(&mut out, entry);
    }
    out.freeze()
}

pub(crate) fn append_request_decode(frame: Bytes) -> Option<AppendEntriesRequest<TypeConfig>> {
    let mut reader = Reader::new(frame);
    reader.check_version()?;
    let vote = reader.vote()?;
    let prev_log_id = reader.log_id()?;
    let leader_commit = reader.log_id()?;
    let count = reader.u32()?;
    if count > ENTRIES_MAX {
        return None;
    }
    let entries = (0..count).map(|_| reader.entry()).collect::<Option<Vec<_>>>()?;
    reader.finish(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
}

const REPLY_APPENDED: u8 = 0;
const REPLY_CONFLICT: u8 = 1;
const REPLY_HIGHER_VOTE: u8 = 2;

pub(crate) fn append_reply_encode(result: &AppendResult<TypeConfig>) -> Bytes {
    let mut out = codec::new_record(32);
    match result {
        Ok(last) => {
            out.put_u8(REPLY_APPENDED);
            codec::put_log_id(&mut out, last.as_ref());
        }
        // The frame has no field for the hint. Without it, the leader finds the last common entry by bisection.
        Err(AppendError::Conflict { log_id, hint: _ }) => {
            out.put_u8(REPLY_CONFLICT);
            codec::put_log_id(&mut out, Some(log_id));
        }
        Err(AppendError::HigherVote(vote)) => {
            out.put_u8(REPLY_HIGHER_VOTE);
            codec::put_vote(&mut out, vote);
        }
    }
    out.freeze()
}

fn append_reply_decode(frame: Bytes) -> Option<AppendResult<TypeConfig>> {
    let mut reader = Reader::new(frame);
    reader.check_version()?;
    let result = match reader.u8()? {
        REPLY_APPENDED => Ok(reader.log_id()?),
        REPLY_CONFLICT => Err(AppendError::Conflict { log_id: reader.log_id()??, hint: None }),
        REPLY_HIGHER_VOTE => Err(AppendError::HigherVote(reader.vote()?)),
        _ => return None,
    };
    reader.finish(result)
}

fn transfer_reply_decode(mut reader: Reader) -> Option<TransferLeaderResponse<TypeConfig>> {
    let reply = match reader.u8()? {
        0 => Ok(()),
        1 => Err(TransferLeaderError::VoteChanged { expected: reader.vote()?, actual: reader.vote()? }),
        2 => Err(TransferLeaderError::LogNotFlushed { expected: reader.log_id()?, actual: reader.log_id()? }),
        _ => return None,
    };
    reader.finish(reply)
}

fn transfer_reply_encode(reply: &TransferLeaderResponse<TypeConfig>) -> Bytes {
    let mut out = codec::new_record(64);
    match reply {
        Ok(()) => out.put_u8(0),
        Err(TransferLeaderError::VoteChanged { expected, actual }) => {
            out.put_u8(1);
            codec::put_vote(&mut out, expected);
            codec::put_vote(&mut out, actual);
        }
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
            out.put_u8(2);
            codec::put_log_id(&mut out, expected.as_ref());
            codec::put_log_id(&mut out, actual.as_ref());
        }
    }
    out.freeze()
}

/// Answers a call of another node.
pub(crate) async fn serve(group: &Group, kind: RpcKind, frame: Bytes) -> Result<Bytes, NetworkError> {
    let raft = &group.inner.raft;
    let mut reader = Reader::new(frame);
    reader.check_version().ok_or(NetworkError::Refused)?;
    match kind {
        RpcKind::Vote => {
            let request = check_vote_request(reader, group)?;
            let term = request.vote.leader_id.term;
            let reply = raft.vote(request).await.map_err(|_| NetworkError::Refused)?;
            if reply.vote_granted {
                // The new leader was elected after this process started, so it relies only on what this process
                // confirms.
                group.inner.progress.verified_term.store(term, Ordering::Relaxed);
            }
            Ok(vote_reply_encode(&reply))
        }
        RpcKind::PreVote => {
            let request = check_vote_request(reader, group)?;
            // openraft makes this exception to a lease only for the real vote.
            if group.is_current_leader(request.vote.leader_id.voted_for) {
                return Ok(vote_reply_encode(&group.pre_vote_response(&request)));
            }
            Ok(vote_reply_encode(&raft.pre_vote(request).await.map_err(|_| NetworkError::Refused)?))
        }
        RpcKind::TransferLeader if !group.is_replica_intact() => Err(NetworkError::Refused),
        RpcKind::TransferLeader => {
            let request = transfer_request_decode(reader).ok_or(NetworkError::Refused)?;
            Ok(transfer_reply_encode(&raft.handle_transfer_leader(request).await.map_err(|_| NetworkError::Refused)?))
        }
    }
}

/// Decodes a request for a vote, and checks whether this node may vote now. Normally it has promised its leader not to
/// vote for others. The promise does not apply if that leader transfers its leadership, or is itself the candidate
/// after a restart.
fn check_vote_request(reader: Reader, group: &Group) -> Result<VoteRequest<TypeConfig>, NetworkError> {
    let request = vote_request_decode(reader, group.inner.log.vote()).ok_or(NetworkError::Refused)?;
    let is_free_to_vote = request.leadership_transfer_from.is_some()
        || group.is_current_leader(request.vote.leader_id.voted_for)
        || group.can_vote();
    if is_free_to_vote && group.can_vote_for(request.last_log_id.as_ref()) {
        Ok(request)
    } else {
        Err(NetworkError::Refused)
    }
}

fn transfer_request_decode(mut reader: Reader) -> Option<TransferLeaderRequest<TypeConfig>> {
    let request = TransferLeaderRequest::new(reader.vote()?, reader.u64()?, reader.log_id()?);
    reader.finish(request)
}

#[cfg(test)]
mod tests;
