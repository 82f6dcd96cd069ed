//! Filters of a request that syncs a user's conversations (`docs/protocol/semantics.md` §7.2). Usually the cluster daemon applies them, and for some
//! requests the api daemon does.

use std::collections::HashMap;

use crate::ChannelType;
use crate::channel::person_peer;

/// Typical size of one `channel:type:sequence` entry. Unit: bytes.
const PART_BYTES: usize = 20;

/// Describes which messages a client wants.
#[derive(Debug)]
pub struct Wanted<'a> {
    /// Newest sequence that the client already has in each channel.
    known: HashMap<(&'a str, u8), u32>,
    /// Only unread messages are wanted.
    unread: bool,
    excluded: &'a [u8],
}

impl<'a> Wanted<'a> {
    /// Parses the filters. `known` is a list of `channel:type:sequence` entries, separated by `|`. `excluded` lists the channel types to skip.
    pub fn new(known: &'a str, unread: bool, excluded: &'a [u8]) -> Self {
        // Reserve the capacity first. Growing the map would take as long as filling it.
        let mut all = HashMap::with_capacity(known.len() / PART_BYTES);
        all.extend(known.split('|').filter_map(one));
        Self { known: all, unread, excluded }
    }

    /// Returns the sequence number above which the client wants messages, or `None` if the conversation is excluded. `named` is the channel id from
    /// [`outward`]. `read` is the highest sequence number that the user has read.
    pub fn bound(&self, named: &str, kind: ChannelType, read: u32) -> Option<u32> {
        let known = self.known.get(&(named, kind.0)).copied();
        if known.is_none() && self.excluded.contains(&kind.0) {
            return None;
        }
        Some(known.filter(|seq| *seq != 0).unwrap_or(if self.unread { read } else { 0 }))
    }
}

/// Parses `channel:type:sequence`. COMPAT: an invalid number counts as 0, and ids with a colon are not supported.
fn one(part: &str) -> Option<((&str, u8), u32)> {
    let mut parts = part.split(':');
    let id = parts.next()?;
    let kind = parts.next()?;
    let seq = parts.next()?;
    let seq: u64 = seq.parse().unwrap_or(0);
    parts.next().is_none().then(|| ((id, kind.parse().unwrap_or(0)), u32::try_from(seq).unwrap_or(u32::MAX)))
}

/// Returns the channel id as the user sees it. For a person channel, this is the uid of the other user.
pub fn outward<'a>(uid: &str, id: &'a str, kind: ChannelType) -> &'a str {
    let peer = if kind == ChannelType::PERSON { person_peer(id, uid) } else { None };
    peer.unwrap_or(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_clients_have_is_read_leniently() {
        assert_eq!(one("u1:1:7"), Some((("u1", 1), 7)));
        assert_eq!(one("u1:x:7"), Some((("u1", 0), 7)));
        assert_eq!(one("u1:1:99999999999"), Some((("u1", 1), u32::MAX)));
        assert_eq!((one(""), one("u1:1"), one("a:b:1:7")), (None, None, None));
    }

    #[test]
    fn a_known_sequence_goes_before_the_read_position() {
        let wanted = Wanted::new("g:2:7|h:2:0|bob:1:3", true, &[1]);
        let bound = |id, kind| wanted.bound(outward("ann", id, kind), kind, 5);
        let (person, group) = (ChannelType::PERSON, ChannelType::GROUP);
        assert_eq!([bound("g", group), bound("h", group), bound("i", group)], [Some(7), Some(5), Some(5)]);
        assert_eq!([bound("bob@ann", person), bound("eve@ann", person)], [Some(3), None]);
        assert_eq!(Wanted::new("", false, &[]).bound("g", group, 5), Some(0));
    }
}
