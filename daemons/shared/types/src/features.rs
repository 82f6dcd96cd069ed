//! Feature levels of a cluster's data (`docs/storage.md` §6). Each level includes all lower levels.

/// Features of the first release.
pub const INITIAL: u32 = 1;
/// Conversations, stream events, offers, and events that wait for the backend.
pub const CONVERSATIONS: u32 = 2;
/// Retention and deletion of messages, dead letters, plugins bound to users, and messages changed by a hook.
pub const RETENTION: u32 = 3;
/// Imported messages of another server, claimed channels, skipped sequences.
pub const IMPORT: u32 = 4;
/// Several nodes.
pub const MULTI_NODE: u32 = 5;
/// Messages that can be edited.
pub const EDITS: u32 = 6;
/// Changes of messages in the journal, the editor of a message, the state of unfinished streams, and read receipts
/// apart from unread counts.
pub const CHANGES: u32 = 7;
/// Newest level that this release knows.
pub const NEWEST: u32 = CHANGES;
/// Highest level that a cluster of one node enables automatically.
pub const SINGLE_NODE_AUTO: u32 = CHANGES;

/// Converts a level to the number that the cluster daemon sends in replies. That number is the level minus 1, because
/// replies of the first release lack the field, so it reads as 0. Only this function and [`from_reply`] use this
/// numbering.
pub const fn to_reply(features: u32) -> u32 {
    features.saturating_sub(INITIAL)
}

/// Converts the number in a reply to a level.
pub const fn from_reply(wire_level: u32) -> u32 {
    wire_level.saturating_add(INITIAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_numbering_is_compatible_with_0_1() {
        assert_eq!([0, INITIAL, CONVERSATIONS, RETENTION].map(to_reply), [0, 0, 1, 2]);
        assert_eq!([0, 1, 2].map(from_reply), [INITIAL, CONVERSATIONS, RETENTION]);
    }
}
