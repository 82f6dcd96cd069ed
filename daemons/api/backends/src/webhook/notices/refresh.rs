//! Keeps `msg.offline` current: a notice that has waited gets the present text, loses the receivers who have read the
//! message, and is dropped if the message was deleted. The same query finds the receivers who have muted or
//! hidden the chat, so every notice needs one. Does no I/O.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;
use wk_business::sending::SYNC_ONCE;
use wk_link::codec::Reader;
use wk_link::item::{Body as _, OfflineNotice, Receivers};
use wk_link::record::{Message, StoredMessage};
use wk_proto::cluster::v1 as pb;
use wk_telemetry::{Damaged, OkOrReport as _};
use wk_types::ChannelType;
use wk_types::channel::{CMD_SUFFIX, internal_id};

/// Age below which a message counts as unread by its offline receivers, so that their read positions need not be looked
/// up.
pub(super) const UNREAD_WINDOW: Duration = Duration::from_secs(2);

/// Time for which a comparison stays valid, unless a message is changed or a request fails.
const REFRESH_TTL: Duration = Duration::from_millis(500);

/// Start of a comparison with the stored messages.
#[derive(Debug, Clone, Copy)]
pub(super) struct RefreshTime {
    pub at: Instant,
    pub ctx: RefreshContext,
    /// Number of requests that had failed by then.
    pub failures: u64,
}

impl RefreshTime {
    pub(super) fn is_valid_at(self, now: Self) -> bool {
        // A change with a time in the future could hide later ones.
        let is_unchanged =
            now.ctx.last_change_ms == self.ctx.last_change_ms && self.ctx.last_change_ms < self.ctx.now_ms;
        is_unchanged && now.failures == self.failures && now.at < self.at + REFRESH_TTL
    }
}

/// What is known about changes at one moment.
#[derive(Debug, Clone, Copy)]
pub(super) struct RefreshContext {
    /// Unit: ms since 1970.
    pub now_ms: i64,
    /// Time of the last edit or removal of any message. Unit: ms since 1970.
    pub last_change_ms: i64,
    /// At most [`UNREAD_WINDOW`], and at most `webhook.offlineAfter`.
    pub unread_window: Duration,
}

/// Returns what to compare with the stored message before the notice is sent. `None`: it cannot be decoded.
pub(super) fn query(body: &[u8], ctx: RefreshContext) -> Option<pb::MessageCopy> {
    let OfflineNotice { message_seq, timestamp_s, channel_type, channel_id, message, receivers } =
        OfflineNotice::decode(body).ok()?;
    let stored_ms = timestamp_s.saturating_mul(1_000);
    let has_waited = u128::from(ctx.now_ms.abs_diff(stored_ms)) >= ctx.unread_window.as_millis();
    let is_command = message.flags & SYNC_ONCE != 0 && message.client_seq == 0;
    Some(pb::MessageCopy {
        channel: Some(resolve_channel(channel_type, channel_id, message.from_uid, is_command)),
        seq: message_seq,
        version: 0,
        receivers: receivers.iter().map(str::to_owned).collect(),
        skip_readers: !has_waited,
        find_muted: true,
    })
}

/// Returns the channel that stores a message, from the channel id in its `msg.offline`. `is_command`: a backend has
/// sent it with `sync_once`.
pub(crate) fn resolve_channel(
    channel_type: ChannelType,
    channel_id: &str,
    from_uid: &str,
    is_command: bool,
) -> pb::ChannelRef {
    let suffix = if is_command && channel_type != ChannelType::TEMP { CMD_SUFFIX } else { "" };
    pb::ChannelRef {
        id: format!("{}{suffix}", internal_id(channel_type, channel_id, from_uid)),
        r#type: channel_type.0.into(),
    }
}

/// Returns the notice as it must be sent now. Without receivers, nothing is sent for it. `None`: it stays as it is.
pub(super) fn apply_changes(body: &[u8], current: &pb::CurrentMessage) -> Option<Bytes> {
    if *current == pb::CurrentMessage::default() {
        return None;
    }
    let old = OfflineNotice::decode(body).ok()?;
    let stored_message = Some(&current.record)
        .filter(|record| !record.is_empty())
        .and_then(|record| StoredMessage::read(&mut Reader::new(record)).ok_or_report(Damaged::Row, "message row"))
        .filter(|stored_message| stored_message.message.message_id == old.message.message_id);
    let payload = stored_message.map_or(old.message.payload, |stored_message| stored_message.message.payload);
    // The readers have the order of the receivers.
    let mut readers = current.readers.iter().peekable();
    let (count, list) = Receivers::encode_list(
        old.receivers.iter().filter(|uid| readers.next_if(|reader| reader == uid).is_none() && !current.deleted),
    );
    let mut new = BytesMut::new();
    OfflineNotice { message: Message { payload, ..old.message }, receivers: Receivers::new(count, &list), ..old }
        .encode(&mut new);
    Some(new.freeze())
}
