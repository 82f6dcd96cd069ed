//! Accepts entries from a leader, and compares the leader's log with the local state.
//!
//! A disk may lose recent writes, for example after a rollback to a snapshot of the machine, or with a copied folder.
//! There are two signs of this.
//!
//! - **This node has fewer entries than it had confirmed.** A leader's request without entries always refers to an
//!   entry that this node has confirmed. If the log does not have that entry, confirmed entries are missing. This node
//!   records this on disk before it answers, and the leader sends the missing entries again. Until then, this node
//!   votes only for candidates that have all of them. A mismatch in a request with entries proves nothing, because a
//!   new leader also uses such requests to find the point where the logs differ. So after a restart, this node answers
//!   such mismatches with an error until the leader has sent a request without entries.
//! - **This node has applied entries that the leader does not have.** Then nodes with old disks have formed a majority,
//!   and messages are lost. This node accepts no more entries of the group until
//!   [`crate::Groups::mark_diverged_for_reset`] and a restart have prepared it for a full snapshot.

use std::cmp::Ordering;
use std::future::ready;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, Weak};

use futures_util::{StreamExt, stream};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};

use crate::group::{Group, Inner};
use crate::network::{Frames, NetworkError, Replies};
use crate::peer::{append_reply_encode, append_request_decode};
use crate::types::{LogId, TypeConfig};

pub(crate) type AppendRequest = AppendEntriesRequest<TypeConfig>;

/// Result of comparing a leader's log with the entries applied here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogMatch {
    /// The leader's log has the last applied entry, as far as this request shows.
    Matches,
    /// The request ends before the last applied entry, so it proves nothing yet.
    Inconclusive,
    /// The leader's log has other entries.
    Diverged,
}

/// Compares one request with the last applied entry. Terms never decrease along a log. So an entry whose term does not
/// fit its index proves that the logs differ.
fn match_log(applied: &LogId, request: &AppendRequest) -> LogMatch {
    let AppendRequest { prev_log_id, entries, leader_commit: committed, .. } = request;
    let last = entries.last().map(|entry| entry.log_id).or(*prev_log_id);
    let at_applied = entries.iter().map(|entry| entry.log_id).find(|id| id.index == applied.index);
    match [*prev_log_id, at_applied, last, *committed].into_iter().flatten().any(|id| contradicts(id, applied)) {
        true => LogMatch::Diverged,
        false if last.is_some_and(|last| last.index >= applied.index) => LogMatch::Matches,
        false => LogMatch::Inconclusive,
    }
}

/// Whether `id` and `applied` cannot be in the same log.
fn contradicts(id: LogId, applied: &LogId) -> bool {
    match id.index.cmp(&applied.index) {
        Ordering::Less => id.leader_id.term > applied.leader_id.term,
        Ordering::Equal => id.leader_id.term != applied.leader_id.term,
        Ordering::Greater => id.leader_id.term < applied.leader_id.term,
    }
}

/// Data of the first request of a stream.
struct FirstRequest {
    term: u64,
    prev_log_id: Option<LogId>,
    is_empty: bool,
    leader_commit: Option<LogId>,
}

impl FirstRequest {
    fn from_request(request: &AppendRequest) -> Self {
        let AppendRequest { vote, prev_log_id, leader_commit, entries } = request;
        Self {
            term: vote.leader_id.term,
            prev_log_id: *prev_log_id,
            is_empty: entries.is_empty(),
            leader_commit: *leader_commit,
        }
    }
}

/// Answers an append stream of another node. A frame that cannot be decoded ends the stream.
pub(crate) fn serve(group: &Group, frames: Frames) -> Replies {
    // The reference is weak, so that a stream does not keep the group open.
    let first = Arc::new(OnceLock::new());
    let inner = Arc::downgrade(&group.inner);
    let pending = PendingStream { first: Arc::clone(&first), inner: inner.clone() };
    let requests = frames.scan(LogMatch::Inconclusive, move |log_match, frame| {
        let request = append_request_decode(frame);
        if let Some(request) = &request
            && *log_match != LogMatch::Matches
        {
            first.get_or_init(|| FirstRequest::from_request(request));
            *log_match = inner.upgrade().map_or(LogMatch::Diverged, |inner| inner.compare_log(request));
        }
        ready(if *log_match == LogMatch::Diverged { None } else { request })
    });
    let results = Box::pin(group.inner.raft.stream_append(requests));
    Box::pin(stream::unfold((results, Some(pending)), |(mut results, mut pending)| async move {
        let result = results.next().await?.map_err(|_| NetworkError::Refused);
        let reply = match (result, pending.take()) {
            (Ok(result), Some(pending)) => {
                pending.check_first_response(&result).await.map(|()| append_reply_encode(&result))
            }
            (result, _) => result.map(|result| append_reply_encode(&result)),
        };
        Some((reply, (results, None)))
    }))
}

/// Append stream before its first response.
struct PendingStream {
    first: Arc<OnceLock<FirstRequest>>,
    inner: Weak<Inner>,
}

impl PendingStream {
    /// Checks the first response of a stream, which shows whether this node lacks entries that it had confirmed.
    async fn check_first_response(&self, result: &AppendResult<TypeConfig>) -> Result<(), NetworkError> {
        let Some(inner) = self.inner.upgrade() else {
            return Err(NetworkError::Refused);
        };
        let Some(first) = self.first.get() else {
            return Err(NetworkError::Refused);
        };
        let Inner { id, log, progress, .. } = &*inner;
        let recorded = match (result, first.prev_log_id) {
            // A committed entry of the leader's own term comes after all entries that were acknowledged earlier. So it
            // shows how much this node needs.
            (Ok(_), _) => {
                log.update_lost_entries(first.leader_commit.filter(|id| id.leader_id.term == first.term)).await
            }
            (Err(AppendError::Conflict { .. }), Some(confirmed)) if first.is_empty => {
                if !log.has_lost_entries() {
                    tracing::error!(
                        group = id.0,
                        confirmed = confirmed.index,
                        "this node has lost entries that it had acknowledged: its disk was rolled back, or has lost \
                         writes. It fetches them again"
                    );
                }
                log.record_lost_entries(first.leader_commit.max(Some(confirmed)).unwrap_or(confirmed)).await
            }
            (Err(AppendError::Conflict { .. }), _) if progress.verified_term.load(Relaxed) != first.term => {
                return Err(NetworkError::Refused);
            }
            (Err(_), _) => return Ok(()),
        };
        progress.verified_term.store(first.term, Relaxed);
        recorded.map_err(|err| {
            tracing::error!(group = id.0, %err, "cannot record on disk which entries this node has lost");
            NetworkError::Refused
        })
    }
}

impl Inner {
    /// Compares a request with the entries applied here. After a difference was found, every request counts as
    /// different.
    pub(crate) fn compare_log(&self, request: &AppendRequest) -> LogMatch {
        let Some(applied) = self.progress.applied.lock().log_id else { return LogMatch::Matches };
        if self.progress.diverged.load(Relaxed) {
            return LogMatch::Diverged;
        }
        // Older leaders prove nothing, and their requests are refused anyway.
        let is_current_leader = self.log.vote().is_none_or(|vote| request.vote >= vote)
            && request.vote.leader_id.term >= applied.leader_id.term;
        let log_match = if is_current_leader { match_log(&applied, request) } else { LogMatch::Inconclusive };
        if log_match == LogMatch::Diverged {
            self.record_divergence(&applied);
        }
        log_match
    }

    /// Records that this node has applied entries that the other nodes do not have.
    fn record_divergence(&self, applied: &LogId) {
        if !self.progress.diverged.swap(true, Relaxed) {
            tracing::error!(
                group = self.id.0,
                applied = applied.index,
                "messages are lost: this node had stored entries that the others do not have, because their disks were \
                 rolled back"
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
    fn term_mismatch_with_applied_entry_means_divergence() {
        let entry = |(term, index)| RawEntry { log_id: log_id(term, index), payload: EntryPayload::Blank };
        let id = |id: Option<(u64, u64)>| id.map(|(term, index)| log_id(term, index));
        let match_log_for = |prev, entries: &[(u64, u64)], committed| {
            let entries = entries.iter().copied().map(entry).collect();
            match_log(
                &log_id(5, 200),
                &AppendRequest {
                    vote: Vote::new_committed(9, 1),
                    prev_log_id: id(prev),
                    entries,
                    leader_commit: id(committed),
                },
            )
        };
        assert_eq!(match_log_for(None, &[], None), LogMatch::Inconclusive, "a new leader knows nothing yet");
        assert_eq!(match_log_for(Some((5, 200)), &[(6, 201)], Some((6, 201))), LogMatch::Matches);
        assert_eq!(match_log_for(Some((5, 199)), &[(5, 200), (6, 201)], None), LogMatch::Matches);
        assert_eq!(
            match_log_for(Some((4, 90)), &[(4, 91)], Some((9, 400))),
            LogMatch::Inconclusive,
            "the leader searches for the first difference"
        );
        assert_eq!(
            match_log_for(Some((9, 300)), &[], None),
            LogMatch::Matches,
            "earlier entries are compared after a mismatch"
        );
        assert_eq!(
            match_log_for(None, &[], Some((9, 150))),
            LogMatch::Diverged,
            "an earlier index is committed in a later term"
        );
        assert_eq!(match_log_for(Some((5, 149)), &[(9, 150)], None), LogMatch::Diverged);
        assert_eq!(match_log_for(Some((5, 199)), &[(9, 200), (9, 201)], None), LogMatch::Diverged);
        assert_eq!(match_log_for(Some((9, 200)), &[], None), LogMatch::Diverged);
    }
}
