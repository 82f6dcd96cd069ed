//! Items for notices to backends: users who were offline for a message, and users who came online or went offline.

use wk_types::{ChannelType, ConnId, DeviceFlag, MessageSeq};

use super::Receivers;
use crate::body;
use crate::record::Message;

/// Receivers of a message who have no device that counts as online (`docs/protocol/webhooks.md` §4). Settled when the backend has taken the notice,
/// or when it is stored for the backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Offline<'a> {
    /// Sequence number; 0 when the message is not stored.
    pub message_seq: MessageSeq,
    /// Time at which the message was stored. Unit: s since 1970.
    pub timestamp_s: i64,
    /// Channel type.
    pub channel_type: ChannelType,
    /// Channel id as the sender wrote it, without the command suffix.
    pub channel_id: &'a str,
    /// The message.
    pub message: Message<'a>,
    /// Offline receivers. The list may be split over several items about the same message.
    pub receivers: Receivers<'a>,
}

body!(Offline<'a>: message_seq, timestamp_s, channel_type, channel_id, message, ..receivers);

/// List of the users that are bound to a plugin, which answers for them while they are offline.
/// Sent to every push worker at its start and after each change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bound<'a> {
    /// True: the list replaces all earlier ones. False: it is added to them.
    pub anew: bool,
    /// The users.
    pub uids: Receivers<'a>,
}

body!(Bound<'a>: anew, ..uids);

/// A connection of a user was opened or closed (`docs/protocol/webhooks.md` §5). Settled like [`Offline`]. The items of a user keep their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Online<'a> {
    /// Connection id.
    pub conn: ConnId,
    /// True: the connection was opened. False: it was closed.
    pub online: bool,
    /// Device class.
    pub device_flag: DeviceFlag,
    /// Number of the user's connections with this device class, after the change.
    pub same_flag: u32,
    /// Number of all connections of the user, after the change.
    pub total: u32,
    /// If not 0, earlier items of this sender are waiting in the spool (the durable queue), and this is the time of the newest. Unit: ms since 1970.
    pub behind_ms: u64,
    /// User.
    pub uid: &'a str,
}

body!(Online<'a>: conn, online, device_flag, same_flag, total, behind_ms, uid);
