//! Tracks problems, and which alert receivers were notified of them. Does no I/O: the caller passes the time. All times are in ms.
//!
//! Problems shorter than `after` are not reported. A reported problem counts as ended after it has been gone for three times `after`. This wait
//! doubles whenever the problem returns within a day, so that a flapping problem causes few messages.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::found::{Problem, is_of_all};
use crate::limits::{ALERT_KEPT_MS, ALERT_QUIET_MS_MAX};

/// All known problems.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Board {
    troubles: Vec<Trouble>,
    /// Names of the configured receivers.
    receivers: BTreeSet<String>,
    #[serde(skip)]
    looked_ms: i64,
}

/// One problem, from its beginning to its end.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Trouble {
    /// Latest description.
    pub(super) found: Problem,
    pub(super) since_ms: i64,
    pub(super) seen_ms: i64,
    over: bool,
    /// Number of times that the problem has returned.
    returns: u32,
    /// Receivers that were told of its beginning.
    told: BTreeSet<String>,
    /// Receivers that were told of its end.
    closed: BTreeSet<String>,
}

/// News that one receiver has not been told yet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct News {
    pub(super) began: Vec<Trouble>,
    pub(super) ended: Vec<Trouble>,
}

impl Trouble {
    /// Creates a problem that no receiver was told of.
    pub(super) fn of(found: Problem, since_ms: i64, seen_ms: i64) -> Self {
        Self { found, since_ms, seen_ms, ..Self::default() }
    }

    /// Returns when the problem began. This can be earlier than the first check that saw it.
    pub(super) fn began_ms(&self) -> i64 {
        if self.found.since_ms > 0 { self.found.since_ms.min(self.since_ms) } else { self.since_ms }
    }

    /// Updates a problem that was seen again. Keeps the earliest start time. For a webhook backlog, the reported start moves forward as events are
    /// delivered, although the problem is the same.
    fn seen(&mut self, found: Problem, now_ms: i64) {
        let began_ms = self.found.since_ms;
        (self.found, self.seen_ms) = (found, now_ms);
        if began_ms > 0 {
            self.found.since_ms = began_ms.min(self.found.since_ms);
        }
    }

    /// Compares node and key. The texts may have changed.
    fn is(&self, found: &Problem) -> bool {
        (self.found.node, &self.found.key) == (found.node, &found.key)
    }

    /// Returns whether the problem has lasted long enough to be reported.
    fn counts(&self, after_ms: i64) -> bool {
        self.seen_ms - self.since_ms >= after_ms
    }

    /// Returns how long the problem must be gone before it counts as ended.
    fn quiet_ms(&self, after_ms: i64) -> i64 {
        if self.told.is_empty() {
            return after_ms;
        }
        let first = after_ms.saturating_mul(3);
        first.saturating_mul(1 << self.returns.min(16)).min(first.max(ALERT_QUIET_MS_MAX))
    }

    /// Reopens a problem that had ended. For receivers that were not told of its end, it has simply continued.
    fn come_back(&mut self, now_ms: i64) {
        let closed = std::mem::take(&mut self.closed);
        self.told.retain(|name| !closed.contains(name));
        self.found.since_ms = 0;
        self.since_ms = now_ms;
        self.over = false;
        self.returns += 1;
    }
}

impl Board {
    /// Resumes a board that an earlier process saved, possibly on another node, and sets the current receivers. `us` is this node.
    /// COMPAT: boards saved by 0.2 and earlier do not record the node of a problem.
    pub(super) fn go_on(&mut self, now_ms: i64, us: u16, receivers: BTreeSet<String>) {
        let new: Vec<String> = receivers.difference(&self.receivers).cloned().collect();
        for trouble in &mut self.troubles {
            if trouble.found.node == 0 && !is_of_all(&trouble.found.key) {
                trouble.found.node = us;
            }
            if trouble.over {
                // A new receiver is not told of past problems.
                trouble.closed.extend(new.iter().cloned());
            } else if !trouble.told.is_empty() {
                // A new process learns the node's state gradually. Restart the timer, so that the problem is not reported as solved in the meantime.
                trouble.seen_ms = now_ms;
            }
        }
        self.receivers = receivers;
    }

    /// Records the current problems. If `whole` is true, `found` is complete, so any problem that it lacks is gone. Returns whether the board must be
    /// saved.
    pub(super) fn look(&mut self, now_ms: i64, found: Vec<Problem>, whole: bool, after_ms: i64) -> bool {
        self.looked_ms = now_ms;
        let mut changed = false;
        for found in found {
            if let Some(known) = self.troubles.iter_mut().find(|known| known.is(&found)) {
                if known.over {
                    known.come_back(now_ms);
                    changed = true;
                }
                known.seen(found, now_ms);
            } else {
                self.troubles.push(Trouble::of(found, now_ms, now_ms));
                changed = true;
            }
        }
        for trouble in self.troubles.iter_mut().filter(|trouble| whole && !trouble.over) {
            trouble.over = now_ms - trouble.seen_ms >= trouble.quiet_ms(after_ms).max(1);
            changed |= trouble.over;
        }
        let matters = |trouble: &Trouble| !trouble.told.is_empty() || trouble.counts(after_ms);
        self.troubles.retain(|trouble| !trouble.over || matters(trouble) && now_ms - trouble.seen_ms < ALERT_KEPT_MS);
        changed
    }

    /// Returns what a receiver must be told now. Problems that have just begun are added to a message that is due anyway.
    pub(super) fn news(&self, receiver: &str, after_ms: i64) -> Option<News> {
        let begins = |trouble: &&Trouble| !trouble.over && trouble.seen_ms == self.looked_ms && !trouble.told.contains(receiver);
        let ends = |trouble: &&Trouble| {
            trouble.over && !trouble.closed.contains(receiver) && (trouble.told.contains(receiver) || trouble.counts(after_ms))
        };
        let mut began: Vec<Trouble> = self.troubles.iter().filter(begins).cloned().collect();
        if !began.iter().any(|trouble| trouble.counts(after_ms)) {
            began.clear();
        }
        began.sort_by_key(|trouble| trouble.found.rank);
        let ended: Vec<Trouble> = self.troubles.iter().filter(ends).cloned().collect();
        (!began.is_empty() || !ended.is_empty()).then_some(News { began, ended })
    }

    /// Records that a receiver was told. The board may have changed since the message was written.
    pub(super) fn heard(&mut self, receiver: &str, news: &News) {
        for told in &news.began {
            if let Some(known) = self.find(told) {
                known.told.insert(receiver.to_owned());
            } else {
                // The problem has gone, but this receiver must also be told of its end.
                self.troubles.push(Trouble { told: BTreeSet::from([receiver.to_owned()]), ..told.clone() });
            }
        }
        for told in &news.ended {
            match self.find(told) {
                Some(known) if known.over => {
                    known.closed.insert(receiver.to_owned());
                }
                Some(known) => {
                    known.told.remove(receiver);
                }
                None => {}
            }
        }
    }

    fn find(&mut self, told: &Trouble) -> Option<&mut Trouble> {
        self.troubles.iter_mut().find(|known| known.is(&told.found))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: i64 = 60_000;

    /// A node that is checked every 10 s, and a receiver that accepts everything.
    struct Night {
        board: Board,
        now_ms: i64,
        /// One text for each message: `+disk`, `-disk`.
        told: Vec<String>,
    }

    impl Night {
        fn new() -> Self {
            let mut board = Board::default();
            board.go_on(0, 1, BTreeSet::from(["a".to_owned()]));
            Self { board, now_ms: 1_800_000_000_000, told: Vec::new() }
        }

        fn look(&mut self, keys: &[&str]) {
            self.now_ms += 10_000;
            let found = keys.iter().map(|key| Problem { key: (*key).to_owned(), node: 1, ..Problem::default() }).collect();
            self.board.look(self.now_ms, found, true, MINUTE);
        }

        /// Lets this many minutes pass with these problems.
        fn pass(&mut self, minutes: i64, keys: &[&str]) {
            for _ in 0..minutes * 6 {
                self.look(keys);
                self.tell("a");
            }
        }

        fn tell(&mut self, receiver: &str) {
            let Some(news) = self.board.news(receiver, MINUTE) else { return };
            let words = |sign: char, all: &[Trouble]| all.iter().map(|one| format!("{sign}{}", one.found.key)).collect::<Vec<_>>();
            self.told.push([words('+', &news.began), words('-', &news.ended)].concat().join(" "));
            self.board.heard(receiver, &news);
        }
    }

    #[test]
    fn a_beginning_and_an_end_are_told_once() {
        let mut night = Night::new();
        night.pass(1, &["disk"]);
        assert!(night.told.is_empty(), "it may be over soon");
        night.pass(30, &["disk"]);
        night.pass(2, &[]);
        assert_eq!(night.told, ["+disk"]);
        night.pass(30, &[]);
        assert_eq!(night.told, ["+disk", "-disk"]);
    }

    #[test]
    fn what_is_over_soon_is_not_told() {
        let mut night = Night::new();
        for _ in 0..20 {
            night.look(&["api"]);
            night.pass(2, &[]);
        }
        assert!(night.told.is_empty() && night.board.troubles.is_empty(), "{:?}", night.told);
    }

    #[test]
    fn a_state_that_flickers_is_one_message() {
        let mut night = Night::new();
        for _ in 0..60 {
            night.look(&["api"]);
            night.tell("a");
            for _ in 0..4 {
                night.look(&[]);
                night.tell("a");
            }
        }
        assert_eq!(night.told, ["+api"]);
        // A problem that comes back again and again must be gone for longer each time.
        let mut night = Night::new();
        for _ in 0..60 {
            night.pass(6, &["disk"]);
            night.pass(6, &[]);
        }
        assert!(night.told.len() < 8, "{:?}", night.told);
    }

    #[test]
    fn several_at_once_are_one_message() {
        let mut night = Night::new();
        night.look(&["a"]);
        night.look(&["a", "b"]);
        night.pass(1, &["a", "b", "c"]);
        assert_eq!(night.told, ["+a +b +c"]);
        night.pass(10, &[]);
        assert_eq!(night.told, ["+a +b +c", "-a -b -c"]);
    }

    #[test]
    fn the_next_process_knows_what_was_told() {
        let mut night = Night::new();
        night.pass(3, &["disk"]);
        let written = serde_json::to_string(&night.board).unwrap();
        night.board = serde_json::from_str(&written).unwrap();
        night.now_ms += 60 * MINUTE;
        night.board.go_on(night.now_ms, 1, ["a", "new"].map(str::to_owned).into());
        // At first the new process does not know all of the state.
        night.pass(1, &[]);
        night.pass(3, &["disk"]);
        assert_eq!(night.told, ["+disk"]);
        night.tell("new");
        assert_eq!(night.told, ["+disk", "+disk"], "who is new hears what there is");
        night.pass(6, &[]);
        assert_eq!(night.told.last().unwrap(), "-disk");
        night.board.go_on(night.now_ms, 1, ["a", "new", "newer"].map(str::to_owned).into());
        assert_eq!(night.board.news("newer", MINUTE), None, "but not what there was");
    }

    #[test]
    fn a_receiver_that_was_away_hears_what_happened_in_one_message() {
        let mut night = Night::new();
        night.board.go_on(night.now_ms, 1, ["a", "away"].map(str::to_owned).into());
        night.pass(3, &["disk"]);
        night.pass(20, &[]);
        night.pass(3, &["api"]);
        night.told.clear();
        night.tell("away");
        assert_eq!(night.told, ["+api -disk"]);
        night.pass(3, &["api", "disk"]);
        assert_eq!(night.told, ["+api -disk", "+disk"], "it has come back");
    }

    #[test]
    fn without_a_whole_picture_nothing_ends() {
        let mut night = Night::new();
        night.pass(3, &["disk"]);
        for _ in 0..100 {
            night.now_ms += 10_000;
            night.board.look(night.now_ms, Vec::new(), false, MINUTE);
            night.tell("a");
        }
        assert_eq!(night.told, ["+disk"]);
    }
}
