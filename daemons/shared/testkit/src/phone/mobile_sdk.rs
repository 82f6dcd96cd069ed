//! Models how the Android and iOS SDKs request the missing messages of a page.
//! No I/O. The rules follow the source code of the SDKs (iOS: release 1.0.9).
//!
//! Both SDKs load a page from their database, look for gaps in the sequences, request them, and look again, at most
//! [`PAGE_REQUESTS_MAX`] times. Neither can remember that a gap has no messages. Not modelled: messages that the user
//! deletes on the phone, and messages that are being sent.

/// Maximum number of requests for one page. Then the phone shows the page even if it has gaps.
pub const PAGE_REQUESTS_MAX: usize = 5;

/// SDK of a phone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MobileSdk {
    /// The Android SDK. When a channel is opened, it always requests the newest page. It fills all gaps of a page with
    /// one request. It stops asking after an answer that is shorter than a page. Scrolling ends at an empty page.
    Android,
    /// The iOS SDK. It requests nothing if it has all messages of a channel. It requests the lowest gap of a page
    /// first, and stops asking after an answer without new messages. Scrolling ends at a page that is not full. It
    /// treats an empty answer as an error, and the app then shows no first page. So a channel with less than one page
    /// of messages can be opened only if its first message has the sequence 1.
    Ios,
}

/// Range for a request to `/channel/messagesync`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SyncRange {
    pub(super) start: u64,
    pub(super) end: u64,
    pub(super) pull_newer: bool,
}

impl SyncRange {
    fn older(start: u64, end: u64) -> Self {
        Self { start, end, pull_newer: false }
    }
}

/// Returns each gap in a page as the two sequences around it.
fn gaps(page: &[u64]) -> impl DoubleEndedIterator<Item = (u64, u64)> {
    page.iter().copied().zip(page.iter().copied().skip(1)).filter(|(low, high)| low + 1 < *high)
}

impl MobileSdk {
    /// Size of a page, and of an answer. Unit: messages.
    pub const fn page_size(self) -> usize {
        match self {
            Self::Android => 20,
            Self::Ios => 30,
        }
    }

    /// Messages of each conversation that are requested after a login.
    pub(super) const fn recent_count(self) -> usize {
        match self {
            Self::Android => 10,
            Self::Ios => 30,
        }
    }

    /// Returns the number by which messages are sorted. On iOS it has only 32 bits.
    pub(super) const fn sort_key(self, seq: u64) -> u64 {
        match self {
            Self::Android => seq * 1000,
            Self::Ios => seq * 1000 % (1 << 32),
        }
    }

    /// Returns the request for the missing messages of a page. The page ends below the sequence `before_seq`, or with
    /// the newest message if `before_seq` is 0.
    pub(super) fn next_request(self, page: &[u64], before_seq: u64) -> Option<SyncRange> {
        let first = page.first().copied().unwrap_or(0);
        let last = page.last().copied().unwrap_or(0);
        let is_short = page.len() < self.page_size();
        match self {
            Self::Android if before_seq == 0 => Some(SyncRange::older(0, 0)),
            Self::Android if last > 0 && last + 1 < before_seq => Some(SyncRange::older(before_seq - 1, last)),
            Self::Android => {
                let mut page_gaps = gaps(page);
                let start_seq = before_seq - 1;
                let Some((low, high)) = page_gaps.next() else {
                    // The page has no gaps. If it is not full and does not begin at sequence 1, Android still asks for
                    // older messages.
                    return (is_short && first != 1).then(|| SyncRange::older(start_seq, u64::from(start_seq == 0)));
                };
                Some(SyncRange::older(page_gaps.next_back().map_or(high, |(_, high)| high), low))
            }
            Self::Ios if before_seq == 1 => None,
            // The range includes the neighbouring message that the phone has, so that no answer is empty.
            Self::Ios if before_seq > 0 && last + 1 != before_seq => {
                Some(SyncRange::older(before_seq - 1, last.saturating_sub(1)))
            }
            Self::Ios => match gaps(page).next() {
                Some((low, high)) => Some(SyncRange { start: low + 1, end: high + 1, pull_newer: true }),
                None if is_short && first != 1 => {
                    Some(SyncRange { pull_newer: page.is_empty(), ..SyncRange::older(first.saturating_sub(1), 0) })
                }
                None => None,
            },
        }
    }

    /// Whether the phone stops asking for this page after this answer.
    pub(super) fn should_stop(self, page: &[u64], before_seq: u64, request: SyncRange, fetched_seqs: &[u64]) -> bool {
        match self {
            Self::Android => before_seq == 0 || fetched_seqs.len() < self.page_size(),
            // iOS never gives up on a gap between the page and `before_seq`, so only [`PAGE_REQUESTS_MAX`] ends those
            // requests.
            Self::Ios => {
                fetched_seqs.is_empty()
                    || request.pull_newer && !page.is_empty() && fetched_seqs.iter().all(|seq| page.contains(seq))
            }
        }
    }

    /// Whether the user cannot scroll further.
    pub(super) fn is_last_page(self, page: &[u64]) -> bool {
        match self {
            Self::Android => page.is_empty(),
            Self::Ios => page.len() < self.page_size(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns (start, end, newer) of the request.
    fn requested_range(sdk: MobileSdk, page: &[u64], before_seq: u64) -> Option<(u64, u64, bool)> {
        sdk.next_request(page, before_seq).map(|request| (request.start, request.end, request.pull_newer))
    }

    #[test]
    fn android_requests_all_gaps_at_once() {
        let requested_range = |page: &[u64], before_seq| requested_range(MobileSdk::Android, page, before_seq);
        assert_eq!([requested_range(&[], 0), requested_range(&[8, 9], 0)], [Some((0, 0, false)); 2]);
        assert_eq!(requested_range(&[1, 2], 10_004), Some((10_003, 2, false)));
        assert_eq!(requested_range(&[1, 2, 5, 6, 10_003], 10_004), Some((10_003, 2, false)));
        assert_eq!(requested_range(&[2, 3], 4), Some((3, 0, false)));
        assert_eq!((requested_range(&[1, 2, 3], 4), requested_range(&[], 1)), (None, Some((0, 1, false))));
    }

    #[test]
    fn ios_requests_lowest_gap_first() {
        let requested_range = |page: &[u64], before_seq| requested_range(MobileSdk::Ios, page, before_seq);
        assert_eq!((requested_range(&[], 0), requested_range(&[8, 9], 0)), (Some((0, 0, true)), Some((7, 0, false))));
        assert_eq!(requested_range(&[1, 2], 10_004), Some((10_003, 1, false)));
        assert_eq!(requested_range(&[1, 2, 5, 6, 10_003], 10_004), Some((3, 6, true)));
        assert_eq!(requested_range(&[], 10_004), Some((10_003, 0, false)));
        assert_eq!((requested_range(&[1, 2, 3], 4), requested_range(&[], 1)), (None, None));
        assert!(MobileSdk::Ios.sort_key(4_294_967) > MobileSdk::Ios.sort_key(4_294_968), "the sort key overflows");
    }
}
