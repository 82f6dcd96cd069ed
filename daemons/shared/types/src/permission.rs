//! Checks whether a sender may write to a channel (`docs/reference/semantics.md` §4). The order of the rules must not
//! change, because it decides which reason code a client gets.

use crate::channel::{addressee, person_peer, split_person_id, strip_cmd_suffix};
use crate::{ChannelType, Reason};

/// A sender and the channel to write to.
#[derive(Debug, Clone, Copy)]
pub struct PermissionQuery<'a> {
    /// Type of the channel.
    pub kind: ChannelType,
    /// Internal id, including the command suffix.
    pub channel_id: &'a str,
    /// The sender.
    pub from_uid: &'a str,
    /// Sent through the HTTP API (device `____device`).
    pub system_device: bool,
}

/// Stored state of a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ChannelFlags {
    /// Banned: no user may write.
    pub ban: bool,
    /// Disbanded: no user may write any more.
    pub disband: bool,
}

/// Stored data that the check needs. A field is `None` if it has not been looked up yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PermissionData {
    /// Stored state of the channel.
    pub channel_flags: Option<ChannelFlags>,
    /// The sender is a system account.
    pub system_sender: Option<bool>,
    /// Person channels: the receiver is a system account.
    pub system_receiver: Option<bool>,
    /// The sender is on the deny list. In a person channel this is the receiver's list, otherwise the channel's list.
    pub on_denylist: Option<bool>,
    /// Other than person channels: the sender is on the deny list of the [`addressee`].
    pub blocked_by_addressee: Option<bool>,
    /// The sender is a member of the channel.
    pub member: Option<bool>,
    /// The channel's allow list has entries.
    pub has_allowlist: Option<bool>,
    /// The sender is on the allow list. In a person channel this is the receiver's list, otherwise the channel's list.
    pub on_allowlist: Option<bool>,
    /// The configuration disables allow lists in person channels.
    pub person_allowlist_disabled: bool,
}

/// Set of fields of [`PermissionData`] that must be looked up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MissingData(u8);

impl MissingData {
    /// No field.
    pub const NONE: Self = Self(0);
    /// [`PermissionData::channel_flags`].
    pub const CHANNEL_FLAGS: Self = Self(1);
    /// [`PermissionData::system_sender`] and [`PermissionData::system_receiver`].
    pub const SYSTEM: Self = Self(2);
    /// [`PermissionData::on_denylist`].
    pub const ON_DENYLIST: Self = Self(4);
    /// [`PermissionData::member`].
    pub const MEMBER: Self = Self(8);
    /// [`PermissionData::has_allowlist`].
    pub const HAS_ALLOWLIST: Self = Self(16);
    /// [`PermissionData::on_allowlist`].
    pub const ON_ALLOWLIST: Self = Self(32);
    /// [`PermissionData::blocked_by_addressee`].
    pub const BLOCKED_BY_ADDRESSEE: Self = Self(64);

    /// This set and the fields of `other`.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// This set without the fields of `other`.
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// True when this set contains all of `other`.
    pub const fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// True when the set is empty.
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }
}

/// Goes through the rules in order and collects missing fields.
struct Evaluation {
    missing: MissingData,
}

impl Evaluation {
    /// Returns the value of a field. An unknown field is added to `missing` and treated as false, so that the check can
    /// continue.
    fn require(&mut self, value: Option<bool>, field: MissingData) -> bool {
        if value.is_none() {
            self.missing = self.missing.with(field);
        }
        value.unwrap_or(false)
    }

    /// Ends the check with this result. If data for an earlier rule is missing, returns the missing fields instead.
    fn finish(&self, reason: Reason) -> Result<Reason, MissingData> {
        if self.missing.is_empty() { Ok(reason) } else { Err(self.missing) }
    }
}

/// Returns [`Reason::SUCCESS`], or the reason of a refusal.
///
/// # Errors
/// Some fields are unknown. The error lists all fields that the check may need, so that the caller can look them up at
/// once and call again.
pub fn check(query: &PermissionQuery<'_>, data: &PermissionData) -> Result<Reason, MissingData> {
    let mut eval = Evaluation { missing: MissingData::NONE };
    // State of the channel (`docs/reference/semantics.md` §4.1).
    if !matches!(
        query.kind,
        ChannelType::INFO | ChannelType::CUSTOMER_SERVICE | ChannelType::VISITORS | ChannelType::AGENT
    ) {
        match data.channel_flags {
            Some(flags) if flags.ban => return eval.finish(Reason::BAN),
            Some(flags) if flags.disband => return eval.finish(Reason::DISBAND),
            Some(_) => {}
            None => eval.missing = MissingData::CHANNEL_FLAGS,
        }
    }
    // A personal deny list also applies to the other channel types that reach a user through their id.
    if query.kind != ChannelType::PERSON
        && !query.system_device
        && addressee(query.kind, query.channel_id, query.from_uid).is_some()
        && !eval.require(data.system_sender, MissingData::SYSTEM)
        && eval.require(data.blocked_by_addressee, MissingData::BLOCKED_BY_ADDRESSEE)
    {
        return eval.finish(Reason::IN_BLACKLIST);
    }
    // Senders that may always write (`docs/reference/semantics.md` §4.2, rows 1 to 5).
    let base = strip_cmd_suffix(query.channel_id);
    if matches!(query.kind, ChannelType::INFO | ChannelType::CUSTOMER_SERVICE)
        || (query.kind == ChannelType::AGENT && is_participant(base, query.from_uid))
        || (query.kind == ChannelType::VISITORS && query.from_uid == base)
        || query.system_device
        || eval.require(data.system_sender, MissingData::SYSTEM)
    {
        return eval.finish(Reason::SUCCESS);
    }
    if query.kind == ChannelType::PERSON {
        check_person(query, data, eval)
    } else {
        check_member(query.kind, data, eval)
    }
}

fn is_participant(channel_id: &str, uid: &str) -> bool {
    split_person_id(channel_id).is_some_and(|(a, b)| a == uid || b == uid)
}

/// Person channels (`docs/reference/semantics.md` §4.2, rows 6 to 9).
fn check_person(
    query: &PermissionQuery<'_>,
    data: &PermissionData,
    mut eval: Evaluation,
) -> Result<Reason, MissingData> {
    if person_peer(query.channel_id, query.from_uid).is_none() {
        // The id is not a pair that contains the sender, so there is no receiver.
        return eval.finish(Reason::CHANNEL_ID_ERROR);
    }
    if eval.require(data.system_receiver, MissingData::SYSTEM) {
        return eval.finish(Reason::SUCCESS);
    }
    if eval.require(data.on_denylist, MissingData::ON_DENYLIST) {
        return eval.finish(Reason::IN_BLACKLIST);
    }
    if !data.person_allowlist_disabled {
        let allowed = eval.require(data.on_allowlist, MissingData::ON_ALLOWLIST);
        if data.on_allowlist.is_some() && !allowed {
            return eval.finish(Reason::NOT_IN_WHITELIST);
        }
    }
    eval.finish(Reason::SUCCESS)
}

/// All other channels (`docs/reference/semantics.md` §4.2, rows 10 to 13).
fn check_member(kind: ChannelType, data: &PermissionData, mut eval: Evaluation) -> Result<Reason, MissingData> {
    if eval.require(data.on_denylist, MissingData::ON_DENYLIST) {
        return eval.finish(Reason::IN_BLACKLIST);
    }
    if kind == ChannelType::TEMP {
        // COMPAT: members of a temporary channel can receive messages, but cannot send.
        return eval.finish(Reason::SUBSCRIBER_NOT_EXIST);
    }
    let member = eval.require(data.member, MissingData::MEMBER);
    if data.member.is_some() && !member {
        return eval.finish(Reason::SUBSCRIBER_NOT_EXIST);
    }
    let has_allowlist = eval.require(data.has_allowlist, MissingData::HAS_ALLOWLIST);
    if has_allowlist || data.has_allowlist.is_none() {
        let allowed = eval.require(data.on_allowlist, MissingData::ON_ALLOWLIST);
        if has_allowlist && data.on_allowlist.is_some() && !allowed {
            return eval.finish(Reason::NOT_IN_WHITELIST);
        }
    }
    eval.finish(Reason::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn permissive() -> PermissionData {
        PermissionData {
            channel_flags: Some(ChannelFlags::default()),
            system_sender: Some(false),
            system_receiver: Some(false),
            on_denylist: Some(false),
            member: Some(true),
            has_allowlist: Some(false),
            on_allowlist: Some(false),
            person_allowlist_disabled: true,
            blocked_by_addressee: Some(false),
        }
    }

    fn verdict(kind: u8, id: &str, from: &str, data: PermissionData) -> Reason {
        check(&PermissionQuery { kind: ChannelType(kind), channel_id: id, from_uid: from, system_device: false }, &data)
            .expect("all facts are known")
    }

    #[test]
    fn ban_and_disband_rules() {
        let ban = PermissionData { channel_flags: Some(ChannelFlags { ban: true, disband: true }), ..permissive() };
        let disband =
            PermissionData { channel_flags: Some(ChannelFlags { ban: false, disband: true }), ..permissive() };
        for kind in [1, 2, 4, 5, 7, 8, 9, 12, 77] {
            assert_eq!(verdict(kind, "u2@u1", "u1", ban), Reason::BAN);
            assert_eq!(verdict(kind, "u2@u1", "u1", disband), Reason::DISBAND);
        }
        for (kind, id) in [(6, "i"), (3, "v|s"), (10, "u1"), (11, "u1@bot")] {
            assert_eq!(verdict(kind, id, "u1", ban), Reason::SUCCESS);
        }
        // A ban also applies to the API and to system accounts.
        let query = PermissionQuery { kind: ChannelType::GROUP, channel_id: "g", from_uid: "u1", system_device: true };
        assert_eq!(check(&query, &PermissionData { system_sender: Some(true), ..ban }), Ok(Reason::BAN));
    }

    #[test]
    fn person_channel_rules() {
        let denied = PermissionData { on_denylist: Some(true), ..permissive() };
        assert_eq!(verdict(1, "u2@u1", "u1", permissive()), Reason::SUCCESS);
        assert_eq!(verdict(1, "u2@u1", "u1", denied), Reason::IN_BLACKLIST);
        assert_eq!(
            verdict(1, "u2@u1", "u1", PermissionData { system_receiver: Some(true), ..denied }),
            Reason::SUCCESS
        );
        assert_eq!(verdict(1, "u2@u1", "u1", PermissionData { system_sender: Some(true), ..denied }), Reason::SUCCESS);
        assert_eq!(verdict(1, "u2@u1____cmd", "u1", denied), Reason::IN_BLACKLIST);
        let strict = PermissionData { person_allowlist_disabled: false, ..permissive() };
        assert_eq!(verdict(1, "u2@u1", "u1", strict), Reason::NOT_IN_WHITELIST);
        assert_eq!(verdict(1, "u2@u1", "u1", PermissionData { on_allowlist: Some(true), ..strict }), Reason::SUCCESS);
        assert_eq!(
            verdict(1, "u2@u1", "u1", PermissionData { on_denylist: Some(true), ..strict }),
            Reason::IN_BLACKLIST
        );
        assert_eq!(verdict(1, "u2@u1", "eve", permissive()), Reason::CHANNEL_ID_ERROR);
        // The deny list does not apply to the API.
        let api =
            PermissionQuery { kind: ChannelType::PERSON, channel_id: "u2@u1", from_uid: "u1", system_device: true };
        assert_eq!(check(&api, &denied), Ok(Reason::SUCCESS));
    }

    #[test]
    fn membership_rules() {
        let non_member = PermissionData { member: Some(false), ..permissive() };
        assert_eq!(verdict(2, "g1", "u1", permissive()), Reason::SUCCESS);
        assert_eq!(verdict(2, "g1", "u1", non_member), Reason::SUBSCRIBER_NOT_EXIST);
        assert_eq!(
            verdict(2, "g1", "u1", PermissionData { on_denylist: Some(true), ..non_member }),
            Reason::IN_BLACKLIST
        );
        let with_allowlist = PermissionData { has_allowlist: Some(true), ..permissive() };
        assert_eq!(verdict(2, "g1", "u1", with_allowlist), Reason::NOT_IN_WHITELIST);
        assert_eq!(
            verdict(2, "g1", "u1", PermissionData { on_allowlist: Some(true), ..with_allowlist }),
            Reason::SUCCESS
        );
        assert_eq!(verdict(8, "t", "u1", permissive()), Reason::SUBSCRIBER_NOT_EXIST);
        // Visitors and agents may write to their own channel. Others must be members.
        assert_eq!(verdict(10, "v1", "v1", non_member), Reason::SUCCESS);
        assert_eq!(verdict(10, "v1", "u1", non_member), Reason::SUBSCRIBER_NOT_EXIST);
        assert_eq!(verdict(11, "u1@bot", "bot", non_member), Reason::SUCCESS);
        assert_eq!(verdict(11, "u1@bot", "eve", non_member), Reason::SUBSCRIBER_NOT_EXIST);
        assert_eq!(verdict(3, "v|s", "eve", non_member), Reason::SUCCESS);
        assert_eq!(verdict(6, "i", "eve", non_member), Reason::SUCCESS);
    }

    #[test]
    fn reports_all_missing_data_at_once() {
        let query = PermissionQuery { kind: ChannelType::GROUP, channel_id: "g", from_uid: "u", system_device: false };
        let all = MissingData::CHANNEL_FLAGS
            .with(MissingData::SYSTEM)
            .with(MissingData::ON_DENYLIST)
            .with(MissingData::MEMBER)
            .with(MissingData::HAS_ALLOWLIST)
            .with(MissingData::ON_ALLOWLIST);
        assert_eq!(check(&query, &PermissionData::default()), Err(all));
        let known = PermissionData {
            channel_flags: Some(ChannelFlags::default()),
            system_sender: Some(false),
            ..PermissionData::default()
        };
        assert_eq!(check(&query, &PermissionData { on_denylist: Some(true), ..known }), Ok(Reason::IN_BLACKLIST));
        let api = PermissionQuery { system_device: true, ..query };
        assert_eq!(check(&api, &PermissionData::default()), Err(MissingData::CHANNEL_FLAGS));
        let person =
            PermissionQuery { kind: ChannelType::PERSON, channel_id: "b@a", from_uid: "a", system_device: false };
        let allowlist_disabled = PermissionData { person_allowlist_disabled: true, ..PermissionData::default() };
        assert_eq!(
            check(&person, &allowlist_disabled),
            Err(MissingData::CHANNEL_FLAGS.with(MissingData::SYSTEM).with(MissingData::ON_DENYLIST))
        );
    }

    fn any_flag() -> impl Strategy<Value = Option<bool>> {
        proptest::option::of(any::<bool>())
    }

    proptest! {
        /// With all fields the check always returns a result. If it returns a result with only some of the fields, the
        /// result is the same.
        #[test]
        fn missing_data_never_changes_a_verdict(
            kind in 0_u8..14,
            channel_flags in proptest::option::of((any::<bool>(), any::<bool>())),
            flags in (any_flag(), any_flag(), any_flag(), any_flag(), any_flag(), any_flag(), any::<bool>(),
                any::<bool>()),
            fill in any::<[bool; 8]>(),
        ) {
            let (system_sender, system_receiver, on_denylist, member, has_allowlist, on_allowlist,
                person_allowlist_disabled, system_device) = flags;
            let channel_flags = channel_flags.map(|(ban, disband)| ChannelFlags { ban, disband });
            let partial = PermissionData { channel_flags, system_sender, system_receiver, on_denylist, member,
                has_allowlist, on_allowlist, person_allowlist_disabled, blocked_by_addressee: Some(false) };
            let full = PermissionData {
                channel_flags: channel_flags.or(Some(ChannelFlags { ban: fill[0], disband: fill[1] })),
                system_sender: system_sender.or(Some(fill[2])),
                system_receiver: system_receiver.or(Some(fill[3])),
                on_denylist: on_denylist.or(Some(fill[4])),
                member: member.or(Some(fill[5])),
                has_allowlist: has_allowlist.or(Some(fill[6])),
                on_allowlist: on_allowlist.or(Some(fill[7])),
                person_allowlist_disabled, blocked_by_addressee: Some(false) };
            let query = PermissionQuery { kind: ChannelType(kind), channel_id: "b@a", from_uid: "a", system_device };
            let verdict = check(&query, &full);
            prop_assert!(verdict.is_ok());
            if let Ok(partial_verdict) = check(&query, &partial) {
                prop_assert_eq!(Ok(partial_verdict), verdict);
            }
        }
    }
}
