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
