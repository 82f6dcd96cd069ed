//! Mutes and pins of chats (`docs/reference/semantics.md` §7.5). A mute needs no timer, because each reader compares
//! its end with the clock.

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::{Membership, MergeMode};
use wk_types::ChannelKey;
use wk_types::sync_filter::user_facing_id;

use super::{
    ConversationPager, ReadPermits, check_channel_fields, check_uid_field, devices, positions, read_rows,
    require_chat_state_level,
};
use crate::access::{Standing, to_unavailable};
use crate::dto::{ChangeConversationSettings, ConversationSettings};
use crate::error::{ApiError, CONVERSATIONS_READ_FAILED};
use crate::limits::CONVERSATION_SETTINGS_MAX;
use crate::node::Node;

/// `muted_until` of a mute without an end, in the API and in the row.
const FOREVER: i64 = -1;
const STORED_FOREVER: i64 = i64::MAX;
/// The year 2001. A smaller number is probably a duration or a flag. Unit: s since 1970.
const TIME_MIN_S: i64 = 1_000_000_000;
/// The end of the year 9999. A larger number is probably in milliseconds. Unit: s since 1970.
const TIME_MAX_S: i64 = 253_402_300_799;

/// A request whose values are valid.
#[derive(Debug)]
pub struct SettingsChange<'a>(&'a ChangeConversationSettings);

impl<'a> SettingsChange<'a> {
    pub fn new(request: &'a ChangeConversationSettings) -> Result<Self, ApiError> {
        check_uid_field("uid", &request.uid)?;
        check_channel_fields(&request.channel_id, request.channel_type)?;
        let problem = match (request.muted_until, request.pinned_at) {
            (None, None) => "expected muted_until, pinned_at, or both",
            (Some(time), _) if !matches!(time, FOREVER | 0 | TIME_MIN_S..=TIME_MAX_S) => {
                "muted_until: expected a time in seconds since 1970 (not milliseconds, and not a duration), -1 for no \
                 end, or 0 to unmute"
            }
            (_, Some(time)) if !(0..=TIME_MAX_S).contains(&time) => {
                "pinned_at: expected a time in seconds since 1970 (not milliseconds), or 0 to unpin"
            }
            _ => return Ok(Self(request)),
        };
        Err(ApiError::bad_request(problem))
    }

    /// Anybody may remove settings. A denied member may mute, because `msg.offline` still names that member.
    pub fn required_standing(&self) -> Standing {
        match (self.0.muted_until.unwrap_or(0), self.0.pinned_at.unwrap_or(0)) {
            (0, 0) => Standing::Anybody,
            (_, 0) => Standing::Receiver,
            _ => Standing::Reader,
        }
    }

    /// `POST /conversations/settings`, for a channel in which the user has the [required
    /// standing](Self::required_standing).
    pub async fn apply(
        self,
        node: &dyn Node,
        permits: &ReadPermits,
        channel: &ChannelKey,
    ) -> Result<ConversationSettings, ApiError> {
        let ChangeConversationSettings { ref uid, muted_until, pinned_at, .. } = *self.0;
        require_chat_state_level(node, "/conversations/settings")?;
        if [muted_until, pinned_at].into_iter().flatten().any(|time| time != 0) {
            check_limit(&read_active(node, permits, uid).await?, channel)?;
        }
        let muted_until = muted_until.map(|time| if time == FOREVER { STORED_FOREVER } else { time });
        let change = pb::ConversationChange { muted_until, pinned_at, ..Default::default() };
        positions::propose(node, uid, channel, MergeMode::Settings, change).await?;
        // Read back, because the request may have only one of the values.
        let rows = read_rows(node, uid, std::slice::from_ref(channel)).await;
        let row = rows.map_err(to_unavailable(CONVERSATIONS_READ_FAILED))?.pop().and_then(|(_, row)| row);
        let settings = to_response(uid, channel, &without_ended_mute(node, row.unwrap_or_default()));
        // Also if nothing has changed: this may be the retry of a request that has notified nobody.
        devices::notify(node, uid, "conversationSettings", &settings).await;
        Ok(settings)
    }
}

/// `POST /conversations/settings/list`.
pub async fn list(node: &dyn Node, permits: &ReadPermits, uid: &str) -> Result<Vec<ConversationSettings>, ApiError> {
    check_uid_field("uid", uid)?;
    Ok(read_active(node, permits, uid).await?.iter().map(|(channel, row)| to_response(uid, channel, row)).collect())
}

/// Reads the conversations that are muted or pinned now.
async fn read_active(
    node: &dyn Node,
    permits: &ReadPermits,
    uid: &str,
) -> Result<Vec<(ChannelKey, pb::Conversation)>, ApiError> {
    let _permit = permits.acquire(uid).await;
    let mut pager = ConversationPager { only_with_settings: true, ..ConversationPager::new(node, uid) };
    let mut active = Vec::new();
    while let Some(page) = pager.next_page().await.map_err(to_unavailable(CONVERSATIONS_READ_FAILED))? {
        let rows = page.into_iter().map(|(channel, row)| (channel, without_ended_mute(node, row)));
        active.extend(rows.filter(|(_, row)| row.muted_until != 0 || row.pinned_at != 0));
    }
    Ok(active)
}

/// Refuses one chat too many. Groups that the user has left do not count, because no list shows them. Concurrent
/// requests can exceed the limit by their number.
fn check_limit(active: &[(ChannelKey, pb::Conversation)], channel: &ChannelKey) -> Result<(), ApiError> {
    let count = active.iter().filter(|(_, row)| row.membership() != Membership::Left).count();
    if count < CONVERSATION_SETTINGS_MAX || active.iter().any(|(other, _)| other == channel) {
        return Ok(());
    }
    let text = format!("at most {CONVERSATION_SETTINGS_MAX} chats can be muted or pinned: unmute and unpin one first");
    Err(ApiError::Refused(text.into()))
}

fn without_ended_mute(node: &dyn Node, row: pb::Conversation) -> pb::Conversation {
    if row.muted_until > node.status().clock.now_ms() / 1000 { row } else { pb::Conversation { muted_until: 0, ..row } }
}

fn to_response(uid: &str, channel: &ChannelKey, row: &pb::Conversation) -> ConversationSettings {
    ConversationSettings {
        channel_id: user_facing_id(uid, &channel.id, channel.kind).to_owned(),
        channel_type: channel.kind.0,
        muted_until: if row.muted_until == STORED_FOREVER { FOREVER } else { row.muted_until },
        pinned_at: row.pinned_at,
    }
}
