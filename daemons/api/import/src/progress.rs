//! Progress of a run, for `wkctl import`. The counters are saved with the run, so they survive a restart.

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;
use wk_business::text::unix_ms;
use wk_proto::api::v1::{ImportEnd, ImportLeft, ImportPhase, ImportRow, ImportState};
use wk_types::Exit;
use wk_types::hash::hash_payload;

/// Maximum number of examples for each kind of data that is left out.
const EXAMPLES: usize = 5;
/// Maximum number of skipped objects that are remembered in order to count each only once. Further objects may be counted repeatedly.
const LEFT_MAX: usize = 100_000;

/// Kinds of imported data, in the order in which `wkctl import` lists them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum What {
    Users,
    Tokens,
    Conversations,
    Channels,
    Members,
    Denied,
    Allowed,
    SystemAccounts,
    PluginUsers,
    Messages,
    /// Messages that the retention limits of this node will soon delete.
    OverLimit,
    Streams,
}

impl What {
    const ALL: [Self; 12] = [
        Self::Users,
        Self::Tokens,
        Self::Conversations,
        Self::Channels,
        Self::Members,
        Self::Denied,
        Self::Allowed,
        Self::SystemAccounts,
        Self::PluginUsers,
        Self::Messages,
        Self::OverLimit,
        Self::Streams,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Users => "users",
            Self::Tokens => "tokens",
            Self::Conversations => "conversations",
            Self::Channels => "channels",
            Self::Members => "members",
            Self::Denied => "denied users",
            Self::Allowed => "allowed users",
            Self::SystemAccounts => "system accounts",
            Self::PluginUsers => "users with plugins",
            Self::Messages => "messages",
            Self::OverLimit => "messages over `retention`, about",
            Self::Streams => "streams",
        }
    }
}

/// State of a run. Cheap to clone; clones share it.
#[derive(Debug, Clone, Default)]
pub(super) struct Progress {
    state: Arc<Mutex<ImportState>>,
    /// Hashes of objects that were left out, so that each of them counts once.
    left: Arc<Mutex<HashSet<u64>>>,
}

impl Progress {
    /// Continues with the numbers of an earlier process.
    pub(super) fn of(state: ImportState) -> Self {
        let progress = Self::default();
        progress.replace(state);
        progress
    }

    /// Replaces all numbers.
    pub(super) fn replace(&self, state: ImportState) {
        let met = state.left.iter().flat_map(|left| left.examples.iter().map(|example| met(&left.why, example)));
        self.left.lock().extend(met);
        *self.state.lock() = state;
    }

    pub(super) fn state(&self) -> ImportState {
        self.state.lock().clone()
    }

    /// Starts a phase with `all` items (0: not known). Phases only move forward: when the final check repeats earlier work, the phase stays `Check`.
    pub(super) fn begin(&self, phase: ImportPhase, all: u64) {
        let mut state = self.state.lock();
        if phase > state.phase() {
            state.set_phase(phase);
            state.done = 0;
            state.all = all;
            state.phase_since_ms = now_ms();
        }
    }

    /// Counts finished items of the phase.
    pub(super) fn done(&self, count: usize) {
        self.state.lock().done += u64::try_from(count).unwrap_or(0);
    }

    /// Counts data on the old server. Does nothing in the `Check` phase, which reads the same data again.
    pub(super) fn there(&self, what: What, count: usize) {
        if self.state.lock().phase() != ImportPhase::Check {
            self.row(what, |row| row.there += u64::try_from(count).unwrap_or(0));
        }
    }

    /// Number of objects on the old server; 0: not counted yet.
    pub(super) fn all(&self, what: What) -> u64 {
        self.state.lock().rows.iter().find(|row| row.what == what.name()).map_or(0, |row| row.there)
    }

    /// Counts written objects. `replaced`: how many of them had a different value on this server.
    pub(super) fn taken(&self, what: What, count: usize, replaced: usize) {
        self.row(what, |row| {
            row.taken += u64::try_from(count).unwrap_or(0);
            row.replaced += u64::try_from(replaced).unwrap_or(0);
            // Some objects were added after the count.
            row.there = row.there.max(row.taken);
        });
    }

    fn row(&self, what: What, change: impl FnOnce(&mut ImportRow)) {
        let mut state = self.state.lock();
        if state.rows.is_empty() {
            state.rows = What::ALL.into_iter().map(|what| ImportRow { what: what.name().to_owned(), ..ImportRow::default() }).collect();
        }
        if let Some(row) = state.rows.iter_mut().find(|row| row.what == what.name()) {
            change(row);
        }
    }

    /// Reports an object that is left out.
    pub(super) fn left(&self, why: &str, example: &str) {
        let mut known = self.left.lock();
        if known.len() < LEFT_MAX && !known.insert(met(why, example)) {
            return;
        }
        let mut state = self.state.lock();
        let known = state.left.iter().position(|left| left.why == why);
        let place = known.unwrap_or_else(|| {
            state.left.push(ImportLeft { why: why.to_owned(), ..ImportLeft::default() });
            state.left.len() - 1
        });
        if let Some(left) = state.left.get_mut(place) {
            left.count += 1;
            if left.examples.len() < EXAMPLES && !left.examples.iter().any(|known| known == example) {
                left.examples.push(example.to_owned());
            }
        }
    }

    /// Sets the reason why the run makes no progress. Empty: the run makes progress.
    pub(super) fn trouble(&self, text: String) {
        self.state.lock().trouble = text;
    }

    pub(super) fn end(&self, exit: Exit, text: String) {
        let mut state = self.state.lock();
        state.end = Some(ImportEnd { code: exit.code().into(), text });
        (state.ended_ms, state.trouble) = (now_ms(), String::new());
    }
}

/// Hash of an object that was left out.
fn met(why: &str, example: &str) -> u64 {
    hash_payload(format!("{why}\n{example}").as_bytes())
}

pub(super) fn now_ms() -> u64 {
    u64::try_from(unix_ms()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_what_is_left_stands_once() {
        let progress = Progress::default();
        for name in (0..9).chain(0..9) {
            progress.left("too long", &name.to_string());
        }
        progress.left("another", "a");
        let left = progress.state().left;
        assert_eq!((left.len(), left[0].count, left[0].examples.len()), (2, 9, EXAMPLES));
    }

    #[test]
    fn rows_have_their_order() {
        let progress = Progress::default();
        progress.taken(What::Messages, 5, 1);
        progress.there(What::Users, 2);
        let rows = progress.state().rows;
        assert_eq!((rows.len(), rows[0].there, rows[9].taken, rows[9].replaced), (What::ALL.len(), 2, 5, 1));
    }

    #[test]
    fn what_the_last_phase_meets_again_counts_once() {
        let progress = Progress::default();
        progress.there(What::Users, 2);
        progress.begin(ImportPhase::Check, 0);
        progress.begin(ImportPhase::People, 7);
        progress.there(What::Users, 3);
        progress.taken(What::Users, 3, 0);
        let state = progress.state();
        assert_eq!((state.phase(), state.all, state.rows[0].there), (ImportPhase::Check, 0, 3), "one of them was new");
    }
}
