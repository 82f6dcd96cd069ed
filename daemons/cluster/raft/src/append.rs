//! Accepts entries from a leader, and compares the leader's log with the local state.
//!
//! A disk may lose recent writes, for example after a rollback to a snapshot of the machine, or with a copied folder. There are two signs of this.
//!
//! - **This node has fewer entries than it had confirmed.** A leader's request without entries always refers to an entry that this node has
//!   confirmed. If the log does not have that entry, confirmed entries are missing. This node records this on disk before it answers, and the leader
//!   sends the missing entries again. Until then, this node votes only for candidates that have all of them. A mismatch in a request with entries
//!   proves nothing, because a new leader also uses such requests to find the point where the logs differ. So after a restart, this node answers
//!   such mismatches with an error until the leader has sent a request without entries.
//! - **This node has applied entries that the leader does not have.** Then nodes with old disks have formed a majority, and messages are lost. This
//!   node accepts no more entries of the group until [`crate::Groups::give_up`] and a restart have prepared it for a full snapshot.

use std::cmp::Ordering;
use std::future::ready;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, Weak};

use futures_util::{StreamExt, stream};
use openraft::raft::{AppendEntriesRequest, StreamAppendError, StreamAppendResult};

use crate::group::{Group, Inner};
use crate::network::{Frames, NetworkError, Replies};
use crate::peer::{append_reply, append_request_decode};
use crate::types::{LogId, Types};

pub(crate) type Request = AppendEntriesRequest<Types>;

/// Result of comparing a leader's log with the entries applied here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fit {
    /// The leader's log has the last applied entry, as far as this request shows.
    Whole,
    /// The request ends before the last applied entry, so it proves nothing yet.
    Below,
    /// The leader's log has other entries.
    Differs,
}

/// Compares one request with the last applied entry. Terms never decrease along a log. So an entry whose term does not fit its index proves that the
/// logs differ.
fn fit(applied: &LogId, request: &Request) -> Fit {
    let Request { prev_log_id: before, entries, leader_commit: committed, .. } = request;
    let last = entries.last().map(|entry| entry.log_id).or(*before);
    let at_applied = entries.iter().map(|entry| entry.log_id).find(|id| id.index == applied.index);
    let differs = |id: LogId| match id.index.cmp(&applied.index) {
        Ordering::Less => id.leader_id.term > applied.leader_id.term,
        Ordering::Equal => id.leader_id.term != applied.leader_id.term,
        Ordering::Greater => id.leader_id.term < applied.leader_id.term,
    };
    match [*before, at_applied, last, *committed].into_iter().flatten().any(differs) {
        true => Fit::Differs,
        false if last.is_some_and(|last| last.index >= applied.index) => Fit::Whole,
        false => Fit::Below,
    }
}

/// Data of the first request of a stream.
struct First {
    term: u64,
    before: Option<LogId>,
    is_empty: bool,
    committed: Option<LogId>,
}

impl First {
    fn of(request: &Request) -> Self {
        let Request { vote, prev_log_id, leader_commit, entries } = request;
        Self { term: vote.leader_id.term, before: *prev_log_id, is_empty: entries.is_empty(), committed: *leader_commit }
    }
}

/// Answers an append stream of another node. A frame that cannot be decoded ends the stream.
pub(crate) fn serve(group: &Group, frames: Frames) -> Replies {
    // The reference is weak, so that a stream does not keep the group open.
    let (first, inner) = (Arc::new(OnceLock::new()), Arc::downgrade(&group.inner));
    let begun = Begun { first: Arc::clone(&first), inner: inner.clone() };
    let requests = frames.scan(Fit::Below, move |known, frame| {
        let request = append_request_decode(frame);
        if let Some(request) = &request
            && *known != Fit::Whole
        {
            first.get_or_init(|| First::of(request));
            *known = inner.upgrade().map_or(Fit::Differs, |inner| inner.compare(request));
        }
        ready(request.filter(|_| *known != Fit::Differs))
    });
    let results = Box::pin(group.inner.raft.stream_append(requests));
    Box::pin(stream::unfold((results, Some(begun)), |(mut results, mut begun)| async move {
        let result = results.next().await?.map_err(|_| NetworkError::Refused);
        let reply = match (result, begun.take()) {
            (Ok(result), Some(begun)) => begun.judge(&result).await.map(|()| append_reply(&result)),
            (result, _) => result.map(|result| append_reply(&result)),
        };
        Some((reply, (results, None)))
    }))
}

/// Append stream before its first answer.
struct Begun {
    first: Arc<OnceLock<First>>,
    inner: Weak<Inner>,
}

impl Begun {
    /// Checks the first answer of a stream, which shows whether this node lacks entries that it had confirmed.
    async fn judge(&self, result: &StreamAppendResult<Types>) -> Result<(), NetworkError> {
        let (Some(inner), Some(first)) = (self.inner.upgrade(), self.first.get()) else { return Err(NetworkError::Refused) };
        let Inner { id, log, progress, .. } = &*inner;
        let noted = match (result, first.before) {
            // A committed entry of the leader's own term comes after all entries that were acknowledged earlier. So it shows how much this
            // node needs.
            (Ok(_), _) => log.recover(first.committed.filter(|id| id.leader_id.term == first.term)).await,
            (Err(StreamAppendError::Conflict(_)), Some(confirmed)) if first.is_empty => {
                if !log.lacks() {
                    tracing::error!(
                        group = id.0,
                        confirmed = confirmed.index,
                        "this node lacks entries that it had confirmed: its disk was rolled back, or has lost writes. It fetches them again"
                    );
                }
                log.need(first.committed.max(Some(confirmed)).unwrap_or(confirmed)).await
            }
            (Err(StreamAppendError::Conflict(_)), _) if progress.known_term.load(Relaxed) != first.term => {
                return Err(NetworkError::Refused);
            }
            (Err(_), _) => return Ok(()),
        };
        progress.known_term.store(first.term, Relaxed);
        noted.map_err(|err| {
            tracing::error!(group = id.0, %err, "cannot record on disk which entries this node lacks");
            NetworkError::Refused
        })
    }
}

impl Inner {
    /// Compares a request with the entries applied here. After a difference was found, every request counts as different.
    pub(crate) fn compare(&self, request: &Request) -> Fit {
        let Some(applied) = self.progress.applied.lock().log_id else { return Fit::Whole };
        if self.progress.differs.load(Relaxed) {
            return Fit::Differs;
        }
        // Older leaders prove nothing, and their requests are refused anyway.
        let leads = self.log.vote().is_none_or(|vote| request.vote >= vote) && request.vote.leader_id.term >= applied.leader_id.term;
        let fit = if leads { fit(&applied, request) } else { Fit::Below };
        if fit == Fit::Differs {
            self.differ(&applied);
        }
        fit
    }

    /// Records that this node has applied entries that the other nodes do not have.
    fn differ(&self, applied: &LogId) {
        if !self.progress.differs.swap(true, Relaxed) {
            tracing::error!(
                group = self.id.0,
                applied = applied.index,
                "messages are lost: this node had stored entries that the others do not have, because their disks were rolled back"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;

    use super::*;
    use crate::codec::log_id;
    use crate::types::{RawEntry, Vote};

    #[test]
    fn a_log_that_breaks_the_order_of_what_is_applied_differs() {
        let entry = |(term, index)| RawEntry { log_id: log_id(term, index), payload: EntryPayload::Blank };
        let id = |id: Option<(u64, u64)>| id.map(|(term, index)| log_id(term, index));
        let fits = |before, entries: &[(u64, u64)], committed| {
            let entries = entries.iter().copied().map(entry).collect();
            fit(
                &log_id(5, 200),
                &Request { vote: Vote::new_committed(9, 1), prev_log_id: id(before), entries, leader_commit: id(committed) },
            )
        };
        assert_eq!(fits(None, &[], None), Fit::Below, "a new leader knows nothing yet");
        assert_eq!(fits(Some((5, 200)), &[(6, 201)], Some((6, 201))), Fit::Whole);
        assert_eq!(fits(Some((5, 199)), &[(5, 200), (6, 201)], None), Fit::Whole);
        assert_eq!(fits(Some((4, 90)), &[(4, 91)], Some((9, 400))), Fit::Below, "the leader searches for the first difference");
        assert_eq!(fits(Some((9, 300)), &[], None), Fit::Whole, "earlier entries are compared after a mismatch");
        assert_eq!(fits(None, &[], Some((9, 150))), Fit::Differs, "an earlier index is committed in a later term");
        assert_eq!(fits(Some((5, 149)), &[(9, 150)], None), Fit::Differs);
        assert_eq!(fits(Some((5, 199)), &[(9, 200), (9, 201)], None), Fit::Differs);
        assert_eq!(fits(Some((9, 200)), &[], None), Fit::Differs);
    }
}
