//! Traces each message through this process: its steps, with their times and results. Operators see the trace on the manager's page for the message.
//!
//! Each message has a record in a table of fixed size, and each step is a *note* in that record. The index is a hash of the message id, so a later
//! message can overwrite the record. A note costs one read of the clock and one write to a cache line, without a lock or an allocation. Parts of the
//! table that were never written use no memory. Records of refused and slow messages are copied to a second table, which keeps them for an hour.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use nix::time::{ClockId, clock_gettime};
use wk_types::{MessageId, Reason};

/// Maximum number of messages with a record.
const RECORDS: usize = 4_096;
/// Maximum number of refused and slow messages that are kept.
const KEPT: usize = 512;
/// Maximum number of steps of a message in one process. A worker with all pools notes six.
const STEPS: usize = 7;
/// A message counts as slow when one of its steps happens more than this time after the first. Unit: µs.
const SLOW_US: u64 = 100_000;
/// Refused and slow messages are kept for this time. Unit: µs.
const KEPT_US: u64 = 3_600_000_000;

/// Sender and channel of a refused message, which are stored nowhere else.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Whose {
    /// Uid of the sender.
    pub uid: String,
    /// The channel, as the sender named it.
    pub channel_id: String,
    /// Type of the channel.
    pub channel_type: u8,
    /// Message number that the sender chose.
    pub client_msg_no: String,
    /// Reason of the refusal: a [`Reason`].
    pub reason: u8,
    /// Plugin that refused the message, or [`HOOK`]. Only the process that called the plugin or hook sets this field, and it leaves the others empty.
    pub by: String,
}

/// Value of [`Whose::by`] for the hook of a backend.
pub const HOOK: &str = "hooks.beforeSend";

/// Bit layout of a note, from high to low: time, step, number.
const STEP_SHIFT: u32 = 12;
const TIME_SHIFT: u32 = 16;
/// Largest number that a note holds.
const NUMBER_MAX: u64 = (1 << STEP_SHIFT) - 1;

/// Step of a message. The numbers are those of `wk.lifecycle.v1.Step`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Step {
    /// A gateway accepted the message from a client, or an api from a backend.
    Accepted = 1,
    /// A user worker accepted or refused it. Number: reason.
    Checked = 2,
    /// A channel worker received it.
    Taken = 3,
    /// A majority has written it to disk.
    Stored = 4,
    /// The channel worker answered. Number: reason.
    Decided = 5,
    /// The sender got the answer. Number: reason.
    Answered = 6,
    /// It was sent to push workers. Number: receivers.
    Distributed = 7,
    /// A push worker sent it to clients. Number: connections.
    Sent = 8,
    /// Clients confirmed it. Number: confirmations.
    Received = 9,
}

/// A step of a message in this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    /// Number of the [`Step`].
    pub step: u8,
    /// Time of the step, or of its last repetition: `CLOCK_MONOTONIC`, which all processes of a machine share. Unit: µs.
    pub at_us: u64,
    /// Result of the step, see [`Step`]; at most 4,095.
    pub number: u16,
}

/// Id and notes of a message: one cache line.
#[repr(align(64))]
struct Record {
    id: AtomicU64,
    notes: [AtomicU64; STEPS],
}

impl Record {
    const fn new() -> Self {
        Self { id: AtomicU64::new(0), notes: [const { AtomicU64::new(0) }; STEPS] }
    }

    /// Returns the notes if they belong to this message. The id is checked before and after, because another thread may overwrite the record
    /// meanwhile.
    fn read(&self, id: u64) -> Option<[u64; STEPS]> {
        let is_its = || self.id.load(Ordering::Acquire) == id;
        let notes = is_its().then(|| self.notes.each_ref().map(|note| note.load(Ordering::Acquire)))?;
        is_its().then_some(notes)
    }

    fn write(&self, id: u64, notes: [u64; STEPS]) {
        self.id.store(0, Ordering::Release);
        for (place, note) in self.notes.iter().zip(notes) {
            place.store(note, Ordering::Release);
        }
        self.id.store(id, Ordering::Release);
    }
}

static ON: AtomicBool = AtomicBool::new(false);
static LATEST: [Record; RECORDS] = [const { Record::new() }; RECORDS];
static BAD: [Record; KEPT] = [const { Record::new() }; KEPT];

/// Senders and channels of the last refused messages, at most [`KEPT`].
static REFUSED: Mutex<VecDeque<(MessageId, Whose)>> = Mutex::new(VecDeque::new());

/// Switches the traces on or off.
pub fn switch(on: bool) {
    ON.store(on, Ordering::Relaxed);
}

/// True when traces are on.
pub fn is_on() -> bool {
    ON.load(Ordering::Relaxed)
}

/// Records a step that normally happens once. If it is repeated, the last time is kept.
#[inline]
pub fn note(step: Step, id: MessageId) {
    if is_on() {
        write(step, id, now_us(), |_| 0, false);
    }
}

/// Notes an answer with its reason.
#[inline]
pub fn answer(step: Step, id: MessageId, reason: Reason) {
    if is_on() {
        write(step, id, now_us(), |_| reason.0.into(), !reason.is_success());
    }
}

/// Notes a part of a step that happens in several parts. The numbers are added.
#[inline]
pub fn add(step: Step, id: MessageId, number: u64) {
    if is_on() {
        write(step, id, now_us(), |before| before.saturating_add(number), false);
    }
}

/// Records sender and channel of a refused message. Do not call it for accepted messages, because it allocates.
pub fn refused(id: MessageId, whose: impl FnOnce() -> Option<Whose>) {
    if let Some(whose) = is_on().then(whose).flatten() {
        let mut refused = REFUSED.lock().unwrap_or_else(PoisonError::into_inner);
        if refused.len() >= KEPT {
            refused.pop_front();
        }
        refused.push_back((id, whose));
    }
}

/// Returns sender and channel of a refused message, if they are still known. With id 0 it returns all, the oldest first.
#[must_use]
pub fn whose(id: MessageId) -> Vec<(MessageId, Whose)> {
    let refused = REFUSED.lock().unwrap_or_else(PoisonError::into_inner);
    refused.iter().filter(|(of, _)| id == 0 || *of == id).cloned().collect()
}

/// Returns the known steps of a message.
pub fn of(id: MessageId) -> Vec<Entry> {
    let (id, now_us) = (id.cast_unsigned(), now_us());
    let read = |table: &[Record]| {
        let notes = table.get(place(id, table.len())).filter(|_| id != 0)?.read(id)?;
        let entries: Vec<Entry> = notes.into_iter().filter(|note| *note != 0).map(entry).collect();
        entries.first().is_some_and(|first| now_us.saturating_sub(first.at_us) < KEPT_US).then_some(entries)
    };
    // Use the table with more steps: the record in `LATEST` may have been overwritten and then begun again.
    [read(&LATEST), read(&BAD)].into_iter().flatten().max_by_key(Vec::len).unwrap_or_default()
}

fn entry(note: u64) -> Entry {
    let number = u16::try_from(note & NUMBER_MAX).unwrap_or(u16::MAX);
    Entry { step: u8::try_from(step_of(note)).unwrap_or(0), at_us: note >> TIME_SHIFT, number }
}

fn step_of(note: u64) -> u64 {
    note >> STEP_SHIFT & 0xf
}

/// Hashes an id to an index, so that consecutive ids are far apart.
fn place(id: u64, places: usize) -> usize {
    usize::try_from(id.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32).unwrap_or(0) % places
}

fn write(step: Step, id: MessageId, now_us: u64, number: impl FnOnce(u64) -> u64, bad: bool) {
    let (id, step) = (id.cast_unsigned(), step as u64);
    let Some(record) = LATEST.get(place(id, RECORDS)) else { return };
    if record.id.load(Ordering::Relaxed) != id {
        record.write(id, [0; STEPS]);
    }
    let own = record.notes.iter().find(|note| {
        let note = note.load(Ordering::Relaxed);
        note == 0 || step_of(note) == step
    });
    // The message has more steps than expected. That is a bug, but no reason to fail.
    let Some(own) = own else { return };
    let before = own.load(Ordering::Relaxed) & NUMBER_MAX;
    own.store(now_us << TIME_SHIFT | step << STEP_SHIFT | number(before).min(NUMBER_MAX), Ordering::Release);
    let first = record.notes[0].load(Ordering::Relaxed) >> TIME_SHIFT;
    if (bad || now_us.saturating_sub(first) > SLOW_US)
        && let Some(kept) = BAD.get(place(id, KEPT))
    {
        kept.write(id, record.notes.each_ref().map(|note| note.load(Ordering::Relaxed)));
    }
}

fn now_us() -> u64 {
    // Every Linux has this clock.
    clock_gettime(ClockId::CLOCK_MONOTONIC).map_or(0, |t| (t.tv_sec() * 1_000_000 + t.tv_nsec() / 1000).cast_unsigned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steps(id: MessageId) -> Vec<(u8, u16)> {
        of(id).into_iter().map(|entry| (entry.step, entry.number)).collect()
    }

    #[test]
    fn notes_are_taken_while_it_is_on() {
        note(Step::Taken, 1);
        assert!(of(1).is_empty() && of(0).is_empty());
        switch(true);
        note(Step::Taken, 1);
        answer(Step::Decided, 1, Reason::SUCCESS);
        add(Step::Distributed, 1, 1000);
        add(Step::Distributed, 1, 30);
        assert_eq!(steps(1), [(3, 0), (5, 1), (7, 1030)]);
        assert!(of(1).is_sorted_by_key(|entry| entry.at_us));
        add(Step::Distributed, 1, 9000);
        assert_eq!(steps(1)[2], (7, 4095), "more is not told apart");

        // Another message overwrites the record.
        let other = (2..).find(|id| place(*id, RECORDS) == place(1, RECORDS)).unwrap().cast_signed();
        note(Step::Taken, other);
        assert!(steps(1).is_empty());
        assert_eq!(steps(other), [(3, 0)]);

        let ann = |id: MessageId| Whose { uid: format!("ann{id}"), ..Whose::default() };
        (1..).take(KEPT + 1).for_each(|id| refused(id, || Some(ann(id))));
        assert_eq!((whose(1), whose(2)), (vec![], vec![(2, ann(2))]), "the last ones are kept");
        assert_eq!((whose(0).len(), &whose(0)[0]), (KEPT, &(2, ann(2))));
    }

    #[test]
    fn refused_and_slow_ones_stay_when_their_place_is_taken() {
        let (now, once) = (now_us(), |_| 0);
        write(Step::Checked, 700_001, now, |_| 13, true);
        write(Step::Taken, 800_001, now - 2 * SLOW_US, once, false);
        write(Step::Decided, 800_001, now, |_| 1, false);
        write(Step::Taken, 900_001, now, once, false);
        for id in [700_001, 800_001, 900_001] {
            LATEST[place(id, RECORDS)].write(0, [0; STEPS]);
        }
        assert_eq!((steps(700_001), steps(800_001), steps(900_001)), (vec![(2, 13)], vec![(3, 0), (5, 1)], vec![]));
        BAD[place(700_001, KEPT)].write(700_001, [now.saturating_sub(2 * KEPT_US) << TIME_SHIFT | 2 << STEP_SHIFT; STEPS]);
        assert!(of(700_001).is_empty() || now < 2 * KEPT_US, "an hour is over");
    }
    #[test]
    #[ignore = "measures; docs/performance.md §1 names the command"]
    fn cost() {
        const NOTES: i64 = 15_000_000;
        for on in [false, true, false, true, false, true] {
            switch(on);
            let begin = std::time::Instant::now();
            (0..NOTES).for_each(|n| note(Step::Taken, std::hint::black_box(n / 3)));
            eprintln!("{}: {:.1} ns a note", if on { "on" } else { "off" }, begin.elapsed().as_secs_f64() * 1e9 / 15e6);
        }
    }
}
