//! MD5 (RFC 1321) of several inputs of equal length, one in each SIMD lane. A single MD5 cannot use SIMD, because each
//! step needs the result of the previous one.

use wide::u32x16;

/// Number of inputs that are hashed together.
pub(crate) const LANES: usize = 16;

const BLOCK_BYTES: usize = 64;
const INITIAL_STATE: [u32; 4] = [0x6745_2301, 0xefcd_ab89, 0x98ba_dcfe, 0x1032_5476];
/// The table T of the RFC.
#[rustfmt::skip]
const SINES: [u32; 64] = [
    0xd76a_a478, 0xe8c7_b756, 0x2420_70db, 0xc1bd_ceee, 0xf57c_0faf, 0x4787_c62a, 0xa830_4613, 0xfd46_9501,
    0x6980_98d8, 0x8b44_f7af, 0xffff_5bb1, 0x895c_d7be, 0x6b90_1122, 0xfd98_7193, 0xa679_438e, 0x49b4_0821,
    0xf61e_2562, 0xc040_b340, 0x265e_5a51, 0xe9b6_c7aa, 0xd62f_105d, 0x0244_1453, 0xd8a1_e681, 0xe7d3_fbc8,
    0x21e1_cde6, 0xc337_07d6, 0xf4d5_0d87, 0x455a_14ed, 0xa9e3_e905, 0xfcef_a3f8, 0x676f_02d9, 0x8d2a_4c8a,
    0xfffa_3942, 0x8771_f681, 0x6d9d_6122, 0xfde5_380c, 0xa4be_ea44, 0x4bde_cfa9, 0xf6bb_4b60, 0xbebf_bc70,
    0x289b_7ec6, 0xeaa1_27fa, 0xd4ef_3085, 0x0488_1d05, 0xd9d4_d039, 0xe6db_99e5, 0x1fa2_7cf8, 0xc4ac_5665,
    0xf429_2244, 0x432a_ff97, 0xab94_23a7, 0xfc93_a039, 0x655b_59c3, 0x8f0c_cc92, 0xffef_f47d, 0x8584_5dd1,
    0x6fa8_7e4f, 0xfe2c_e6e0, 0xa301_4314, 0x4e08_11a1, 0xf753_7e82, 0xbd3a_f235, 0x2ad7_d2bb, 0xeb86_d391,
];

type State = [u32x16; 4];
/// The 16 words of a block, each for all lanes.
type Block = [[u32; LANES]; 16];

/// Returns the digests of up to [`LANES`] inputs of equal length. The padding is appended to the inputs.
pub(super) fn digests(inputs: &mut [Vec<u8>]) -> [[u8; 16]; LANES] {
    let len = inputs.first().map_or(0, Vec::len);
    let padded_len = (len + 9).next_multiple_of(BLOCK_BYTES);
    for input in inputs.iter_mut() {
        debug_assert_eq!(input.len(), len, "all lanes take the same steps");
        input.push(0x80);
        input.resize(padded_len - 8, 0);
        input.extend_from_slice(&(len as u64 * 8).to_le_bytes());
    }
    let mut state = INITIAL_STATE.map(u32x16::splat);
    let mut block = Block::default();
    for offset in (0..padded_len).step_by(BLOCK_BYTES) {
        for (lane, input) in (0..LANES).zip(inputs.iter()) {
            for (word, bytes) in block.iter_mut().zip(input[offset..offset + BLOCK_BYTES].as_chunks().0) {
                word[lane] = u32::from_le_bytes(*bytes);
            }
        }
        compress(&mut state, &block);
    }
    let words = state.map(u32x16::to_array);
    std::array::from_fn(|lane| std::array::from_fn(|byte| words[byte / 4][lane].to_le_bytes()[byte % 4]))
}

fn compress(state: &mut State, block: &Block) {
    let input = |step: usize, word: usize| u32x16::splat(SINES[step]) + u32x16::from(block[word % 16]);
    let mixed = round(*state, [7, 12, 17, 22], |i, b, c, d| input(i, i) + (d ^ (b & (c ^ d))));
    let mixed = round(mixed, [5, 9, 14, 20], |i, b, c, d| input(16 + i, 5 * i + 1) + (c ^ (d & (b ^ c))));
    let mixed = round(mixed, [4, 11, 16, 23], |i, b, c, d| input(32 + i, 3 * i + 5) + (b ^ c ^ d));
    let mixed = round(mixed, [6, 10, 15, 21], |i, b, c, d| input(48 + i, 7 * i) + (c ^ (b | !d)));
    for (word, mixed) in state.iter_mut().zip(mixed) {
        *word += mixed;
    }
}

/// Takes 16 steps. It is inlined, so that the shifts are constants.
#[inline(always)]
fn round(state: State, shifts: [u32; 4], mix: impl Fn(usize, u32x16, u32x16, u32x16) -> u32x16) -> State {
    let [mut a, mut b, mut c, mut d] = state;
    let rotate = |word: u32x16, shift: u32| (word << shift) | (word >> (32 - shift));
    for step in [0, 4, 8, 12] {
        a = b + rotate(a + mix(step, b, c, d), shifts[0]);
        d = a + rotate(d + mix(step + 1, a, b, c), shifts[1]);
        c = d + rotate(c + mix(step + 2, d, a, b), shifts[2]);
        b = c + rotate(b + mix(step + 3, c, d, a), shifts[3]);
    }
    [a, b, c, d]
}

#[cfg(test)]
mod tests {
    use md5::{Digest, Md5};

    use super::*;

    #[test]
    fn every_lane_equals_scalar_md5_around_the_block_boundaries() {
        for len in 0..200_u8 {
            let inputs: Vec<Vec<u8>> = (0..=len % 16).map(|lane| (0..len).map(|n| n ^ lane).collect()).collect();
            for (digest, input) in digests(&mut inputs.clone()).iter().zip(&inputs) {
                assert_eq!(digest[..], Md5::digest(input)[..], "{len} bytes");
            }
        }
    }
}
