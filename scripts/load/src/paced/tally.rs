//! Counts the deliveries of a paced load, and finds those that are missing, repeated or out of order.

use std::time::Duration;

use serde::Serialize;
use serde_json::{Value, json};

use crate::cpu::as_f64;
use crate::report::percentile;

#[derive(Debug, Default)]
pub(super) struct Tally {
    /// Receivers of each message.
    receivers: u64,
    users: Vec<User>,
    totals: Totals,
    /// Totals at the previous sample.
    sampled: Totals,
    sampled_at: Duration,
    latencies_us: Vec<u32>,
}

#[derive(Debug, Default, Clone)]
struct User {
    /// Whether the message with each sequence of the user's channel has arrived.
    received: Vec<bool>,
    /// Client sequence and channel sequence of the user's last accepted SEND.
    last_accepted: (u32, u64),
    /// Whether a message has arrived since the previous sample.
    is_reached: bool,
}

#[derive(Debug, Default, Clone, Copy, Serialize)]
struct Totals {
    sent: u64,
    accepted: u64,
    refused: u64,
    /// Without duplicates.
    delivered: u64,
    duplicated: u64,
    /// Messages that were stored or delivered after a later one.
    reordered: u64,
    disconnects: u64,
}

impl Tally {
    pub(super) fn new(users: usize, members: usize) -> Self {
        Self { receivers: members as u64 - 1, users: vec![User::default(); users], ..Self::default() }
    }

    /// Deliveries that are still expected.
    pub(super) fn outstanding(&self) -> u64 {
        let Totals { sent, refused, delivered, .. } = self.totals;
        (sent.saturating_sub(refused) * self.receivers).saturating_sub(delivered)
    }

    pub(super) fn on_due(&mut self) {
        self.totals.sent += 1;
    }

    pub(super) fn on_accepted(&mut self, user: usize, client_seq: u32, seq: u64) {
        let Some(user) = self.users.get_mut(user) else { return };
        let (last_client_seq, last_seq) = user.last_accepted;
        self.totals.accepted += 1;
        self.totals.reordered += u64::from(client_seq <= last_client_seq || seq <= last_seq);
        user.last_accepted = (client_seq, seq);
    }

    pub(super) fn on_refused(&mut self) {
        self.totals.refused += 1;
    }

    pub(super) fn on_recv(&mut self, user: usize, seq: u64, latency: Duration) {
        let Some(user) = self.users.get_mut(user) else { return };
        let Ok(index) = usize::try_from(seq) else { return };
        match user.received.get_mut(index) {
            Some(true) => {
                self.totals.duplicated += 1;
                return;
            }
            Some(is_received) => {
                *is_received = true;
                self.totals.reordered += 1;
            }
            None => {
                user.received.resize(index, false);
                user.received.push(true);
            }
        }
        user.is_reached = true;
        self.totals.delivered += 1;
        self.latencies_us.push(u32::try_from(latency.as_micros()).unwrap_or(u32::MAX));
    }

    pub(super) fn on_disconnect(&mut self) {
        self.totals.disconnects += 1;
    }

    /// Returns the figures since the previous sample, and the totals. Rates count deliveries.
    pub(super) fn take_sample(&mut self, now: Duration) -> Value {
        let seconds = now.saturating_sub(self.sampled_at).as_secs_f64();
        let per_second = |count: u64| (as_f64(count) / seconds).round();
        let totals = self.totals;
        self.latencies_us.sort_unstable();
        let mut reached_users = 0;
        for user in &mut self.users {
            reached_users += u64::from(std::mem::take(&mut user.is_reached));
        }
        let sample = json!({
            "offered_per_s": per_second((totals.sent - self.sampled.sent) * self.receivers),
            "refused_per_s": per_second((totals.refused - self.sampled.refused) * self.receivers),
            "rate_per_s": per_second(totals.delivered - self.sampled.delivered),
            "p99_ms": percentile(&self.latencies_us, 99),
            "outstanding": self.outstanding(),
            "reached_users": reached_users,
            "totals": totals,
        });
        self.latencies_us.clear();
        self.sampled = totals;
        self.sampled_at = now;
        sample
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_missing_repeated_and_reordered_deliveries() {
        let mut tally = Tally::new(2, 2);
        for seq in 1..=4 {
            tally.on_due();
            tally.on_accepted(0, seq, seq.into());
        }
        tally.on_due();
        tally.on_refused();
        for seq in [1, 3, 2, 3] {
            tally.on_recv(1, seq, Duration::ZERO);
        }
        let sample = tally.take_sample(Duration::from_secs(1));
        assert_eq!(sample["outstanding"], 1);
        assert_eq!(sample["totals"]["duplicated"], 1);
        assert_eq!(sample["totals"]["reordered"], 1);
        assert_eq!(sample["reached_users"], 1);
        assert_eq!(tally.take_sample(Duration::from_secs(2))["reached_users"], 0);
    }
}
