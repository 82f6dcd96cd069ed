//! Tests that the text of an ending stream is written into its message once, also with repeated ends and concurrent
//! edits.

use std::sync::Arc;

use tokio::sync::watch;
use wk_link::item::{Body as _, EditNotice};
use wk_link::record::Message;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::node::v1 as node;
use wk_rpc::{ClusterDataClient, NodeTableWatch, Table};
use wk_testkit::fake_cluster::{APPEND_TIME_S, FakeCluster};
use wk_types::features::LEVEL_EDITS;
use wk_types::{ChannelKey, ChannelType};
use wk_worker::channel::stream::completion::{StreamEnd, complete_message};

/// A cluster with a stream message.
struct Fixture {
    channel: pb::ChannelRef,
    cluster: FakeCluster,
    client: ClusterDataClient,
    _table: watch::Sender<Arc<Table>>,
    _dir: tempfile::TempDir,
}

fn channel_key(channel: &pb::ChannelRef) -> ChannelKey {
    ChannelKey::new(channel.id.as_str(), ChannelType(u8::try_from(channel.r#type).unwrap()))
}

async fn start_stream(payload: &[u8]) -> Fixture {
    start_stream_in("g", 2, payload).await
}

async fn start_stream_in(id: &str, channel_type: u32, payload: &[u8]) -> Fixture {
    let channel = pb::ChannelRef { id: id.into(), r#type: channel_type };
    let dir = tempfile::tempdir().unwrap();
    let cluster = FakeCluster::default();
    let socket = dir.path().join("cluster.sock");
    cluster.serve(&socket);
    let instance = node::Instance {
        name: "cluster@0".into(),
        generation: 1,
        incarnation: 1,
        state: node::State::Ready.into(),
        link_socket: socket.display().to_string(),
        pid: 1,
        ..node::Instance::default()
    };
    let pool = node::PoolSlots { daemon: "cluster".into(), slots: vec![0], ..node::PoolSlots::default() };
    let table = node::Table {
        epoch: 1,
        node_id: 1,
        admitted: true,
        instances: vec![instance],
        pools: vec![pool],
        ..node::Table::default()
    };
    let table = watch::channel(Arc::new(Table::from(table))).0;
    let client = ClusterDataClient::connect(NodeTableWatch::from_channel(table.subscribe()));
    let message = Message {
        message_id: 7,
        flags: 0,
        setting: 2,
        expire: 0,
        client_seq: 0,
        from_uid: "bot",
        client_msg_no: "no",
        topic: "",
        stream_no: "",
        payload,
    };
    let row = pb::StreamRow { channel: Some(channel.clone()), from_uid: "bot".into(), message_id: 7, deleted: false };
    cluster.set_feature_level(LEVEL_EDITS);
    cluster.append(&channel_key(&channel), &message);
    let key = Some(pb::RowKey { table: pb::Table::Stream.into(), id: "no".into(), sub: 0 });
    cluster.apply(Change::Put(pb::PutRow { key, value: prost::Message::encode_to_vec(&row) }));
    // The client learns the feature level of the cluster from the first reply.
    client.lookup(Vec::new()).await.unwrap();
    Fixture { channel, cluster, client, _table: table, _dir: dir }
}

impl Fixture {
    /// Ends a stream with this text. Returns the message id and version in the edit notice for clients.
    async fn end_stream_by_client_msg_no(&self, client_msg_no: &str, text: &str) -> Option<(i64, u32)> {
        let stream = pb::StreamRef { channel: Some(self.channel.clone()), client_msg_no: client_msg_no.into() };
        let completed =
            complete_message(&self.client, &StreamEnd { stream, text: text.into(), failed: false }).await.unwrap()?;
        // Other clients get the message as it is stored.
        assert_eq!((completed.message_seq, completed.timestamp_s), (1, APPEND_TIME_S));
        assert_eq!(Message::decode(&completed.message).unwrap().payload, self.stored().0.as_bytes());
        let notice = completed.notice?;
        let notice = EditNotice::decode(&notice).unwrap();
        assert_eq!((notice.channel_id, notice.message_seq), (&*self.channel.id, 1));
        Some((notice.message_id, notice.version))
    }

    async fn end_stream(&self, text: &str) -> Option<u32> {
        self.end_stream_by_client_msg_no("no", text).await.map(|(_, version)| version)
    }

    /// Payload and version of the message, and the number of edits.
    fn stored(&self) -> (String, u32, usize) {
        let (payload, version) = self.cluster.payload_and_version(&channel_key(&self.channel), 7).unwrap();
        (String::from_utf8(payload).unwrap(), version, self.cluster.edit_count())
    }
}

#[tokio::test]
async fn repeated_end_edits_only_if_text_changed() {
    let fixture = start_stream(br#"{"type":1,"content":""}"#).await;
    assert_eq!(fixture.end_stream("a").await, Some(1));
    // The worker crashes before the end is stored. The next worker gets the end again, or the text continues.
    assert_eq!(fixture.end_stream("a").await, Some(1));
    assert_eq!(fixture.stored(), (r#"{"type":1,"content":"a"}"#.into(), 1, 1));
    assert_eq!(fixture.end_stream("ab").await, Some(2));
    assert_eq!(fixture.stored(), (r#"{"type":1,"content":"ab"}"#.into(), 2, 2));
}

#[tokio::test]
async fn concurrent_backend_edit_is_preserved() {
    let fixture = start_stream(br#"{"type":1,"content":""}"#).await;
    let recalled = br#"{"type":1,"content":""}"#;
    // Another owner has stored the end, and a backend edits the message between our read and our edit.
    fixture.cluster.add_competing_edit(recalled);
    assert_eq!(fixture.end_stream("a").await, None);
    // The message had ended with `stream.finish`. Now its text ends too.
    assert_eq!(fixture.end_stream("a").await, None);
    assert_eq!(fixture.stored(), (String::from_utf8(recalled.to_vec()).unwrap(), 1, 1));
}

#[tokio::test]
async fn non_text_or_missing_message_is_not_edited() {
    let fixture = start_stream(b"thinking").await;
    assert_eq!(fixture.end_stream("a").await, None);
    assert_eq!(fixture.stored(), ("thinking".into(), 0, 0));
    assert_eq!(fixture.end_stream_by_client_msg_no("other", "a").await, None, "events without a message");
}

#[tokio::test]
async fn edit_notice_has_message_id_only_in_person_channel() {
    let payload = br#"{"content":""}"#;
    assert_eq!(start_stream_in("g", 2, payload).await.end_stream_by_client_msg_no("no", "a").await, Some((0, 1)));
    assert_eq!(start_stream_in("bot@ann", 1, payload).await.end_stream_by_client_msg_no("no", "a").await, Some((7, 1)));
}
