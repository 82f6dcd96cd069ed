//! Decides which chats deserve a user's attention: in the list, the badge and the push (`docs/reference/semantics.md`
//! §7.5).

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Membership;
use wk_store::DataDb;
use wk_types::channel::{CMD_SUFFIX, Recipients, recipients, strip_cmd_suffix};
use wk_types::sync_filter::user_facing_id;
use wk_types::{ChannelType, SYSTEM_UID};

use super::conversation::ConversationRow;
use super::read;
use crate::error::RequestRefusal;

/// A channel, as one user sees it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UserChat<'a> {
    pub(crate) uid: &'a str,
    pub(crate) kind: ChannelType,
    /// Internal id.
    pub(crate) id: &'a str,
}

impl UserChat<'_> {
    /// Whether the user's list can show the chat. For a row without a membership, the caller also checks the lists.
    pub(crate) fn is_listed(self, row: &ConversationRow) -> bool {
        row.is_chat() && !self.is_with_system()
    }

    pub(crate) fn counts_for_badge(self, row: &ConversationRow, now_ms: i64) -> bool {
        self.is_listed(row) && !row.settings.is_muted_at(now_ms)
    }

    /// Whether the user's list hides a message that the user has received. `seq` is 0 if it is not stored.
    ///
    /// A row is written after its cause, so it may be missing for a first message, or be outdated just after a member
    /// has returned. A push must not be lost then, so only the lists prove that a user is not entitled.
    pub(crate) fn hides_message(self, db: &DataDb, row: &ConversationRow, seq: u64) -> Result<bool, RequestRefusal> {
        let is_deleted = !self.id.ends_with(CMD_SUFFIX) && (1..=u64::from(row.deleted_seq)).contains(&seq);
        if is_deleted || self.is_with_system() || matches!(self.kind, ChannelType::LIVE | ChannelType::TEMP) {
            return Ok(true);
        }
        if row.membership == Membership::Member {
            return Ok(false);
        }
        let Recipients::Members(visitor) = recipients(self.kind, self.id) else { return Ok(false) };
        let may_have_left = row.membership == Membership::Left && visitor != Some(self.uid);
        Ok(self.is_on_list(db, pb::List::Deny)? || may_have_left && !self.is_on_list(db, pb::List::Subscribers)?)
    }

    fn is_with_system(self) -> bool {
        user_facing_id(self.uid, self.id, self.kind) == SYSTEM_UID
    }

    fn is_on_list(self, db: &DataDb, list: pb::List) -> Result<bool, RequestRefusal> {
        let channel = Some(pb::ChannelRef { id: strip_cmd_suffix(self.id).to_owned(), r#type: self.kind.0.into() });
        let list = Some(pb::ListKey { list: list.into(), channel });
        read::is_member(db, &pb::MemberKey { list, member: self.uid.to_owned() })
    }
}
