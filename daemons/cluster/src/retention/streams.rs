//! Removes the events of stream messages together with the messages. Events are stored with the metadata, by the client number of their message.

use std::collections::BTreeSet;

use prost::Message;
use wk_link::record;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::events::open_streams;
use wk_store::{Cf, DataDb, StoreError};
use wk_types::channel::base_id;

use crate::browse::{Log, id_second};
use crate::error::Refusal;
use crate::limits::ROWS_MAX;
use crate::shard::{events, keys, read};

/// Longest time by which an event may be stored before its message. Unit: s.
const UNDER_WAY_S: i64 = 60;
/// Longest time for which a backend is expected to write to a stream. Unit: s.
const WRITTEN_FOR_S: i64 = 3_600;

/// Stream whose message is being removed.
#[derive(Debug, Clone, PartialEq)]
pub struct Forgotten {
    of: pb::EventsOf,
    /// Row of a stream that its backend has not ended. It stays, marked as deleted, so that the next event is refused.
    unfinished: Option<pb::StreamRow>,
}

impl Forgotten {
    fn new(db: &DataDb, channel: &pb::ChannelRef, client_msg_no: &str, row: Option<pb::StreamRow>) -> Result<Self, StoreError> {
        let base = pb::ChannelRef { id: base_id(&channel.id).to_owned(), r#type: channel.r#type };
        let of = pb::EventsOf { channel: Some(base), client_msg_no: client_msg_no.to_owned() };
        let unfinished = match row {
            Some(row) if !events::stored(db, &of)?.is_final() => Some(row),
            _ => None,
        };
        Ok(Self { of, unfinished })
    }

    /// Changes that remove what is stored for the stream. `may_close`: the feature level allows marking it as deleted.
    pub(super) fn commands(&self, may_close: bool) -> [pb::Command; 2] {
        let (channel, number) = (self.of.channel.clone().unwrap_or_default(), &self.of.client_msg_no);
        let row = match self.unfinished.clone().filter(|_| may_close) {
            Some(row) => pb::StreamRow { deleted: true, ..row }.put(number),
            None => pb::Command { routing_id: number.clone(), change: Some(Change::Delete(pb::StreamRow::key(number))) },
        };
        [pb::Command { routing_id: channel.id, change: Some(Change::ForgetEvents(self.of.clone())) }, row]
    }
}

/// Returns the streams of all messages below `first`. Equally old events that have no message are removed too. A channel's
/// normal log and its command log store their events together, so events that belong to the other log are skipped. `kept_s`: storage time of the
/// first remaining message, or the current time if none remains. `open`: client numbers to check besides those that have stored events.
pub(super) fn of_gone(
    log: &Log<'_>,
    channel: &pb::ChannelRef,
    first: u64,
    kept_s: i64,
    open: &[String],
) -> Result<Vec<Forgotten>, StoreError> {
    let mut changes = Vec::new();
    let base = pb::ChannelRef { id: base_id(&channel.id).to_owned(), r#type: channel.r#type };
    let with_events = events::of_channel(log.db, &base)?;
    for client_msg_no in with_events.iter().chain(open).collect::<BTreeSet<_>>() {
        let Some(stream) = stream(log.db, client_msg_no)?.filter(|stream| stream.channel.as_ref() == Some(channel)) else { continue };
        let goes = match log.by_number(&stream.from_uid, client_msg_no)? {
            Some((seq, _)) => seq < first,
            None => id_second(stream.message_id) < kept_s - UNDER_WAY_S,
        };
        if goes {
            // No backend still writes to an old stream, so its row need not stay.
            let recent = Some(stream).filter(|stream| id_second(stream.message_id) > kept_s - WRITTEN_FOR_S);
            changes.push(Forgotten::new(log.db, channel, client_msg_no, recent)?);
        }
    }
    Ok(changes)
}

/// Returns the client numbers of the open streams of all channels. The youngest of them have no stored events yet.
pub(super) fn open(db: &DataDb) -> Result<Vec<String>, Refusal> {
    let mut numbers: Vec<String> = Vec::new();
    loop {
        let after = numbers.last().cloned().unwrap_or_default();
        let page = read::scan(db, &pb::ScanRequest { list: Some(open_streams()), after, limit: ROWS_MAX })?;
        numbers.extend(page.members.into_iter().map(|member| member.uid));
        if !page.more {
            return Ok(numbers);
        }
    }
}

/// Returns the stream of a message that is deleted individually. `None`: its client number belongs to the stream of another message.
pub(super) fn of_deleted(db: &DataDb, channel: &pb::ChannelRef, message: &record::Message<'_>) -> Result<Option<Forgotten>, StoreError> {
    let row = stream(db, message.client_msg_no)?.filter(|row| row.channel.as_ref() == Some(channel));
    if message.client_seq != 0 && row.as_ref().is_some_and(|row| ![0, message.message_id].contains(&row.message_id)) {
        return Ok(None);
    }
    Forgotten::new(db, channel, message.client_msg_no, row).map(Some)
}

fn stream(db: &DataDb, client_msg_no: &str) -> Result<Option<pb::StreamRow>, StoreError> {
    let Ok(key) = keys::row(&pb::StreamRow::key(client_msg_no)) else { return Ok(None) };
    let value = db.get(Cf::Meta, key)?;
    value.map(|value| pb::StreamRow::decode(value).map_err(|_| StoreError::Shape { what: "stream row" })).transpose()
}
