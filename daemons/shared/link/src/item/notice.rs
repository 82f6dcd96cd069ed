//! Items for notices to backends: users who were offline for a message, and users who came online or went offline.

use wk_types::{ChannelType, ConnId, DeviceFlag, MessageSeq};

use super::Receivers;
use crate::impl_body;
use crate::record::Message;

/// Receivers of a message who have no device that counts as online (`webhook-protocol.md` §4). Settled when the
/// backend has taken the notice, or when it is stored for the backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OfflineNotice<'a> {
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

impl_body!(OfflineNotice<'a>: message_seq, timestamp_s, channel_type, channel_id, message, ..receivers);

/// List of the users that are bound to a plugin, which answers for them while they are offline.
/// Sent to every push worker at its start and after each change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UserBindings<'a> {
    /// True: the list replaces all earlier ones. False: it is added to them.
    pub reset: bool,
    /// The users.
    pub uids: Receivers<'a>,
}

impl_body!(UserBindings<'a>: reset, ..uids);

/// A connection of a user was opened or closed (`webhook-protocol.md` §5). Settled like [`OfflineNotice`]. The
/// items of a user keep their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OnlineNotice<'a> {
    /// Connection id.
    pub conn: ConnId,
    /// True: the connection was opened. False: it was closed.
    pub online: bool,
    /// Device class.
    pub device_flag: DeviceFlag,
    /// Number of the user's connections with this device class, after the change.
    pub device_conn_count: u32,
    /// Number of all connections of the user, after the change.
    pub total_conn_count: u32,
    /// If not 0, earlier items of this sender are waiting in the spool (the durable queue), and this is the time of the
    /// newest. Unit: ms since 1970.
    pub last_spooled_ms: u64,
    /// User.
    pub uid: &'a str,
}

impl_body!(OnlineNotice<'a>: conn, online, device_flag, device_conn_count, total_conn_count, last_spooled_ms, uid);
