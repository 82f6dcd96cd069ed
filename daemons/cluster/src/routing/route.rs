//! What a request needs before a node of a cluster can carry it out. Pure functions.

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::query::Of;
use wk_proto::cluster::v1::request::Op;

use crate::shard::keys::bucket;

/// How a request is carried out. Lists of shards are sorted, and have no duplicates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Route {
    /// Here, at once. Appends are never forwarded, so that the owners of a bucket are fenced on one node.
    Local,
    /// Here, after a barrier for these shards.
    Read(Vec<u16>),
    /// Here, when this node leads the channel groups of these shards.
    Claim(Vec<u16>),
    /// On the leader of this shard's channel group.
    ChannelLeader(u16),
    /// Split by shard, and each part on its leader.
    Split,
}

fn shard_of(routing_id: &str, shard_count: u16) -> u16 {
    bucket(routing_id).index() % shard_count
}

fn channel_id(channel: Option<&pb::ChannelRef>) -> &str {
    channel.map_or("", |channel| &channel.id)
}

fn list_id(list: Option<&pb::ListKey>) -> &str {
    channel_id(list.and_then(|list| list.channel.as_ref()))
}

/// Shard that a query of a lookup reads.
pub fn shard_of_query(query: &pb::Query, shard_count: u16) -> u16 {
    let routing_id = match &query.of {
        Some(Of::Row(key)) => key.id.as_str(),
        Some(Of::Contains(key)) => list_id(key.list.as_ref()),
        Some(Of::Count(list)) => list_id(Some(list)),
        Some(Of::LastSeq(channel)) => &channel.id,
        Some(Of::Stored(key)) => channel_id(key.channel.as_ref()),
        Some(Of::Head(head)) => channel_id(head.channel.as_ref()),
        Some(Of::Conversation(key)) => &key.uid,
        None => "",
    };
    shard_of(routing_id, shard_count)
}

fn sorted(shards: impl Iterator<Item = u16>) -> Vec<u16> {
    let mut shards: Vec<u16> = shards.collect();
    shards.sort_unstable();
    shards.dedup();
    shards
}

impl Route {
    /// Returns the route of a request.
    pub fn of(op: &Op, shard_count: u16) -> Self {
        let shard = |channel: &Option<pb::ChannelRef>| shard_of(channel_id(channel.as_ref()), shard_count);
        let shard_at = |index: u32| u16::try_from(index % u32::from(shard_count)).unwrap_or(0);
        match op {
            // A journal that is behind only delays its reader.
            Op::Append(_) | Op::AllocIds(_) | Op::Journal(_) => Self::Local,
            Op::SaveCursors(request) if request.owner.is_some() => {
                Self::Claim(sorted(request.cursors.iter().map(|cursor| shard_at(cursor.group))))
            }
            Op::SaveCursors(_) | Op::Propose(_) => Self::Split,
            Op::Edit(pb::EditRequest { channel, .. })
            | Op::Delete(pb::FindRequest { channel, .. })
            | Op::Clear(pb::ClearRequest { channel, .. })
            | Op::Import(pb::ImportRequest { channel, .. }) => Self::ChannelLeader(shard(channel)),
            Op::Lookup(request) => {
                Self::Read(sorted(request.queries.iter().map(|query| shard_of_query(query, shard_count))))
            }
            Op::Read(pb::ReadRequest { channel, .. })
            | Op::Find(pb::FindRequest { channel: channel @ Some(_), .. })
            | Op::Edited(pb::EditedRequest { channel, .. })
            | Op::Extent(pb::ExtentRequest { channel }) => Self::Read(vec![shard(channel)]),
            Op::Scan(request) => Self::Read(vec![shard_of(list_id(request.list.as_ref()), shard_count)]),
            Op::Conversations(request) => Self::Read(vec![shard_of(&request.uid, shard_count)]),
            Op::Recent(request) => Self::Read(sorted(request.channels.iter().map(|head| shard(&head.channel)))),
            Op::Events(request) => Self::Read(sorted(request.of.iter().map(|stream| shard(&stream.channel)))),
            Op::Owed(request) => Self::Read(sorted(request.buckets.iter().copied().map(shard_at))),
            Op::ConversationSync(_)
            | Op::Readers(_)
            | Op::Current(_)
            | Op::LoadCursors(_)
            | Op::Channels(_)
            | Op::Rows(_)
            | Op::Newest(_)
            | Op::Find(_)
            | Op::Search(_)
            | Op::Spool(_)
            | Op::Dead(_) => Self::Read((0..shard_count).collect()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_needs_only_the_shards_of_its_keys() {
        let channel = |id: &str| pb::ChannelRef { id: id.into(), r#type: 2 };
        let shard = |id| wk_types::Bucket::for_key(id).index() % 16;
        let queries = [
            Of::LastSeq(channel("g____cmd")),
            Of::Row(pb::RowKey { id: "g".into(), ..pb::RowKey::default() }),
            Of::Conversation(pb::ConversationKey { uid: "ann".into(), channel: Some(channel("h")) }),
        ];
        let queries = queries.into_iter().map(|of| pb::Query { of: Some(of) }).collect();
        let route = |op| Route::of(&op, 16);
        assert_eq!(
            route(Op::Lookup(pb::LookupRequest { queries, partial: false })),
            Route::Read(sorted([shard("g"), shard("ann")].into_iter()))
        );
        let find = |channel| pb::FindRequest { channel, ..pb::FindRequest::default() };
        assert_eq!(route(Op::Find(find(Some(channel("g"))))), Route::Read(vec![shard("g")]));
        assert_eq!(route(Op::Find(find(None))), Route::Read((0..16).collect()));
        assert_eq!(route(Op::Delete(find(Some(channel("g"))))), Route::ChannelLeader(shard("g")));
    }
}
