//! Requests that wait while a new leader deletes overdue messages (`docs/internals/replication.md` §14).

use std::time::Duration;

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::request::Op;

/// How a request waits for the deletion of overdue messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpiryWait {
    /// A read of texts or counts. The cluster daemon holds it, so its timeout is longer.
    Read,
    /// The check of an event before it is sent. The cluster daemon soon refuses it, and the caller retries.
    Event,
}

impl ExpiryWait {
    /// `None`: the request never waits. This includes all that sending and logins need.
    pub fn of(op: &Op) -> Option<Self> {
        let is_head = |query: &pb::Query| matches!(query.kind, Some(pb::query::Kind::Head(_)));
        match op {
            Op::Current(_) => Some(Self::Event),
            Op::Lookup(request) if !request.partial && request.queries.iter().any(is_head) => Some(Self::Read),
            Op::TextSearch(request) if !request.cancel => Some(Self::Read),
            Op::Read(_)
            | Op::Recent(_)
            | Op::Find(_)
            | Op::Edited(_)
            | Op::Search(_)
            | Op::ConversationSync(_)
            | Op::Changed(_)
            | Op::UnreadTotals(_)
            | Op::ReactionChanges(_)
            | Op::MessageReactions(_) => Some(Self::Read),
            _ => None,
        }
    }

    /// Time after the start of a leadership at which the request is served, even if overdue messages remain.
    pub const fn limit(self) -> Duration {
        match self {
            Self::Read => Duration::from_secs(5),
            Self::Event => Duration::from_secs(60),
        }
    }
}

#[cfg(test)]
mod tests {
    use pb::query::Kind;

    use super::*;

    #[test]
    fn only_lookups_of_counts_wait() {
        let lookup = |kind| {
            let queries = vec![pb::Query { kind: Some(kind) }];
            ExpiryWait::of(&Op::Lookup(pb::LookupRequest { queries, partial: false }))
        };
        assert_eq!(lookup(Kind::Head(pb::HeadQuery::default())), Some(ExpiryWait::Read));
        assert_eq!(lookup(Kind::LastSeq(pb::ChannelRef::default())), None);
        assert_eq!(lookup(Kind::Stored(pb::StoredKey::default())), None);
        assert_eq!(lookup(Kind::Row(pb::RowKey::default())), None);
    }
}
