//! Removes the events of stream messages together with the messages. Events are stored with the metadata, by the
//! `client_msg_no` of their message.

use std::collections::BTreeSet;

use prost::Message;
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::limits::ROWS_PER_READ_MAX;
use wk_cluster_state::messages::message_log::{MessageLog, id_time_s};
use wk_cluster_state::metadata::{keys, read, stream_events};
use wk_link::record;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::events::open_streams_key;
use wk_store::{Cf, DataDb, StoreError};
use wk_types::channel::strip_cmd_suffix;

/// Longest time by which an event may be stored before its message. Unit: s.
const EVENT_LEAD_MAX_S: i64 = 60;
/// Longest time for which a backend is expected to write to a stream. Unit: s.
const STREAM_DURATION_MAX_S: i64 = 3_600;

/// Stream whose message is being removed.
#[derive(Debug, Clone, PartialEq)]
pub struct StreamCleanup {
    stream_ref: pb::StreamRef,
    /// Row of a stream that its backend has not ended. It stays, marked as deleted, so that the next event is refused.
    unfinished_row: Option<pb::StreamRow>,
}

impl StreamCleanup {
    fn new(
        db: &DataDb,
        channel: &pb::ChannelRef,
        client_msg_no: &str,
        row: Option<pb::StreamRow>,
    ) -> Result<Self, StoreError> {
        let base_channel = pb::ChannelRef { id: strip_cmd_suffix(&channel.id).to_owned(), r#type: channel.r#type };
        let stream_ref = pb::StreamRef { channel: Some(base_channel), client_msg_no: client_msg_no.to_owned() };
        let unfinished_row = match row {
            Some(row) if !stream_events::load(db, &stream_ref)?.is_ended_by_backend() => Some(row),
            _ => None,
        };
        Ok(Self { stream_ref, unfinished_row })
    }

    /// Changes that remove what is stored for the stream. `can_mark_deleted`: the feature level allows marking it as
    /// deleted.
    pub(super) fn commands(&self, can_mark_deleted: bool) -> [pb::Command; 2] {
        let channel = self.stream_ref.channel.clone().unwrap_or_default();
        let client_msg_no = &self.stream_ref.client_msg_no;
        let row = match self.unfinished_row.clone() {
            Some(row) if can_mark_deleted => pb::StreamRow { deleted: true, ..row }.put_command(client_msg_no),
            _ => pb::Command {
                routing_id: client_msg_no.clone(),
                change: Some(Change::Delete(pb::StreamRow::key(client_msg_no))),
            },
        };
        [pb::Command { routing_id: channel.id, change: Some(Change::RemoveEvents(self.stream_ref.clone())) }, row]
    }
}

/// Returns the streams of all messages below `first_seq`. Equally old events that have no message are removed too. A
/// channel's normal log and its command log store their events together, so events that belong to the other log are
/// skipped. `first_retained_s`: storage time of the first remaining message, or the current time if none remains.
/// `open_streams`: `client_msg_no`s to check besides those that have stored events.
pub(super) fn cleanups_for_trim(
    message_log: &MessageLog<'_>,
    channel: &pb::ChannelRef,
    first_seq: u64,
    first_retained_s: i64,
    open_streams: &[String],
) -> Result<Vec<StreamCleanup>, StoreError> {
    let mut cleanups = Vec::new();
    let base_channel = pb::ChannelRef { id: strip_cmd_suffix(&channel.id).to_owned(), r#type: channel.r#type };
    let streams_with_events = stream_events::streams_of_channel(message_log.db, &base_channel)?;
    for client_msg_no in streams_with_events.iter().chain(open_streams).collect::<BTreeSet<_>>() {
        let Some(stream) =
            load_stream_row(message_log.db, client_msg_no)?.filter(|stream| stream.channel.as_ref() == Some(channel))
        else {
            continue;
        };
        let is_removed = match message_log.find_by_client_msg_no(&stream.from_uid, client_msg_no)? {
            Some((seq, _)) => seq < first_seq,
            None => id_time_s(stream.message_id) < first_retained_s - EVENT_LEAD_MAX_S,
        };
        if is_removed {
            // No backend still writes to an old stream, so its row need not stay.
            let recent_row =
                Some(stream).filter(|stream| id_time_s(stream.message_id) > first_retained_s - STREAM_DURATION_MAX_S);
            cleanups.push(StreamCleanup::new(message_log.db, channel, client_msg_no, recent_row)?);
        }
    }
    Ok(cleanups)
}

/// Returns the `client_msg_no`s of the open streams of all channels. The youngest of them have no stored events yet.
pub(super) fn list_open_streams(db: &DataDb) -> Result<Vec<String>, RequestRefusal> {
    let mut client_msg_nos: Vec<String> = Vec::new();
    loop {
        let after = client_msg_nos.last().cloned().unwrap_or_default();
        let page = read::scan_members(
            db,
            &pb::ScanRequest { list: Some(open_streams_key()), after, limit: ROWS_PER_READ_MAX, changes_after: None },
        )?;
        client_msg_nos.extend(page.members.into_iter().map(|member| member.uid));
        if !page.more {
            return Ok(client_msg_nos);
        }
    }
}

/// Returns the stream of a message that is deleted individually. `None`: its `client_msg_no` belongs to the stream of
/// another message.
pub(super) fn cleanup_for_delete(
    db: &DataDb,
    channel: &pb::ChannelRef,
    message: &record::Message<'_>,
) -> Result<Option<StreamCleanup>, StoreError> {
    let row = load_stream_row(db, message.client_msg_no)?.filter(|row| row.channel.as_ref() == Some(channel));
    if message.client_seq != 0 && row.as_ref().is_some_and(|row| ![0, message.message_id].contains(&row.message_id)) {
        return Ok(None);
    }
    StreamCleanup::new(db, channel, message.client_msg_no, row).map(Some)
}

fn load_stream_row(db: &DataDb, client_msg_no: &str) -> Result<Option<pb::StreamRow>, StoreError> {
    let Ok(key) = keys::row(&pb::StreamRow::key(client_msg_no)) else { return Ok(None) };
    let value = db.get(Cf::Meta, key)?;
    value
        .map(|value| pb::StreamRow::decode(value).map_err(|_| StoreError::Malformed { what: "stream row" }))
        .transpose()
}
