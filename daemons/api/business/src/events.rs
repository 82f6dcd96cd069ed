//! Events of stream messages (`docs/reference/semantics.md` §12). [`append`] accepts them, [`stream_state`] reads the
//! resulting state. [`crate::node`] sends events to the owner of their channel, and reads the state of live streams
//! from it.

pub mod append;
pub mod idle;
pub(crate) mod open_streams;
pub mod stream_state;

/// Bit of the setting byte: stream message.
pub const SETTING_STREAM: u8 = 0x02;
