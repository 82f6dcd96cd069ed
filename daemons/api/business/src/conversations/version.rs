//! Reads the `version` of a sync, and decides that of its response (`docs/reference/semantics.md` §7.4). No I/O.
//!
//! INVARIANT: the next sync with the version of a response returns all that this response has left out.

use std::ops::Range;

use wk_os::clock::millis_i64;

use crate::dto::ConversationSync;
use crate::limits::{ORDER_CACHE_TTL, SYNC_CLOCK_TOLERANCE, SYNC_VERSION_AGE_MAX};

const NS_PER_MS: i64 = 1_000_000;
/// Versions of a first sync that is not complete: the start of this range, plus the time of that sync in ms. No unit
/// of time has such values for the present. In ns they are in 1970, so every complete sync has a larger version.
const INCOMPLETE_VERSIONS: Range<i64> = 100_000_000_000_000..200_000_000_000_000;
/// Version of a client whose chats are of unknown age. A sync with it returns the state of all.
pub const UNKNOWN_VERSION: i64 = INCOMPLETE_VERSIONS.start;

/// The conversations that a request wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Filter {
    All,
    /// COMPAT: those with messages above the read position. The user's own messages do not move it.
    AboveReadPosition,
    /// Those with an unread count above 0.
    Unread,
    /// Like `AboveReadPosition`, and those whose state has changed since this time. Unit: ms since 1970.
    ChangedSince(i64),
    /// Like `ChangedSince`, and all that the request does not name.
    UnnamedOrChangedSince(i64),
}

impl Filter {
    /// For a client whose copies may be outdated in any way.
    pub(super) const EVERY_STATE: Self = Self::ChangedSince(1);

    pub(super) fn new(request: &ConversationSync, now_ms: i64) -> Self {
        let names_chats = !request.last_msg_seqs.is_empty();
        let is_incomplete = INCOMPLETE_VERSIONS.contains(&request.version);
        let time_ms =
            if is_incomplete { request.version - INCOMPLETE_VERSIONS.start } else { request.version / NS_PER_MS };
        let since_ms = time_ms - millis_i64(SYNC_CLOCK_TOLERANCE);
        if request.only_unread == 1 {
            Self::Unread
        } else if request.version <= 0 {
            // The client has got its chats from live messages.
            if request.page <= 0 && request.include_removed && names_chats { Self::EVERY_STATE } else { Self::All }
        } else if since_ms <= 0 && !is_incomplete {
            // COMPAT: a small version, such as 1, is not a time.
            Self::AboveReadPosition
        } else if !(now_ms - millis_i64(SYNC_VERSION_AGE_MAX)..=now_ms).contains(&since_ms) {
            // Removals of that time are forgotten, or the version is from a clock that was ahead.
            Self::EVERY_STATE
        } else if is_incomplete && names_chats {
            Self::UnnamedOrChangedSince(since_ms)
        } else {
            Self::ChangedSince(since_ms)
        }
    }

    /// `Some` for an incremental sync.
    pub(super) fn since_ms(self) -> Option<i64> {
        match self {
            Self::ChangedSince(since_ms) | Self::UnnamedOrChangedSince(since_ms) => Some(since_ms),
            Self::All | Self::AboveReadPosition | Self::Unread => None,
        }
    }
}

/// The `version` of a response. `is_cut`: a limit has left conversations out.
pub(super) fn response_version(request: &ConversationSync, filter: Filter, is_cut: bool, now_ms: i64) -> i64 {
    let names_chats = !request.last_msg_seqs.is_empty();
    // Without a version, the response has no changes of the state of named chats. COMPAT: pages without a version are
    // a new list.
    let lacks_states = filter == Filter::All && names_chats && request.page <= 0;
    // Later pages have only the conversations that the first one has selected.
    let time_ms = if request.page > 1 { now_ms - millis_i64(ORDER_CACHE_TTL) } else { now_ms };
    if !is_cut && !lacks_states {
        return time_ms.saturating_mul(NS_PER_MS);
    }
    if (1..=now_ms).contains(&(request.version / NS_PER_MS - millis_i64(SYNC_CLOCK_TOLERANCE))) {
        request.version
    } else if names_chats || request.version > 0 {
        UNKNOWN_VERSION
    } else {
        INCOMPLETE_VERSIONS.start + time_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: i64 = 1_800_000_000_000;
    const NOW: i64 = NOW_MS * NS_PER_MS;

    fn request(version: i64, last_msg_seqs: &str, page: i64) -> ConversationSync {
        ConversationSync { version, last_msg_seqs: last_msg_seqs.into(), page, ..Default::default() }
    }

    fn version_after(request: &ConversationSync, is_cut: bool) -> i64 {
        response_version(request, Filter::new(request, NOW_MS), is_cut, NOW_MS)
    }

    #[test]
    fn version_selects_the_filter() {
        let filter = |version| Filter::new(&request(version, "", 0), NOW_MS);
        let days_ago = |days: i64| NOW - days * 86_400_000 * NS_PER_MS;
        assert_eq!(filter(0), Filter::All);
        assert_eq!(filter(i64::MIN), Filter::All);
        assert_eq!(filter(1), Filter::AboveReadPosition);
        assert_eq!(filter(NOW), Filter::ChangedSince(NOW_MS - 5_000));
        assert_eq!(filter(version_after(&request(0, "", 2), false)), Filter::ChangedSince(NOW_MS - 35_000));
        assert_eq!(filter(days_ago(29)), Filter::ChangedSince(days_ago(29) / NS_PER_MS - 5_000));
        assert_eq!(filter(days_ago(30)), Filter::EVERY_STATE);
        assert_eq!(filter(i64::MAX), Filter::EVERY_STATE);
    }

    #[test]
    fn cut_response_repeats_the_version() {
        for page in 0..3 {
            assert_eq!(version_after(&request(NOW - 7, "g:2:1", page), true), NOW - 7);
        }
        assert_eq!(version_after(&request(NOW - 7, "g:2:1", 0), false), NOW);
    }

    #[test]
    fn cut_first_sync_is_continued() {
        let version = version_after(&request(0, "", 0), true);
        let next = request(version, "g:2:1", 0);
        assert_eq!(Filter::new(&next, NOW_MS), Filter::UnnamedOrChangedSince(NOW_MS - 5_000));
        assert_eq!(version_after(&next, true), version);
        assert_eq!(version_after(&next, false), NOW);
        // A client that names no chats would get the same ones again.
        assert_eq!(Filter::new(&request(version, "", 0), NOW_MS), Filter::ChangedSince(NOW_MS - 5_000));
        assert_eq!(version_after(&request(0, "", 1), true), version);
    }

    #[test]
    fn chats_from_live_messages_get_their_state() {
        let first = request(0, "g:2:1", 0);
        assert_eq!(Filter::new(&request(version_after(&first, false), "g:2:1", 0), NOW_MS), Filter::EVERY_STATE);
        let first = ConversationSync { include_removed: true, ..first };
        assert_eq!(Filter::new(&first, NOW_MS), Filter::EVERY_STATE);
    }
}
