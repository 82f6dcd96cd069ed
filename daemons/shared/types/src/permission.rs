//! Checks whether a sender may write to a channel (`docs/protocol/semantics.md` §4). The order of the rules must not change, because it decides which
//! reason code a client gets.

use crate::channel::{addressee, base_id, person_parts, person_peer};
use crate::{ChannelType, Reason};

/// A sender and the channel to write to.
#[derive(Debug, Clone, Copy)]
pub struct Question<'a> {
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
pub struct Info {
    /// Banned: no user may write.
    pub ban: bool,
    /// Disbanded: no user may write any more.
    pub disband: bool,
}

/// Stored data that the check needs. A field is `None` if it has not been looked up yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Facts {
    /// Stored state of the channel.
    pub info: Option<Info>,
    /// The sender is a system account.
    pub system_sender: Option<bool>,
    /// Person channels: the receiver is a system account.
    pub system_receiver: Option<bool>,
    /// The sender is on the deny list. In a person channel this is the receiver's list, otherwise the channel's list.
    pub denied: Option<bool>,
    /// Other than person channels: the sender is on the deny list of the [`addressee`].
    pub blocked: Option<bool>,
    /// The sender is a member of the channel.
    pub member: Option<bool>,
    /// The channel's allow list has entries.
    pub allow_any: Option<bool>,
    /// The sender is on the allow list. In a person channel this is the receiver's list, otherwise the channel's list.
    pub allowed: Option<bool>,
    /// The configuration disables allow lists in person channels.
    pub person_allow_off: bool,
}

/// Set of fields of [`Facts`] that must be looked up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Needs(u8);

impl Needs {
    /// No fact.
    pub const NONE: Self = Self(0);
    /// [`Facts::info`].
    pub const INFO: Self = Self(1);
    /// [`Facts::system_sender`] and [`Facts::system_receiver`].
    pub const SYSTEM: Self = Self(2);
    /// [`Facts::denied`].
    pub const DENIED: Self = Self(4);
    /// [`Facts::member`].
    pub const MEMBER: Self = Self(8);
    /// [`Facts::allow_any`].
    pub const ALLOW_ANY: Self = Self(16);
    /// [`Facts::allowed`].
    pub const ALLOWED: Self = Self(32);
    /// [`Facts::blocked`].
    pub const BLOCKED: Self = Self(64);

    /// This set and the facts of `other`.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// This set without the facts of `other`.
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// True when this set contains all of `other`.
    pub const fn has(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// True when the set is empty.
    pub const fn is_none(self) -> bool {
        self.0 == 0
    }
}

/// Goes through the rules in order and collects missing facts.
struct Walk {
    missing: Needs,
}

impl Walk {
    /// Returns the value of a fact. An unknown fact is added to `missing` and treated as false, so that the check can continue.
    fn ask(&mut self, fact: Option<bool>, need: Needs) -> bool {
        if fact.is_none() {
            self.missing = self.missing.with(need);
        }
        fact.unwrap_or(false)
    }

    /// Ends the check with this result. If a fact for an earlier rule is missing, returns the missing facts instead.
    fn end(&self, reason: Reason) -> Result<Reason, Needs> {
        if self.missing.is_none() { Ok(reason) } else { Err(self.missing) }
    }
}

/// Returns [`Reason::SUCCESS`], or the reason of a refusal.
///
/// # Errors
/// Some facts are unknown. The error lists all facts that the check may need, so that the caller can look them up at once and call again.
pub fn check(q: &Question<'_>, f: &Facts) -> Result<Reason, Needs> {
    let mut walk = Walk { missing: Needs::NONE };
    // State of the channel (`docs/protocol/semantics.md` §4.1).
    if !matches!(q.kind, ChannelType::INFO | ChannelType::CUSTOMER_SERVICE | ChannelType::VISITORS | ChannelType::AGENT) {
        match f.info {
            Some(info) if info.ban => return walk.end(Reason::BAN),
            Some(info) if info.disband => return walk.end(Reason::DISBAND),
            Some(_) => {}
            None => walk.missing = Needs::INFO,
        }
    }
    // A personal deny list also applies to the other channel types that reach a user through their id.
    if q.kind != ChannelType::PERSON
        && !q.system_device
        && addressee(q.kind, q.channel_id, q.from_uid).is_some()
        && !walk.ask(f.system_sender, Needs::SYSTEM)
        && walk.ask(f.blocked, Needs::BLOCKED)
    {
        return walk.end(Reason::IN_BLACKLIST);
    }
    // Senders that may always write (`docs/protocol/semantics.md` §4.2, rows 1 to 5).
    let base = base_id(q.channel_id);
    let is_part = || person_parts(base).is_some_and(|(a, b)| a == q.from_uid || b == q.from_uid);
    if matches!(q.kind, ChannelType::INFO | ChannelType::CUSTOMER_SERVICE)
        || (q.kind == ChannelType::AGENT && is_part())
        || (q.kind == ChannelType::VISITORS && q.from_uid == base)
        || q.system_device
        || walk.ask(f.system_sender, Needs::SYSTEM)
    {
        return walk.end(Reason::SUCCESS);
    }
    if q.kind == ChannelType::PERSON { person(q, f, walk) } else { members(q.kind, f, walk) }
}

/// Person channels (`docs/protocol/semantics.md` §4.2, rows 6 to 9).
fn person(q: &Question<'_>, f: &Facts, mut walk: Walk) -> Result<Reason, Needs> {
    if person_peer(q.channel_id, q.from_uid).is_none() {
        // The id is not a pair that contains the sender, so there is no receiver.
        return walk.end(Reason::CHANNEL_ID_ERROR);
    }
    if walk.ask(f.system_receiver, Needs::SYSTEM) {
        return walk.end(Reason::SUCCESS);
    }
    if walk.ask(f.denied, Needs::DENIED) {
        return walk.end(Reason::IN_BLACKLIST);
    }
    if !f.person_allow_off {
        let allowed = walk.ask(f.allowed, Needs::ALLOWED);
        if f.allowed.is_some() && !allowed {
            return walk.end(Reason::NOT_IN_WHITELIST);
        }
    }
    walk.end(Reason::SUCCESS)
}

/// All other channels (`docs/protocol/semantics.md` §4.2, rows 10 to 13).
fn members(kind: ChannelType, f: &Facts, mut walk: Walk) -> Result<Reason, Needs> {
    if walk.ask(f.denied, Needs::DENIED) {
        return walk.end(Reason::IN_BLACKLIST);
    }
    if kind == ChannelType::TEMP {
        // COMPAT: members of a temporary channel can receive messages, but cannot send.
        return walk.end(Reason::SUBSCRIBER_NOT_EXIST);
    }
    let member = walk.ask(f.member, Needs::MEMBER);
    if f.member.is_some() && !member {
        return walk.end(Reason::SUBSCRIBER_NOT_EXIST);
    }
    let any = walk.ask(f.allow_any, Needs::ALLOW_ANY);
    if any || f.allow_any.is_none() {
        let allowed = walk.ask(f.allowed, Needs::ALLOWED);
        if any && f.allowed.is_some() && !allowed {
            return walk.end(Reason::NOT_IN_WHITELIST);
        }
    }
    walk.end(Reason::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn free() -> Facts {
        Facts {
            info: Some(Info::default()),
            system_sender: Some(false),
            system_receiver: Some(false),
            denied: Some(false),
            member: Some(true),
            allow_any: Some(false),
            allowed: Some(false),
            person_allow_off: true,
            blocked: Some(false),
        }
    }

    fn ask(kind: u8, id: &str, from: &str, f: Facts) -> Reason {
        check(&Question { kind: ChannelType(kind), channel_id: id, from_uid: from, system_device: false }, &f).expect("all facts are known")
    }

    #[test]
    fn channel_rows() {
        let ban = Facts { info: Some(Info { ban: true, disband: true }), ..free() };
        let disband = Facts { info: Some(Info { ban: false, disband: true }), ..free() };
        for kind in [1, 2, 4, 5, 7, 8, 9, 12, 77] {
            assert_eq!(ask(kind, "u2@u1", "u1", ban), Reason::BAN);
            assert_eq!(ask(kind, "u2@u1", "u1", disband), Reason::DISBAND);
        }
        for (kind, id) in [(6, "i"), (3, "v|s"), (10, "u1"), (11, "u1@bot")] {
            assert_eq!(ask(kind, id, "u1", ban), Reason::SUCCESS);
        }
        // A ban also applies to the API and to system accounts.
        let q = Question { kind: ChannelType::GROUP, channel_id: "g", from_uid: "u1", system_device: true };
        assert_eq!(check(&q, &Facts { system_sender: Some(true), ..ban }), Ok(Reason::BAN));
    }

    #[test]
    fn person_rows() {
        let denied = Facts { denied: Some(true), ..free() };
        assert_eq!(ask(1, "u2@u1", "u1", free()), Reason::SUCCESS);
        assert_eq!(ask(1, "u2@u1", "u1", denied), Reason::IN_BLACKLIST);
        assert_eq!(ask(1, "u2@u1", "u1", Facts { system_receiver: Some(true), ..denied }), Reason::SUCCESS);
        assert_eq!(ask(1, "u2@u1", "u1", Facts { system_sender: Some(true), ..denied }), Reason::SUCCESS);
        assert_eq!(ask(1, "u2@u1____cmd", "u1", denied), Reason::IN_BLACKLIST);
        let strict = Facts { person_allow_off: false, ..free() };
        assert_eq!(ask(1, "u2@u1", "u1", strict), Reason::NOT_IN_WHITELIST);
        assert_eq!(ask(1, "u2@u1", "u1", Facts { allowed: Some(true), ..strict }), Reason::SUCCESS);
        assert_eq!(ask(1, "u2@u1", "u1", Facts { denied: Some(true), ..strict }), Reason::IN_BLACKLIST);
        assert_eq!(ask(1, "u2@u1", "eve", free()), Reason::CHANNEL_ID_ERROR);
        // The deny list does not apply to the API.
        let api = Question { kind: ChannelType::PERSON, channel_id: "u2@u1", from_uid: "u1", system_device: true };
        assert_eq!(check(&api, &denied), Ok(Reason::SUCCESS));
    }

    #[test]
    fn member_rows() {
        let stranger = Facts { member: Some(false), ..free() };
        assert_eq!(ask(2, "g1", "u1", free()), Reason::SUCCESS);
        assert_eq!(ask(2, "g1", "u1", stranger), Reason::SUBSCRIBER_NOT_EXIST);
        assert_eq!(ask(2, "g1", "u1", Facts { denied: Some(true), ..stranger }), Reason::IN_BLACKLIST);
        let listed = Facts { allow_any: Some(true), ..free() };
        assert_eq!(ask(2, "g1", "u1", listed), Reason::NOT_IN_WHITELIST);
        assert_eq!(ask(2, "g1", "u1", Facts { allowed: Some(true), ..listed }), Reason::SUCCESS);
        assert_eq!(ask(8, "t", "u1", free()), Reason::SUBSCRIBER_NOT_EXIST);
        // Visitors and agents may write to their own channel. Others must be members.
        assert_eq!(ask(10, "v1", "v1", stranger), Reason::SUCCESS);
        assert_eq!(ask(10, "v1", "u1", stranger), Reason::SUBSCRIBER_NOT_EXIST);
        assert_eq!(ask(11, "u1@bot", "bot", stranger), Reason::SUCCESS);
        assert_eq!(ask(11, "u1@bot", "eve", stranger), Reason::SUBSCRIBER_NOT_EXIST);
        assert_eq!(ask(3, "v|s", "eve", stranger), Reason::SUCCESS);
        assert_eq!(ask(6, "i", "eve", stranger), Reason::SUCCESS);
    }

    #[test]
    fn asks_for_everything_at_once() {
        let q = Question { kind: ChannelType::GROUP, channel_id: "g", from_uid: "u", system_device: false };
        let all = Needs::INFO.with(Needs::SYSTEM).with(Needs::DENIED).with(Needs::MEMBER).with(Needs::ALLOW_ANY).with(Needs::ALLOWED);
        assert_eq!(check(&q, &Facts::default()), Err(all));
        let known = Facts { info: Some(Info::default()), system_sender: Some(false), ..Facts::default() };
        assert_eq!(check(&q, &Facts { denied: Some(true), ..known }), Ok(Reason::IN_BLACKLIST));
        let api = Question { system_device: true, ..q };
        assert_eq!(check(&api, &Facts::default()), Err(Needs::INFO));
        let person = Question { kind: ChannelType::PERSON, channel_id: "b@a", from_uid: "a", system_device: false };
        let off = Facts { person_allow_off: true, ..Facts::default() };
        assert_eq!(check(&person, &off), Err(Needs::INFO.with(Needs::SYSTEM).with(Needs::DENIED)));
    }

    fn fact() -> impl Strategy<Value = Option<bool>> {
        proptest::option::of(any::<bool>())
    }

    proptest! {
        /// With all facts the check always returns a result. If it returns a result with only some of the facts, the result is the same.
        #[test]
        fn missing_facts_never_change_a_verdict(
            kind in 0_u8..14,
            info in proptest::option::of((any::<bool>(), any::<bool>())),
            flags in (fact(), fact(), fact(), fact(), fact(), fact(), any::<bool>(), any::<bool>()),
            fill in any::<[bool; 8]>(),
        ) {
            let (system_sender, system_receiver, denied, member, allow_any, allowed, person_allow_off, system_device) = flags;
            let info = info.map(|(ban, disband)| Info { ban, disband });
            let partial = Facts { info, system_sender, system_receiver, denied, member, allow_any, allowed, person_allow_off, blocked: Some(false) };
            let full = Facts {
                info: info.or(Some(Info { ban: fill[0], disband: fill[1] })),
                system_sender: system_sender.or(Some(fill[2])),
                system_receiver: system_receiver.or(Some(fill[3])),
                denied: denied.or(Some(fill[4])),
                member: member.or(Some(fill[5])),
                allow_any: allow_any.or(Some(fill[6])),
                allowed: allowed.or(Some(fill[7])),
                person_allow_off, blocked: Some(false) };
            let q = Question { kind: ChannelType(kind), channel_id: "b@a", from_uid: "a", system_device };
            let verdict = check(&q, &full);
            prop_assert!(verdict.is_ok());
            if let Ok(early) = check(&q, &partial) {
                prop_assert_eq!(Ok(early), verdict);
            }
        }
    }
}
