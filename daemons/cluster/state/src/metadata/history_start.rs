//! Reads the rows that hide the messages of an erased user from a new user with the same uid. They are described in
//! [`wk_types::history_start`].

use bytes::Bytes;
use wk_proto::cluster::v1 as pb;
use wk_store::DataDb;
use wk_telemetry::{Damaged, OkOrReport as _};
use wk_types::ChannelType;
use wk_types::history_start::{MARKER_ROW_SUBKEY, channel_row_subkey, decode_seq};

use super::read;
use crate::error::RequestRefusal;

/// Whether [`hidden_seq`] can be above 0 for this uid.
pub(super) fn is_reused(db: &DataDb, uid: &str) -> Result<bool, RequestRefusal> {
    Ok(system_row(db, uid, MARKER_ROW_SUBKEY)?.is_some())
}

/// Last sequence of a channel that belongs to an erased user with this uid. 0: none.
pub(super) fn hidden_seq(db: &DataDb, uid: &str, channel_type: ChannelType, id: &str) -> Result<u32, RequestRefusal> {
    let Some(subkey) = channel_row_subkey(uid, channel_type, id) else { return Ok(0) };
    let Some(value) = system_row(db, id, subkey)? else { return Ok(0) };
    Ok(decode_seq(&value).ok_or_report(Damaged::Row, "start of a history").unwrap_or(0))
}

fn system_row(db: &DataDb, id: &str, subkey: u32) -> Result<Option<Bytes>, RequestRefusal> {
    read::row(db, &pb::RowKey { table: pb::Table::System.into(), id: id.to_owned(), sub: subkey })
}
