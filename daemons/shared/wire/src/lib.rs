//! Client protocol without I/O: binary frames of versions 1 to 6, JSON-RPC, key negotiation and payload encryption.
//!
//! # Parts
//!
//! - **Binary**: [`frame::split`] finds a frame in a receive buffer. [`decode_client`] and [`decode_server`] read its
//!   body without copying the fields of frequent frames. [`encode`] appends frames to a buffer.
//! - **JSON-RPC**: [`jsonrpc::Splitter`] finds a text in a byte stream, [`jsonrpc::parse`] turns it into the same
//!   structs, and [`jsonrpc::results`] / [`jsonrpc::notices`] write the answers.
//! - **Start of a connection**: [`detect::detect`] detects the protocol, and [`proxy::parse`] reads a PROXY header.
//! - **Crypto**: [`crypto`] negotiates session keys, and encrypts and decrypts payloads.
//! - **Rules**: [`ids`] checks the identifiers that clients choose.
//!
//! # Invariants
//!
//! - No function panics on bytes from outside. Invalid input returns an error.
//! - Nothing is buffered here: the caller owns all bytes. Every search is limited by a value from [`limits`] or from
//!   the caller.
//! - If an encoder fails, its output is unchanged.
//!
//! # Not included
//!
//! Sockets, WebSocket framing, clocks, and every decision about what to answer. The only outside resource is the
//! system's random number generator, used by [`crypto`] for keys and salts.
//!
//! Source of all numbers and layouts: `docs/reference/client.md`, cited in this crate as client.md.

#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod crypto;
pub mod decode;
pub mod detect;
pub mod encode;
pub mod flags;
pub mod frame;
pub mod ids;
pub mod jsonrpc;
pub mod limits;
pub mod packet;
pub mod proxy;
mod reader;
pub mod version;

pub use decode::{ClientFrame, ServerFrame, decode_client, decode_recv, decode_server};
pub use encode::EncodeError;
pub use flags::{Flags, Setting};
pub use frame::{Frame, FrameError, FrameHead, FrameType};
pub use packet::{
    Connack, Connect, Disconnect, Event, Recv, RecvRef, Recvack, Send, SendRef, Sendack, StreamRef, Sub, SubAction,
    Suback,
};
pub use version::{VERSION_JSONRPC_DEFAULT, VERSION_MAX, Version};
