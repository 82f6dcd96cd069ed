//! Helpers for the stored events of stream messages (`docs/protocol/semantics.md` §13).

use prost::Message as _;

use crate::cluster::v1::{Command, EventStatus, Events, PutRow, RowKey, StreamRow, Table, command};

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
    pub fn is_over(self) -> bool {
        matches!(self, Self::Closed | Self::Error | Self::Cancelled)
    }
}

impl Events {
    /// Whether the stream has event keys, and all of them have a final status.
    pub fn are_over(&self) -> bool {
        !self.keys.is_empty() && self.keys.iter().all(|key| key.status().is_over())
    }
}

impl StreamRow {
    /// Key of the row of the message with this client number.
    pub fn key(client_msg_no: &str) -> RowKey {
        RowKey { table: Table::Stream.into(), id: client_msg_no.to_owned(), sub: 0 }
    }

    /// Creates the command that stores this row.
    pub fn put(&self, client_msg_no: &str) -> Command {
        let put = PutRow { key: Some(Self::key(client_msg_no)), value: self.encode_to_vec() };
        Command { routing_id: client_msg_no.to_owned(), change: Some(command::Change::Put(put)) }
    }
}
