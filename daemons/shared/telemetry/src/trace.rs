//! Traces each message through this process: its steps, with their times and results. Operators see the trace on the
//! manager's page for the message.
//!
//! Each message has a record in a table of fixed size, and each step is an *event* in that record. The index is a hash
//! of the message id, so a later message can overwrite the record. An event costs one read of the clock and one write
//! to a cache line, without a lock or an allocation. Parts of the table that were never written use no memory. Records
//! of refused and slow messages are copied to a second table, which keeps them for an hour.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use wk_os::clock::monotonic_us;
use wk_types::{MessageId, Reason};

/// Maximum number of messages with a record.
const RECORDS_MAX: usize = 4_096;
/// Maximum number of refused and slow messages that are kept.
const RETAINED_MAX: usize = 512;
/// Maximum number of steps of a message in one process. A worker with all pools records six.
const STEPS_MAX: usize = 7;
/// A message counts as slow when one of its steps happens more than this time after the first. Unit: µs.
const SLOW_US: u64 = 100_000;
/// Refused and slow messages are kept for this time. Unit: µs.
const RETENTION_US: u64 = 3_600_000_000;

/// Sender and channel of a refused message, which are stored nowhere else.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RefusedMessage {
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
    /// Plugin that refused the message, or [`BEFORE_SEND_HOOK`]. Only the process that called the plugin or hook sets
    /// this field, and it leaves the others empty.
    pub refused_by: String,
}

/// Value of [`RefusedMessage::refused_by`] for the hook of a backend.
pub const BEFORE_SEND_HOOK: &str = "hooks.beforeSend";

/// Bit layout of an event, from high to low: time, step, value.
const STEP_SHIFT: u32 = 12;
const TIME_SHIFT: u32 = 16;
/// Largest value that an event holds.
const VALUE_MAX: u64 = (1 << STEP_SHIFT) - 1;

/// Step of a message. The numbers are those of `wk.lifecycle.v1.Step`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Step {
    /// A gateway accepted the message from a client, or an api from a backend.
    Accepted = 1,
    /// A user worker accepted or refused it. Value: reason.
    Checked = 2,
    /// A channel worker received it.
    Dequeued = 3,
    /// A majority has written it to disk.
    Stored = 4,
    /// The channel worker responded. Value: reason.
    Decided = 5,
    /// The sender got the response. Value: reason.
    Responded = 6,
    /// It was sent to push workers. Value: receivers.
    Distributed = 7,
    /// A push worker sent it to clients. Value: connections.
    Sent = 8,
    /// Clients confirmed it. Value: confirmations.
    Acknowledged = 9,
}

/// A step of a message in this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    /// Number of the [`Step`].
    pub step: u8,
    /// Time of the step, or of its last repetition: `CLOCK_MONOTONIC`, which all processes of a machine share. Unit:
    /// µs.
    pub at_us: u64,
    /// Result of the step, see [`Step`]; at most 4,095.
    pub value: u16,
}

/// Id and events of a message: one cache line.
#[repr(align(64))]
struct Record {
    id: AtomicU64,
    events: [AtomicU64; STEPS_MAX],
}

impl Record {
    const fn new() -> Self {
        Self { id: AtomicU64::new(0), events: [const { AtomicU64::new(0) }; STEPS_MAX] }
    }

    /// Returns the events if they belong to this message. The id is checked before and after, because another thread
    /// may overwrite the record meanwhile.
    fn read(&self, id: u64) -> Option<[u64; STEPS_MAX]> {
        if self.id.load(Ordering::Acquire) != id {
            return None;
        }
        let events = self.events.each_ref().map(|event| event.load(Ordering::Acquire));
        if self.id.load(Ordering::Acquire) == id { Some(events) } else { None }
    }

    fn write(&self, id: u64, events: [u64; STEPS_MAX]) {
        self.id.store(0, Ordering::Release);
        for (cell, event) in self.events.iter().zip(events) {
            cell.store(event, Ordering::Release);
        }
        self.id.store(id, Ordering::Release);
    }
}

static ENABLED: AtomicBool = AtomicBool::new(false);
static RECENT: [Record; RECORDS_MAX] = [const { Record::new() }; RECORDS_MAX];
static RETAINED: [Record; RETAINED_MAX] = [const { Record::new() }; RETAINED_MAX];

/// Senders and channels of the last refused messages, at most [`RETAINED_MAX`].
static REFUSED: Mutex<VecDeque<(MessageId, RefusedMessage)>> = Mutex::new(VecDeque::new());

/// Switches the traces on or off.
pub fn set_enabled(enabled: bool) {
    ENABLED.store(enabled, Ordering::Relaxed);
}

/// True when traces are on.
pub fn is_enabled() -> bool {
    ENABLED.load(Ordering::Relaxed)
}

/// Records a step that normally happens once. If it is repeated, the last time is kept.
#[inline]
pub fn record(step: Step, id: MessageId) {
    if is_enabled() {
        write(step, id, monotonic_us(), |_| 0, false);
    }
}

/// Records a response with its reason.
#[inline]
pub fn record_response(step: Step, id: MessageId, reason: Reason) {
    if is_enabled() {
        write(step, id, monotonic_us(), |_| reason.0.into(), !reason.is_success());
    }
}

/// Records a part of a step that happens in several parts. The values are added.
#[inline]
pub fn record_partial(step: Step, id: MessageId, value: u64) {
    if is_enabled() {
        write(step, id, monotonic_us(), |previous| previous.saturating_add(value), false);
    }
}

/// Records sender and channel of a refused message. Do not call it for accepted messages, because it allocates.
pub fn record_refusal(id: MessageId, message: impl FnOnce() -> Option<RefusedMessage>) {
    if is_enabled()
        && let Some(message) = message()
    {
        let mut queue = REFUSED.lock().unwrap_or_else(PoisonError::into_inner);
        if queue.len() >= RETAINED_MAX {
            queue.pop_front();
        }
        queue.push_back((id, message));
    }
}

/// Returns sender and channel of a refused message, if they are still known. With id 0 it returns all, the oldest
/// first.
#[must_use]
pub fn refused_messages(id: MessageId) -> Vec<(MessageId, RefusedMessage)> {
    let queue = REFUSED.lock().unwrap_or_else(PoisonError::into_inner);
    queue.iter().filter(|(message_id, _)| id == 0 || *message_id == id).cloned().collect()
}

/// Returns the known steps of a message.
pub fn entries(id: MessageId) -> Vec<Entry> {
    let id = id.cast_unsigned();
    if id == 0 {
        return Vec::new();
    }
    let now_us = monotonic_us();
    // Use the table with more steps: the record in `RECENT` may have been overwritten and then begun again.
    [read_steps(&RECENT, id, now_us), read_steps(&RETAINED, id, now_us)]
        .into_iter()
        .flatten()
        .max_by_key(Vec::len)
        .unwrap_or_default()
}

/// Returns the steps of a message in one table, unless they have expired.
fn read_steps(table: &[Record], id: u64, now_us: u64) -> Option<Vec<Entry>> {
    let events = table.get(table_index(id, table.len()))?.read(id)?;
    let steps: Vec<Entry> = events.into_iter().filter(|event| *event != 0).map(decode_entry).collect();
    let age_us = now_us.saturating_sub(steps.first()?.at_us);
    if age_us < RETENTION_US { Some(steps) } else { None }
}

fn decode_entry(event: u64) -> Entry {
    let value = u16::try_from(event & VALUE_MAX).unwrap_or(u16::MAX);
    Entry { step: u8::try_from(decode_step(event)).unwrap_or(0), at_us: event >> TIME_SHIFT, value }
}

fn decode_step(event: u64) -> u64 {
    event >> STEP_SHIFT & 0xf
}

/// Hashes an id to an index, so that consecutive ids are far apart.
fn table_index(id: u64, table_len: usize) -> usize {
    usize::try_from(id.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32).unwrap_or(0) % table_len
}

fn write(step: Step, id: MessageId, now_us: u64, value: impl FnOnce(u64) -> u64, is_refused: bool) {
    let id = id.cast_unsigned();
    let step = step as u64;
    let Some(record) = RECENT.get(table_index(id, RECORDS_MAX)) else { return };
    if record.id.load(Ordering::Relaxed) != id {
        record.write(id, [0; STEPS_MAX]);
    }
    let step_cell = record.events.iter().find(|event| {
        let event = event.load(Ordering::Relaxed);
        event == 0 || decode_step(event) == step
    });
    // The message has more steps than expected. That is a bug, but no reason to fail.
    let Some(step_cell) = step_cell else { return };
    let previous = step_cell.load(Ordering::Relaxed) & VALUE_MAX;
    step_cell.store(now_us << TIME_SHIFT | step << STEP_SHIFT | value(previous).min(VALUE_MAX), Ordering::Release);
    let first_us = record.events[0].load(Ordering::Relaxed) >> TIME_SHIFT;
    if (is_refused || now_us.saturating_sub(first_us) > SLOW_US)
        && let Some(retained) = RETAINED.get(table_index(id, RETAINED_MAX))
    {
        retained.write(id, record.events.each_ref().map(|event| event.load(Ordering::Relaxed)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steps(id: MessageId) -> Vec<(u8, u16)> {
        entries(id).into_iter().map(|entry| (entry.step, entry.value)).collect()
    }

    #[test]
    fn records_steps_only_while_enabled() {
        record(Step::Dequeued, 1);
        assert!(entries(1).is_empty());
        assert!(entries(0).is_empty());
        set_enabled(true);
        record(Step::Dequeued, 1);
        record_response(Step::Decided, 1, Reason::SUCCESS);
        record_partial(Step::Distributed, 1, 1000);
        record_partial(Step::Distributed, 1, 30);
        assert_eq!(steps(1), [(3, 0), (5, 1), (7, 1030)]);
        assert!(entries(1).is_sorted_by_key(|entry| entry.at_us));
        record_partial(Step::Distributed, 1, 9000);
        assert_eq!(steps(1)[2], (7, 4095), "the value saturates");

        // Another message overwrites the record.
        let other =
            (2..).find(|id| table_index(*id, RECORDS_MAX) == table_index(1, RECORDS_MAX)).unwrap().cast_signed();
        record(Step::Dequeued, other);
        assert!(steps(1).is_empty());
        assert_eq!(steps(other), [(3, 0)]);

        let refusal = |id: MessageId| RefusedMessage { uid: format!("ann{id}"), ..RefusedMessage::default() };
        (1..).take(RETAINED_MAX + 1).for_each(|id| record_refusal(id, || Some(refusal(id))));
        assert_eq!(
            (refused_messages(1), refused_messages(2)),
            (vec![], vec![(2, refusal(2))]),
            "the last ones are kept"
        );
        assert_eq!((refused_messages(0).len(), &refused_messages(0)[0]), (RETAINED_MAX, &(2, refusal(2))));
    }

    #[test]
    fn refused_and_slow_traces_survive_overwrite() {
        let now = monotonic_us();
        let zero = |_| 0;
        write(Step::Checked, 700_001, now, |_| 13, true);
        write(Step::Dequeued, 800_001, now - 2 * SLOW_US, zero, false);
        write(Step::Decided, 800_001, now, |_| 1, false);
        write(Step::Dequeued, 900_001, now, zero, false);
        for id in [700_001, 800_001, 900_001] {
            RECENT[table_index(id, RECORDS_MAX)].write(0, [0; STEPS_MAX]);
        }
        assert_eq!((steps(700_001), steps(800_001), steps(900_001)), (vec![(2, 13)], vec![(3, 0), (5, 1)], vec![]));
        RETAINED[table_index(700_001, RETAINED_MAX)]
            .write(700_001, [now.saturating_sub(2 * RETENTION_US) << TIME_SHIFT | 2 << STEP_SHIFT; STEPS_MAX]);
        assert!(entries(700_001).is_empty() || now < 2 * RETENTION_US, "an hour is over");
    }
    #[test]
    #[ignore = "measures; docs/reference/performance.md names the command"]
    fn measure_record_cost() {
        const EVENTS: i64 = 15_000_000;
        for enabled in [false, true, false, true, false, true] {
            set_enabled(enabled);
            let started_at = std::time::Instant::now();
            (0..EVENTS).for_each(|n| record(Step::Dequeued, std::hint::black_box(n / 3)));
            eprintln!(
                "{}: {:.1} ns a note",
                if enabled { "on" } else { "off" },
                started_at.elapsed().as_secs_f64() * 1e9 / 15e6
            );
        }
    }
}
