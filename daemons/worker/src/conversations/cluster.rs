//! Cluster calls that conversations need. A trait, so that tests can simulate a cluster that is slow, loses answers, or crashes.

use std::fmt::Debug;

use tokio::time::Instant;
use tonic::Status;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_rpc::status::code_of;
use wk_rpc::{CallError, ClusterData};
use wk_types::channel::CMD_SUFFIX;

use crate::limits::{LOOKUP_QUERIES_MAX, PROPOSE_COMMANDS_MAX};
use crate::rpc::propose;

/// Calls as in [`ClusterData`].
pub trait Cluster: Clone + Debug + Send + Sync + 'static {
    /// See [`ClusterData::features`].
    fn features(&self) -> u32;
    /// See [`ClusterData::ready`].
    fn ready(&self) -> impl Future<Output = ()> + Send;
    /// See [`ClusterData::propose`].
    fn propose(&self, commands: Vec<pb::Command>) -> impl Future<Output = Result<u64, CallError>> + Send;
    /// See [`ClusterData::lookup`].
    fn lookup(&self, queries: Vec<pb::Query>) -> impl Future<Output = Result<Vec<pb::Answer>, CallError>> + Send;
    /// See [`ClusterData::scan`].
    fn scan(&self, request: pb::ScanRequest) -> impl Future<Output = Result<pb::ScanReply, CallError>> + Send;
    /// See [`ClusterData::owed`].
    fn owed(&self, buckets: Vec<u32>) -> impl Future<Output = Result<pb::OwedReply, CallError>> + Send;
    /// See [`ClusterData::channels`].
    fn channels(&self, request: pb::ChannelsRequest) -> impl Future<Output = Result<pb::ChannelsReply, CallError>> + Send;
}

impl Cluster for ClusterData {
    fn features(&self) -> u32 {
        Self::features(self)
    }

    fn ready(&self) -> impl Future<Output = ()> + Send {
        Self::ready(self)
    }

    fn propose(&self, commands: Vec<pb::Command>) -> impl Future<Output = Result<u64, CallError>> + Send {
        Self::propose(self, commands)
    }

    fn lookup(&self, queries: Vec<pb::Query>) -> impl Future<Output = Result<Vec<pb::Answer>, CallError>> + Send {
        Self::lookup(self, queries)
    }

    fn scan(&self, request: pb::ScanRequest) -> impl Future<Output = Result<pb::ScanReply, CallError>> + Send {
        Self::scan(self, request)
    }

    fn owed(&self, buckets: Vec<u32>) -> impl Future<Output = Result<pb::OwedReply, CallError>> + Send {
        Self::owed(self, buckets)
    }

    fn channels(&self, request: pb::ChannelsRequest) -> impl Future<Output = Result<pb::ChannelsReply, CallError>> + Send {
        Self::channels(self, request)
    }
}

/// Reads all members of a list.
pub async fn members(cluster: &impl Cluster, list: pb::ListKey) -> Result<Vec<String>, CallError> {
    let mut all = Vec::new();
    loop {
        let after = all.last().cloned().unwrap_or_default();
        let page = cluster.scan(pb::ScanRequest { list: Some(list.clone()), after, limit: crate::limits::SCAN_MEMBERS }).await?;
        let empty = page.members.is_empty();
        all.extend(page.members.into_iter().map(|m| m.uid));
        if !page.more || empty {
            return Ok(all);
        }
    }
}

/// Reads for each user whether they are on the member list of the channel.
pub async fn are_members(cluster: &impl Cluster, channel: Option<&pb::ChannelRef>, uids: &[String]) -> Result<Vec<bool>, CallError> {
    let list = Some(pb::ListKey { list: pb::List::Subscribers.into(), channel: channel.cloned() });
    let query = |uid: &String| pb::Query { of: Some(pb::query::Of::Contains(pb::MemberKey { list: list.clone(), member: uid.clone() })) };
    let mut all = Vec::with_capacity(uids.len());
    for part in uids.chunks(LOOKUP_QUERIES_MAX) {
        for answer in cluster.lookup(part.iter().map(query).collect()).await? {
            match answer.error {
                // The change of the list reports an invalid uid.
                Some(error) if error.code().retryable() => return Err(error.into()),
                _ => all.push(answer.number > 0),
            }
        }
    }
    Ok(all)
}

/// Reads the last sequences of channels and of their command logs.
pub async fn last_seqs(cluster: &impl Cluster, channels: &[pb::ChannelRef]) -> Result<Vec<(u32, u32)>, CallError> {
    let query = |id: String, r#type| pb::Query { of: Some(pb::query::Of::LastSeq(pb::ChannelRef { id, r#type })) };
    let both = |c: &pb::ChannelRef| [query(c.id.clone(), c.r#type), query(format!("{}{CMD_SUFFIX}", c.id), c.r#type)];
    let answers = cluster.lookup(channels.iter().flat_map(both).collect()).await?;
    let seqs = answers.into_iter().map(|answer| answer.error.map_or(Ok(position(answer.number)), |error| Err(CallError::from(error))));
    let seqs: Vec<u32> = seqs.collect::<Result<_, _>>()?;
    Ok(seqs.chunks(2).map(|both| (both.first().copied().unwrap_or(0), both.last().copied().unwrap_or(0))).collect())
}

/// Changes conversations in order. A change that the cluster refuses permanently is skipped, so that nothing waits for it forever.
///
/// # Errors
/// Some changes were not made by `until`.
pub async fn make(cluster: &impl Cluster, changes: &[pb::Command], until: Instant) -> Result<(), Status> {
    let mut parts: Vec<&[pb::Command]> = changes.chunks(PROPOSE_COMMANDS_MAX).rev().collect();
    while let Some(part) = parts.pop() {
        match (propose(cluster, part.to_vec(), until).await, part) {
            (Err(err), [one]) if is_refused(&err) => tracing::warn!(%err, uid = one.routing_id, "a conversation cannot be made"),
            (Err(err), many) if is_refused(&err) => {
                let (first, rest) = many.split_at(many.len() / 2);
                parts.extend([rest, first]);
            }
            (made, _) => drop(made?),
        }
    }
    Ok(())
}

fn is_refused(err: &Status) -> bool {
    matches!(code_of(err), Some(Code::Rejected | Code::TooLarge))
}

/// Converts a sequence to the 32 bits that conversations store. Sequences of a channel end at `u32::MAX`.
pub fn position(seq: u64) -> u32 {
    u32::try_from(seq).unwrap_or(u32::MAX)
}
