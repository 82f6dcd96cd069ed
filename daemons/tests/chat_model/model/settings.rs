//! Mutes, pins and badges. Only an erasure changes the settings of a user without a request.

use std::collections::BTreeMap;

use super::Model;
use crate::steps::{Filter, PAST_S, Side, Target, User};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ChatSettings {
    pub(crate) muted_until: i64,
    pub(crate) pinned_at: i64,
}

/// The chats that are muted or pinned.
pub(crate) type SettingsList = BTreeMap<Target, ChatSettings>;

impl ChatSettings {
    pub(crate) fn store_in(self, list: &mut SettingsList, target: Target) {
        list.insert(target, self);
        list.retain(|_, settings| *settings != Self::default());
    }
}

impl Model {
    /// Anybody may remove settings, and a denied member may mute.
    pub(crate) fn may_change_settings(&self, side: Side, muted_until: Option<i64>, pinned_at: Option<i64>) -> bool {
        let may_mute = muted_until.unwrap_or(0) == 0 || self.is_receiver(side);
        let may_pin = pinned_at.unwrap_or(0) == 0 || self.may_read(side);
        may_mute && may_pin
    }

    pub(crate) fn is_pinned(&self, Side(user, target): Side) -> bool {
        self.settings(user).get(&target).is_some_and(|settings| settings.pinned_at != 0)
    }

    pub(crate) fn change_settings(
        &mut self,
        side: Side,
        muted_until: Option<i64>,
        pinned_at: Option<i64>,
    ) -> ChatSettings {
        let list = self.settings.entry(side.0).or_default();
        let old = list.get(&side.1).copied().unwrap_or_default();
        let muted_until = muted_until.map_or(old.muted_until, |time| if time == PAST_S { 0 } else { time });
        let new = ChatSettings { muted_until, pinned_at: pinned_at.unwrap_or(old.pinned_at) };
        new.store_in(list, side.1);
        new
    }

    pub(crate) fn settings(&self, user: User) -> SettingsList {
        self.settings.get(&user).cloned().unwrap_or_default()
    }

    pub(crate) fn unread_total(&self, user: User) -> usize {
        let settings = self.settings(user);
        let mut list = self.list(user, Filter::All);
        list.retain(|target, _| settings.get(target).is_none_or(|settings| settings.muted_until == 0));
        list.values().map(|entry| entry.unread).sum()
    }
}
