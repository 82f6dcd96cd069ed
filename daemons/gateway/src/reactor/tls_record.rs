//! TLS record layer, without I/O, for sessions that were handed over from an earlier gateway program. It is needed
//! because rustls can export the keys of a session, but cannot import them.
//!
//! It encrypts and decrypts data and alerts for TLS 1.2 and 1.3 (RFC 8446 §5, RFC 5246 §6.2, RFC 5288, RFC 7905).
//! Handshake messages are not supported. The connection is closed if the client requests new keys, or if a record
//! cannot be decrypted.

use bytes::Bytes;
use ring::aead::{self, Aad, Algorithm, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use rustls::{ConnectionTrafficSecrets, ExtractedSecrets, ProtocolVersion};
use wk_proto::gateway::v1 as pb;

use super::close_request::CloseRequest;
use crate::messages::CloseReason;

/// Largest content of a record. Source: RFC 8446 §5.1. Unit: bytes.
pub(super) const RECORD_BYTES_MAX: usize = 16 << 10;
/// Maximum overhead that encryption adds to a record. Source: RFC 5246 §6.2.3. Unit: bytes.
const OVERHEAD_BYTES_MAX: usize = 2 << 10;
/// Size of a record header: type, version and length. Unit: bytes.
const HEADER_BYTES: usize = 5;
const TAG_BYTES: usize = aead::MAX_TAG_LEN;
/// Size of the explicit nonce in each record, for TLS 1.2 with AES-GCM. Unit: bytes.
const EXPLICIT_NONCE_BYTES: usize = 8;
/// Maximum number of records that one AES-GCM key may encrypt. Source: RFC 8446 §5.5.
const GCM_RECORDS_MAX: u64 = 1 << 24;

/// Types of records. Source: RFC 8446 §5.1.
const RECORD_TYPE_ALERT: u8 = 21;
const RECORD_TYPE_HANDSHAKE: u8 = 22;
const RECORD_TYPE_DATA: u8 = 23;

/// Alerts: level and description. Source: RFC 8446 §6.
const CLOSE_NOTIFY: [u8; 2] = [1, 0];
const UNEXPECTED_MESSAGE: [u8; 2] = [2, 10];
const BAD_RECORD_MAC: [u8; 2] = [2, 20];

/// Keys and record counters of a session, for both directions.
#[derive(Clone)]
pub(super) struct RecordLayer {
    cipher: pb::TlsCipher,
    rx_keys: DirectionKeys,
    tx_keys: DirectionKeys,
}

/// Key of one direction.
#[derive(Clone)]
struct DirectionKeys {
    tls13: bool,
    cipher: LessSafeKey,
    /// Raw key, kept for the next reexec.
    key: Bytes,
    iv: [u8; NONCE_LEN],
    /// Number of records for which the key was used.
    seq: u64,
}

impl RecordLayer {
    /// Creates the record layer from the keys that rustls has exported. rustls must have no unsent data. `None`: the
    /// session cannot be continued here.
    pub(super) fn from_secrets(version: ProtocolVersion, secrets: ExtractedSecrets) -> Option<Self> {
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
        let (cipher, tx_keys) = secret_to_proto(tx)?;
        let (_, rx_keys) = secret_to_proto(rx)?;
        let state = pb::TlsState {
            tls13,
            cipher: cipher.into(),
            received: Some(rx_keys),
            sent: Some(tx_keys),
            ..pb::TlsState::default()
        };
        Self::unpack(&state)
    }

    /// Serializes the keys and counters. The caller adds the received bytes that are not decrypted yet.
    pub(super) fn pack(&self) -> pb::TlsState {
        let Self { cipher, rx_keys, tx_keys } = self;
        let rx_keys = Some(rx_keys.pack());
        let tx_keys = Some(tx_keys.pack());
        pb::TlsState {
            tls13: self.tx_keys.tls13,
            cipher: (*cipher).into(),
            received: rx_keys,
            sent: tx_keys,
            input: Bytes::new(),
            closing_bytes: 0,
        }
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
        let rx_keys = DirectionKeys::unpack(state.received.as_ref()?, algorithm, state.tls13)?;
        let tx_keys = DirectionKeys::unpack(state.sent.as_ref()?, algorithm, state.tls13)?;
        Some(Self { cipher, rx_keys, tx_keys })
    }

    /// Decrypts the complete records at the front of `input`, and passes their data to `on_plaintext`. After a bad
    /// record, an alert is appended to `output`. Returns the number of bytes used.
    pub(super) fn decrypt(
        &mut self,
        input: &mut [u8],
        output: &mut Vec<u8>,
        mut on_plaintext: impl FnMut(&[u8]) -> Result<(), CloseRequest>,
    ) -> (usize, Result<(), CloseRequest>) {
        let mut consumed = 0;
        let alert = loop {
            let (kind, len, rest) = match input.get_mut(consumed..).unwrap_or_default() {
                [kind, 3, 3, high, low, rest @ ..] => (*kind, usize::from(u16::from_be_bytes([*high, *low])), rest),
                header if header.len() < HEADER_BYTES => return (consumed, Ok(())),
                _ => break BAD_RECORD_MAC,
            };
            if len > RECORD_BYTES_MAX + OVERHEAD_BYTES_MAX {
                break BAD_RECORD_MAC;
            }
            let Some(body) = rest.get_mut(..len) else { return (consumed, Ok(())) };
            consumed += HEADER_BYTES + len;
            match self.rx_keys.decrypt(kind, body) {
                Some((RECORD_TYPE_ALERT, [_, 0])) => {
                    return (consumed, Err(CloseRequest::after_flush(CloseReason::PeerClosed)));
                }
                // Ignore empty records and warning alerts.
                Some((RECORD_TYPE_DATA, []) | (RECORD_TYPE_ALERT, [1, _])) => {}
                Some((RECORD_TYPE_DATA, plaintext)) => {
                    if let Err(close_request) = on_plaintext(plaintext) {
                        return (consumed, Err(close_request));
                    }
                }
                Some((RECORD_TYPE_ALERT, _)) => return (consumed, Err(CloseRequest::TLS)),
                // The client wants to change keys, which is not supported. Close the session, so that the client
                // reconnects.
                Some((RECORD_TYPE_HANDSHAKE, _)) => break CLOSE_NOTIFY,
                Some(_) => break UNEXPECTED_MESSAGE,
                None => break BAD_RECORD_MAC,
            }
        };
        self.tx_keys.encrypt(RECORD_TYPE_ALERT, &alert, output);
        (consumed, Err(CloseRequest::TLS))
    }

    /// Encrypts `plaintext` and appends it to `output`, in as many records as it needs. Returns false when the key has
    /// reached its limit.
    pub(super) fn encrypt(&mut self, plaintext: &[u8], output: &mut Vec<u8>) -> bool {
        plaintext.chunks(RECORD_BYTES_MAX).all(|chunk| self.tx_keys.encrypt(RECORD_TYPE_DATA, chunk, output).is_some())
    }

    /// Appends a `close_notify` alert to `output`. Returns false when the key has reached its limit.
    pub(super) fn write_close_notify(&mut self, output: &mut Vec<u8>) -> bool {
        self.tx_keys.encrypt(RECORD_TYPE_ALERT, &CLOSE_NOTIFY, output).is_some()
    }
}

impl DirectionKeys {
    fn pack(&self) -> pb::TlsKeys {
        let Self { tls13: _, cipher: _, key, iv, seq } = self;
        pb::TlsKeys { key: key.clone(), iv: Bytes::copy_from_slice(iv), records: *seq }
    }

    fn unpack(state: &pb::TlsKeys, algorithm: &'static Algorithm, tls13: bool) -> Option<Self> {
        let pb::TlsKeys { key, iv, records: seq } = state;
        let cipher = LessSafeKey::new(UnboundKey::new(algorithm, key).ok()?);
        Some(Self { tls13, cipher, key: key.clone(), iv: iv.get(..)?.try_into().ok()?, seq: *seq })
    }

    fn is_gcm(&self) -> bool {
        *self.cipher.algorithm() != aead::CHACHA20_POLY1305
    }

    /// Number of nonce bytes that a record carries.
    fn explicit_nonce_len(&self) -> usize {
        if self.is_gcm() && !self.tls13 { EXPLICIT_NONCE_BYTES } else { 0 }
    }

    /// Nonce of the next record. It is never repeated.
    fn nonce(&self) -> [u8; NONCE_LEN] {
        let mut nonce = self.iv;
        nonce.iter_mut().rev().zip(self.seq.to_le_bytes()).for_each(|(byte, seq_byte)| *byte ^= seq_byte);
        nonce
    }

    /// Returns a buffer with the additional authenticated data (AAD) of a record, and the offset at which the AAD
    /// starts. In TLS 1.3 the AAD is the record header. In TLS 1.2 it is the record number and a header that has the
    /// length of the plaintext.
    fn aad(&self, kind: u8, len: usize) -> Option<([u8; 13], usize)> {
        let [a, b, c, d, e, f, g, h] = self.seq.to_be_bytes();
        let [high, low] = u16::try_from(len).ok()?.to_be_bytes();
        Some(([a, b, c, d, e, f, g, h, kind, 3, 3, high, low], if self.tls13 { 8 } else { 0 }))
    }

    /// Appends an encrypted record to `out`. `None`: the key has reached its limit, or encryption failed.
    fn encrypt(&mut self, kind: u8, plaintext: &[u8], out: &mut Vec<u8>) -> Option<()> {
        if self.is_gcm() && self.seq >= GCM_RECORDS_MAX {
            return None;
        }
        let nonce = self.nonce();
        let explicit_len = self.explicit_nonce_len();
        let len = explicit_len + plaintext.len() + usize::from(self.tls13) + TAG_BYTES;
        // In TLS 1.3 the header always says "data". The real type follows the content, and is encrypted with it.
        let (outer_kind, aad_len) = if self.tls13 { (RECORD_TYPE_DATA, len) } else { (kind, plaintext.len()) };
        let (aad, aad_start) = self.aad(outer_kind, aad_len)?;
        out.extend_from_slice(&[outer_kind, 3, 3]);
        out.extend_from_slice(&u16::try_from(len).ok()?.to_be_bytes());
        out.extend_from_slice(nonce.get(NONCE_LEN - explicit_len..)?);
        let start = out.len();
        out.extend_from_slice(plaintext);
        if self.tls13 {
            out.push(kind);
        }
        let nonce = Nonce::assume_unique_for_key(nonce);
        let aad = Aad::from(aad.get(aad_start..)?);
        let tag = self.cipher.seal_in_place_separate_tag(nonce, aad, out.get_mut(start..)?).ok()?;
        out.extend_from_slice(tag.as_ref());
        self.seq += 1;
        Some(())
    }

    /// Decrypts a record, and returns its type and content. `None`: it cannot be decrypted.
    fn decrypt<'a>(&mut self, kind: u8, body: &'a mut [u8]) -> Option<(u8, &'a [u8])> {
        let mut nonce = self.nonce();
        let explicit_len = self.explicit_nonce_len();
        nonce.get_mut(NONCE_LEN - explicit_len..)?.copy_from_slice(body.get(..explicit_len)?);
        let len = if self.tls13 { body.len() } else { body.len().checked_sub(explicit_len + TAG_BYTES)? };
        let (aad, aad_start) = self.aad(kind, len)?;
        let nonce = Nonce::assume_unique_for_key(nonce);
        let aad = Aad::from(aad.get(aad_start..)?);
        let plaintext: &[u8] = self.cipher.open_within(nonce, aad, body, explicit_len..).ok()?;
        self.seq += 1;
        if !self.tls13 {
            return Some((kind, plaintext));
        }
        // Zeros after the type are padding.
        let end = plaintext.iter().rposition(|byte| *byte != 0)?;
        Some((*plaintext.get(end)?, plaintext.get(..end)?))
    }
}

/// Converts the keys that rustls has exported to their serialized form.
fn secret_to_proto((seq, secret): (u64, ConnectionTrafficSecrets)) -> Option<(pb::TlsCipher, pb::TlsKeys)> {
    let (cipher, key, iv) = match secret {
        ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (pb::TlsCipher::Aes128Gcm, key, iv),
        ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (pb::TlsCipher::Aes256Gcm, key, iv),
        ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (pb::TlsCipher::Chacha20Poly1305, key, iv),
        _ => return None,
    };
    Some((
        cipher,
        pb::TlsKeys {
            key: Bytes::copy_from_slice(key.as_ref()),
            iv: Bytes::copy_from_slice(iv.as_ref()),
            records: seq,
        },
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aes_gcm_key_stops_at_its_record_limit() {
        for (cipher, len, has_limit) in
            [(pb::TlsCipher::Aes128Gcm, 16, true), (pb::TlsCipher::Chacha20Poly1305, 32, false)]
        {
            let keys =
                |records| Some(pb::TlsKeys { key: vec![b'k'; len].into(), iv: vec![1; NONCE_LEN].into(), records });
            let rx_keys = keys(0);
            let tx_keys = keys(GCM_RECORDS_MAX - 1);
            let state = pb::TlsState {
                tls13: true,
                cipher: cipher.into(),
                received: rx_keys,
                sent: tx_keys,
                ..pb::TlsState::default()
            };
            assert!(!format!("{state:?}").contains("kk"), "debug output must not contain keys");
            let mut record_layer = RecordLayer::unpack(&state).unwrap();
            let mut output = Vec::new();
            assert!(record_layer.encrypt(b"the last one", &mut output));
            assert_eq!(record_layer.write_close_notify(&mut output), !has_limit, "{cipher:?}");
        }
    }
}
