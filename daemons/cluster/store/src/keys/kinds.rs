//! Kinds of rows in the column families that have several. The numbers are on disk, so they must never be reused.
//!
//! A key can only be built from a kind, and each kind says what its rows mean to an operator. So the report of a
//! salvage names all data that a damaged file may have had.

/// Declares kinds of rows, each with its number and its name in the report of a salvage. Kinds may share that name.
macro_rules! row_kinds {
    ($(#[$doc:meta])* $vis:vis enum $name:ident {
        $($(#[$kind_doc:meta])* $kind:ident = $number:literal => $contents:expr,)+
    }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[repr(u8)]
        $vis enum $name {
            $($(#[$kind_doc])* $kind = $number,)+
        }

        impl $name {
            /// Names of the data in all kinds, with repetitions.
            pub(crate) const CONTENTS: &[&str] = &[$($contents),+];

            /// Returns the kind with this number.
            $vis fn from_byte(byte: u8) -> Option<Self> {
                match byte {
                    $($number => Some(Self::$kind),)+
                    _ => None,
                }
            }
        }
    };
}

const SHARD_STATE: &str = "the internal state of shards";
const CLUSTER: &str = "the members and settings of the cluster";
const DEDUPLICATION: &str = "indexes that detect repeated messages";
const UNREAD: &str = "data for unread counts";
const MENTIONS: &str = "mentions";
const REACTIONS: &str = "reactions";
const DEADLINES: &str = "deadlines of disappearing messages";
const MEMBERS: &str = "members";
const CONVERSATIONS: &str = "conversations";
const STREAMS: &str = "streamed texts";

row_kinds! {
    /// Kinds of `sys` rows.
    pub enum SysKind {
        /// Key format of the database (group 0).
        Format = 0 => SHARD_STATE,
        /// Applied log id and membership of a group.
        Applied = 1 => SHARD_STATE,
        /// Next channel number of a channel group.
        NextChannelNumber = 2 => SHARD_STATE,
        /// Saved cursors of a group's journal consumers.
        Cursors = 3 => "positions of deliveries and of webhooks and plugins",
        /// Identity of the node and the cluster (group 0).
        Identity = 4 => CLUSTER,
        /// Marker of an unfinished installation of a snapshot.
        PendingInstall = 5 => SHARD_STATE,
        /// Members of the cluster (group 0).
        Members = 6 => CLUSTER,
        /// Newest journal row of each bucket of a group.
        JournalHeads = 7 => SHARD_STATE,
        /// Largest sequence number of the channels that a group has removed.
        RemovedSeqMax = 8 => SHARD_STATE,
        /// Restores of a channel group.
        Restores = 9 => SHARD_STATE,
        /// Table of named locks (group 0).
        Locks = 10 => "locks",
        /// Highest message id that a channel group has refused.
        RefusedIdMax = 11 => SHARD_STATE,
        /// History of the cluster (group 0).
        Events = 12 => "cluster events",
        /// Whether a channel group has the index of sequence numbers and the totals of reactions.
        Counts = 13 => SHARD_STATE,
        /// The index of expiring messages of a channel group has only messages that must expire. The value is an empty
        /// protobuf message.
        Expiry = 14 => DEADLINES,
    }
}

row_kinds! {
    /// Kinds of `idx` rows. The functions that build their keys describe them.
    pub(crate) enum IdxKind {
        Reaction = 11 => REACTIONS,
        ReactionChange = 12 => REACTIONS,
        ReactionTotal = 17 => REACTIONS,
        Mention = 9 => MENTIONS,
        MentionTargets = 10 => MENTIONS,
        SenderSeq = 4 => UNREAD,
        SilentRun = 7 => UNREAD,
        SeqLeaf = 15 => UNREAD,
        SeqParent = 16 => UNREAD,
        Tombstone = 5 => "records of deleted messages",
        Edited = 6 => "the index of edits",
        Expiry = 13 => DEADLINES,
        ExpiryBackfilled = 14 => DEADLINES,
        MessageId = 1 => DEDUPLICATION,
        ClientMsgNo = 2 => DEDUPLICATION,
        Refusal = 8 => DEDUPLICATION,
    }
}

row_kinds! {
    /// Tables of `meta` rows.
    pub enum MetaTable {
        /// Users, with their bans and mutes.
        Users = 0x01 => "users with their bans and mutes",
        /// Devices of users.
        Devices = 0x02 => "tokens",
        /// Settings of channels.
        ChannelInfo = 0x03 => "settings and bans of channels",
        /// Small values that have no table of their own.
        System = 0x04 => "marks that hide the messages of erased users",
        /// Limits for the messages of a channel.
        Retention = 0x05 => "retention limits",
        /// Members of channels.
        Subscribers = 0x11 => MEMBERS,
        /// Users who may not send to a channel.
        DenyList = 0x12 => "deny lists",
        /// The only users who may send to a channel.
        AllowList = 0x13 => "allow lists",
        /// System accounts.
        SystemUids = 0x14 => "system accounts",
        /// Conversations of a user. Key: uid, channel type, channel id.
        Conversations = 0x20 => CONVERSATIONS,
        /// Events of stream messages.
        StreamEvents = 0x21 => STREAMS,
        /// Stream messages.
        Streams = 0x22 => STREAMS,
        /// Pending conversation changes of a channel. Key: type, id, log index.
        PendingUpdates = 0x23 => CONVERSATIONS,
        /// Unacknowledged syncs of offline commands of a user. Key: uid.
        CommandSyncs = 0x24 => "positions of offline commands",
        /// Queues of events for backends, and the chunks of protected files.
        Spool = 0x25 => "waiting webhook events and the copies of operators' files",
        /// Events that a webhook has refused.
        DeadLetters = 0x26 => "dead letters",
        /// Bindings of users to plugins.
        PluginBindings = 0x27 => "bindings of plugins",
        /// Streams that may not have ended.
        OpenStreams = 0x28 => STREAMS,
        /// Sizes of lists and queues.
        Counts = 0x30 => "sizes of lists",
        /// Recent changes of a channel's members. Key: type, id, sum of both last sequence numbers, log index.
        MemberChanges = 0x31 => MEMBERS,
    }
}
