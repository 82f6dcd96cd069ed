//! Encrypts and signs one RECV with the keys of several connections at once.

use aes::cipher::{Array, BlockCipherEncrypt};
use base64::Engine as _;

pub(crate) use super::md5_lanes::LANES;
use super::{BLOCK, Cipher, MsgKey, SessionKeys, hex, md5_lanes, put_signed_fields, sealed_len};
use crate::RecvRef;

#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
static BASE64: std::sync::LazyLock<base64::engine::Simd> =
    std::sync::LazyLock::new(|| base64::engine::Simd::standard(base64::engine::general_purpose::PAD));
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
use super::B64 as BASE64;

/// Reusable buffers for [`LANES`] connections.
#[derive(Default)]
pub(crate) struct Batch {
    signed_fields: Vec<u8>,
    encryptor: Encryptor,
    payloads: [Vec<u8>; LANES],
    hashed_texts: [Vec<u8>; LANES],
}

/// AES-CBC and base64 for several inputs of equal length.
#[derive(Default)]
struct Encryptor {
    ciphers: Vec<Cipher>,
    /// For each cipher: its IV, then its blocks.
    blocks: Vec<u8>,
}

impl Batch {
    /// Returns the message key and the payload in wire format for each of at most [`LANES`] keys.
    pub(crate) fn seal(
        &mut self,
        x: &RecvRef<'_>,
        keys: impl ExactSizeIterator<Item = SessionKeys>,
    ) -> impl Iterator<Item = (MsgKey, &[u8])> {
        self.signed_fields.clear();
        put_signed_fields(x, &mut |bytes| self.signed_fields.extend_from_slice(bytes));
        let payloads = &mut self.payloads[..keys.len()];
        let hashed_texts = &mut self.hashed_texts[..keys.len()];
        self.encryptor.ciphers.clear();
        self.encryptor.ciphers.extend(keys.map(|keys| keys.cipher()));
        self.encryptor.encrypt(&[], |_| x.payload, payloads);
        self.encryptor.encrypt(&self.signed_fields, |lane| &payloads[lane], hashed_texts);
        let msg_keys = md5_lanes::digests(hashed_texts).into_iter().map(|digest| MsgKey(hex(&digest)));
        msg_keys.zip(payloads.iter().map(Vec::as_slice))
    }
}

impl Encryptor {
    /// Replaces each output with the base64 of the encrypted `prefix` and `input` of its lane.
    fn encrypt<'a>(&mut self, prefix: &[u8], input: impl Fn(usize) -> &'a [u8], outputs: &mut [Vec<u8>]) {
        let plain_len = prefix.len() + input(0).len();
        let pad_len = BLOCK - plain_len % BLOCK;
        let lane_len = BLOCK + plain_len + pad_len;
        self.blocks.clear();
        for (lane, cipher) in self.ciphers.iter().enumerate() {
            [&cipher.iv, prefix, input(lane)].iter().for_each(|part| self.blocks.extend_from_slice(part));
            self.blocks.resize((lane + 1) * lane_len, u8::try_from(pad_len).unwrap_or(0));
        }
        // In CBC each block waits for the previous one. The lanes take turns, so that the processor overlaps them.
        let blocks = self.blocks.as_chunks_mut::<BLOCK>().0;
        let lane_blocks = lane_len / BLOCK;
        for index in 1..lane_blocks {
            for (cipher, lane) in self.ciphers.iter().zip(blocks.chunks_exact_mut(lane_blocks)) {
                let chained = Array(std::array::from_fn(|byte| lane[index - 1][byte] ^ lane[index][byte]));
                cipher.key.encrypt_block_b2b(&chained, (&mut lane[index]).into());
            }
        }
        for (lane, output) in self.blocks.chunks_exact(lane_len).zip(outputs) {
            output.resize(sealed_len(plain_len), 0);
            BASE64.encode_slice(&lane[BLOCK..], output).expect("`sealed_len` is the size of the text");
        }
    }
}
