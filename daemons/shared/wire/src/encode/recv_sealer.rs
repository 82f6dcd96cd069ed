//! Encodes one RECV for many connections with different keys.

use super::{EncodeError, KEY_PLACE, frame, put_key, recv_fields, recv_sealed};
use crate::crypto::batch::{Batch, LANES};
use crate::crypto::{SessionKeys, sealed_len};
use crate::{FrameType, RecvRef, Version};

/// Fewer receivers are encoded one by one, because the unused lanes of a batch take time too.
const BATCH_RECEIVERS_MIN: usize = 4;
/// Larger payloads are encoded one by one, because the buffers of a batch have 70 times their size. Unit: bytes.
const BATCH_PAYLOAD_BYTES_MAX: usize = 16 << 10;

/// Gives the same frames as [`recv_sealed`], but faster if a message has many receivers. It keeps its buffers.
#[derive(Default)]
pub struct RecvSealer {
    frame: Vec<u8>,
    batch: Batch,
}

impl RecvSealer {
    /// Calls `emit` with each receiver and its frame, in order.
    ///
    /// # Errors
    ///
    /// A string or a payload that is too long. Then `emit` is not called.
    pub fn seal<T>(
        &mut self,
        x: &RecvRef<'_>,
        version: Version,
        receivers: &[(T, SessionKeys)],
        mut emit: impl FnMut(&T, &[u8]),
    ) -> Result<(), EncodeError> {
        let out = &mut self.frame;
        for receivers in receivers.chunks(LANES) {
            if receivers.len() < BATCH_RECEIVERS_MIN || x.payload.len() > BATCH_PAYLOAD_BYTES_MAX {
                for (receiver, keys) in receivers {
                    out.clear();
                    recv_sealed(out, x, version, keys)?;
                    emit(receiver, out);
                }
                continue;
            }
            out.clear();
            let payload_len = sealed_len(x.payload.len());
            let body_at = frame(out, FrameType::Recv, x.flags, payload_len, |s| recv_fields(s, x, KEY_PLACE, version))?;
            let payload_at = out.len();
            let sealed = self.batch.seal(x, receivers.iter().map(|(_, keys)| *keys));
            for ((receiver, _), (key, payload)) in receivers.iter().zip(sealed) {
                out.truncate(payload_at);
                out.extend_from_slice(payload);
                // The setting byte comes before the key.
                put_key(out, body_at + 1, &key);
                emit(receiver, out);
            }
        }
        Ok(())
    }
}

impl std::fmt::Debug for RecvSealer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RecvSealer").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use wk_types::ChannelType;

    use super::*;
    use crate::{Flags, Setting, StreamRef};

    proptest! {
        #[test]
        fn frames_equal_those_of_recv_sealed(
            texts in vec("\\PC{0,40}", 4),
            (setting, message_id, message_seq, timestamp) in any::<(u8, i64, u64, i32)>(),
            payloads in vec(vec(any::<u8>(), 0..600), 2),
            keys in vec(any::<[u8; 32]>(), 0..40),
            version in (0_u8..=8).prop_map(Version::negotiate),
        ) {
            let keys = keys.iter().map(|keys| SessionKeys::from_bytes(keys).unwrap());
            let receivers: Vec<_> = keys.enumerate().collect();
            let mut sealer = RecvSealer::default();
            for payload in &payloads {
                let recv = RecvRef {
                    flags: Flags::from_byte(0),
                    setting: Setting::from_byte(setting),
                    msg_key: "",
                    from_uid: &texts[0],
                    channel_id: &texts[1],
                    channel_type: ChannelType(2),
                    expire: 7,
                    client_msg_no: &texts[2],
                    stream: StreamRef::default(),
                    message_id,
                    message_seq,
                    timestamp,
                    topic: &texts[3],
                    payload,
                };
                let mut frames = Vec::new();
                sealer.seal(&recv, version, &receivers, |index, frame| frames.push((*index, frame.to_vec()))).unwrap();
                let expected = receivers.iter().map(|(index, keys)| {
                    let mut frame = Vec::new();
                    recv_sealed(&mut frame, &recv, version, keys).unwrap();
                    (*index, frame)
                });
                prop_assert_eq!(frames, expected.collect::<Vec<_>>());
            }
        }
    }
}
