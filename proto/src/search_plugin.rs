//! The search plugin of the original, and the rows that say whether its index has all messages. They are in the system
//! table, so every node knows them.

use crate::cluster::v1::{Command, PutRow, Query, RowKey, Table, command, query};

pub const PLUGIN_NO: &str = "wk.plugin.search";
/// The route of the plugin that the node can answer itself.
pub const PATH: &str = "/usersearch";

const ROW_ID: &str = "search-plugin";

/// The values are stored as `RowKey.sub`.
#[derive(Debug, Clone, Copy)]
pub enum Row {
    /// Names the index that has got all messages of the journal.
    IndexOwner = 0,
    /// Exists if messages were imported. These bypass the journal.
    Imported = 1,
}

impl Row {
    pub fn to_query(self) -> Query {
        Query { kind: Some(query::Kind::Row(self.key())) }
    }

    pub fn to_command(self, value: &str) -> Command {
        let put = PutRow { key: Some(self.key()), value: value.into() };
        Command { routing_id: ROW_ID.to_owned(), change: Some(command::Change::Put(put)) }
    }

    fn key(self) -> RowKey {
        RowKey { table: Table::System.into(), id: ROW_ID.to_owned(), sub: self as u32 }
    }
}
