//! What a request needs before a node of a cluster can carry it out. Pure functions.
//!
//! A deletion waits on the leader for the barrier of all shards, because it also reads the state of streams.

use wk_cluster_state::group::{channel_group_id, slot_group_id};
use wk_cluster_state::metadata::keys::bucket;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::query::Kind;
use wk_proto::cluster::v1::request::Op;
use wk_store::GroupId;
use wk_store::keys::chan_decode;

/// How a request is carried out. Lists of shards are sorted, and have no duplicates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Route {
    /// Here, at once. Appends are never forwarded, so that the owners of a bucket are fenced on one node.
    Local,
    /// On a node with the messages of this shard, without a barrier. A journal that is behind only delays its reader.
    Journal(u16),
    /// After a barrier, on nodes that have the data.
    Read(ReadSet),
    /// Here, when this node leads the channel groups of these shards.
    Claim(Vec<u16>),
    /// On the leader of this shard's channel group.
    ChannelLeader(u16),
    /// Split by shard, and each part on its leader.
    Split,
}

/// Shards that a read needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReadSet {
    /// Shards whose slot groups are read. Every node has these.
    pub metadata: Vec<u16>,
    /// Shards whose channel groups are read.
    pub messages: Vec<u16>,
}

impl ReadSet {
    /// The metadata of all shards, and the messages of some.
    pub fn with_all_metadata(shard_count: u16, messages: Vec<u16>) -> Self {
        Self { metadata: (0..shard_count).collect(), messages }
    }

    /// The metadata of one user, and the messages of some shards.
    pub fn with_user(shard_count: u16, uid: &str, messages: Vec<u16>) -> Self {
        Self { metadata: vec![shard_of(uid, shard_count)], messages }
    }

    /// Both groups of these shards.
    pub fn both(shards: Vec<u16>) -> Self {
        Self { metadata: shards.clone(), messages: shards }
    }

    pub fn groups(&self) -> impl Iterator<Item = GroupId> {
        let slot_groups = self.metadata.iter().copied().map(slot_group_id);
        slot_groups.chain(self.messages.iter().copied().map(channel_group_id))
    }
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

pub(super) fn shard_of_channel(channel: Option<&pb::ChannelRef>, shard_count: u16) -> u16 {
    shard_of(channel_id(channel), shard_count)
}

/// Shard of the database key of a channel.
pub(super) fn shard_of_key(key: &[u8], shard_count: u16) -> u16 {
    chan_decode(key).map_or(0, |(bucket, ..)| bucket.index() % shard_count)
}

/// Shard that a query of a lookup reads.
pub fn shard_of_query(query: &pb::Query, shard_count: u16) -> u16 {
    let routing_id = match &query.kind {
        Some(Kind::Row(key)) => key.id.as_str(),
        Some(Kind::Contains(key)) => list_id(key.list.as_ref()),
        Some(Kind::Count(list)) => list_id(Some(list)),
        Some(Kind::LastSeq(channel)) => &channel.id,
        Some(Kind::Stored(key)) => channel_id(key.channel.as_ref()),
        Some(Kind::Head(head)) => channel_id(head.channel.as_ref()),
        Some(Kind::Conversation(key)) => &key.uid,
        None => "",
    };
    shard_of(routing_id, shard_count)
}

fn reads_messages(query: &pb::Query) -> bool {
    match &query.kind {
        Some(Kind::LastSeq(_) | Kind::Stored(_) | Kind::Head(_)) => true,
        Some(Kind::Row(_) | Kind::Contains(_) | Kind::Count(_) | Kind::Conversation(_)) | None => false,
    }
}

/// Whether a read is about the few values that exist once in a cluster, such as the system accounts. All shards depend
/// on them, so while their own shard has no quorum, the local replica answers.
pub fn reads_global_settings(op: &Op) -> bool {
    match op {
        Op::Scan(pb::ScanRequest { list: Some(key), .. }) => {
            matches!(key.list(), pb::List::SystemUids | pb::List::Plugins)
        }
        Op::Spool(request) => request.queue.starts_with(wk_proto::FILE_QUEUE_PREFIX),
        Op::Lookup(request) => matches!(request.queries.as_slice(), [query] if is_system_row(query)),
        _ => false,
    }
}

fn is_system_row(query: &pb::Query) -> bool {
    matches!(&query.kind, Some(Kind::Row(key)) if key.table() == pb::Table::System)
}

pub(super) fn sorted(shards: impl Iterator<Item = u16>) -> Vec<u16> {
    let mut shards: Vec<u16> = shards.collect();
    shards.sort_unstable();
    shards.dedup();
    shards
}

impl Route {
    /// Returns the route of a request.
    pub fn of(op: &Op, shard_count: u16) -> Self {
        Self::within(op, shard_count, None)
    }

    /// Like [`Route::of`]. With a `scope`, lists and searches cover only these shards.
    pub fn within(op: &Op, shard_count: u16, scope: Option<&[u16]>) -> Self {
        let shard = |channel: &Option<pb::ChannelRef>| shard_of_channel(channel.as_ref(), shard_count);
        let shard_at = |index: u32| u16::try_from(index % u32::from(shard_count)).unwrap_or(0);
        let all = || scope.map_or_else(|| (0..shard_count).collect(), <[u16]>::to_vec);
        let metadata = |metadata| Self::Read(ReadSet { metadata, messages: Vec::new() });
        let messages = |messages| Self::Read(ReadSet { metadata: Vec::new(), messages });
        let with_all_metadata = |messages| Self::Read(ReadSet::with_all_metadata(shard_count, messages));
        match op {
            Op::Append(_) | Op::AllocIds(_) => Self::Local,
            Op::Journal(request) => Self::Journal(shard_at(request.group)),
            Op::SaveCursors(request) if request.owner.is_some() => {
                Self::Claim(sorted(request.cursors.iter().map(|cursor| shard_at(cursor.group))))
            }
            Op::SaveCursors(_) | Op::Propose(_) => Self::Split,
            Op::Edit(pb::EditRequest { channel, .. })
            | Op::React(pb::ReactRequest { channel, .. })
            | Op::EraseReactions(pb::EraseReactionsRequest { channel, .. })
            | Op::Delete(pb::FindRequest { channel, .. })
            | Op::Clear(pb::ClearRequest { channel, .. })
            | Op::Import(pb::ImportRequest { channel, .. }) => Self::ChannelLeader(shard(channel)),
            Op::Lookup(request) => Self::Read(ReadSet {
                metadata: queried_shards(request.queries.iter().filter(|query| !reads_messages(query)), shard_count),
                messages: queried_shards(request.queries.iter().filter(|query| reads_messages(query)), shard_count),
            }),
            Op::Read(pb::ReadRequest { channel, .. })
            | Op::Edited(pb::EditedRequest { channel, .. })
            | Op::ReactionChanges(pb::ReactionChangesRequest { channel, .. })
            | Op::MessageReactions(pb::MessageReactionsRequest { channel, .. }) => messages(vec![shard(channel)]),
            Op::Find(pb::FindRequest { channel, .. }) | Op::ChannelUsage(pb::ChannelUsageRequest { channel }) => {
                Self::Read(ReadSet::both(vec![shard(channel)]))
            }
            Op::Recent(request) => messages(sorted(request.channels.iter().map(|head| shard(&head.channel)))),
            Op::Changed(request) => messages(sorted(request.keys.iter().map(|key| shard_of_key(key, shard_count)))),
            Op::LoadCursors(request) if scope.is_none() && !request.buckets.is_empty() => {
                messages(sorted(request.buckets.iter().copied().map(shard_at)))
            }
            Op::LoadCursors(_) => messages(all()),
            Op::Spool(request) if !request.all_nodes => metadata(vec![shard_of(&request.queue, shard_count)]),
            Op::Scan(request) => metadata(vec![shard_of(list_id(request.list.as_ref()), shard_count)]),
            Op::Conversations(request) => metadata(vec![shard_of(&request.uid, shard_count)]),
            Op::Events(request) => metadata(sorted(request.streams.iter().map(|stream| shard(&stream.channel)))),
            Op::PendingUpdates(request) => metadata(sorted(request.buckets.iter().copied().map(shard_at))),
            Op::Newest(request) if request.table() == pb::Table::Unspecified => messages(all()),
            Op::Newest(_) | Op::Rows(_) | Op::Spool(_) | Op::DeadLetters(_) => metadata(all()),
            // The most that a sync can read. Its barrier usually covers less metadata.
            Op::ConversationSync(_) | Op::UnreadTotals(_) => with_all_metadata(all()),
            Op::Readers(request) => with_all_metadata(vec![shard(&request.channel)]),
            Op::Current(request) => {
                let receivers = request.messages.iter().flat_map(|copy| &copy.receivers);
                Self::Read(ReadSet {
                    metadata: sorted(receivers.map(|uid| shard_of(uid, shard_count))),
                    messages: sorted(request.messages.iter().map(|copy| shard(&copy.channel))),
                })
            }
            Op::Channels(request) if request.last_bucket.is_none() && !request.claimed => {
                Self::Read(ReadSet::both(vec![shard_at(request.bucket)]))
            }
            Op::Search(pb::SearchRequest { channel: channel @ Some(_), cursor: from, start, .. }) => {
                // The message after which the search begins may be in another channel.
                let from = from.iter().filter(|from| start.is_none() && from.channel.is_some());
                Self::Read(ReadSet::both(sorted(from.map(|from| shard(&from.channel)).chain([shard(channel)]))))
            }
            Op::TextSearch(request) if request.all_channels => messages(all()),
            Op::TextSearch(request) => {
                let shards = request.channels.iter().map(|searched| shard(&searched.channel));
                messages(sorted(shards.filter(|shard| scope.is_none_or(|scope| scope.contains(shard)))))
            }
            Op::Channels(_) | Op::Search(_) => Self::Read(ReadSet::both(all())),
        }
    }
}

fn queried_shards<'a>(queries: impl Iterator<Item = &'a pb::Query>, shard_count: u16) -> Vec<u16> {
    sorted(queries.map(|query| shard_of_query(query, shard_count)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_needs_only_the_groups_of_its_keys() {
        let channel = |id: &str| pb::ChannelRef { id: id.into(), r#type: 2 };
        let shard = |id| wk_types::Bucket::for_key(id).index() % 16;
        let queries = [
            Kind::LastSeq(channel("g____cmd")),
            Kind::Row(pb::RowKey { id: "h".into(), ..pb::RowKey::default() }),
            Kind::Conversation(pb::ConversationKey { uid: "ann".into(), channel: Some(channel("i")) }),
        ];
        let queries = queries.into_iter().map(|of| pb::Query { kind: Some(of) }).collect();
        let route = |op| Route::of(&op, 16);
        assert_eq!(
            route(Op::Lookup(pb::LookupRequest { queries, partial: false })),
            Route::Read(ReadSet {
                metadata: sorted([shard("h"), shard("ann")].into_iter()),
                messages: vec![shard("g")]
            })
        );
        let find = pb::FindRequest { channel: Some(channel("g")), ..pb::FindRequest::default() };
        assert_eq!(route(Op::Find(find.clone())), Route::Read(ReadSet::both(vec![shard("g")])));
        assert_eq!(route(Op::Delete(find)), Route::ChannelLeader(shard("g")));
        let search = Op::Search(pb::SearchRequest::default());
        assert_eq!(Route::within(&search, 16, Some(&[3, 5])), Route::Read(ReadSet::both(vec![3, 5])));
        assert_eq!(route(search), Route::Read(ReadSet::both((0..16).collect())));
    }
}
