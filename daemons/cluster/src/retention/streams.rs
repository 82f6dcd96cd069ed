//! Removes the events of stream messages together with the messages. Events are stored with the metadata, by the client number of their message.

use prost::Message;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_store::{Cf, StoreError};
use wk_types::channel::base_id;

use crate::browse::{Log, id_second};
use crate::shard::{events, keys};

/// Longest time by which an event may be stored before its message. Unit: s.
const UNDER_WAY_S: i64 = 60;

/// Returns the changes that remove the events of all messages below `first`. Equally old events that have no message are removed too. A channel's
/// normal log and its command log store their events together, so events that belong to the other log are skipped. `kept_s`: storage time of the
/// first remaining message, or the current time if none remains.
pub(super) fn of_gone(log: &Log<'_>, channel: &pb::ChannelRef, first: u64, kept_s: i64) -> Result<Vec<pb::Command>, StoreError> {
    let mut changes = Vec::new();
    let base = pb::ChannelRef { id: base_id(&channel.id).to_owned(), r#type: channel.r#type };
    for client_msg_no in events::of_channel(log.db, &base)? {
        let Some(stream) = stream(log, &client_msg_no)?.filter(|stream| stream.channel.as_ref() == Some(channel)) else { continue };
        let goes = match log.by_number(&stream.from_uid, &client_msg_no)? {
            Some((seq, _)) => seq < first,
            None => id_second(stream.message_id) < kept_s - UNDER_WAY_S,
        };
        if goes {
            changes.extend(forget(&base, &client_msg_no));
        }
    }
    Ok(changes)
}

fn stream(log: &Log<'_>, client_msg_no: &str) -> Result<Option<pb::StreamRow>, StoreError> {
    let Ok(key) = keys::row(&pb::StreamRow::key(client_msg_no)) else { return Ok(None) };
    let value = log.db.get(Cf::Meta, key)?;
    value.map(|value| pb::StreamRow::decode(value).map_err(|_| StoreError::Shape { what: "stream row" })).transpose()
}

/// Changes that remove everything stored for a stream. `channel`: without the suffix of command channels.
pub(super) fn forget(channel: &pb::ChannelRef, client_msg_no: &str) -> [pb::Command; 2] {
    let events = pb::EventsOf { channel: Some(channel.clone()), client_msg_no: client_msg_no.to_owned() };
    let row = pb::StreamRow::key(client_msg_no);
    [
        pb::Command { routing_id: channel.id.clone(), change: Some(Change::ForgetEvents(events)) },
        pb::Command { routing_id: row.id.clone(), change: Some(Change::Delete(row)) },
    ]
}
