//! Mute and pin of a conversation. They are independent of its kinds, positions and membership: a user can set them
//! before the chat exists, and keeps them when a backend rewrites the members of a group.

use wk_proto::cluster::v1 as pb;

/// 0: not set. Unit: s since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Settings {
    pub muted_until_s: i64,
    pub pinned_at_s: i64,
}

impl Settings {
    pub fn is_empty(self) -> bool {
        self == Self::default()
    }

    pub fn is_muted_at(self, time_ms: i64) -> bool {
        self.muted_until_s > time_ms / 1000
    }

    pub fn has_effect_at(self, time_ms: i64) -> bool {
        self.pinned_at_s != 0 || self.is_muted_at(time_ms)
    }

    pub(super) fn apply(self, change: &pb::ConversationChange) -> Self {
        match (change.merge_mode(), change.kinds(), change.membership()) {
            (pb::MergeMode::Settings, ..) => Self {
                muted_until_s: change.muted_until.unwrap_or(self.muted_until_s),
                pinned_at_s: change.pinned_at.unwrap_or(self.pinned_at_s),
            },
            // The whole conversation is removed, as in an erasure.
            (pb::MergeMode::Leave, pb::Kinds::Unspecified, pb::Membership::Unspecified) => Self::default(),
            _ => self,
        }
    }
}
