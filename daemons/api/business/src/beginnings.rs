//! Start of the readable history for a uid that is used again. After a person is erased, other users keep the messages that they wrote to this
//! person. A new user with the same uid must not read them.
//!
//! For each channel log whose id contains the uid, a row stores the last sequence at the time of the erasure. A marker row for the uid shows that
//! such rows exist. Users without a marker therefore need only one extra query when they list their conversations.

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_types::ChannelKey;
use wk_types::channel::{Source, source};

use crate::conversations::answers;
use crate::limits::QUERIES_PAGE;
use crate::node::{Node, NodeError};

/// Flag in the `sub` number of a log's row. The number also contains the channel type. No other row of this table has this flag.
const OF_LOG: u32 = 1 << 31;
/// `sub` number of the row which marks that the uid has rows for logs.
const OF_NAME: u32 = 1 << 30;

fn row(id: &str, sub: u32) -> pb::RowKey {
    pb::RowKey { table: pb::Table::System.into(), id: id.to_owned(), sub }
}

/// Key of the row which marks that the uid has rows for logs.
pub(crate) fn of_name(uid: &str) -> pb::RowKey {
    row(uid, OF_NAME)
}

/// Key of the row for this uid and log. `None`: the id of the log does not contain the uid.
fn of_log(uid: &str, log: &ChannelKey) -> Option<pb::RowKey> {
    let place = match source(log.kind, &log.id) {
        Source::Fixed(uids) => uids.iter().position(|named| *named == uid),
        Source::Members(named) => named.filter(|named| *named == uid).map(|_| 0),
    };
    Some(row(&log.id, OF_LOG | (u32::try_from(place?).ok()? << 8) | u32::from(log.kind.0)))
}

fn put(key: pb::RowKey, value: Vec<u8>) -> pb::Command {
    pb::Command { routing_id: key.id.clone(), change: Some(Change::Put(pb::PutRow { key: Some(key), value })) }
}

/// Command that hides messages up to `last` from later users of this uid. `None`: the log is empty, or its id does not contain the uid.
pub fn behind(uid: &str, log: &ChannelKey, last: u32) -> Option<pb::Command> {
    of_log(uid, log).filter(|_| last > 0).map(|key| put(key, last.to_le_bytes().to_vec()))
}

/// Command which marks that a row of [`behind`] exists for this uid.
pub fn noted(uid: &str) -> pb::Command {
    put(of_name(uid), vec![1])
}

fn question(key: pb::RowKey) -> pb::Query {
    pb::Query { of: Some(pb::query::Of::Row(key)) }
}

fn sequence(answer: pb::Answer) -> u32 {
    answer.value.and_then(|value| value.try_into().ok()).map_or(0, u32::from_le_bytes)
}

/// Last sequence that belongs to an erased user with the same uid; 0: none.
pub(crate) async fn of_one(node: &dyn Node, uid: &str, log: &ChannelKey) -> Result<u32, NodeError> {
    let Some(key) = of_log(uid, log) else { return Ok(0) };
    Ok(answers(node, vec![question(key)]).await?.pop().map_or(0, sequence))
}

/// Like [`of_one`], for several logs. The results are in the order of `logs`.
pub(crate) async fn of_all(node: &dyn Node, uid: &str, logs: &[&ChannelKey]) -> Result<Vec<u32>, NodeError> {
    let mut ends = vec![0; logs.len()];
    if uid.is_empty() || logs.is_empty() || answers(node, vec![question(of_name(uid))]).await?.iter().all(|any| any.value.is_none()) {
        return Ok(ends);
    }
    let named: Vec<_> = logs.iter().enumerate().filter_map(|(place, log)| Some((place, of_log(uid, log)?))).collect();
    for some in named.chunks(QUERIES_PAGE) {
        let found = answers(node, some.iter().map(|(_, key)| question(key.clone())).collect()).await?;
        for ((place, _), answer) in some.iter().zip(found) {
            if let Some(end) = ends.get_mut(*place) {
                *end = sequence(answer);
            }
        }
    }
    Ok(ends)
}

/// Hides messages that belong to an erased user with the same uid.
pub(crate) async fn hide(node: &dyn Node, uid: &str, rows: &mut [(ChannelKey, pb::Conversation)]) -> Result<(), NodeError> {
    let ends = of_all(node, uid, &rows.iter().map(|(channel, _)| channel).collect::<Vec<_>>()).await?;
    for ((_, row), end) in rows.iter_mut().zip(ends) {
        row.deleted = row.deleted.max(end);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use wk_types::ChannelType;
    use wk_types::channel::person_channel_id;

    use super::*;
    use crate::conversations::{Turns, recent_of, sync, sync_channels};
    use crate::dto::{Conversation, MessageResp, MessageSync, decode};
    use crate::history;
    use crate::world::World;

    fn seqs(messages: &[MessageResp]) -> Vec<u64> {
        messages.iter().map(|message| message.message_seq).collect()
    }

    /// Reads the chat with `peer` in six ways, and returns the sequences of each: newest page, oldest page, last message, conversation list,
    /// conversation by the peer's uid, and conversation by its internal id.
    async fn read(world: &World, uid: &str, peer: &str) -> [Vec<u64>; 6] {
        let turns = Turns::new(wk_telemetry::Metrics::new().counter("wk_test_cut_total", "For a test."));
        let page = async |start_message_seq, pull_mode| {
            let (login_uid, channel_id) = (uid.to_owned(), peer.to_owned());
            let ask =
                MessageSync { login_uid, channel_id, channel_type: 1, start_message_seq, pull_mode, limit: 2, ..MessageSync::default() };
            seqs(&history::sync(world, ask).await.unwrap().messages)
        };
        let newest = history::last_message(world, peer, ChannelType::PERSON, uid).await.unwrap();
        let recents = |chats: Vec<Conversation>| chats.iter().flat_map(|chat| seqs(&chat.recents)).collect::<Vec<_>>();
        let list = format!(r#"{{"uid":"{uid}","msg_count":9}}"#);
        let chat = format!(r#"{{"uid":"{uid}","msg_count":9,"channels":[{{"channel_id":"{peer}","channel_type":1}}]}}"#);
        let id = person_channel_id(uid, peer);
        let log = format!(r#"{{"uid":"{uid}","msg_count":9,"channels":[{{"channel_id":"{id}","channel_type":1,"last_msg_seq":0}}]}}"#);
        let by_id = recent_of(world, &turns, decode(log.as_bytes()).unwrap()).await.unwrap();
        [
            page(0, 0).await,
            page(1, 1).await,
            newest.iter().map(|message| message.message_seq).collect(),
            recents(sync(world, &turns, 100, decode(list.as_bytes()).unwrap()).await.unwrap()),
            recents(sync_channels(world, &turns, decode(chat.as_bytes()).unwrap()).await.unwrap()),
            by_id.iter().flat_map(|log| seqs(&log.messages)).collect(),
        ]
    }

    #[tokio::test]
    async fn who_has_the_name_of_an_erased_person_reads_what_has_come_since() {
        let (world, pair) = (World::default(), ChannelKey::new(person_channel_id("kim", "ben"), ChannelType::PERSON));
        let write = |before: u32| {
            world.store(&pair, "ben");
            for uid in ["kim", "ben"] {
                // The channel worker changes conversations in this way.
                let (kinds, how) = (pb::Kinds::Chat.into(), pb::How::IfMissing.into());
                world.change(uid, &pair, pb::ConversationChange { kinds, how, read: Some(before), ..Default::default() });
            }
        };
        (0..3).for_each(write);
        world.change("kim", &pair, pb::ConversationChange { how: pb::How::Leave.into(), ..Default::default() });
        world.propose(vec![behind("kim", &pair, 3).unwrap(), noted("kim")]).await.unwrap();
        assert_eq!(read(&world, "kim", "ben").await, [const { Vec::<u64>::new() }; 6]);
        write(3);
        assert_eq!(read(&world, "kim", "ben").await, [4; 6].map(|seq| vec![seq]));
        let [newest, oldest, .., by_id] = read(&world, "ben", "kim").await;
        assert_eq!((newest, oldest, by_id.len()), (vec![3, 4], vec![1, 2], 4), "what ben wrote stays for him");
    }

    #[test]
    fn only_logs_that_name_the_person_begin_anew() {
        let behind = |id: &str, kind, last| behind("kim", &ChannelKey::new(id, kind), last).is_some();
        assert!(behind("kim@ben", ChannelType::PERSON, 1) && behind("zoe@kim____cmd", ChannelType::PERSON, 1));
        assert!(behind("kim|shop", ChannelType::CUSTOMER_SERVICE, 1) && behind("kim", ChannelType::VISITORS, 1));
        assert!(
            !behind("kim", ChannelType::GROUP, 1)
                && !behind("kimmy@ben", ChannelType::PERSON, 1)
                && !behind("kim@ben", ChannelType::PERSON, 0)
        );
    }
}
