//! Unstored commands about deleted chats, expired messages and reactions.
//!
//! The node may send a notice some steps after its cause. So a user may get it who was entitled at any time since then.

use std::collections::BTreeSet;

use super::Model;
use crate::steps::{Port, Side, User};

/// One change that a command reports.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Notice {
    ChatDeleted {
        seq: usize,
    },
    Expired {
        seq: usize,
    },
    /// An empty emoji clears the reaction.
    Reaction {
        seq: usize,
        user: User,
        emoji: String,
    },
}

#[derive(Default)]
pub(super) struct Notices {
    /// Notices that the user of this side may get.
    permitted: BTreeSet<(Side, Notice)>,
    /// Notices to which the user of this side has not been entitled yet.
    withheld: Vec<(Side, Notice)>,
}

impl Model {
    /// Records a change that the user of `side` has caused.
    pub(crate) fn announce(&mut self, side: Side, notice: &Notice) {
        let sides = if matches!(notice, Notice::ChatDeleted { .. }) { vec![side] } else { side.all_sides() };
        self.notices.withheld.extend(sides.into_iter().map(|side| (side, notice.clone())));
        self.permit_notices();
    }

    /// Must follow each step, because it may have entitled a user.
    pub(crate) fn permit_notices(&mut self) {
        for (side, notice) in std::mem::take(&mut self.notices.withheld) {
            let is_entitled = match notice {
                Notice::ChatDeleted { .. } => true,
                Notice::Expired { .. } => self.is_receiver(side),
                Notice::Reaction { seq, .. } => self.may_read(side) && seq > self.hidden_seq(side, Port::Client),
            };
            if is_entitled {
                self.notices.permitted.insert((side, notice));
            } else {
                self.notices.withheld.push((side, notice));
            }
        }
    }

    pub(crate) fn may_get(&self, side: Side, notice: &Notice) -> bool {
        self.notices.permitted.contains(&(side, notice.clone()))
    }
}
