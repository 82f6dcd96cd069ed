//! Labels of the requests on the data stream.

use wk_proto::cluster::v1::request::Op;

/// Kind of a request. Its name is the label `kind`, and its number is the index of the series.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub(super) enum RequestKind {
    Append,
    Lookup,
    Read,
    Propose,
    AllocIds,
    Journal,
    SaveCursors,
    Scan,
    LoadCursors,
    Conversations,
    Recent,
    #[strum(serialize = "owed")]
    PendingUpdates,
    Channels,
    Rows,
    Find,
    Search,
    Spool,
    Events,
    #[strum(serialize = "dead")]
    DeadLetters,
    Clear,
    Delete,
    #[strum(serialize = "extent")]
    ChannelUsage,
    Import,
    Newest,
    Edit,
    Edited,
    Readers,
    #[strum(serialize = "news")]
    ConversationSync,
    Current,
    TextSearch,
    UnreadTotals,
    React,
    Reactions,
}

impl From<&Op> for RequestKind {
    fn from(op: &Op) -> Self {
        match op {
            Op::Append(_) => Self::Append,
            Op::Lookup(_) => Self::Lookup,
            Op::Read(_) => Self::Read,
            Op::Propose(_) => Self::Propose,
            Op::AllocIds(_) => Self::AllocIds,
            Op::Journal(_) => Self::Journal,
            Op::SaveCursors(_) => Self::SaveCursors,
            Op::Scan(_) => Self::Scan,
            Op::LoadCursors(_) => Self::LoadCursors,
            Op::Conversations(_) => Self::Conversations,
            Op::Recent(_) => Self::Recent,
            Op::PendingUpdates(_) => Self::PendingUpdates,
            Op::Channels(_) => Self::Channels,
            Op::Rows(_) => Self::Rows,
            Op::Find(_) => Self::Find,
            Op::Search(_) => Self::Search,
            Op::Spool(_) => Self::Spool,
            Op::Events(_) => Self::Events,
            Op::DeadLetters(_) => Self::DeadLetters,
            Op::Clear(_) => Self::Clear,
            Op::Delete(_) => Self::Delete,
            Op::ChannelUsage(_) => Self::ChannelUsage,
            Op::Import(_) => Self::Import,
            Op::Newest(_) => Self::Newest,
            Op::Edit(_) => Self::Edit,
            Op::Edited(_) => Self::Edited,
            Op::Readers(_) => Self::Readers,
            Op::ConversationSync(_) | Op::Changed(_) => Self::ConversationSync,
            Op::Current(_) => Self::Current,
            Op::TextSearch(_) => Self::TextSearch,
            Op::UnreadTotals(_) => Self::UnreadTotals,
            Op::React(_) | Op::EraseReactions(_) => Self::React,
            Op::ReactionChanges(_) | Op::MessageReactions(_) => Self::Reactions,
        }
    }
}
