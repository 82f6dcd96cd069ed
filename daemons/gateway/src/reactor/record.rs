//! TLS record layer, without I/O, for sessions that were handed over from an earlier gateway program. It is needed because rustls can export the keys
//! of a session, but cannot import them.
//!
//! It encrypts and decrypts data and alerts for TLS 1.2 and 1.3 (RFC 8446 §5, RFC 5246 §6.2, RFC 5288, RFC 7905). Handshake messages are not
//! supported. The connection is closed if the client requests new keys, or if a record cannot be decrypted.

use bytes::Bytes;
use ring::aead::{self, Aad, Algorithm, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use rustls::{ConnectionTrafficSecrets, ExtractedSecrets, ProtocolVersion};
use wk_proto::gateway::v1 as pb;

use super::conn::End;
use crate::exchange::CloseReason;

/// Largest content of a record. Source: RFC 8446 §5.1. Unit: bytes.
pub(super) const RECORD_BYTES_MAX: usize = 16 << 10;
/// Maximum overhead that encryption adds to a record. Source: RFC 5246 §6.2.3. Unit: bytes.
const SEALING_BYTES_MAX: usize = 2 << 10;
/// Size of a record header: type, version and length. Unit: bytes.
const HEAD_BYTES: usize = 5;
const TAG_BYTES: usize = aead::MAX_TAG_LEN;
/// Size of the explicit nonce in each record, for TLS 1.2 with AES-GCM. Unit: bytes.
const EXPLICIT_BYTES: usize = 8;
/// Maximum number of records that one AES-GCM key may encrypt. Source: RFC 8446 §5.5.
const GCM_RECORDS_MAX: u64 = 1 << 24;

/// Types of records. Source: RFC 8446 §5.1.
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const DATA: u8 = 23;

/// Alerts: level and description. Source: RFC 8446 §6.
const CLOSE_NOTIFY: [u8; 2] = [1, 0];
const UNEXPECTED_MESSAGE: [u8; 2] = [2, 10];
const BAD_RECORD: [u8; 2] = [2, 20];

/// Keys and record counters of a session, for both directions.
#[derive(Clone)]
pub(super) struct Records {
    cipher: pb::TlsCipher,
    received: Keys,
    sent: Keys,
}

/// Key of one direction.
#[derive(Clone)]
struct Keys {
    tls13: bool,
    cipher: LessSafeKey,
    /// Raw key, kept for the next handover.
    key: Bytes,
    iv: [u8; NONCE_LEN],
    /// Number of records for which the key was used.
    records: u64,
}

impl Records {
    /// Creates the record layer from the keys that rustls has exported. rustls must have no unsent data. `None`: the session cannot be continued
    /// here.
    pub(super) fn of(version: ProtocolVersion, secrets: ExtractedSecrets) -> Option<Self> {
        let ExtractedSecrets { tx, rx } = secrets;
        let tls13 = match version {
            ProtocolVersion::TLSv1_2 => false,
            ProtocolVersion::TLSv1_3 => true,
            _ => return None,
        };
        // An unused TLS 1.3 key means that rustls has just changed it, and has not sent the KeyUpdate message yet.
        if tls13 && tx.0 == 0 {
            return None;
        }
        let ((cipher, sent), (_, received)) = (exported(tx)?, exported(rx)?);
        let state = pb::TlsState { tls13, cipher: cipher.into(), received: Some(received), sent: Some(sent), ..pb::TlsState::default() };
        Self::unpack(&state)
    }

    /// Serializes the keys and counters. The caller adds the received bytes that are not decrypted yet.
    pub(super) fn pack(&self) -> pb::TlsState {
        let Self { cipher, received, sent } = self;
        let (received, sent) = (Some(received.pack()), Some(sent.pack()));
        pb::TlsState { tls13: self.sent.tls13, cipher: (*cipher).into(), received, sent, input: Bytes::new(), closing_bytes: 0 }
    }

    /// Restores a session. `None`: its cipher is unknown to this program, or its keys are invalid.
    pub(super) fn unpack(state: &pb::TlsState) -> Option<Self> {
        let cipher = state.cipher();
        let algorithm = match cipher {
            pb::TlsCipher::Unspecified => return None,
            pb::TlsCipher::Aes128Gcm => &aead::AES_128_GCM,
            pb::TlsCipher::Aes256Gcm => &aead::AES_256_GCM,
            pb::TlsCipher::Chacha20Poly1305 => &aead::CHACHA20_POLY1305,
        };
        let keys = |keys: Option<&pb::TlsKeys>| Keys::unpack(keys?, algorithm, state.tls13);
        Some(Self { cipher, received: keys(state.received.as_ref())?, sent: keys(state.sent.as_ref())? })
    }

    /// Decrypts the complete records at the front of `input`, and passes their data to `take`. After a bad record, an alert is appended to
    /// `output`. Returns the number of bytes used.
    pub(super) fn open(
        &mut self,
        input: &mut [u8],
        output: &mut Vec<u8>,
        mut take: impl FnMut(&[u8]) -> Result<(), End>,
    ) -> (usize, Result<(), End>) {
        let mut used = 0;
        let last_words = loop {
            let (kind, len, rest) = match input.get_mut(used..).unwrap_or_default() {
                [kind, 3, 3, high, low, rest @ ..] => (*kind, usize::from(u16::from_be_bytes([*high, *low])), rest),
                head if head.len() < HEAD_BYTES => return (used, Ok(())),
                _ => break BAD_RECORD,
            };
            if len > RECORD_BYTES_MAX + SEALING_BYTES_MAX {
                break BAD_RECORD;
            }
            let Some(body) = rest.get_mut(..len) else { return (used, Ok(())) };
            used += HEAD_BYTES + len;
            match self.received.open(kind, body) {
                Some((ALERT, [_, 0])) => return (used, Err(End::after_flush(CloseReason::Peer))),
                // Ignore empty records and warning alerts.
                Some((DATA, []) | (ALERT, [1, _])) => {}
                Some((DATA, clear)) => {
                    if let Err(end) = take(clear) {
                        return (used, Err(end));
                    }
                }
                Some((ALERT, _)) => return (used, Err(End::TLS)),
                // The client wants to change keys, which is not supported. Close the session, so that the client reconnects.
                Some((HANDSHAKE, _)) => break CLOSE_NOTIFY,
                Some(_) => break UNEXPECTED_MESSAGE,
                None => break BAD_RECORD,
            }
        };
        self.sent.seal(ALERT, &last_words, output);
        (used, Err(End::TLS))
    }

    /// Encrypts `clear` and appends it to `output`, in as many records as it needs. Returns false when the key has reached its limit.
    pub(super) fn seal(&mut self, clear: &[u8], output: &mut Vec<u8>) -> bool {
        clear.chunks(RECORD_BYTES_MAX).all(|part| self.sent.seal(DATA, part, output).is_some())
    }

    /// Appends a `close_notify` alert to `output`. Returns false when the key has reached its limit.
    pub(super) fn close(&mut self, output: &mut Vec<u8>) -> bool {
        self.sent.seal(ALERT, &CLOSE_NOTIFY, output).is_some()
    }
}

impl Keys {
    fn pack(&self) -> pb::TlsKeys {
        let Self { tls13: _, cipher: _, key, iv, records } = self;
        pb::TlsKeys { key: key.clone(), iv: Bytes::copy_from_slice(iv), records: *records }
    }

    fn unpack(state: &pb::TlsKeys, algorithm: &'static Algorithm, tls13: bool) -> Option<Self> {
        let pb::TlsKeys { key, iv, records } = state;
        let cipher = LessSafeKey::new(UnboundKey::new(algorithm, key).ok()?);
        Some(Self { tls13, cipher, key: key.clone(), iv: iv.get(..)?.try_into().ok()?, records: *records })
    }

    fn is_gcm(&self) -> bool {
        *self.cipher.algorithm() != aead::CHACHA20_POLY1305
    }

    /// Number of nonce bytes that a record carries.
    fn explicit(&self) -> usize {
        if self.is_gcm() && !self.tls13 { EXPLICIT_BYTES } else { 0 }
    }

    /// Nonce of the next record. It is never repeated.
    fn nonce(&self) -> [u8; NONCE_LEN] {
        let mut nonce = self.iv;
        nonce.iter_mut().rev().zip(self.records.to_le_bytes()).for_each(|(byte, number)| *byte ^= number);
        nonce
    }

    /// Returns a buffer with the additional authenticated data (AAD) of a record, and the offset at which the AAD starts. In TLS 1.3 the AAD is the
    /// record header. In TLS 1.2 it is the record number and a header that has the length of the plaintext.
    fn covered(&self, kind: u8, len: usize) -> Option<([u8; 13], usize)> {
        let [a, b, c, d, e, f, g, h] = self.records.to_be_bytes();
        let [high, low] = u16::try_from(len).ok()?.to_be_bytes();
        Some(([a, b, c, d, e, f, g, h, kind, 3, 3, high, low], if self.tls13 { 8 } else { 0 }))
    }

    /// Appends an encrypted record to `out`. `None`: the key has reached its limit, or encryption failed.
    fn seal(&mut self, kind: u8, clear: &[u8], out: &mut Vec<u8>) -> Option<()> {
        if self.is_gcm() && self.records >= GCM_RECORDS_MAX {
            return None;
        }
        let (nonce, explicit) = (self.nonce(), self.explicit());
        let len = explicit + clear.len() + usize::from(self.tls13) + TAG_BYTES;
        // In TLS 1.3 the header always says "data". The real type follows the content, and is encrypted with it.
        let (outside, covered_len) = if self.tls13 { (DATA, len) } else { (kind, clear.len()) };
        let (covered, from) = self.covered(outside, covered_len)?;
        out.extend_from_slice(&[outside, 3, 3]);
        out.extend_from_slice(&u16::try_from(len).ok()?.to_be_bytes());
        out.extend_from_slice(nonce.get(NONCE_LEN - explicit..)?);
        let start = out.len();
        out.extend_from_slice(clear);
        if self.tls13 {
            out.push(kind);
        }
        let (nonce, covered) = (Nonce::assume_unique_for_key(nonce), Aad::from(covered.get(from..)?));
        let tag = self.cipher.seal_in_place_separate_tag(nonce, covered, out.get_mut(start..)?).ok()?;
        out.extend_from_slice(tag.as_ref());
        self.records += 1;
        Some(())
    }

    /// Decrypts a record, and returns its type and content. `None`: it cannot be decrypted.
    fn open<'a>(&mut self, kind: u8, body: &'a mut [u8]) -> Option<(u8, &'a [u8])> {
        let (mut nonce, explicit) = (self.nonce(), self.explicit());
        nonce.get_mut(NONCE_LEN - explicit..)?.copy_from_slice(body.get(..explicit)?);
        let len = if self.tls13 { body.len() } else { body.len().checked_sub(explicit + TAG_BYTES)? };
        let (covered, from) = self.covered(kind, len)?;
        let (nonce, covered) = (Nonce::assume_unique_for_key(nonce), Aad::from(covered.get(from..)?));
        let clear: &[u8] = self.cipher.open_within(nonce, covered, body, explicit..).ok()?;
        self.records += 1;
        if !self.tls13 {
            return Some((kind, clear));
        }
        // Zeros after the type are padding.
        let end = clear.iter().rposition(|byte| *byte != 0)?;
        Some((*clear.get(end)?, clear.get(..end)?))
    }
}

/// Converts the keys that rustls has exported to their serialized form.
fn exported((records, secret): (u64, ConnectionTrafficSecrets)) -> Option<(pb::TlsCipher, pb::TlsKeys)> {
    let (cipher, key, iv) = match secret {
        ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (pb::TlsCipher::Aes128Gcm, key, iv),
        ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (pb::TlsCipher::Aes256Gcm, key, iv),
        ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (pb::TlsCipher::Chacha20Poly1305, key, iv),
        _ => return None,
    };
    Some((cipher, pb::TlsKeys { key: Bytes::copy_from_slice(key.as_ref()), iv: Bytes::copy_from_slice(iv.as_ref()), records }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_of_aes_gcm_seals_so_many_records_and_no_more() {
        for (cipher, len, bound) in [(pb::TlsCipher::Aes128Gcm, 16, true), (pb::TlsCipher::Chacha20Poly1305, 32, false)] {
            let keys = |records| Some(pb::TlsKeys { key: vec![b'k'; len].into(), iv: vec![1; NONCE_LEN].into(), records });
            let (received, sent) = (keys(0), keys(GCM_RECORDS_MAX - 1));
            let state = pb::TlsState { tls13: true, cipher: cipher.into(), received, sent, ..pb::TlsState::default() };
            assert!(!format!("{state:?}").contains("kk"), "keys are in no log");
            let (mut records, mut output) = (Records::unpack(&state).unwrap(), Vec::new());
            assert!(records.seal(b"the last one", &mut output));
            assert_eq!(records.close(&mut output), !bound, "{cipher:?}");
        }
    }
}
