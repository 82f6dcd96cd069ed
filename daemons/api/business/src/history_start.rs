//! Start of the readable history for a uid that is used again. After a user is erased, other users keep the messages
//! that they wrote to this user. A new user with the same uid must not read them. The rows are described in
//! [`wk_types::history_start`].

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_telemetry::{Damaged, OkOrReport as _};
use wk_types::ChannelKey;
use wk_types::history_start::{MARKER_ROW_SUBKEY, channel_row_subkey, decode_seq};

use crate::limits::QUERIES_PER_LOOKUP;
use crate::node::queries::lookup_all;
use crate::node::{Node, NodeError};

fn row_key(id: &str, sub: u32) -> pb::RowKey {
    pb::RowKey { table: pb::Table::System.into(), id: id.to_owned(), sub }
}

/// Key of the row which marks that the uid has rows for channels.
fn marker_key(uid: &str) -> pb::RowKey {
    row_key(uid, MARKER_ROW_SUBKEY)
}

/// Key of the row for this uid and channel. `None`: the channel id does not contain the uid.
fn start_row_key(uid: &str, channel: &ChannelKey) -> Option<pb::RowKey> {
    channel_row_subkey(uid, channel.kind, &channel.id).map(|sub| row_key(&channel.id, sub))
}

fn put_command(key: pb::RowKey, value: Vec<u8>) -> pb::Command {
    pb::Command { routing_id: key.id.clone(), change: Some(Change::Put(pb::PutRow { key: Some(key), value })) }
}

/// Command that hides messages up to `last_seq` from later users of this uid. `None`: the channel is empty, or its id
/// does not contain the uid.
pub fn hide_command(uid: &str, channel: &ChannelKey, last_seq: u32) -> Option<pb::Command> {
    if last_seq == 0 {
        return None;
    }
    Some(put_command(start_row_key(uid, channel)?, last_seq.to_le_bytes().to_vec()))
}

/// Command which marks that a row of [`hide_command`] exists for this uid.
pub fn marker_command(uid: &str) -> pb::Command {
    put_command(marker_key(uid), vec![1])
}

fn row_query(key: pb::RowKey) -> pb::Query {
    pb::Query { kind: Some(pb::query::Kind::Row(key)) }
}

fn stored_seq(response: pb::QueryResult) -> Result<u32, NodeError> {
    let Some(value) = response.value else { return Ok(0) };
    decode_seq(&value).ok_or_report(Damaged::Row, "start of a history").ok_or(NodeError::MalformedRow)
}

/// Last sequence that belongs to an erased user with the same uid; 0: none.
pub(crate) async fn hidden_seq(node: &dyn Node, uid: &str, channel: &ChannelKey) -> Result<u32, NodeError> {
    let Some(key) = start_row_key(uid, channel) else { return Ok(0) };
    lookup_all(node, vec![row_query(key)]).await?.pop().map_or(Ok(0), stored_seq)
}

/// Like [`hidden_seq`], for several channels. The results are in the order of `channels`.
pub(crate) async fn hidden_seqs(node: &dyn Node, uid: &str, channels: &[&ChannelKey]) -> Result<Vec<u32>, NodeError> {
    let mut seqs = vec![0; channels.len()];
    if uid.is_empty()
        || channels.is_empty()
        || lookup_all(node, vec![row_query(marker_key(uid))]).await?.iter().all(|marker| marker.value.is_none())
    {
        return Ok(seqs);
    }
    let keys: Vec<_> = channels
        .iter()
        .enumerate()
        .filter_map(|(index, channel)| Some((index, start_row_key(uid, channel)?)))
        .collect();
    for chunk in keys.chunks(QUERIES_PER_LOOKUP) {
        let found = lookup_all(node, chunk.iter().map(|(_, key)| row_query(key.clone())).collect()).await?;
        for ((index, _), response) in chunk.iter().zip(found) {
            if let Some(seq) = seqs.get_mut(*index) {
                *seq = stored_seq(response)?;
            }
        }
    }
    Ok(seqs)
}

/// Hides messages that belong to an erased user with the same uid.
pub(crate) async fn hide_erased_messages(
    node: &dyn Node,
    uid: &str,
    rows: &mut [(ChannelKey, pb::Conversation)],
) -> Result<(), NodeError> {
    let seqs = hidden_seqs(node, uid, &rows.iter().map(|(channel, _)| channel).collect::<Vec<_>>()).await?;
    for ((_, row), seq) in rows.iter_mut().zip(seqs) {
        row.deleted = row.deleted.max(seq);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use wk_types::ChannelType;
    use wk_types::channel::person_channel_id;

    use super::*;
    use crate::conversations::{ReadPermits, sync, sync_channels, sync_messages};
    use crate::direct_node::fixtures::{TestNode, test_node};
    use crate::dto::{Conversation, MessageResp, MessageSync, decode};
    use crate::history;
    use crate::node::queries::propose;

    fn seqs(messages: &[MessageResp]) -> Vec<u64> {
        messages.iter().map(|message| message.message_seq).collect()
    }

    /// Reads the chat with `peer` in six ways, and returns the sequences of each: newest page, oldest page, last
    /// message, conversation list, conversation by the peer's uid, and conversation by its internal id.
    async fn read_all_ways(cluster: &TestNode, uid: &str, peer: &str) -> [Vec<u64>; 6] {
        let permits = ReadPermits::new(wk_telemetry::Metrics::new().counter("wk_test_cut_total", "For a test."));
        let page = async |start_message_seq, pull_mode| {
            let login_uid = uid.to_owned();
            let channel_id = peer.to_owned();
            let request = MessageSync {
                login_uid,
                channel_id,
                channel_type: 1,
                start_message_seq,
                pull_mode,
                limit: 2,
                ..MessageSync::default()
            };
            seqs(&history::sync(cluster, request).await.unwrap().messages)
        };
        let newest = history::last_message(cluster, peer, ChannelType::PERSON, uid).await.unwrap();
        let recents = |chats: Vec<Conversation>| chats.iter().flat_map(|chat| seqs(&chat.recents)).collect::<Vec<_>>();
        let list_body = format!(r#"{{"uid":"{uid}","msg_count":9}}"#);
        let by_peer_body =
            format!(r#"{{"uid":"{uid}","msg_count":9,"channels":[{{"channel_id":"{peer}","channel_type":1}}]}}"#);
        let id = person_channel_id(uid, peer);
        let by_id_body = format!(
            r#"{{"uid":"{uid}","msg_count":9,"channels":[{{"channel_id":"{id}","channel_type":1,"last_msg_seq":0}}]}}"#
        );
        let by_id = sync_messages(cluster, &permits, decode(by_id_body.as_bytes()).unwrap()).await.unwrap();
        [
            page(0, 0).await,
            page(1, 1).await,
            newest.iter().map(|message| message.message_seq).collect(),
            recents(sync(cluster, &permits, 100, decode(list_body.as_bytes()).unwrap()).await.unwrap()),
            recents(sync_channels(cluster, &permits, decode(by_peer_body.as_bytes()).unwrap()).await.unwrap()),
            by_id.iter().flat_map(|recent| seqs(&recent.messages)).collect(),
        ]
    }

    #[tokio::test]
    async fn reused_uid_reads_only_messages_after_erasure() {
        let cluster = test_node(0);
        let person_channel = ChannelKey::new(person_channel_id("kim", "ben"), ChannelType::PERSON);
        let write = |read_seq: u32| {
            cluster.store_message(&person_channel, "ben");
            for uid in ["kim", "ben"] {
                // The channel worker changes conversations in this way.
                let kinds = pb::Kinds::Chat.into();
                let merge_mode = pb::MergeMode::IfMissing.into();
                cluster.change_conversation(
                    uid,
                    &person_channel,
                    pb::ConversationChange { kinds, merge_mode, read: Some(read_seq), ..Default::default() },
                );
            }
        };
        (0..3).for_each(write);
        cluster.change_conversation(
            "kim",
            &person_channel,
            pb::ConversationChange { merge_mode: pb::MergeMode::Leave.into(), ..Default::default() },
        );
        propose(&cluster, vec![hide_command("kim", &person_channel, 3).unwrap(), marker_command("kim")]).await.unwrap();
        assert_eq!(read_all_ways(&cluster, "kim", "ben").await, [const { Vec::<u64>::new() }; 6]);
        write(3);
        assert_eq!(read_all_ways(&cluster, "kim", "ben").await, [4; 6].map(|seq| vec![seq]));
        let [newest, oldest, .., by_id] = read_all_ways(&cluster, "ben", "kim").await;
        assert_eq!((newest, oldest, by_id.len()), (vec![3, 4], vec![1, 2], 4), "ben still sees his own messages");
    }

    #[test]
    fn only_channels_containing_the_uid_get_a_history_start() {
        let has_command =
            |id: &str, kind, last_seq| hide_command("kim", &ChannelKey::new(id, kind), last_seq).is_some();
        assert!(has_command("kim@ben", ChannelType::PERSON, 1));
        assert!(has_command("zoe@kim____cmd", ChannelType::PERSON, 1));
        assert!(has_command("kim|shop", ChannelType::CUSTOMER_SERVICE, 1));
        assert!(has_command("kim", ChannelType::VISITORS, 1));
        assert!(!has_command("kim", ChannelType::GROUP, 1));
        assert!(!has_command("kimmy@ben", ChannelType::PERSON, 1));
        assert!(!has_command("kim@ben", ChannelType::PERSON, 0));
    }
}
