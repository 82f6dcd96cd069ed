//! Reads members and sequences from the cluster, and writes conversations.

use tokio::time::Instant;
use tonic::Status;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_rpc::CallError;
use wk_rpc::status::code_from_status;
use wk_types::channel::CMD_SUFFIX;

use crate::changes::propose_with_retry;
use crate::cluster_client::ClusterClient;
use crate::limits::{LOOKUP_QUERIES_MAX, PROPOSE_COMMANDS_MAX};

/// Reads all members of a list.
pub async fn read_members(cluster: &impl ClusterClient, list: pb::ListKey) -> Result<Vec<String>, CallError> {
    let mut members = Vec::new();
    loop {
        let after = members.last().cloned().unwrap_or_default();
        let page = cluster
            .scan(pb::ScanRequest { list: Some(list.clone()), after, limit: crate::limits::SCAN_PAGE_MEMBERS })
            .await?;
        let is_empty = page.members.is_empty();
        members.extend(page.members.into_iter().map(|member| member.uid));
        if !page.more || is_empty {
            return Ok(members);
        }
    }
}

/// Reads for each user whether they are on the member list of the channel.
pub async fn are_members(
    cluster: &impl ClusterClient,
    channel: Option<&pb::ChannelRef>,
    uids: &[String],
) -> Result<Vec<bool>, CallError> {
    let list = Some(pb::ListKey { list: pb::List::Subscribers.into(), channel: channel.cloned() });
    let query = |uid: &String| pb::Query {
        kind: Some(pb::query::Kind::Contains(pb::MemberKey { list: list.clone(), member: uid.clone() })),
    };
    let mut is_member = Vec::with_capacity(uids.len());
    for chunk in uids.chunks(LOOKUP_QUERIES_MAX) {
        for response in cluster.lookup(chunk.iter().map(query).collect()).await? {
            match response.error {
                // The change of the list reports an invalid uid.
                Some(error) if error.code().is_retryable() || error.code() == Code::Damaged => return Err(error.into()),
                _ => is_member.push(response.number > 0),
            }
        }
    }
    Ok(is_member)
}

/// Reads the last sequences of channels and of their command channels.
pub async fn read_last_seqs(
    cluster: &impl ClusterClient,
    channels: &[pb::ChannelRef],
) -> Result<Vec<(u32, u32)>, CallError> {
    let query = |id: String, r#type| pb::Query { kind: Some(pb::query::Kind::LastSeq(pb::ChannelRef { id, r#type })) };
    let queries_for = |channel: &pb::ChannelRef| {
        [query(channel.id.clone(), channel.r#type), query(format!("{}{CMD_SUFFIX}", channel.id), channel.r#type)]
    };
    let responses = cluster.lookup(channels.iter().flat_map(queries_for).collect()).await?;
    let seqs = responses
        .into_iter()
        .map(|response| response.error.map_or(Ok(seq_to_u32(response.number)), |error| Err(CallError::from(error))));
    let seqs: Vec<u32> = seqs.collect::<Result<_, _>>()?;
    Ok(seqs.chunks(2).map(|pair| (pair.first().copied().unwrap_or(0), pair.last().copied().unwrap_or(0))).collect())
}

/// Changes conversations in order. A change that the cluster refuses permanently is skipped, so that nothing waits for
/// it forever.
///
/// # Errors
/// Some changes were not made by `deadline`.
pub async fn apply_changes(
    cluster: &impl ClusterClient,
    changes: &[pb::Command],
    deadline: Instant,
) -> Result<(), Status> {
    let mut batches: Vec<&[pb::Command]> = changes.chunks(PROPOSE_COMMANDS_MAX).rev().collect();
    while let Some(batch) = batches.pop() {
        match (propose_with_retry(cluster, batch.to_vec(), deadline).await, batch) {
            (Err(err), [command]) if is_permanent_error(&err) => {
                tracing::warn!(%err, uid = command.routing_id, "cannot create a conversation")
            }
            (Err(err), commands) if is_permanent_error(&err) => {
                let (first, rest) = commands.split_at(commands.len() / 2);
                batches.extend([rest, first]);
            }
            (result, _) => drop(result?),
        }
    }
    Ok(())
}

fn is_permanent_error(err: &Status) -> bool {
    matches!(code_from_status(err), Some(Code::Rejected | Code::TooLarge))
}

/// Converts a sequence to the 32 bits that conversations store. Sequences of a channel end at `u32::MAX`.
pub fn seq_to_u32(seq: u64) -> u32 {
    u32::try_from(seq).unwrap_or(u32::MAX)
}
