//! Helpers for the stored events of stream messages (`docs/reference/semantics.md` §12).

use prost::Message as _;

use crate::cluster::v1::{
    ChannelRef, Command, EventKey, EventStatus, Events, EventsRequest, List, ListChange, ListKey, PutRow, RowKey,
    StreamRow, Table, command,
};

/// Key of the text that the message shows.
pub const MAIN_EVENT_KEY: &str = "main";
/// Key of `stream.finish`.
pub const FINISH_EVENT_KEY: &str = "__finish__";
/// Prefix of the id of the event with which the node ends an idle stream.
pub const TIMEOUT_EVENT_PREFIX: &str = "wk.timeout.";

/// Channel id under which the list of open streams is stored.
const OPEN_STREAMS_ID: &str = "streams";

/// Whether an event with this `visibility` is hidden from users.
pub fn is_private(visibility: &str) -> bool {
    ["private", "restricted"].iter().any(|hidden| visibility.trim().eq_ignore_ascii_case(hidden))
}

/// Key of the list of streams that may not have ended.
pub fn open_streams_key() -> ListKey {
    ListKey { list: List::OpenStreams.into(), channel: Some(ChannelRef { id: OPEN_STREAMS_ID.to_owned(), r#type: 0 }) }
}

/// Creates a command for [`open_streams_key`]. `change` is `Change::Add` or `Change::Remove`.
pub fn change_open_streams(change: fn(ListChange) -> command::Change, client_msg_nos: Vec<String>) -> Command {
    Command {
        routing_id: OPEN_STREAMS_ID.to_owned(),
        change: Some(change(ListChange { list: Some(open_streams_key()), members: client_msg_nos })),
    }
}

impl EventStatus {
    /// Name of the status for backends and clients. It is empty before the first delta.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unspecified => "",
            Self::Open => "open",
            Self::Closed => "closed",
            Self::Error => "error",
            Self::Cancelled => "cancelled",
        }
    }

    /// Whether the status is final, so that later events do not change the event key.
    pub fn is_terminal(self) -> bool {
        matches!(self, Self::Closed | Self::Error | Self::Cancelled)
    }
}

impl EventKey {
    /// Whether the key is hidden from users.
    pub fn is_private(&self) -> bool {
        self.private || is_private(&self.visibility)
    }

    /// Whether the node has ended the key, because the backend sent nothing. The backend may still continue it.
    pub fn has_timed_out(&self) -> bool {
        self.status().is_terminal() && self.event_id.starts_with(TIMEOUT_EVENT_PREFIX)
    }

    /// Whether the backend has ended the message with this key.
    pub fn is_ended_by_backend(&self) -> bool {
        self.ends_message() && !self.has_timed_out()
    }

    fn ends_message(&self) -> bool {
        matches!(&*self.key, MAIN_EVENT_KEY | FINISH_EVENT_KEY) && self.status().is_terminal()
    }

    fn clear_value(&mut self) {
        (self.text, self.payload, self.snapshot) = Default::default();
    }
}

impl EventsRequest {
    /// Removes the values from `events` that this request does not want, and subtracts the rest from its budget. After
    /// the first stream that does not fit, no stream gets values.
    pub fn apply_limits(&mut self, events: &mut Events) {
        events.keys.iter_mut().filter(|key| self.public && key.is_private()).for_each(EventKey::clear_value);
        events.omitted |= self.values_max.is_some_and(|budget| events.value_bytes() > budget);
        if events.omitted {
            events.keys.iter_mut().for_each(EventKey::clear_value);
        }
        self.values_max = self.values_max.map(|budget| if events.omitted { 0 } else { budget - events.value_bytes() });
    }
}

impl Events {
    /// Size of the values of all keys. Unit: bytes.
    pub fn value_bytes(&self) -> u64 {
        self.keys.iter().map(|key| (key.text.len() + key.payload.len() + key.snapshot.len()) as u64).sum()
    }

    /// Whether the message has ended: with its key [`MAIN_EVENT_KEY`], or with `stream.finish`. Other keys, such as
    /// those of tool calls, may stay open for ever.
    pub fn has_ended(&self) -> bool {
        self.keys.iter().any(EventKey::ends_message)
    }

    /// Whether the backend has ended the message, so that its text cannot grow any more.
    pub fn is_ended_by_backend(&self) -> bool {
        self.keys.iter().any(EventKey::is_ended_by_backend)
    }

    /// Whether the message can be edited: it has ended, or none of its keys is open.
    pub fn is_editable(&self) -> bool {
        self.all_keys_terminal() || self.has_ended()
    }

    /// Whether the stream has event keys, and all of them have a final status.
    pub fn all_keys_terminal(&self) -> bool {
        !self.keys.is_empty() && self.keys.iter().all(|key| key.status().is_terminal())
    }
}

impl StreamRow {
    /// Key of the row of the message with this `client_msg_no`.
    pub fn key(client_msg_no: &str) -> RowKey {
        RowKey { table: Table::Stream.into(), id: client_msg_no.to_owned(), sub: 0 }
    }

    /// Creates the command that stores this row.
    pub fn put_command(&self, client_msg_no: &str) -> Command {
        let put = PutRow { key: Some(Self::key(client_msg_no)), value: self.encode_to_vec() };
        Command { routing_id: client_msg_no.to_owned(), change: Some(command::Change::Put(put)) }
    }
}
