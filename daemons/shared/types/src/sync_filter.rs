//! Filters of a request that syncs a user's conversations (`docs/reference/semantics.md` §7.2).

use std::collections::HashMap;

use crate::ChannelType;
use crate::channel::person_peer;

/// Typical size of one `channel:type:sequence` entry. Unit: bytes.
const ENTRY_BYTES: usize = 20;

/// Describes which messages a client wants.
#[derive(Debug)]
pub struct SyncFilter<'a> {
    /// Newest sequence that the client already has in each channel.
    known_seqs: HashMap<(&'a str, u8), u32>,
    /// Only unread messages are wanted.
    only_unread: bool,
    excluded_types: &'a [u8],
}

impl<'a> SyncFilter<'a> {
    /// Parses the filters. `known_seqs` is a list of `channel:type:sequence` entries, separated by `|`.
    /// `excluded_types` lists the channel types to skip.
    pub fn new(known_seqs: &'a str, only_unread: bool, excluded_types: &'a [u8]) -> Self {
        // Reserve the capacity first. Growing the map would take as long as filling it.
        let mut seqs = HashMap::with_capacity(known_seqs.len() / ENTRY_BYTES);
        seqs.extend(known_seqs.split('|').filter_map(parse_entry));
        Self { known_seqs: seqs, only_unread, excluded_types }
    }

    /// Whether the client says that it has this conversation.
    pub fn is_known(&self, channel_id: &str, kind: ChannelType) -> bool {
        self.known_seqs.contains_key(&(channel_id, kind.0))
    }

    /// Returns the sequence number above which the client wants messages, or `None` if the conversation is excluded.
    /// `channel_id` is the channel id from [`user_facing_id`]. `read_seq` is the highest sequence number that the user
    /// has read.
    pub fn lower_bound(&self, channel_id: &str, kind: ChannelType, read_seq: u32) -> Option<u32> {
        let known_seq = self.known_seqs.get(&(channel_id, kind.0)).copied();
        if known_seq.is_none() && self.excluded_types.contains(&kind.0) {
            return None;
        }
        Some(known_seq.filter(|seq| *seq != 0).unwrap_or(if self.only_unread { read_seq } else { 0 }))
    }
}

/// Parses `channel:type:sequence`. COMPAT: an invalid number counts as 0, and ids with a colon are not supported.
fn parse_entry(entry: &str) -> Option<((&str, u8), u32)> {
    let mut parts = entry.split(':');
    let id = parts.next()?;
    let kind = parts.next()?;
    let seq = parts.next()?;
    let seq: u64 = seq.parse().unwrap_or(0);
    if parts.next().is_some() {
        return None;
    }
    Some(((id, kind.parse().unwrap_or(0)), u32::try_from(seq).unwrap_or(u32::MAX)))
}

/// Returns the channel id as the user sees it. For a person channel, this is the uid of the other user.
pub fn user_facing_id<'a>(uid: &str, id: &'a str, kind: ChannelType) -> &'a str {
    let peer = if kind == ChannelType::PERSON { person_peer(id, uid) } else { None };
    peer.unwrap_or(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_entries_leniently() {
        assert_eq!(parse_entry("u1:1:7"), Some((("u1", 1), 7)));
        assert_eq!(parse_entry("u1:x:7"), Some((("u1", 0), 7)));
        assert_eq!(parse_entry("u1:1:99999999999"), Some((("u1", 1), u32::MAX)));
        assert_eq!((parse_entry(""), parse_entry("u1:1"), parse_entry("a:b:1:7")), (None, None, None));
    }

    #[test]
    fn known_seq_overrides_read_seq() {
        let filter = SyncFilter::new("g:2:7|h:2:0|bob:1:3", true, &[1]);
        let bound = |id, kind| filter.lower_bound(user_facing_id("ann", id, kind), kind, 5);
        let person = ChannelType::PERSON;
        let group = ChannelType::GROUP;
        assert_eq!([bound("g", group), bound("h", group), bound("i", group)], [Some(7), Some(5), Some(5)]);
        assert_eq!([bound("bob@ann", person), bound("eve@ann", person)], [Some(3), None]);
        assert_eq!(SyncFilter::new("", false, &[]).lower_bound("g", group, 5), Some(0));
    }
}
