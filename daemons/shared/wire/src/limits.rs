//! Limits of the client protocol (client.md §13). Unit: bytes, unless the name says otherwise.

/// Maximum size of the body (remaining length) of a client frame. It is checked as soon as the header is read
/// (client.md §3.3).
pub const BODY_BYTES_MAX: usize = wk_types::limits::FRAME_BODY_BYTES_MAX;
/// Largest frame header: the type byte and four length bytes (client.md §3.3).
pub const HEAD_BYTES_MAX: usize = 5;
/// Largest whole client frame.
pub const FRAME_BYTES_MAX: usize = HEAD_BYTES_MAX + BODY_BYTES_MAX;
/// Largest body size that four length bytes can express (client.md §3.3). The encoders refuse larger frames.
pub const LENGTH_MAX: usize = 268_435_455;
/// Longest string the codec can carry (client.md §1).
pub const STRING_BYTES_MAX: usize = 32_767;
/// Longest uid, device id, channel id, client message number, topic or stream number (client.md §9.1).
pub const ID_BYTES_MAX: usize = wk_types::limits::ID_BYTES_MAX;
/// Largest JSON-RPC text. It has room for the largest payload in base64 (client.md §13).
pub const JSON_BYTES_MAX: usize = 2 << 20;
/// Maximum number of members that are read from one object of a JSON-RPC text. The largest known object has 9. Unit:
/// members.
pub const JSON_MEMBERS_MAX: usize = 64;
/// Deepest nesting of a payload that is sent as an object. Some JSON parsers stop at a depth of 64.
pub(crate) const PAYLOAD_DEPTH_MAX: usize = 32;
/// Longest `id` of a JSON-RPC request, including quotes. It is limited because the answer repeats it.
pub const JSON_ID_BYTES_MAX: usize = 512;
/// Maximum size of the white space before the first byte that identifies the protocol.
pub const LEADING_SPACE_BYTES_MAX: usize = 256;
/// Longest PROXY v1 line, including CR LF (client.md §2.4).
pub const PROXY_V1_BYTES_MAX: usize = 107;
/// Largest PROXY v2 header: 16 fixed bytes and a u16 length (client.md §2.4).
pub const PROXY_V2_BYTES_MAX: usize = 16 + 65_535;

const _: () = assert!(BODY_BYTES_MAX <= LENGTH_MAX, "an accepted body must fit the length field");
const _: () = assert!(ID_BYTES_MAX <= STRING_BYTES_MAX, "an accepted id must fit a string field");
const _: () =
    assert!(JSON_BYTES_MAX > BODY_BYTES_MAX / 3 * 4, "the base64 of the largest payload must fit a JSON text");
