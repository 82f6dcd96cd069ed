//! Progress of a run, for `wkctl import`. The counters are saved with the run, so they survive a restart.

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;
use wk_os::clock::unix_ms_u64;
use wk_proto::api::v1::{ImportEnd, ImportLeft, ImportPhase, ImportRow, ImportState};
use wk_types::Exit;
use wk_types::hash::hash_payload;

/// Maximum number of examples for each kind of data that is left out.
const EXAMPLES_MAX: usize = 5;
/// Maximum number of skipped objects that are remembered in order to count each only once. Further objects may be
/// counted repeatedly.
const SKIPPED_TRACKED_MAX: usize = 100_000;

/// Kinds of imported data, in the order in which `wkctl import` lists them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Category {
    Users,
    Tokens,
    Conversations,
    Channels,
    Members,
    DeniedUsers,
    AllowedUsers,
    SystemAccounts,
    PluginUsers,
    Messages,
    /// Messages that the retention limits of this node will soon delete.
    OverRetention,
    Streams,
    /// Members of groups and of one-to-one chats who never got a token.
    WithoutToken,
}

impl Category {
    const ALL: [Self; 13] = [
        Self::Users,
        Self::Tokens,
        Self::Conversations,
        Self::Channels,
        Self::Members,
        Self::DeniedUsers,
        Self::AllowedUsers,
        Self::SystemAccounts,
        Self::PluginUsers,
        Self::Messages,
        Self::OverRetention,
        Self::Streams,
        Self::WithoutToken,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Users => "users",
            Self::Tokens => "tokens",
            Self::Conversations => "conversations",
            Self::Channels => "channels",
            Self::Members => "members",
            Self::DeniedUsers => "denied users",
            Self::AllowedUsers => "allowed users",
            Self::SystemAccounts => "system accounts",
            Self::PluginUsers => "users with plugins",
            Self::Messages => "messages",
            Self::OverRetention => "messages beyond `retention`, about",
            Self::Streams => "streams",
            Self::WithoutToken => "members without a token",
        }
    }
}

/// State of a run. Cheap to clone; clones share it.
#[derive(Debug, Clone, Default)]
pub(super) struct Progress {
    state: Arc<Mutex<ImportState>>,
    /// Hashes of objects that were left out, so that each of them counts once.
    skipped_hashes: Arc<Mutex<HashSet<u64>>>,
}

impl Progress {
    /// Continues with the numbers of an earlier process.
    pub(super) fn from_state(state: ImportState) -> Self {
        let progress = Self::default();
        progress.replace(state);
        progress
    }

    /// Replaces all numbers.
    pub(super) fn replace(&self, state: ImportState) {
        let hashes = state
            .left
            .iter()
            .flat_map(|skipped| skipped.examples.iter().map(|example| skip_hash(&skipped.why, example)));
        self.skipped_hashes.lock().extend(hashes);
        *self.state.lock() = state;
    }

    pub(super) fn state(&self) -> ImportState {
        self.state.lock().clone()
    }

    /// Starts a phase with `total` items (0: not known). Phases only move forward: when the final check repeats earlier
    /// work, the phase stays `Check`.
    pub(super) fn begin_phase(&self, phase: ImportPhase, total: u64) {
        let mut state = self.state.lock();
        if phase > state.phase() {
            state.set_phase(phase);
            state.done = 0;
            state.all = total;
            state.phase_since_ms = unix_ms_u64();
        }
    }

    /// Counts finished items of the phase.
    pub(super) fn add_done(&self, count: usize) {
        self.state.lock().done += u64::try_from(count).unwrap_or(0);
    }

    /// Counts data on the old server. Does nothing in the `Check` phase, which reads the same data again.
    pub(super) fn add_found(&self, category: Category, count: usize) {
        if self.state.lock().phase() != ImportPhase::Check {
            self.update_row(category, |row| row.there += u64::try_from(count).unwrap_or(0));
        }
    }

    /// Number of objects on the old server; 0: not counted yet.
    pub(super) fn found_count(&self, category: Category) -> u64 {
        self.state.lock().rows.iter().find(|row| row.what == category.name()).map_or(0, |row| row.there)
    }

    /// Counts written objects. `replaced`: how many of them had a different value on this server.
    pub(super) fn add_imported(&self, category: Category, count: usize, replaced: usize) {
        self.update_row(category, |row| {
            row.taken += u64::try_from(count).unwrap_or(0);
            row.replaced += u64::try_from(replaced).unwrap_or(0);
            // Some objects were added after the count.
            row.there = row.there.max(row.taken);
        });
    }

    fn update_row(&self, category: Category, change: impl FnOnce(&mut ImportRow)) {
        let mut state = self.state.lock();
        if state.rows.is_empty() {
            state.rows = Category::ALL
                .into_iter()
                .map(|category| ImportRow { what: category.name().to_owned(), ..ImportRow::default() })
                .collect();
        }
        if let Some(row) = state.rows.iter_mut().find(|row| row.what == category.name()) {
            change(row);
        }
    }

    /// Reports an object that is left out.
    pub(super) fn record_skipped(&self, reason: &str, example: &str) {
        let mut hashes = self.skipped_hashes.lock();
        if hashes.len() < SKIPPED_TRACKED_MAX && !hashes.insert(skip_hash(reason, example)) {
            return;
        }
        let mut state = self.state.lock();
        let existing = state.left.iter().position(|skipped| skipped.why == reason);
        let index = existing.unwrap_or_else(|| {
            state.left.push(ImportLeft { why: reason.to_owned(), ..ImportLeft::default() });
            state.left.len() - 1
        });
        if let Some(skipped) = state.left.get_mut(index) {
            skipped.count += 1;
            if skipped.examples.len() < EXAMPLES_MAX && !skipped.examples.iter().any(|other| other == example) {
                skipped.examples.push(example.to_owned());
            }
        }
    }

    pub(super) fn add_warning(&self, text: String) {
        self.state.lock().warnings.push(text);
    }

    /// Sets the reason why the run makes no progress. Empty: the run makes progress.
    pub(super) fn set_problem(&self, text: String) {
        self.state.lock().trouble = text;
    }

    pub(super) fn finish(&self, exit: Exit, text: String) {
        let mut state = self.state.lock();
        state.end = Some(ImportEnd { code: exit.code().into(), text });
        (state.ended_ms, state.trouble) = (unix_ms_u64(), String::new());
    }
}

/// Hash of an object that was left out.
fn skip_hash(reason: &str, example: &str) -> u64 {
    hash_payload(format!("{reason}\n{example}").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_objects_are_counted_once() {
        let progress = Progress::default();
        for name in (0..9).chain(0..9) {
            progress.record_skipped("too long", &name.to_string());
        }
        progress.record_skipped("another", "a");
        let skipped = progress.state().left;
        assert_eq!((skipped.len(), skipped[0].count, skipped[0].examples.len()), (2, 9, EXAMPLES_MAX));
    }

    #[test]
    fn rows_follow_the_category_order() {
        let progress = Progress::default();
        progress.add_imported(Category::Messages, 5, 1);
        progress.add_found(Category::Users, 2);
        let rows = progress.state().rows;
        assert_eq!((rows.len(), rows[0].there, rows[9].taken, rows[9].replaced), (Category::ALL.len(), 2, 5, 1));
    }

    #[test]
    fn check_phase_does_not_recount_objects() {
        let progress = Progress::default();
        progress.add_found(Category::Users, 2);
        progress.begin_phase(ImportPhase::Check, 0);
        progress.begin_phase(ImportPhase::People, 7);
        progress.add_found(Category::Users, 3);
        progress.add_imported(Category::Users, 3, 0);
        let state = progress.state();
        assert_eq!((state.phase(), state.all, state.rows[0].there), (ImportPhase::Check, 0, 3), "one of them was new");
    }
}
