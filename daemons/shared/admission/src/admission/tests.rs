//! Runs the control against a model of a node, in steps of one ms.

use std::collections::VecDeque;

use super::*;

/// Messages that the node stores in each ms.
const CAPACITY: u64 = 30;
const SENDERS: usize = 4_000;
const START_MS: u64 = 100_000;

#[derive(Debug, Default)]
struct Outcome {
    stored: u64,
    refused: u64,
    delay_max_ms: u64,
}

/// A queue with a fixed capacity. Responses come in batches, after a base delay.
struct Node {
    admission: Admission,
    now_ms: u64,
    senders: usize,
    next_sender: usize,
    /// Of a sender of one message a second.
    light: Outcome,
    /// Time of each admission, and whether it is of the light sender.
    queue: VecDeque<(u64, bool)>,
    /// Messages that are being written, with the time of their response.
    writing: VecDeque<(u64, (u64, bool))>,
    capacity: u64,
    base_delay_ms: u64,
    batch_interval_ms: u64,
}

impl Node {
    fn new() -> Self {
        let mut node = Self {
            admission: Admission::new(64),
            now_ms: START_MS,
            senders: SENDERS,
            next_sender: 0,
            light: Outcome::default(),
            queue: VecDeque::new(),
            writing: VecDeque::new(),
            capacity: CAPACITY,
            base_delay_ms: 1,
            batch_interval_ms: 20,
        };
        node.run(2_000, |_| 1);
        node
    }

    /// `offered` returns the number of messages that arrive in this ms.
    fn run(&mut self, duration_ms: u64, offered: impl Fn(&Self) -> u64) -> Outcome {
        let mut outcome = Outcome::default();
        for _ in 0..duration_ms {
            self.now_ms += 1;
            for _ in 0..offered(self) {
                self.next_sender = (self.next_sender + 1) % self.senders;
                if self.admission.admit(self.next_sender, self.now_ms) {
                    self.queue.push_back((self.now_ms, false));
                } else {
                    outcome.refused += 1;
                }
            }
            if self.now_ms % 1_000 == 200 {
                if self.admission.admit("light", self.now_ms) {
                    self.queue.push_back((self.now_ms, true));
                } else {
                    self.light.refused += 1;
                }
            }
            let due_ms = (self.now_ms + self.base_delay_ms).next_multiple_of(self.batch_interval_ms);
            let count = self.queue.len().min(usize::try_from(self.capacity).unwrap());
            self.writing.extend(self.queue.drain(..count).map(|message| (due_ms, message)));
            let due_count = self.writing.partition_point(|(due_ms, _)| *due_ms <= self.now_ms);
            for (_, (admitted_ms, is_light)) in self.writing.drain(..due_count) {
                self.admission.on_response(admitted_ms, self.now_ms);
                let outcome = if is_light { &mut self.light } else { &mut outcome };
                outcome.stored += 1;
                outcome.delay_max_ms = outcome.delay_max_ms.max(self.now_ms - admitted_ms);
            }
        }
        outcome
    }

    fn in_flight(&self) -> u64 {
        (self.queue.len() + self.writing.len()) as u64
    }
}

#[test]
fn overload_keeps_the_throughput_spares_light_senders_and_ends_at_once() {
    let mut node = Node::new();
    let overload = node.run(60_000, |_| 3 * CAPACITY);
    assert!(overload.stored > 59_000 * CAPACITY, "{overload:?}");
    assert!(overload.delay_max_ms < 1_500, "{overload:?}");
    assert_eq!(node.light.refused, 0, "{:?}", node.light);
    assert!(node.light.delay_max_ms < 1_000, "{:?}", node.light);
    node.run(500, |_| CAPACITY / 2);
    let after = node.run(10_000, |_| CAPACITY / 2);
    assert_eq!(after.refused, 0, "{after:?}");
    assert!(after.delay_max_ms < 300, "{after:?}");
    assert!(node.admission.window.is_none(), "{after:?}");
}

#[test]
fn mild_overload_is_detected_before_the_deadline_of_a_message() {
    let outcome = Node::new().run(60_000, |_| CAPACITY + 3);
    assert!(outcome.stored > 59_000 * CAPACITY, "{outcome:?}");
    assert!(outcome.delay_max_ms < 3_000, "{outcome:?}");
}

#[test]
fn overload_by_light_senders_alone_is_limited_too() {
    let mut node = Node::new();
    node.senders = 500_000;
    node.run(3_000, |_| 3 * CAPACITY);
    node.run(2_000, |_| 3 * CAPACITY);
    let outcome = node.run(20_000, |_| 3 * CAPACITY);
    assert!(outcome.stored > 19_900 * CAPACITY, "{outcome:?}");
    assert!(outcome.delay_max_ms < 1_000, "{outcome:?}");
}

#[test]
fn window_does_not_collapse_when_refused_clients_retry_together() {
    let mut node = Node::new();
    node.run(3_000, |_| 3 * CAPACITY);
    let outcome = node.run(30_000, |node| if node.now_ms % 300 == 0 { 3 * 300 * CAPACITY } else { 0 });
    assert!(outcome.stored > 22_000 * CAPACITY, "{outcome:?}");
    assert!(outcome.delay_max_ms < 1_000, "{outcome:?}");
}

#[test]
fn stall_and_its_backlog_are_no_overload() {
    let mut node = Node::new();
    node.run(1_000, |_| CAPACITY / 2);
    node.capacity = 0;
    let stall = node.run(3_000, |_| CAPACITY / 2);
    node.capacity = CAPACITY;
    let recovery = node.run(10_000, |_| CAPACITY / 2);
    assert_eq!((stall.refused, recovery.refused), (0, 0));
    assert!(recovery.delay_max_ms > 2_900);
}

#[test]
fn slow_start_of_a_new_process_is_no_overload() {
    let refused = |is_announced: bool| {
        let mut node = Node::new();
        node.capacity = CAPACITY / 10;
        if is_announced {
            node.admission.set_disrupted_at(node.now_ms);
        }
        let slow = node.run(2_000, |_| CAPACITY / 2);
        node.capacity = CAPACITY;
        slow.refused + node.run(10_000, |_| CAPACITY / 2).refused
    };
    assert_eq!(refused(true), 0);
    assert!(refused(false) > 0);
}

#[test]
fn bursts_and_clients_that_wait_for_responses_are_no_overload() {
    let mut node = Node::new();
    node.run(1, |_| 2_000 * CAPACITY);
    assert_eq!(node.run(5_000, |_| CAPACITY / 10).refused, 0);
    let closed_loop = node.run(20_000, |node| (1_000 * CAPACITY).saturating_sub(node.in_flight()));
    assert_eq!(closed_loop.refused, 0, "{closed_loop:?}");
    assert!(closed_loop.delay_max_ms >= 1_000, "{closed_loop:?}");
}

#[test]
fn large_batches_of_responses_neither_hide_overload_nor_look_like_it() {
    let run = |offered: fn(&Node) -> u64| {
        let mut node = Node::new();
        node.batch_interval_ms = 700;
        node.run(20_000, offered)
    };
    let overload = run(|_| 3 * CAPACITY);
    assert!(overload.refused > 0, "{overload:?}");
    assert!(overload.delay_max_ms < 5_000, "{overload:?}");
    assert_eq!(run(|node| (1_000 * CAPACITY).saturating_sub(node.in_flight())).refused, 0);
}

#[test]
fn back_pressure_shows_the_growth_that_a_full_queue_hides() {
    let mut node = Node::new();
    let mut refused = 0;
    for _ in 0..10 {
        node.admission.on_back_pressure();
        refused +=
            node.run(100, |node| (1_300 * CAPACITY).saturating_sub(node.in_flight()).min(500 * CAPACITY)).refused;
    }
    assert!(refused > 0);
}

#[test]
fn window_adapts_to_a_slow_disk() {
    let mut node = Node::new();
    node.base_delay_ms = 800;
    let overload = node.run(30_000, |_| 3 * CAPACITY);
    assert!(overload.refused > 0, "{overload:?}");
    assert!(overload.delay_max_ms < 5_000, "{overload:?}");
    node.run(15_000, |_| CAPACITY / 2);
    assert_eq!(node.run(10_000, |_| CAPACITY / 2).refused, 0);
}
