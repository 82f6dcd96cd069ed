//! What a request needs before a node of a cluster can carry it out. Pure functions.
//!
//! A deletion waits on the leader for the barrier of all shards, because it also reads the state of streams.

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::query::Kind;
use wk_types::Bucket;
use wk_types::channel::strip_cmd_suffix;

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

/// Finds the shards of keys.
#[derive(Debug, Clone, Copy)]
pub struct Sharding<'a> {
    /// Number of shards of the cluster.
    pub count: u16,
    /// Shards to which lists and searches are limited. `None`: they cover all.
    pub scope: Option<&'a [u16]>,
}

impl Route {
    pub(super) fn metadata(shards: Vec<u16>) -> Self {
        Self::Read(ReadSet { metadata: shards, messages: Vec::new() })
    }

    pub(super) fn messages(shards: Vec<u16>) -> Self {
        Self::Read(ReadSet { metadata: Vec::new(), messages: shards })
    }

    pub(super) fn both(shards: Vec<u16>) -> Self {
        Self::Read(ReadSet::both(shards))
    }
}

impl ReadSet {
    /// The metadata of all shards, and the messages of some.
    pub fn with_all_metadata(shard_count: u16, messages: Vec<u16>) -> Self {
        Self { metadata: (0..shard_count).collect(), messages }
    }

    /// The metadata of one user, and the messages of some shards.
    pub fn with_user(shard_count: u16, uid: &str, messages: Vec<u16>) -> Self {
        Self { metadata: vec![Sharding::new(shard_count).of_id(uid)], messages }
    }

    /// Both groups of these shards.
    pub fn both(shards: Vec<u16>) -> Self {
        Self { metadata: shards.clone(), messages: shards }
    }
}

impl Sharding<'_> {
    /// A cluster with `count` shards, without a scope.
    pub fn new(count: u16) -> Self {
        Self { count, scope: None }
    }

    /// Shard of a channel.
    pub fn of_channel(self, channel: &Option<pb::ChannelRef>) -> u16 {
        self.of_id(channel.as_ref().map_or("", |channel| &channel.id))
    }

    /// Shard of the database key of a channel, which begins with its bucket and its type.
    pub fn of_channel_key(self, key: &[u8]) -> u16 {
        let [high, low, _channel_type, ..] = *key else { return 0 };
        Bucket::from_index(u16::from_be_bytes([high, low])).map_or(0, |bucket| bucket.index() % self.count)
    }

    /// Shard that a query of a lookup reads.
    pub fn of_query(self, query: &pb::Query) -> u16 {
        match &query.kind {
            Some(Kind::Row(key)) => self.of_id(&key.id),
            Some(Kind::Contains(key)) => self.of_list(key.list.as_ref()),
            Some(Kind::Count(list)) => self.of_list(Some(list)),
            Some(Kind::LastSeq(channel)) => self.of_id(&channel.id),
            Some(Kind::Stored(key)) => self.of_channel(&key.channel),
            Some(Kind::Head(head)) => self.of_channel(&head.channel),
            Some(Kind::Conversation(key)) => self.of_id(&key.uid),
            None => self.of_id(""),
        }
    }

    pub(super) fn of_id(self, routing_id: &str) -> u16 {
        Bucket::for_key(strip_cmd_suffix(routing_id)).index() % self.count
    }

    pub(super) fn of_list(self, list: Option<&pb::ListKey>) -> u16 {
        match list {
            Some(list) => self.of_channel(&list.channel),
            None => self.of_id(""),
        }
    }

    /// Shard of the number of a bucket or of a channel group.
    pub(super) fn of_index(self, index: u32) -> u16 {
        u16::try_from(index % u32::from(self.count)).unwrap_or(0)
    }

    pub(super) fn of_indexes(self, indexes: &[u32]) -> Vec<u16> {
        sorted(indexes.iter().map(|index| self.of_index(*index)))
    }

    /// All shards of the scope.
    pub(super) fn all(self) -> Vec<u16> {
        match self.scope {
            Some(scope) => scope.to_vec(),
            None => (0..self.count).collect(),
        }
    }
}

/// Sorts shards, and removes duplicates.
pub fn sorted(shards: impl IntoIterator<Item = u16>) -> Vec<u16> {
    let mut shards: Vec<u16> = shards.into_iter().collect();
    shards.sort_unstable();
    shards.dedup();
    shards
}

pub(super) fn lookup(request: &pb::LookupRequest, shards: Sharding<'_>) -> Route {
    let mut metadata = Vec::new();
    let mut messages = Vec::new();
    for query in &request.queries {
        let shard = shards.of_query(query);
        match &query.kind {
            Some(Kind::LastSeq(_) | Kind::Stored(_) | Kind::Head(_)) => messages.push(shard),
            Some(Kind::Row(_) | Kind::Contains(_) | Kind::Count(_) | Kind::Conversation(_)) | None => {
                metadata.push(shard);
            }
        }
    }
    Route::Read(ReadSet { metadata: sorted(metadata), messages: sorted(messages) })
}

pub(super) fn current(request: &pb::CurrentRequest, shards: Sharding<'_>) -> Route {
    let receivers = request.messages.iter().flat_map(|copy| &copy.receivers);
    // The lists of a channel can hide its chat.
    let lists = request.messages.iter().filter(|copy| copy.find_muted).map(|copy| shards.of_channel(&copy.channel));
    Route::Read(ReadSet {
        metadata: sorted(receivers.map(|uid| shards.of_id(uid)).chain(lists)),
        messages: sorted(request.messages.iter().map(|copy| shards.of_channel(&copy.channel))),
    })
}

pub(super) fn load_cursors(request: &pb::LoadCursorsRequest, shards: Sharding<'_>) -> Route {
    if shards.scope.is_none() && !request.buckets.is_empty() {
        Route::messages(shards.of_indexes(&request.buckets))
    } else {
        Route::messages(shards.all())
    }
}

pub(super) fn channels(request: &pb::ChannelsRequest, shards: Sharding<'_>) -> Route {
    if request.last_bucket.is_none() && !request.claimed {
        Route::both(vec![shards.of_index(request.bucket)])
    } else {
        Route::both(shards.all())
    }
}

pub(super) fn search(request: &pb::SearchRequest, shards: Sharding<'_>) -> Route {
    if request.channel.is_none() {
        return Route::both(shards.all());
    }
    let mut needed = vec![shards.of_channel(&request.channel)];
    // The message after which the search begins may be in another channel.
    if request.start.is_none()
        && let Some(cursor) = &request.cursor
        && cursor.channel.is_some()
    {
        needed.push(shards.of_channel(&cursor.channel));
    }
    Route::both(sorted(needed))
}

pub(super) fn text_search(request: &pb::TextSearchRequest, shards: Sharding<'_>) -> Route {
    if request.all_channels {
        return Route::messages(shards.all());
    }
    let mut needed = sorted(request.channels.iter().map(|searched| shards.of_channel(&searched.channel)));
    if let Some(scope) = shards.scope {
        needed.retain(|shard| scope.contains(shard));
    }
    Route::messages(needed)
}
