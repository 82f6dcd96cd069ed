//! Recent changes of member lists, with their positions among the messages. From them, the owner of a channel finds the
//! members at the time of a message that is still to be delivered. [`super::expiry`] removes them.

use prost::Message as _;
use wk_proto::cluster::v1 as pb;
use wk_store::keys::{MetaTable, prefix_end};
use wk_store::{Cf, DataDb, Direction, StoreError};
use wk_types::channel::CMD_SUFFIX;

use super::keys::channel_key;
use crate::error::RequestRefusal;
use crate::limits::MEMBER_CHANGES_BYTES_MAX;

const VERSION: u8 = 1;

/// Key of the change in the log entry `index`. The sequence numbers come first, because a restore begins a new log.
pub(super) fn key(change: &pb::MemberChange, index: u64) -> Result<Vec<u8>, RequestRefusal> {
    let channel = change.channel.as_ref().ok_or_else(|| RequestRefusal::rejected("change has no channel"))?;
    let position = u64::from(change.last_seq) + u64::from(change.last_command_seq);
    channel_key(MetaTable::MemberChanges, channel, &[position, index])
}

/// Encodes a row: version, time in ms since 1970, change.
pub(super) fn encode(change: &pb::MemberChange, now_ms: i64) -> Vec<u8> {
    [&[VERSION][..], &now_ms.to_le_bytes(), &change.encode_to_vec()].concat()
}

/// Decodes a row into its time and its change.
pub(super) fn decode(value: &[u8]) -> Result<(i64, pb::MemberChange), StoreError> {
    let malformed = || StoreError::Malformed { what: "member change" };
    let Some(([VERSION, time @ ..], change)) = value.split_first_chunk::<9>() else { return Err(malformed()) };
    Ok((i64::from_le_bytes(*time), pb::MemberChange::decode(change).map_err(|_| malformed())?))
}

/// The changes after a message was stored, oldest first.
pub(super) fn read_after(db: &DataDb, message: &pb::Position) -> Result<Vec<pb::MemberChange>, RequestRefusal> {
    let channel = message.channel.as_ref().ok_or_else(|| RequestRefusal::rejected("position has no channel"))?;
    let is_command = channel.id.ends_with(CMD_SUFFIX);
    let from = channel_key(MetaTable::MemberChanges, channel, &[message.seq.into()])?;
    let to = prefix_end(&channel_key(MetaTable::MemberChanges, channel, &[])?);
    let is_later =
        |change: &pb::MemberChange| message.seq <= if is_command { change.last_command_seq } else { change.last_seq };
    let mut changes = Vec::new();
    let mut bytes = 0;
    db.scan(Cf::Meta, &from, &to, Direction::Backward, |_, value| {
        let change = decode(value).map(|(_, change)| change);
        bytes += value.len();
        let is_wanted = bytes <= MEMBER_CHANGES_BYTES_MAX && change.as_ref().map_or(true, is_later);
        if is_wanted {
            changes.push(change);
        }
        is_wanted
    })?;
    Ok(changes.into_iter().rev().collect::<Result<_, _>>()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_row_v1() {
        let change = pb::MemberChange {
            channel: Some(pb::ChannelRef { id: "g".into(), r#type: 2 }),
            last_seq: 9,
            last_command_seq: 3,
            joined: vec!["a".into()],
            left: vec!["b".into()],
        };
        let to_hex = |bytes: Vec<u8>| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let golden: Vec<_> = include_str!("../../testdata/rows/v1/member_change.hex").lines().collect();
        assert_eq!([key(&change, 7).unwrap(), encode(&change, 5)].map(to_hex).as_slice(), golden);
        assert_eq!(decode(&encode(&change, 5)).unwrap(), (5, change));
    }
}
