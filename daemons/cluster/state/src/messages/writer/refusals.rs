//! Records refusals, so that no late copy or earlier attempt of a refused message is stored
//! (`docs/internals/delivery.md` §9).
//!
//! Each bucket has a hash table of 65,536 slots. A slot holds the highest refused id of its messages, and no message up
//! to that id is stored through it. The table is bounded, so nothing has to expire. A collision can only refuse another
//! message that is in flight at that moment, and that refusal is final too.

use wk_link::record::is_refusal;
use wk_store::keys::{self, ClientMsgHash};
use wk_store::{Cf, StoreError};
use wk_types::hash::mix;
use wk_types::{Bucket, MessageId};

use super::{DecodedMessage, MessageWriter};
use crate::messages::rows::decode_seq;

impl MessageWriter<'_> {
    /// Returns whether a message that is not stored yet is refused: by an earlier entry, or because it is a proposed
    /// refusal, which is then recorded.
    pub(super) fn apply_refusal(
        &mut self,
        bucket: Bucket,
        (message, bytes): &DecodedMessage<'_>,
        hash: Option<ClientMsgHash>,
    ) -> Result<bool, StoreError> {
        let id = message.message_id;
        let key = keys::idx_refusal(bucket, slot(id, hash));
        // Most messages are newer than every refusal, and need no read.
        if id <= *self.refused_id_max && id <= self.refused_id(key)? {
            return Ok(true);
        }
        if !is_refusal(message, bytes) {
            return Ok(false);
        }
        self.batch.put(Cf::Idx, key, id.to_be_bytes());
        self.overlay.refused_ids.insert(key, id);
        *self.refused_id_max = id.max(*self.refused_id_max);
        Ok(true)
    }

    /// Id in a slot; 0: the slot is empty.
    fn refused_id(&self, key: [u8; 5]) -> Result<MessageId, StoreError> {
        match self.overlay.refused_ids.get(&key) {
            Some(id) => Ok(*id),
            None => self.db.get(Cf::Idx, key)?.map_or(Ok(0), |value| decode_seq(&value).map(u64::cast_signed)),
        }
    }
}

/// All attempts of a message have the same slot. It is part of keys on disk, so it must never change.
fn slot(id: MessageId, hash: Option<ClientMsgHash>) -> u16 {
    let identity = hash.map_or(id.cast_unsigned(), |hash| hash.msg_no_hash ^ hash.payload_hash);
    let [low, high, ..] = mix(identity).to_le_bytes();
    u16::from_le_bytes([low, high])
}
