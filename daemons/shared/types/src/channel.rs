//! Channel types, reserved names and the internal ids of person, agent and command channels
//! (`docs/reference/semantics.md` §1).

use std::borrow::Cow;
use std::fmt;

/// Built-in system account.
pub const SYSTEM_UID: &str = "____system";
/// Device id of messages that come from the HTTP API.
pub const SYSTEM_DEVICE_ID: &str = "____device";
/// Suffix of command channels. The channel `<internal id>____cmd` stores its messages separately from the channel
/// `<internal id>`.
pub const CMD_SUFFIX: &str = "____cmd";
/// Channel for commands that go only to online users. Its type is 8 ([`ChannelType::TEMP`]).
pub const ONLINE_CMD_CHANNEL: &str = "systemcmdonline";

/// Data channel to which a connection subscribes to get updates of edited messages. Clients cannot use this id
/// directly, because `#` is not allowed in their channel ids.
pub const EDITS_CHANNEL: &str = "#message_updates";

/// Channel type, as a number on the wire. It is not an enum, because unknown types are allowed and behave like groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ChannelType(pub u8);

impl ChannelType {
    /// Chat between two users. It is stored under an id that has both uids: see [`person_channel_id`].
    pub const PERSON: Self = Self(1);
    /// Group.
    pub const GROUP: Self = Self(2);
    /// Customer service. The id is `<uid of the visitor>|<any text>`.
    pub const CUSTOMER_SERVICE: Self = Self(3);
    /// Community.
    pub const COMMUNITY: Self = Self(4);
    /// Topic of a community: `parent@topic`.
    pub const COMMUNITY_TOPIC: Self = Self(5);
    /// Information channel.
    pub const INFO: Self = Self(6);
    /// Data channel. Single connections subscribe to it, and it does not appear in conversation lists.
    pub const DATA: Self = Self(7);
    /// Temporary channel of the API.
    pub const TEMP: Self = Self(8);
    /// Live channel. It does not appear in conversation lists.
    pub const LIVE: Self = Self(9);
    /// Visitors channel: the id is the visitor's uid.
    pub const VISITORS: Self = Self(10);
    /// Agent channel: `uid@agent`.
    pub const AGENT: Self = Self(11);
    /// Group of agents.
    pub const AGENT_GROUP: Self = Self(12);

    /// Whether channels of this type are also used without a member list. While such a channel has no members, any
    /// user may have a conversation with it.
    pub fn has_optional_members(self) -> bool {
        matches!(self, Self::INFO | Self::DATA | Self::LIVE)
    }
}

/// Internal identity of a channel: the id it is stored under and its type.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ChannelKey {
    /// Internal id. For person and agent channels it has both uids, as `a@b`. For command channels it ends with
    /// [`CMD_SUFFIX`].
    pub id: Box<str>,
    /// Channel type.
    pub kind: ChannelType,
}

impl ChannelKey {
    /// Creates a key from an internal id.
    pub fn new(id: impl Into<Box<str>>, kind: ChannelType) -> Self {
        Self { id: id.into(), kind }
    }

    /// The id that decides bucket and owner: the id without [`CMD_SUFFIX`], so that a command channel has the same
    /// owner as its base channel.
    pub fn routing_id(&self) -> &str {
        strip_cmd_suffix(&self.id)
    }

    /// The bucket of the channel.
    pub fn bucket(&self) -> crate::Bucket {
        crate::Bucket::for_key(self.routing_id())
    }

    /// True for a command channel.
    pub fn is_cmd(&self) -> bool {
        self.id.ends_with(CMD_SUFFIX)
    }
}

impl fmt::Debug for ChannelKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind.0, self.id)
    }
}

/// The id without [`CMD_SUFFIX`].
pub fn strip_cmd_suffix(id: &str) -> &str {
    id.strip_suffix(CMD_SUFFIX).unwrap_or(id)
}

/// Returns the internal id of the person channel of two users, as `first@second`. The uid with the larger CRC-32 comes
/// first. If the checksums are equal, the uid that is larger in byte order comes first. The order of the arguments does
/// not matter.
pub fn person_channel_id(a: &str, b: &str) -> String {
    let rank = |s: &str| (crc32fast::hash(s.as_bytes()), s.to_owned());
    if rank(a) >= rank(b) { format!("{a}@{b}") } else { format!("{b}@{a}") }
}

/// The two uids of a person channel's internal id (command suffix allowed), or `None` when it does not have exactly two
/// parts.
#[must_use]
pub fn split_person_id(internal_id: &str) -> Option<(&str, &str)> {
    let mut parts = strip_cmd_suffix(internal_id).split('@');
    match (parts.next(), parts.next(), parts.next()) {
        (Some(a), Some(b), None) => Some((a, b)),
        _ => None,
    }
}

/// Returns the other user of a person channel. `None`: the id does not consist of two uids, or `uid` is not one of
/// them.
pub fn person_peer<'a>(internal_id: &'a str, uid: &str) -> Option<&'a str> {
    match split_person_id(internal_id)? {
        (a, b) if a == uid => Some(b),
        (a, b) if b == uid => Some(a),
        _ => None,
    }
}

/// Converts the channel id that a sender gave (`external_id`) to the internal id. For person and agent channels, the
/// internal id has both uids. Other ids are unchanged (`docs/reference/client.md` §9.2, §9.3).
pub fn internal_id<'a>(kind: ChannelType, external_id: &'a str, sender: &str) -> Cow<'a, str> {
    match kind {
        ChannelType::PERSON => Cow::Owned(person_channel_id(external_id, sender)),
        ChannelType::AGENT => match split_person_id(external_id) {
            Some((a, b)) if a == sender || b == sender => Cow::Borrowed(external_id),
            _ => Cow::Owned(format!("{sender}@{external_id}")),
        },
        _ => Cow::Borrowed(external_id),
    }
}

/// Converts an internal id back to the channel id that the sender gave, without the command suffix. `requested_id` is
/// the id from the sender's request if it cannot be derived from the internal id. Otherwise it is empty.
///
/// Temporary channels keep the suffix, because a command to a list of users has no base channel.
pub fn external_id<'a>(kind: ChannelType, internal_id: &'a str, requested_id: &'a str, sender: &str) -> &'a str {
    if kind == ChannelType::TEMP {
        return internal_id;
    }
    let base = strip_cmd_suffix(if requested_id.is_empty() { internal_id } else { requested_id });
    if kind == ChannelType::PERSON && requested_id.is_empty() {
        person_peer(base, sender).unwrap_or(base)
    } else {
        base
    }
}

/// True when an id holds one of the characters that the protocol reserves: `@`, `#`, `&`.
pub fn has_special_chars(id: &str) -> bool {
    id.contains(['@', '#', '&'])
}

/// Tells who receives the messages of a channel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Recipients<'a> {
    /// Only these uids.
    Fixed(Vec<&'a str>),
    /// The members of the base channel, and optionally one more uid that is part of the channel id.
    Members(Option<&'a str>),
}

impl Recipients<'_> {
    /// Whether the channel id names this user, who then receives messages without being on the member list.
    pub fn names(&self, uid: &str) -> bool {
        match self {
            Self::Fixed(uids) => uids.contains(&uid),
            Self::Members(embedded_uid) => *embedded_uid == Some(uid),
        }
    }
}

/// Returns the user who receives the messages of `sender` because the channel id names this user. That user's deny list
/// applies to them.
pub fn addressee<'a>(kind: ChannelType, channel_id: &'a str, sender: &str) -> Option<&'a str> {
    let base = strip_cmd_suffix(channel_id);
    match kind {
        ChannelType::PERSON | ChannelType::AGENT => person_peer(channel_id, sender),
        ChannelType::CUSTOMER_SERVICE => {
            base.split_once('|').map(|(visitor, _)| visitor).filter(|uid| !uid.is_empty() && *uid != sender)
        }
        ChannelType::VISITORS => Some(base).filter(|uid| *uid != sender),
        _ => None,
    }
}

/// Returns who receives the messages of a channel (`docs/reference/semantics.md` §10).
pub fn recipients(kind: ChannelType, channel_id: &str) -> Recipients<'_> {
    let base = strip_cmd_suffix(channel_id);
    match kind {
        ChannelType::PERSON | ChannelType::AGENT => match split_person_id(base) {
            Some((a, b)) if a == b => Recipients::Fixed(vec![a]),
            Some((a, b)) => Recipients::Fixed(vec![a, b]),
            None => Recipients::Fixed(Vec::new()),
        },
        ChannelType::CUSTOMER_SERVICE => Recipients::Members(base.split_once('|').map(|(visitor, _)| visitor)),
        ChannelType::VISITORS => Recipients::Members(Some(base)),
        _ => Recipients::Members(None),
    }
}

/// Device class of a login: 0 app, 1 web, 2 PC, 99 system. Any other value is a class of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct DeviceFlag(pub u8);

impl DeviceFlag {
    /// An app on a phone.
    pub const APP: Self = Self(0);
    /// App, web and PC: the classes that `/user/device_quit` signs out with the flag -1.
    pub const STANDARD: [Self; 3] = [Self::APP, Self(1), Self(2)];
}

/// Level of a device: 0 slave, 1 master.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct DeviceLevel(pub u8);

impl DeviceLevel {
    /// A user may have several connections of this device class. A new login disconnects only connections with the same
    /// device id.
    pub const SLAVE: Self = Self(0);
    /// A user may have only one connection of this device class. While it exists, messages to the user are not reported
    /// to the backend as offline messages.
    pub const MASTER: Self = Self(1);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recipients_by_channel_type() {
        let members = Recipients::Members;
        assert_eq!(recipients(ChannelType::PERSON, "bob@alice"), Recipients::Fixed(vec!["bob", "alice"]));
        assert_eq!(recipients(ChannelType::PERSON, "bob@alice____cmd"), Recipients::Fixed(vec!["bob", "alice"]));
        assert_eq!(recipients(ChannelType::PERSON, "bob@bob"), Recipients::Fixed(vec!["bob"]));
        assert_eq!(recipients(ChannelType::AGENT, "bob@bot"), Recipients::Fixed(vec!["bob", "bot"]));
        assert_eq!(recipients(ChannelType::CUSTOMER_SERVICE, "v1|shop____cmd"), members(Some("v1")));
        assert_eq!(recipients(ChannelType::CUSTOMER_SERVICE, "shop"), members(None));
        assert_eq!(recipients(ChannelType::VISITORS, "v1"), members(Some("v1")));
        assert_eq!(recipients(ChannelType::GROUP, "g"), members(None));
    }

    #[test]
    fn person_ids_do_not_depend_on_the_order() {
        for (a, b, id) in [
            ("u1", "u2", "u2@u1"),
            ("alice", "bob", "bob@alice"),
            ("u1", SYSTEM_UID, "u1@____system"),
            ("l98cu", "pvdba", "pvdba@l98cu"),
        ] {
            assert_eq!(person_channel_id(a, b), id);
            assert_eq!(person_channel_id(b, a), id);
        }
    }

    #[test]
    fn command_channel_has_peer_and_bucket_of_its_base() {
        assert_eq!(person_peer("bob@alice____cmd", "bob"), Some("alice"));
        assert_eq!(person_peer("bob@alice", "eve"), None);
        let key = ChannelKey::new("bob@alice____cmd", ChannelType::PERSON);
        assert!(key.is_cmd());
        assert_eq!(key.bucket(), crate::Bucket::for_key("bob@alice"));
    }

    #[test]
    fn external_id_hides_sender_and_cmd_suffix() {
        assert_eq!(external_id(ChannelType::PERSON, "bob@alice____cmd", "", "bob"), "alice");
        assert_eq!(external_id(ChannelType::AGENT, "ann@bot", "bot", "ann"), "bot");
        assert_eq!(external_id(ChannelType::GROUP, "g____cmd", "", "ann"), "g");
        assert_eq!(external_id(ChannelType::TEMP, "17____cmd", "", "ann"), "17____cmd");
    }

    #[test]
    fn agent_id_containing_the_sender_is_unchanged() {
        assert_eq!(internal_id(ChannelType::AGENT, "ann@bot", "bot"), "ann@bot");
        assert_eq!(internal_id(ChannelType::AGENT, "bot", "ann"), "ann@bot");
    }
}
