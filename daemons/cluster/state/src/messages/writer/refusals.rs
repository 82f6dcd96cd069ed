//! Records refusals, so that no late copy or earlier attempt of a refused message is stored
//! (`docs/internals/delivery.md` §9).
//!
//! Each bucket has a hash table of 65,536 rows. A row holds the highest refused id of its messages, and no message up
//! to that id is stored through it. The table is bounded, so nothing has to expire. A collision can only refuse another
//! message that is in flight at that moment, and that refusal is final too.

use wk_link::record::{ChannelBatch, is_refusal};
use wk_store::keys::{self, ClientMsgHash};
use wk_store::{Cf, StoreError};
use wk_types::hash::{hash_payload, mix};
use wk_types::{Bucket, MessageId};

use super::{DecodedMessage, MessageWriter};
use crate::messages::rows::decode_seq;

impl MessageWriter<'_> {
    /// Returns whether a message that is not stored yet is refused: by an earlier entry, or because it is a proposed
    /// refusal, which is then recorded.
    pub(super) fn apply_refusal(
        &mut self,
        bucket: Bucket,
        frame: &ChannelBatch<'_>,
        (message, bytes): &DecodedMessage<'_>,
        hash: Option<ClientMsgHash>,
    ) -> Result<bool, StoreError> {
        let id = message.message_id;
        let is_proposal = is_refusal(message, bytes);
        // Most messages are newer than every refusal, and need no read.
        if !is_proposal && id > *self.refused_id_max {
            return Ok(false);
        }
        let key = keys::idx_refusal(bucket, table_index(frame, id, hash));
        let was_refused = id <= self.refused_id(key)?;
        if was_refused || !is_proposal {
            return Ok(was_refused);
        }
        self.batch.put(Cf::Idx, key, id.to_be_bytes());
        self.overlay.refused_ids.insert(key, id);
        *self.refused_id_max = id.max(*self.refused_id_max);
        Ok(true)
    }

    /// Id in a row; 0: the row is empty.
    fn refused_id(&self, key: [u8; 5]) -> Result<MessageId, StoreError> {
        match self.overlay.refused_ids.get(&key) {
            Some(id) => Ok(*id),
            None => self.db.get(Cf::Idx, key)?.map_or(Ok(0), |value| decode_seq(&value).map(u64::cast_signed)),
        }
    }
}

/// All attempts of a message have the same row. It is part of keys on disk, so it must never change.
fn table_index(frame: &ChannelBatch<'_>, id: MessageId, hash: Option<ClientMsgHash>) -> u16 {
    let identity = hash.map_or(id.cast_unsigned(), |hash| hash.msg_no_hash ^ hash.payload_hash);
    let channel = hash_payload(frame.channel_id.as_bytes()) ^ u64::from(frame.channel_type.0);
    let [low, high, ..] = mix(mix(identity) ^ channel).to_le_bytes();
    u16::from_le_bytes([low, high])
}
