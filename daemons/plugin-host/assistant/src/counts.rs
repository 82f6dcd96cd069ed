//! Counts the questions of a day, and decides whether a user may ask another one.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher as _};

use serde::{Deserialize, Serialize};

use crate::limits::{BILLED_REFUNDS_MAX, COUNTED_USERS_MAX};

/// The counts, as they are stored.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Counts {
    /// Days since 1970, in UTC.
    day: u64,
    pub(crate) questions: u32,
    #[serde(default)]
    billed_refunds: u32,
    /// By the hash of the uid, so that the file does not keep the name of an erased user.
    users: BTreeMap<u64, UserCount>,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct UserCount {
    questions: u32,
    #[serde(default)]
    billed_refunds: u32,
    /// Whether the user has been told that a limit is reached.
    is_notified: bool,
}

/// Questions in a day. 0: no limit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DailyLimits {
    pub(crate) user: u32,
    pub(crate) all: u32,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LimitDecision {
    Answer,
    /// A limit is reached, and the user does not know it yet.
    Notify,
    Ignore,
}

impl Counts {
    /// Begins anew on any other day, also an earlier one. Otherwise a clock that was once years ahead would block the
    /// assistant for years.
    pub(crate) fn set_day(&mut self, day: u64) {
        if day != self.day {
            *self = Self { day, ..Self::default() };
        }
    }

    /// Counts a question, unless a limit is reached.
    pub(crate) fn admit(&mut self, uid: &str, limits: DailyLimits) -> LimitDecision {
        let mut uncounted = UserCount { is_notified: true, ..UserCount::default() };
        let user = if self.users.len() < COUNTED_USERS_MAX {
            self.users.entry(hash(uid)).or_default()
        } else {
            self.users.get_mut(&hash(uid)).unwrap_or(&mut uncounted)
        };
        let is_reached = |count: u32, limit: u32| limit > 0 && count >= limit;
        if is_reached(user.questions, limits.user) || is_reached(self.questions, limits.all) {
            return if std::mem::replace(&mut user.is_notified, true) {
                LimitDecision::Ignore
            } else {
                LimitDecision::Notify
            };
        }
        *user = UserCount { questions: user.questions.saturating_add(1), is_notified: false, ..*user };
        self.questions = self.questions.saturating_add(1);
        LimitDecision::Answer
    }

    /// Takes back a question that got no answer.
    pub(crate) fn refund(&mut self, uid: &str, may_be_billed: bool) {
        let Some(user) = self.users.get_mut(&hash(uid)).filter(|user| user.questions > 0) else { return };
        if may_be_billed {
            if user.billed_refunds >= BILLED_REFUNDS_MAX.0 || self.billed_refunds >= BILLED_REFUNDS_MAX.1 {
                return;
            }
            user.billed_refunds += 1;
            self.billed_refunds += 1;
        }
        user.questions -= 1;
        self.questions = self.questions.saturating_sub(1);
    }

    /// Returns the number of users with a counted question.
    pub(crate) fn user_count(&self) -> usize {
        self.users.values().filter(|user| user.questions > 0).count()
    }
}

/// A new version of Rust may change the hash. That only resets the counts of single users on the day of the upgrade.
fn hash(uid: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(uid.as_bytes());
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::LimitDecision::{Answer, Ignore, Notify};
    use super::*;

    const LIMITS: DailyLimits = DailyLimits { user: 2, all: 3 };

    #[test]
    fn each_user_is_told_once_about_either_limit() {
        let mut counts = Counts::default();
        let verdicts = ["ann", "ann", "ann", "ann", "ben", "ben", "ben", "eve"].map(|uid| counts.admit(uid, LIMITS));
        assert_eq!(verdicts, [Answer, Answer, Notify, Ignore, Answer, Notify, Ignore, Notify]);
        assert_eq!((counts.questions, counts.user_count()), (3, 2));
        counts.refund("eve", false);
        assert_eq!(counts.admit("ann", LIMITS), Ignore);
        counts.refund("ann", false);
        assert_eq!([counts.admit("ann", LIMITS), counts.admit("ann", LIMITS)], [Answer, Notify]);
        assert_eq!(counts.admit("ann", DailyLimits { user: 0, all: 0 }), Answer);
        assert_eq!(serde_json::from_str::<Counts>(&serde_json::to_string(&counts).unwrap()).unwrap(), counts);
    }

    #[test]
    fn any_other_day_begins_anew() {
        let mut counts = Counts::default();
        for (day, questions) in [(20_000, 1), (20_000, 2), (20_001, 1), (90_000, 1), (20_001, 1)] {
            counts.set_day(day);
            assert_eq!((counts.admit("ann", LIMITS), counts.questions), (Answer, questions));
        }
    }

    #[test]
    fn number_of_counted_users_is_bounded() {
        let users = (0..).take(COUNTED_USERS_MAX).map(|hash| (hash, UserCount::default())).collect();
        let mut counts = Counts { users, ..Counts::default() };
        assert_eq!(["ann"; 4].map(|uid| counts.admit(uid, LIMITS)), [Answer, Answer, Answer, Ignore]);
        assert_eq!(counts.users.len(), COUNTED_USERS_MAX);
    }

    #[test]
    fn provoked_failures_do_not_avoid_the_limit() {
        for (may_be_billed, expected) in [(false, 100), (true, BILLED_REFUNDS_MAX.0 + LIMITS.user)] {
            let mut counts = Counts::default();
            let mut asked = 0;
            while asked < 100 && counts.admit("eve", LIMITS) == Answer {
                counts.refund("eve", may_be_billed);
                asked += 1;
            }
            assert_eq!(asked, expected);
        }
    }

    #[test]
    fn reads_the_counts_of_release_0_4() {
        let stored = r#"{"day":20000,"questions":2,"users":{"7":{"questions":2,"is_notified":false}}}"#;
        assert_eq!(serde_json::from_str::<Counts>(stored).unwrap().user_count(), 1);
    }
}
