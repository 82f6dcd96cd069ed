//! Models how the Android and iOS SDKs request the missing messages of a page.
//! No I/O. The rules follow the source code of the SDKs (iOS: release 1.0.9).
//!
//! Both SDKs load a page from their database, look for gaps in the sequences, request them, and look again, at most [`REPETITIONS`] times.
//! Neither can remember that a gap has no messages. Not modelled: messages that the user deletes on the phone, and messages that are being sent.

/// Maximum number of requests for one page. Then the phone shows the page even if it has gaps.
pub const REPETITIONS: usize = 5;

/// SDK of a phone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Habit {
    /// The Android SDK. When a channel is opened, it always requests the newest page. It fills all gaps of a page with one request.
    /// It stops asking after an answer that is shorter than a page. Scrolling ends at an empty page.
    Android,
    /// The iOS SDK. It requests nothing if it has all messages of a channel. It requests the lowest gap of a page first, and stops asking after an
    /// answer without new messages. Scrolling ends at a page that is not full. It treats an empty answer as an error, and the app then shows no first
    /// page. So a channel with less than one page of messages can be opened only if its first message has the sequence 1.
    Ios,
}

/// Range for a request to `/channel/messagesync`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Question {
    pub(super) start: u64,
    pub(super) end: u64,
    pub(super) newer: bool,
}

impl Question {
    fn older(start: u64, end: u64) -> Self {
        Self { start, end, newer: false }
    }
}

/// Returns each gap in a page as the two sequences around it.
fn holes(page: &[u64]) -> impl DoubleEndedIterator<Item = (u64, u64)> {
    page.iter().copied().zip(page.iter().copied().skip(1)).filter(|(low, high)| low + 1 < *high)
}

impl Habit {
    /// Size of a page, and of an answer. Unit: messages.
    pub const fn page(self) -> usize {
        match self {
            Self::Android => 20,
            Self::Ios => 30,
        }
    }

    /// Messages of each conversation that are requested after a login.
    pub(super) const fn recents(self) -> usize {
        match self {
            Self::Android => 10,
            Self::Ios => 30,
        }
    }

    /// Returns the number by which messages are sorted. On iOS it has only 32 bits.
    pub(super) const fn order(self, seq: u64) -> u64 {
        match self {
            Self::Android => seq * 1000,
            Self::Ios => seq * 1000 % (1 << 32),
        }
    }

    /// Returns the request for the missing messages of a page. The page ends below the sequence `above`, or with the newest message if `above` is 0.
    pub(super) fn question(self, page: &[u64], above: u64) -> Option<Question> {
        let (first, last) = (page.first().copied().unwrap_or(0), page.last().copied().unwrap_or(0));
        let is_short = page.len() < self.page();
        match self {
            Self::Android if above == 0 => Some(Question::older(0, 0)),
            Self::Android if last > 0 && last + 1 < above => Some(Question::older(above - 1, last)),
            Self::Android => {
                let (mut all, below) = (holes(page), above - 1);
                let Some((low, high)) = all.next() else {
                    // The page has no gaps. If it is not full and does not begin at sequence 1, Android still asks for older messages.
                    return (is_short && first != 1).then(|| Question::older(below, u64::from(below == 0)));
                };
                Some(Question::older(all.next_back().map_or(high, |(_, high)| high), low))
            }
            Self::Ios if above == 1 => None,
            // The range includes the neighbouring message that the phone has, so that no answer is empty.
            Self::Ios if above > 0 && last + 1 != above => Some(Question::older(above - 1, last.saturating_sub(1))),
            Self::Ios => match holes(page).next() {
                Some((low, high)) => Some(Question { start: low + 1, end: high + 1, newer: true }),
                None if is_short && first != 1 => Some(Question { newer: page.is_empty(), ..Question::older(first.saturating_sub(1), 0) }),
                None => None,
            },
        }
    }

    /// Whether the phone stops asking for this page after this answer.
    pub(super) fn is_settled(self, page: &[u64], above: u64, question: Question, answer: &[u64]) -> bool {
        match self {
            Self::Android => above == 0 || answer.len() < self.page(),
            // iOS never gives up on a gap between the page and `above`, so only [`REPETITIONS`] ends those requests.
            Self::Ios => answer.is_empty() || question.newer && !page.is_empty() && answer.iter().all(|seq| page.contains(seq)),
        }
    }

    /// Whether the user cannot scroll further.
    pub(super) fn is_last(self, page: &[u64]) -> bool {
        match self {
            Self::Android => page.is_empty(),
            Self::Ios => page.len() < self.page(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns (start, end, newer) of the request.
    fn asked(habit: Habit, page: &[u64], above: u64) -> Option<(u64, u64, bool)> {
        habit.question(page, above).map(|question| (question.start, question.end, question.newer))
    }

    #[test]
    fn android_asks_for_all_holes_at_once() {
        let asked = |page: &[u64], above| asked(Habit::Android, page, above);
        assert_eq!([asked(&[], 0), asked(&[8, 9], 0)], [Some((0, 0, false)); 2]);
        assert_eq!(asked(&[1, 2], 10_004), Some((10_003, 2, false)));
        assert_eq!(asked(&[1, 2, 5, 6, 10_003], 10_004), Some((10_003, 2, false)));
        assert_eq!(asked(&[2, 3], 4), Some((3, 0, false)));
        assert_eq!((asked(&[1, 2, 3], 4), asked(&[], 1)), (None, Some((0, 1, false))));
    }

    #[test]
    fn ios_asks_for_the_lowest_hole() {
        let asked = |page: &[u64], above| asked(Habit::Ios, page, above);
        assert_eq!((asked(&[], 0), asked(&[8, 9], 0)), (Some((0, 0, true)), Some((7, 0, false))));
        assert_eq!(asked(&[1, 2], 10_004), Some((10_003, 1, false)));
        assert_eq!(asked(&[1, 2, 5, 6, 10_003], 10_004), Some((3, 6, true)));
        assert_eq!(asked(&[], 10_004), Some((10_003, 0, false)));
        assert_eq!((asked(&[1, 2, 3], 4), asked(&[], 1)), (None, None));
        assert!(Habit::Ios.order(4_294_967) > Habit::Ios.order(4_294_968), "it breaks there");
    }
}
