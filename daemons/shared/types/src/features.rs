//! Feature levels of a cluster's data (`docs/internals/storage.md` §6). Each level includes all lower levels.

/// Features of the first release.
pub const LEVEL_INITIAL: u32 = 1;
/// Conversations, stream events, sync records, and events that wait for the backend.
pub const LEVEL_CONVERSATIONS: u32 = 2;
/// Retention and deletion of messages, dead letters, plugins bound to users, and messages changed by a hook.
pub const LEVEL_RETENTION: u32 = 3;
/// Imported messages of another server, claimed channels, skipped sequences.
pub const LEVEL_IMPORT: u32 = 4;
/// Several nodes.
pub const LEVEL_MULTI_NODE: u32 = 5;
/// Messages that can be edited.
pub const LEVEL_EDITS: u32 = 6;
/// Changes of messages in the journal, the editor of a message, the state of unfinished streams, and read receipts
/// apart from unread counts.
pub const LEVEL_MESSAGE_CHANGES: u32 = 7;
/// Shards that are distributed over the nodes, up to 16 nodes, and locks.
pub const LEVEL_DISTRIBUTED: u32 = 8;
/// Forced removals, zones, the files of operators and plugins in the log, and the running time of locks.
pub const LEVEL_RECOVERY: u32 = 9;
/// Memberships, unread marks and settings in conversations, single acknowledgements of commands, positions of member
/// changes, reactions, the indexes of mentions, of expiring messages and of messages without the red dot, refusals in
/// the log, and stored voters.
pub const LEVEL_CHAT_STATE: u32 = 10;
/// The index for unread counts, and the totals of reactions.
pub const LEVEL_COUNTS: u32 = 11;
/// Expiry of every new message with `expire`.
pub const LEVEL_EXPIRY: u32 = 12;
/// Newest level that this release knows.
pub const LEVEL_NEWEST: u32 = LEVEL_EXPIRY;
/// Highest level that a cluster of one node enables automatically.
pub const LEVEL_SINGLE_NODE_AUTO: u32 = LEVEL_EXPIRY;

/// Converts a level to the number that the cluster daemon sends in replies. That number is the level minus 1, because
/// replies of the first release lack the field, so it reads as 0. Only this function and [`from_wire_level`] use this
/// numbering.
pub const fn to_wire_level(level: u32) -> u32 {
    level.saturating_sub(LEVEL_INITIAL)
}

/// Converts the number in a reply to a level.
pub const fn from_wire_level(wire_level: u32) -> u32 {
    wire_level.saturating_add(LEVEL_INITIAL)
}

/// Error text for a request that needs a higher level than the data have.
pub fn level_required(feature: &str, level: u32) -> String {
    format!("feature level {level} is required for {feature}: run `wkctl nodes upgrade` when all nodes are upgraded")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_numbering_is_compatible_with_0_1() {
        assert_eq!([0, LEVEL_INITIAL, LEVEL_CONVERSATIONS, LEVEL_RETENTION].map(to_wire_level), [0, 0, 1, 2]);
        assert_eq!([0, 1, 2].map(from_wire_level), [LEVEL_INITIAL, LEVEL_CONVERSATIONS, LEVEL_RETENTION]);
    }
}
