//! The raft groups that a read needs. Pure functions.

use wk_cluster_state::group::{channel_group_id, slot_group_id};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::query::Kind;
use wk_proto::cluster::v1::request::Op;
use wk_rpc::requests::ReadSet;
use wk_store::GroupId;

/// The groups that have the data of a read.
pub fn groups_of(read_set: &ReadSet) -> impl Iterator<Item = GroupId> {
    let slot_groups = read_set.metadata.iter().copied().map(slot_group_id);
    slot_groups.chain(read_set.messages.iter().copied().map(channel_group_id))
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

#[cfg(test)]
mod tests {
    use wk_rpc::requests::{Route, Sharding, sorted};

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
        let route = |op| Route::of(&op, Sharding::new(16));
        assert_eq!(
            route(Op::Lookup(pb::LookupRequest { queries, partial: false })),
            Route::Read(ReadSet { metadata: sorted([shard("h"), shard("ann")]), messages: vec![shard("g")] })
        );
        let find = pb::FindRequest { channel: Some(channel("g")), ..pb::FindRequest::default() };
        assert_eq!(route(Op::Find(find.clone())), Route::Read(ReadSet::both(vec![shard("g")])));
        assert_eq!(route(Op::Delete(find)), Route::ChannelLeader(shard("g")));
        let search = Op::Search(pb::SearchRequest::default());
        assert_eq!(
            Route::of(&search, Sharding { count: 16, scope: Some(&[3, 5]) }),
            Route::Read(ReadSet::both(vec![3, 5]))
        );
        assert_eq!(route(search), Route::Read(ReadSet::both((0..16).collect())));
    }

    #[test]
    fn shard_of_a_channel_key_is_that_of_its_bucket() {
        let bucket = wk_types::Bucket::from_index(1_001).unwrap();
        let key = wk_store::keys::chan(bucket, 2, b"g");
        assert_eq!(Sharding::new(16).of_channel_key(&key), 1_001 % 16);
        assert_eq!(Sharding::new(16).of_channel_key(&key[..2]), 0);
    }
}
