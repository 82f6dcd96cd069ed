//! Values of the rows that a slot group maintains itself. Format: a version byte, then little-endian fields.

use prost::Message;
use wk_proto::cluster::v1 as pb;
use wk_store::StoreError;

use crate::messages::rows::row;

const VERSION: u8 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberRow {
    /// When the member was first added. Unit: ms since 1970.
    pub created_at_ms: i64,
    /// When the member was last added. Unit: ms since 1970.
    pub updated_at_ms: i64,
}

row!(MemberRow, "member row": created_at_ms, updated_at_ms);

/// Adds a pending conversation change to a row. `old`: the current value of the row, if there is one.
pub fn append_pending_update(old: Option<&[u8]>, update: &pb::AddPendingUpdate) -> Vec<u8> {
    let mut out = old.unwrap_or(&[VERSION]).to_vec();
    out.extend_from_slice(&update.encode_length_delimited_to_vec());
    out
}

/// Decodes a row with pending conversation changes, the oldest first.
pub fn decode_pending_updates(value: &[u8]) -> Result<Vec<pb::AddPendingUpdate>, StoreError> {
    let (&VERSION, mut rest) = value.split_first().ok_or_else(malformed_pending_updates)? else {
        return Err(malformed_pending_updates());
    };
    let mut updates = Vec::new();
    while !rest.is_empty() {
        let update = pb::AddPendingUpdate::decode_length_delimited(&mut rest);
        updates.push(update.map_err(|_| malformed_pending_updates())?);
    }
    Ok(updates)
}

fn malformed_pending_updates() -> StoreError {
    StoreError::Malformed { what: "owed row" }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::rows::{decode_number, encode_number};
    use crate::metadata::keys;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|b| format!("{b:02x}")).collect()
    }

    #[test]
    fn golden_rows_v1() {
        let member = MemberRow { created_at_ms: 1, updated_at_ms: 2 };
        let list = pb::ListKey {
            list: pb::List::Subscribers.into(),
            channel: Some(pb::ChannelRef { id: "g1".into(), r#type: 2 }),
        };
        let list_keys = keys::ListKeys::new(&list).expect("a list");
        let row = pb::RowKey { table: pb::Table::Device.into(), id: "u1".into(), sub: 1 };
        let rows = [
            hex(&member.encode()),
            hex(&encode_number(3)),
            hex(&keys::row(&row).expect("a row")),
            hex(&list_keys.member_key("ann").expect("a member")),
            hex(&list_keys.count_key()),
        ];
        let mut golden: Vec<&str> = include_str!("../../testdata/rows/v1/shard.hex").lines().collect();
        // The second and the last row belong to locks, which no release has used.
        golden.pop();
        golden.remove(1);
        assert_eq!(rows.iter().map(String::as_str).collect::<Vec<_>>(), golden);
        assert_eq!(MemberRow::decode(&member.encode()).expect("own row"), member);
        assert_eq!(decode_number(&encode_number(3)).expect("own row"), 3);
    }

    #[test]
    fn golden_rows_of_plugins_v1() {
        let list_keys = keys::ListKeys::new(&wk_proto::Binding::list_key()).expect("a list");
        let binding = wk_proto::Binding { uid: "bot".into(), plugin_no: "wk.plugin.x".into() };
        let member = list_keys.member_key(&binding.to_member()).expect("a member");
        assert_eq!(hex(&member), include_str!("../../testdata/rows/v1/plugins.hex").trim());
        assert_eq!(wk_proto::Binding::parse(&binding.to_member()), Some(binding));
    }

    #[test]
    fn golden_rows_of_conversations_v1() {
        let channel = pb::ChannelRef { id: "g1____cmd".into(), r#type: 2 };
        let join_update = pb::AddPendingUpdate {
            channel: Some(channel.clone()),
            merge_mode: pb::MergeMode::Join.into(),
            uids: vec!["ann".into(), "bob".into()],
            last_seq: 9,
            last_command_seq: 3,
            ..pb::AddPendingUpdate::default()
        };
        let leave_update = pb::AddPendingUpdate { merge_mode: pb::MergeMode::Leave.into(), ..join_update.clone() };
        let pending = append_pending_update(Some(&append_pending_update(None, &join_update)), &leave_update);
        let rows = [
            hex(&keys::conversation("ann", &channel).expect("a conversation")),
            hex(&keys::unacked_command_syncs("ann").expect("offers")),
            hex(&keys::pending_update(&channel, 7).expect("a debt")),
            hex(&pending),
        ];
        let golden: Vec<&str> = include_str!("../../testdata/rows/v1/owed.hex").lines().collect();
        assert_eq!(rows.iter().map(String::as_str).collect::<Vec<_>>(), golden);
        assert_eq!(decode_pending_updates(&pending).expect("own row"), [join_update, leave_update]);
        assert!(decode_pending_updates(&[]).is_err());
        assert!(decode_pending_updates(&[2]).is_err());
        assert!(decode_pending_updates(&[1, 9]).is_err());
    }
}
