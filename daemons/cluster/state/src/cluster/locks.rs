//! Table of named locks in the node group (`docs/build/locks.md`).
//!
//! The table reads no clock. A lock expires through a command, which the leader proposes.
//!
//! The lock `wk.serving` is not stored here, but derived from [`Members`]. Its fencing numbers are odd, and those of
//! all other locks are even, so the two counters never give the same number.

use bytes::Bytes;
use prost::Message as _;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::lock_command::Action;
use wk_store::keys::{SysKind, sys};
use wk_store::{Cf, DataDb, StoreError};

use super::Members;
use crate::group::NODE_GROUP;

/// Version of commands about locks.
pub(super) const VERSION: u8 = 4;
/// Maximum number of locks, without [`SERVING_LOCK`]. Further names are refused.
pub const LOCKS_MAX: usize = pb::LockTable::LOCKS_MAX;
/// Name of the lock that the serving node holds.
pub const SERVING_LOCK: &str = "wk.serving";
/// After a restore, fencing numbers continue at the time of the restore, with this many numbers for each ms. No cluster
/// grants them that fast, so they are above those of every earlier cluster, whichever backup it came from.
const NUMBERS_PER_MS: u64 = 1 << 11;
/// Limit for that time, so that numbers stay below 2^53, and exact in JavaScript. It is reached in the year 2105.
const RESTORE_NUMBER_MAX: u64 = (1 << 53) - (1 << 48);
/// Fencing numbers that a restore skips instead, if the clock was ahead at an earlier restore.
const RESTORE_NUMBER_GAP: u64 = 1 << 32;

/// Encodes a command of the node group.
pub fn encode_command(action: Action) -> Bytes {
    [vec![VERSION], pb::LockCommand { action: Some(action) }.encode_to_vec()].concat().into()
}

/// Decodes a command without its version. `None`: it comes from a newer program.
pub(super) fn decode_command(body: &[u8]) -> Option<Action> {
    pb::LockCommand::decode(body).ok()?.action
}

/// Describes a command for operators.
pub(super) fn describe(action: &Action) -> String {
    match action {
        Action::Acquire(request) => format!("acquire lock {:?} for {} s", request.name, request.seconds),
        Action::Release(request) => format!("release lock {:?}, number {}", request.name, request.number),
        Action::List(_) => "list locks".to_owned(),
        Action::Expire(expire) => format!("expired locks: {}", expire.versions.len()),
        Action::Progress(progress) => format!("running time of locks: {}", progress.versions.len()),
    }
}

/// Result of a command.
#[derive(Debug)]
pub struct LockOutcome {
    /// The table has changed, and must be stored.
    pub changed: bool,
    /// The encoded reply.
    pub response: Bytes,
}

/// All locks that are held.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LockTable(pb::LockTable);

impl LockTable {
    /// Reads the table from the database.
    pub fn load(db: &DataDb) -> Result<Self, StoreError> {
        let row = db.get(Cf::Sys, sys(SysKind::Locks, NODE_GROUP))?.unwrap_or_default();
        pb::LockTable::decode(row).map(Self).map_err(|_| StoreError::Malformed { what: "table of locks" })
    }

    pub fn encode_row(&self) -> Vec<u8> {
        self.0.encode_to_vec()
    }

    /// The locks, sorted by name, without [`SERVING_LOCK`].
    pub fn locks(&self) -> &[pb::Lock] {
        &self.0.locks
    }

    /// Frees all locks, and raises the fencing numbers above those that were granted before. `now_ms`: ms since 1970.
    pub fn reset_after_restore(&mut self, now_ms: u64) {
        let last = self.0.number_offset + 2 * self.0.grants;
        let by_time = now_ms.saturating_mul(NUMBERS_PER_MS).min(RESTORE_NUMBER_MAX);
        let number_offset = if by_time > last { by_time } else { last + RESTORE_NUMBER_GAP };
        self.0 = pb::LockTable { number_offset, ..pb::LockTable::default() };
    }

    pub fn apply(&mut self, action: Action, members: &Members) -> LockOutcome {
        let (changed, response) = match action {
            Action::Acquire(request) => {
                let changed = self.acquire(&request);
                let lock = self.0.locks.iter().find(|lock| lock.name == request.name).cloned();
                (changed, pb::AcquireLockReply { lock }.encode_to_vec())
            }
            Action::Release(request) => {
                (self.remove(|lock| lock.name == request.name && lock.number == request.number), Vec::new())
            }
            Action::List(_) => (false, pb::ListLocksReply { locks: self.list(members) }.encode_to_vec()),
            Action::Expire(expire) => {
                let is_expired = |lock: &pb::Lock| {
                    expire.versions.contains(&pb::LockVersion { number: lock.number, renewals: lock.renewals })
                };
                (self.remove(is_expired), Vec::new())
            }
            Action::Progress(progress) => {
                for (version, elapsed_ms) in progress.versions.iter().zip(progress.elapsed_ms) {
                    for lock in &mut self.0.locks {
                        if lock.number == version.number && lock.renewals == version.renewals {
                            lock.elapsed_ms = lock.elapsed_ms.max(elapsed_ms);
                        }
                    }
                }
                (true, Vec::new())
            }
        };
        LockOutcome { changed, response: response.into() }
    }

    /// Grants or renews a lock. Returns false if it has another holder, or the table is full.
    fn acquire(&mut self, request: &pb::AcquireLockRequest) -> bool {
        let table = &mut self.0;
        if let Some(lock) = table.locks.iter_mut().find(|lock| lock.name == request.name) {
            let is_renewal = lock.holder == request.holder;
            if is_renewal {
                // The duration never falls, or a delayed request could cut short a later and longer renewal.
                lock.seconds = lock.seconds.max(request.seconds);
                (lock.renewals, lock.elapsed_ms) = (lock.renewals + 1, 0);
            }
            return is_renewal;
        }
        if table.locks.len() >= LOCKS_MAX {
            return false;
        }
        table.grants += 1;
        let lock = pb::Lock {
            name: request.name.clone(),
            holder: request.holder.clone(),
            number: table.number_offset + 2 * table.grants,
            seconds: request.seconds,
            renewals: 0,
            elapsed_ms: 0,
        };
        insert_sorted(&mut table.locks, lock);
        true
    }

    /// Removes the matching locks. Returns whether there were any.
    fn remove(&mut self, matches: impl Fn(&pb::Lock) -> bool) -> bool {
        let count = self.0.locks.len();
        self.0.locks.retain(|lock| !matches(lock));
        self.0.locks.len() < count
    }

    /// All locks. The holder of [`SERVING_LOCK`] is empty on a single node, because it has no list of members.
    fn list(&self, members: &Members) -> Vec<pb::Lock> {
        let serving = pb::Lock {
            name: SERVING_LOCK.to_owned(),
            holder: members.serving_node().map(|node| node.0.to_string()).unwrap_or_default(),
            number: self.0.number_offset + 2 * members.serving_term() + 1,
            ..pb::Lock::default()
        };
        let mut locks = self.0.locks.clone();
        insert_sorted(&mut locks, serving);
        locks
    }
}

fn insert_sorted(locks: &mut Vec<pb::Lock>, lock: pb::Lock) {
    let index = locks.partition_point(|other| other.name < lock.name);
    locks.insert(index, lock);
}

#[cfg(test)]
mod tests {
    use wk_raft::{ApplyContext, Entry, StateMachine as _};

    use super::*;
    use crate::cluster::{ClusterState, NodeStateMachine, describe_command};

    fn acquire_action(name: &str, holder: &str, seconds: u64) -> Action {
        Action::Acquire(pb::AcquireLockRequest { name: name.into(), holder: holder.into(), seconds })
    }

    fn acquire(table: &mut LockTable, name: &str, holder: &str, seconds: u64) -> Option<pb::Lock> {
        let outcome = table.apply(acquire_action(name, holder, seconds), &Members::default());
        pb::AcquireLockReply::decode(outcome.response).unwrap().lock
    }

    fn release(table: &mut LockTable, name: &str, number: u64) -> bool {
        table.apply(Action::Release(pb::ReleaseLockRequest { name: name.into(), number }), &Members::default()).changed
    }

    #[test]
    fn lock_has_one_holder_and_numbers_grow() {
        let mut table = LockTable::default();
        let first = acquire(&mut table, "job", "ann", 60).unwrap();
        assert_eq!(acquire(&mut table, "job", "bob", 600).as_ref(), Some(&first));
        assert!(!release(&mut table, "job", first.number + 2));
        assert!(!release(&mut table, "other", first.number));
        assert!(release(&mut table, "job", first.number));
        let second = acquire(&mut table, "job", "bob", 5).unwrap();
        assert_eq!(second.holder, "bob");
        assert!(second.number > first.number);
        assert!(!release(&mut table, "job", first.number), "a repeated release does not free the next grant");
    }

    #[test]
    fn running_time_only_grows_and_ends_with_a_renewal() {
        let mut table = LockTable::default();
        let number = acquire(&mut table, "job", "ann", 60).unwrap().number;
        let record = |table: &mut LockTable, elapsed_ms| {
            let versions = vec![pb::LockVersion { number, renewals: 0 }];
            table.apply(
                Action::Progress(pb::LockProgress { versions, elapsed_ms: vec![elapsed_ms] }),
                &Members::default(),
            );
            table.locks()[0].elapsed_ms
        };
        assert_eq!([9_000, 5_000].map(|elapsed_ms| record(&mut table, elapsed_ms)), [9_000; 2]);
        acquire(&mut table, "job", "ann", 60);
        assert_eq!(record(&mut table, 14_000), 0, "this time was measured before the renewal");
    }

    #[test]
    fn renewal_keeps_the_number_and_overtakes_an_expiry() {
        let mut table = LockTable::default();
        let first = acquire(&mut table, "job", "ann", 60).unwrap();
        let number = first.number;
        assert_eq!(acquire(&mut table, "job", "ann", 5), Some(pb::Lock { renewals: 1, ..first }));
        assert_eq!(acquire(&mut table, "job", "ann", 90).unwrap().seconds, 90);
        let mut expire = |renewals| {
            let versions = vec![pb::LockVersion { number, renewals }];
            table.apply(Action::Expire(pb::ExpireLocks { versions }), &Members::default()).changed
        };
        assert_eq!([expire(1), expire(2), expire(2)], [false, true, false]);
    }

    #[test]
    fn full_table_refuses_only_new_names() {
        let mut table = LockTable::default();
        for index in 0..LOCKS_MAX {
            assert!(acquire(&mut table, &index.to_string(), "ann", 5).is_some());
        }
        assert_eq!(acquire(&mut table, "more", "ann", 5), None);
        assert_eq!(acquire(&mut table, "0", "ann", 5).unwrap().renewals, 1);
        assert!(table.locks().is_sorted_by_key(|lock| lock.name.clone()));
    }

    #[test]
    fn restore_frees_all_locks_and_raises_all_numbers() {
        let numbers = |table: &LockTable| -> Vec<u64> {
            table.list(&Members::default()).iter().map(|lock| lock.number).collect()
        };
        let mut table = LockTable::default();
        acquire(&mut table, "job", "ann", 5).unwrap();
        assert_eq!(numbers(&table), [2, 1]);
        let now_ms = 1_800_000_000_000;
        table.reset_after_restore(now_ms);
        assert_eq!(acquire(&mut table, "job", "bob", 5).unwrap().holder, "bob");
        assert_eq!(numbers(&table), [now_ms * NUMBERS_PER_MS + 2, now_ms * NUMBERS_PER_MS + 1]);
    }

    #[test]
    fn numbers_rise_after_every_restore_and_stay_exact_in_javascript() {
        let restored = |backup: &LockTable, now_ms| {
            let mut table = backup.clone();
            table.reset_after_restore(now_ms);
            (acquire(&mut table, "job", "ann", 5).unwrap().number, table)
        };
        let older = LockTable::default();
        let newer = LockTable(pb::LockTable { grants: 1 << 30, ..pb::LockTable::default() });
        let now_ms = 1_800_000_000_000;
        let (first, of_restored_node) = restored(&newer, now_ms);
        let later =
            [(&of_restored_node, 1), (&older, 2), (&older, 3)].map(|(backup, ms)| restored(backup, now_ms + ms).0);
        assert!(first < later[0], "{first}, {later:?}");
        assert!(later.is_sorted_by(|a, b| a < b), "{first}, {later:?}");
        let (with_wrong_clock, table) = restored(&older, u64::MAX);
        let afterwards = restored(&table, now_ms).0;
        assert!(with_wrong_clock < afterwards);
        assert!(afterwards < 1 << 53);
    }

    #[test]
    fn locks_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let db = DataDb::open(dir.path(), &wk_store::Options::default()).unwrap();
        let mut machine = NodeStateMachine::new(db.clone(), ClusterState::default());
        let context = ApplyContext { applied_record: Bytes::from_static(b"r"), index: 1, is_replay: false };
        let mut apply = |command| machine.apply(&context, vec![Entry { index: 1, term: 1, command }]);
        let command = encode_command(acquire_action("job", "ann", 5));
        assert_eq!(describe_command(&command), "acquire lock \"job\" for 5 s");
        let lock = pb::AcquireLockReply::decode(apply(command).unwrap().remove(0)).unwrap().lock.unwrap();
        assert!(apply(Bytes::from_static(&[VERSION])).is_err(), "an unknown action stops the machine");

        let reloaded = ClusterState::default();
        NodeStateMachine::new(db, reloaded.clone()).applied_record().unwrap();
        let table = reloaded.subscribe_locks();
        assert_eq!(table.borrow().locks(), [lock]);
    }
}
