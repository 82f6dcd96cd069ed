//! Key agreement, payload encryption and message keys of binary connections (client.md §10).
//!
//! AES-128-CBC with one IV for the whole connection, and MD5 as a keyed check. This is weak by today's standards, but
//! all published SDKs use it. TLS provides the transport security.

use std::fmt;

use aes::Aes128Enc;
use aes::cipher::{Array, BlockModeDecrypt, BlockModeEncrypt, InnerIvInit, KeyInit, KeyIvInit};
use base64::Engine as _;
use base64::alphabet;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use md5::{Digest, Md5};
use x25519_dalek::{PublicKey, StaticSecret};

use crate::{RecvRef, SendRef};
use wk_types::Reason;

pub(crate) mod batch;
mod md5_lanes;

/// Base64 with the standard alphabet and padding. Unused trailing bits are ignored, as in the original server.
pub(crate) const B64: GeneralPurpose =
    GeneralPurpose::new(&alphabet::STANDARD, GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true));

const BLOCK: usize = 16;
/// Data is encrypted and base64-encoded in chunks of this size. It is a multiple of 3 AES blocks, so a chunk splits
/// neither a block nor a base64 group. Unit: bytes.
const CHUNK: usize = 384;
const CHUNK_TEXT: usize = CHUNK / 3 * 4;
const _: () = assert!(CHUNK.is_multiple_of(3 * BLOCK), "a chunk must be whole blocks and whole base64 groups");

/// The keys cannot be negotiated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The client sent no key (reason 21).
    #[error("client key is empty")]
    Empty,
    /// The key is not base64, is shorter than 32 bytes, or gives an all-zero shared secret (reason 2).
    #[error("client key is not usable")]
    Bad,
    /// The system's random number generator failed (reason 15).
    #[error("no random numbers")]
    Random,
}

impl KeyError {
    /// Reason for the CONNACK (client.md §8.3).
    #[must_use]
    pub const fn reason(self) -> Reason {
        match self {
            Self::Empty => Reason::CLIENT_KEY_IS_EMPTY,
            Self::Bad => Reason::AUTH_FAIL,
            Self::Random => Reason::SYSTEM_ERROR,
        }
    }
}

/// A payload cannot be decrypted: wrong message key, not base64, not whole blocks, empty, or bad padding. The reason is
/// always [`Reason::PAYLOAD_DECODE_ERROR`], so that the peer does not learn which check failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("payload cannot be decrypted with the session keys")]
pub struct PayloadError;

impl PayloadError {
    /// Reason for the SENDACK (client.md §10.3).
    #[must_use]
    pub const fn reason(self) -> Reason {
        Reason::PAYLOAD_DECODE_ERROR
    }
}

/// X25519 key pair, created for each connection. The private key is erased on drop.
pub struct KeyPair {
    secret: StaticSecret,
    public: PublicKey,
}

impl KeyPair {
    /// Generates a key pair from the system's random numbers.
    ///
    /// # Errors
    ///
    /// [`KeyError::Random`].
    pub fn generate() -> Result<Self, KeyError> {
        let mut secret = [0; 32];
        getrandom::fill(&mut secret).map_err(|_| KeyError::Random)?;
        Ok(Self::from_secret(secret))
    }

    /// Creates the key pair for a private key. Any 32 bytes are a valid private key.
    #[must_use]
    pub fn from_secret(secret: [u8; 32]) -> Self {
        let secret = StaticSecret::from(secret);
        let public = PublicKey::from(&secret);
        Self { secret, public }
    }

    /// Returns the public key in base64 (44 characters), as it is sent in `clientKey` or `serverKey`.
    #[must_use]
    pub fn public_b64(&self) -> String {
        B64.encode(self.public.as_bytes())
    }
}

impl fmt::Debug for KeyPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyPair").finish_non_exhaustive()
    }
}

/// The IV of a connection, which the protocol calls salt: 16 ASCII characters. This server generates only `0-9a-zA-Z`,
/// but parsing accepts any ASCII.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Salt([u8; BLOCK]);

impl Salt {
    /// Generates a salt from the system's random numbers.
    ///
    /// # Errors
    ///
    /// [`KeyError::Random`].
    pub fn generate() -> Result<Self, KeyError> {
        const ALPHABET: &[u8; 62] = b"0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
        let mut random = [0; 4 * BLOCK];
        getrandom::fill(&mut random).map_err(|_| KeyError::Random)?;
        let mut salt = [0; BLOCK];
        for (place, four) in salt.iter_mut().zip(random.as_chunks::<4>().0) {
            // 62 does not divide 2^32; the bias is below 2^-26.
            let at = u32::from_le_bytes(*four) % 62;
            *place = usize::try_from(at).ok().and_then(|at| ALPHABET.get(at)).copied().unwrap_or(b'0');
        }
        Ok(Self(salt))
    }

    /// Parses the salt of a CONNACK, for clients. `None` unless it has 16 ASCII characters.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        if !text.is_ascii() {
            return None;
        }
        text.as_bytes().try_into().ok().map(Self)
    }

    /// The 16 characters.
    #[must_use]
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).unwrap_or_default()
    }
}

impl fmt::Debug for Salt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Salt").finish_non_exhaustive()
    }
}

/// Computes the keys of a connection from the `own` pair, the peer's public key in base64, and the server's salt
/// (client.md §10.1).
///
/// # Errors
///
/// [`KeyError::Empty`] for an empty key; [`KeyError::Bad`] when it is not base64, has fewer than 32 bytes, or gives an
/// all-zero secret. Bytes after the 32nd are ignored.
pub fn agree(own: &KeyPair, peer_b64: &str, salt: Salt) -> Result<SessionKeys, KeyError> {
    if peer_b64.is_empty() {
        return Err(KeyError::Empty);
    }
    let mut decoded = Vec::new();
    decode_b64(peer_b64.as_bytes(), &mut decoded).map_err(|_| KeyError::Bad)?;
    let peer: [u8; 32] = *decoded.first_chunk().ok_or(KeyError::Bad)?;
    let shared = own.secret.diffie_hellman(&PublicKey::from(peer));
    if !shared.was_contributory() {
        return Err(KeyError::Bad);
    }
    let text = B64.encode(shared.as_bytes());
    let hex = hex(&Md5::digest(text.as_bytes()).into());
    let mut key = [0; BLOCK];
    for (place, &digit) in key.iter_mut().zip(&hex) {
        *place = digit;
    }
    Ok(SessionKeys { key, iv: salt.0 })
}

/// Result of a key negotiation, for the server.
#[derive(Debug)]
pub struct Accepted {
    /// Keys of the connection.
    pub keys: SessionKeys,
    /// `serverKey` of the CONNACK.
    pub server_key: String,
    /// `salt` of the CONNACK.
    pub salt: Salt,
}

/// Negotiates the keys for the server, with a new key pair and a new salt.
///
/// # Errors
///
/// The errors of [`agree`], and [`KeyError::Random`].
pub fn accept(client_key: &str) -> Result<Accepted, KeyError> {
    if client_key.is_empty() {
        return Err(KeyError::Empty);
    }
    let pair = KeyPair::generate()?;
    let salt = Salt::generate()?;
    let keys = agree(&pair, client_key, salt)?;
    Ok(Accepted { keys, server_key: pair.public_b64(), salt })
}

/// Returns 32 random hex characters: the client message number for a JSON-RPC `send` without one (client.md §11.1).
///
/// # Errors
///
/// [`KeyError::Random`].
pub fn random_msg_no() -> Result<String, KeyError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|_| KeyError::Random)?;
    Ok(String::from_utf8_lossy(&hex(&bytes)).into_owned())
}

/// AES key and IV of one connection, 32 bytes in total. The expanded AES key is not stored, but computed for each use.
/// Storing it would take 176 bytes per session with AES hardware, and 704 bytes without, which is too much for a
/// million sessions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SessionKeys {
    key: [u8; BLOCK],
    iv: [u8; BLOCK],
}

impl SessionKeys {
    /// Returns the key, then the IV, to pass a session to another process.
    #[must_use]
    pub fn to_bytes(&self) -> [u8; 2 * BLOCK] {
        let mut bytes = [0; 2 * BLOCK];
        for (place, &byte) in bytes.iter_mut().zip(self.key.iter().chain(&self.iv)) {
            *place = byte;
        }
        bytes
    }

    /// Restores the keys from [`SessionKeys::to_bytes`]. `None` unless there are 32 bytes.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (key, iv) = bytes.split_first_chunk::<BLOCK>()?;
        Some(Self { key: *key, iv: iv.try_into().ok()? })
    }

    /// Encrypts a payload and appends it in wire format: base64 of the ciphertext.
    pub fn encrypt_payload(&self, plain: &[u8], out: &mut Vec<u8>) {
        self.cipher().seal(plain, out);
    }

    /// Decrypts a payload in wire format and appends the plaintext.
    ///
    /// # Errors
    ///
    /// [`PayloadError`]. Then `out` is unchanged.
    pub fn decrypt_payload(&self, wire: &[u8], out: &mut Vec<u8>) -> Result<(), PayloadError> {
        let start = out.len();
        let opened = self.open(wire, out, start);
        out.truncate(*opened.as_ref().unwrap_or(&start));
        opened.map(drop)
    }

    /// Computes the message key of a SEND whose payload is in wire format.
    #[must_use]
    pub fn send_key(&self, x: &SendRef<'_>) -> MsgKey {
        self.cipher().sign_send(x, x.payload)
    }

    /// Computes the message key of a RECV whose payload is in wire format.
    #[must_use]
    pub fn recv_key(&self, x: &RecvRef<'_>) -> MsgKey {
        self.cipher().sign_recv(x, x.payload)
    }

    /// Checks the message key of a SEND and appends the plaintext. For servers.
    ///
    /// # Errors
    ///
    /// [`PayloadError`]. Then `out` is unchanged.
    pub fn open_send(&self, x: &SendRef<'_>, out: &mut Vec<u8>) -> Result<(), PayloadError> {
        if !self.send_key(x).matches(x.msg_key) {
            return Err(PayloadError);
        }
        self.decrypt_payload(x.payload, out)
    }

    /// Checks the message key of a RECV and appends the plaintext. For clients.
    ///
    /// # Errors
    ///
    /// [`PayloadError`]. Then `out` is unchanged.
    pub fn open_recv(&self, x: &RecvRef<'_>, out: &mut Vec<u8>) -> Result<(), PayloadError> {
        if !self.recv_key(x).matches(x.msg_key) {
            return Err(PayloadError);
        }
        self.decrypt_payload(x.payload, out)
    }

    /// Expands the AES key, so that several operations can share the result.
    pub(crate) fn cipher(&self) -> Cipher {
        Cipher { key: Aes128Enc::new(&Array(self.key)), iv: self.iv }
    }

    /// Decodes `wire` from base64, appends it to `out` at offset `start`, and decrypts it in place. Returns the offset
    /// at which the plaintext ends.
    fn open(&self, wire: &[u8], out: &mut Vec<u8>, start: usize) -> Result<usize, PayloadError> {
        decode_b64(wire, out)?;
        let cipher_text = out.get_mut(start..).ok_or(PayloadError)?;
        let (blocks, rest) = Array::slice_as_chunks_mut(cipher_text);
        if blocks.is_empty() || !rest.is_empty() {
            return Err(PayloadError);
        }
        cbc::Decryptor::<aes::Aes128Dec>::new(&Array(self.key), &Array(self.iv)).decrypt_blocks(blocks);
        let pad = *out.last().ok_or(PayloadError)?;
        let pad_len = usize::from(pad);
        let end = out.len().checked_sub(pad_len).ok_or(PayloadError)?;
        let padding = out.get(end..).ok_or(PayloadError)?;
        if pad_len == 0 || pad_len > BLOCK || padding.iter().any(|&byte| byte != pad) {
            return Err(PayloadError);
        }
        Ok(end)
    }
}

impl fmt::Debug for SessionKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionKeys").finish_non_exhaustive()
    }
}

/// Message key (`msgKey`): a keyed checksum of a message, as 32 lower-case hex characters (client.md §10.3).
#[derive(Debug, Clone, Copy)]
pub struct MsgKey([u8; 32]);

impl MsgKey {
    /// Returns the characters as bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns the characters.
    #[must_use]
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).unwrap_or_default()
    }

    /// True when `claimed` equals this key. The comparison takes the same time for every text of the right length.
    #[must_use]
    pub fn matches(&self, claimed: &str) -> bool {
        let claimed = claimed.as_bytes();
        claimed.len() == self.0.len()
            && std::hint::black_box(self.0.iter().zip(claimed).fold(0, |diff, (a, b)| diff | (a ^ b))) == 0
    }
}

/// Returns the size in wire format of a payload of `plain` bytes: base64 of its padded blocks.
#[must_use]
pub fn sealed_len(plain: usize) -> usize {
    let padded = (plain / BLOCK).saturating_add(1).saturating_mul(BLOCK);
    padded.div_ceil(3).saturating_mul(4)
}

/// An expanded key with its IV.
pub(crate) struct Cipher {
    key: Aes128Enc,
    iv: [u8; BLOCK],
}

impl Cipher {
    /// Encrypts `plain` and appends it in base64.
    pub(crate) fn seal(&self, plain: &[u8], out: &mut Vec<u8>) {
        out.reserve(sealed_len(plain.len()));
        let mut stream = Stream::new(self);
        let mut take = |text: &[u8]| out.extend_from_slice(text);
        stream.push(plain, &mut take);
        stream.finish(&mut take);
    }

    /// Computes the message key of a SEND with the payload `wire`.
    pub(crate) fn sign_send(&self, x: &SendRef<'_>, wire: &[u8]) -> MsgKey {
        self.sign(|put| {
            decimal(x.client_seq.into(), put);
            put(x.client_msg_no.as_bytes());
            put(x.channel_id.as_bytes());
            decimal(x.channel_type.0.into(), put);
            put(wire);
        })
    }

    /// Computes the message key of a RECV with the payload `wire`.
    pub(crate) fn sign_recv(&self, x: &RecvRef<'_>, wire: &[u8]) -> MsgKey {
        self.sign(|put| {
            put_signed_fields(x, put);
            put(wire);
        })
    }

    /// Computes a message key: encrypts the text to sign, encodes the result in base64, and returns the MD5 of that in
    /// hex. `parts` supplies the text in pieces.
    fn sign(&self, parts: impl FnOnce(&mut dyn FnMut(&[u8]))) -> MsgKey {
        let mut md5 = Md5::new();
        let mut stream = Stream::new(self);
        let mut take = |text: &[u8]| md5.update(text);
        parts(&mut |bytes| stream.push(bytes, &mut take));
        stream.finish(&mut take);
        MsgKey(hex(&md5.finalize().into()))
    }
}

/// Supplies the text that precedes the payload when a RECV is signed.
fn put_signed_fields(x: &RecvRef<'_>, put: &mut dyn FnMut(&[u8])) {
    signed_decimal(x.message_id, put);
    decimal(x.message_seq, put);
    put(x.client_msg_no.as_bytes());
    signed_decimal(x.timestamp.into(), put);
    put(x.from_uid.as_bytes());
    put(x.channel_id.as_bytes());
    decimal(x.channel_type.0.into(), put);
}

/// Streaming CBC encryptor. It buffers one chunk, and passes the ciphertext to a callback as base64 text.
struct Stream<'k> {
    mode: cbc::Encryptor<&'k Aes128Enc>,
    chunk: [u8; CHUNK],
    fill: usize,
}

impl<'k> Stream<'k> {
    fn new(cipher: &'k Cipher) -> Self {
        Self { mode: cbc::Encryptor::inner_iv_init(&cipher.key, &Array(cipher.iv)), chunk: [0; CHUNK], fill: 0 }
    }

    fn push(&mut self, mut bytes: &[u8], take: &mut impl FnMut(&[u8])) {
        while !bytes.is_empty() {
            let free = self.chunk.get_mut(self.fill..).unwrap_or_default();
            let (now, later) = bytes.split_at(bytes.len().min(free.len()));
            for (place, &byte) in free.iter_mut().zip(now) {
                *place = byte;
            }
            self.fill += now.len();
            bytes = later;
            if self.fill == CHUNK {
                self.flush(take);
            }
        }
    }

    /// Adds the PKCS #7 padding, and passes the remaining output to `take`.
    fn finish(mut self, take: &mut impl FnMut(&[u8])) {
        let pad_len = BLOCK - self.fill % BLOCK;
        let pad = u8::try_from(pad_len).unwrap_or(0);
        // INVARIANT: the size of the chunk is a multiple of the block size, and the chunk is never full here, so the
        // padding fits.
        for place in self.chunk.iter_mut().skip(self.fill).take(pad_len) {
            *place = pad;
        }
        self.fill += pad_len;
        self.flush(take);
    }

    fn flush(&mut self, take: &mut impl FnMut(&[u8])) {
        let bytes = self.chunk.get_mut(..self.fill).unwrap_or_default();
        let (blocks, _) = Array::slice_as_chunks_mut(bytes);
        self.mode.encrypt_blocks(blocks);
        let mut text = [0; CHUNK_TEXT];
        let len = B64.encode_slice(bytes, &mut text).unwrap_or(0);
        take(text.get(..len).unwrap_or_default());
        self.fill = 0;
    }
}

/// Decodes a base64 text and appends its bytes. CR and LF are ignored, as in the original server.
pub(crate) fn decode_b64(text: &[u8], out: &mut Vec<u8>) -> Result<(), PayloadError> {
    if text.iter().any(|byte| matches!(byte, b'\r' | b'\n')) {
        let text: Vec<u8> = text.iter().copied().filter(|byte| !matches!(byte, b'\r' | b'\n')).collect();
        return B64.decode_vec(text, out).map_err(|_| PayloadError);
    }
    B64.decode_vec(text, out).map_err(|_| PayloadError)
}

/// Lowercase digit for a value from 0 to 15.
pub(crate) fn hex_digit(nibble: u8) -> u8 {
    if nibble < 10 { b'0' + nibble } else { b'a' + (nibble - 10) }
}

fn hex(bytes: &[u8; 16]) -> [u8; 32] {
    let mut text = [0; 32];
    for ([high, low], &byte) in text.as_chunks_mut::<2>().0.iter_mut().zip(bytes) {
        *high = hex_digit(byte >> 4);
        *low = hex_digit(byte & 0xf);
    }
    text
}

fn signed_decimal(value: i64, put: &mut dyn FnMut(&[u8])) {
    if value < 0 {
        put(b"-");
    }
    decimal(value.unsigned_abs(), put);
}

fn decimal(mut value: u64, put: &mut dyn FnMut(&[u8])) {
    let mut digits = [0; 20];
    let mut start = digits.len();
    for place in digits.iter_mut().rev() {
        *place = b'0' + u8::try_from(value % 10).unwrap_or(0);
        value /= 10;
        start -= 1;
        if value == 0 {
            break;
        }
    }
    put(digits.get(start..).unwrap_or_default());
}
