//! Reads members and sequences from the cluster, and writes conversations.

use std::collections::BTreeSet;

use tokio::time::Instant;
use tonic::Status;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_rpc::CallError;
use wk_rpc::status::code_from_status;
use wk_types::channel::CMD_SUFFIX;

use super::list_change::{ListChange, Listing, Transitions};
use crate::changes::propose_with_retry;
use crate::cluster_client::ClusterClient;
use crate::limits::{LOOKUP_QUERIES_MAX, PROPOSE_COMMANDS_MAX, SCAN_PAGE_MEMBERS};

/// The present members of a channel, and the changes that led to them since a message was stored.
#[derive(Debug, Default, PartialEq)]
pub struct MemberHistory {
    pub members: Vec<String>,
    pub changes: Vec<pb::MemberChange>,
}

/// Reads all members of a list.
pub async fn read_members(cluster: &impl ClusterClient, list: pb::ListKey) -> Result<Vec<String>, CallError> {
    Ok(read_member_history(cluster, list, None).await?.members)
}

pub async fn read_member_history(
    cluster: &impl ClusterClient,
    list: pb::ListKey,
    changes_after: Option<pb::Position>,
) -> Result<MemberHistory, CallError> {
    let first_page =
        pb::ScanRequest { list: Some(list), after: String::new(), limit: SCAN_PAGE_MEMBERS, changes_after };
    let mut members = Vec::new();
    loop {
        let after = members.last().cloned().unwrap_or_default();
        let page = cluster.scan(pb::ScanRequest { after, ..first_page.clone() }).await?;
        let is_empty = page.members.is_empty();
        members.extend(page.members.into_iter().map(|member| member.uid));
        if !page.more || is_empty {
            return Ok(MemberHistory { members, changes: page.changes });
        }
    }
}

/// Reads what a change will do. Call it under the lock of the bucket.
pub async fn read_transitions<'a>(
    cluster: &impl ClusterClient,
    change: &ListChange<'a>,
) -> Result<Transitions<'a>, CallError> {
    let mut uids: BTreeSet<String> = change.named_uids().cloned().collect();
    for list in [pb::List::Subscribers, pb::List::Deny] {
        if !change.clears(list) {
            continue;
        }
        // The api clears only short lists. It removes the users of longer ones by name.
        let list = pb::ListKey { list: list.into(), channel: Some(change.channel.clone()) };
        uids.extend(read_members(cluster, list).await?);
    }
    let uids = Vec::from_iter(uids);
    let listings = read_listings(cluster, change.channel, &uids).await?;
    let last_seqs = read_last_seqs(cluster, std::slice::from_ref(change.channel)).await?.pop().unwrap_or_default();
    Ok(change.apply(uids.into_iter().zip(listings), last_seqs))
}

async fn read_listings(
    cluster: &impl ClusterClient,
    channel: &pb::ChannelRef,
    uids: &[String],
) -> Result<Vec<Listing>, CallError> {
    let mut is_listed = Vec::with_capacity(2 * uids.len());
    for chunk in uids.chunks(LOOKUP_QUERIES_MAX / 2) {
        for response in cluster.lookup(chunk.iter().flat_map(|uid| listing_queries(channel, uid)).collect()).await? {
            match response.error {
                // The change of the list reports an invalid uid.
                Some(error) if !matches!(error.code(), Code::Rejected | Code::TooLarge) => return Err(error.into()),
                _ => is_listed.push(response.number > 0),
            }
        }
    }
    let (pairs, _) = is_listed.as_chunks();
    Ok(pairs.iter().map(|&[is_member, is_denied]| Listing { is_member, is_denied }).collect())
}

/// Queries whether a user is on the member list, and on the deny list.
fn listing_queries(channel: &pb::ChannelRef, uid: &str) -> [pb::Query; 2] {
    [pb::List::Subscribers, pb::List::Deny].map(|list| {
        let list = Some(pb::ListKey { list: list.into(), channel: Some(channel.clone()) });
        pb::Query { kind: Some(pb::query::Kind::Contains(pb::MemberKey { list, member: uid.to_owned() })) }
    })
}

/// Queries the last sequence of a channel, and of its command channel.
fn last_seq_queries(channel: &pb::ChannelRef) -> [pb::Query; 2] {
    let command_channel = pb::ChannelRef { id: format!("{}{CMD_SUFFIX}", channel.id), r#type: channel.r#type };
    [channel.clone(), command_channel].map(|channel| pb::Query { kind: Some(pb::query::Kind::LastSeq(channel)) })
}

/// Reads the last sequences of channels and of their command channels.
pub async fn read_last_seqs(
    cluster: &impl ClusterClient,
    channels: &[pb::ChannelRef],
) -> Result<Vec<(u32, u32)>, CallError> {
    let mut seqs = Vec::with_capacity(2 * channels.len());
    for response in cluster.lookup(channels.iter().flat_map(last_seq_queries).collect()).await? {
        if let Some(error) = response.error {
            return Err(error.into());
        }
        seqs.push(seq_to_u32(response.number));
    }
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
