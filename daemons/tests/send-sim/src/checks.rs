//! Compares what the clients were told with the log.

use std::collections::BTreeMap;

use wk_types::limits::SEND_DEADLINE;

use crate::client::{Attempt, Response};
use crate::cluster::LogState;
use crate::faults::{Fault, PlannedFault};

pub(crate) const SEND_DEADLINE_MS: u64 = SEND_DEADLINE.as_secs() * 1_000;
/// Time until all processes have noticed the end of a fault.
const PROPAGATION_MS: u64 = 700;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct History {
    pub(crate) faults: Vec<PlannedFault>,
    pub(crate) clients: [ClientHistory; 2],
    /// From this time on, nothing is a reason for a refusal.
    pub(crate) recovered_ms: u64,
    pub(crate) is_idle: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ClientHistory {
    pub(crate) attempts: Vec<Attempt>,
    /// Index of the attempt and sequence of each message in the log.
    pub(crate) stored: Vec<(usize, u64)>,
    pub(crate) closed_count: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Violation {
    AcknowledgedAndNotStored,
    StoredTwice,
    StoredOutOfOrder,
    AnsweredOutOfOrder,
    RefusedAndStored { reason: u8 },
    RepetitionRefusedAndStored { reason: u8 },
    RefusedWithoutCause,
    ReconnectLoop,
    Stuck,
}

/// Numbers of SENDs in all runs.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    acknowledged: u64,
    refused: u64,
    /// Repetitions of stored messages that were refused while the log was unavailable, which is allowed.
    refused_without_log: u64,
}

/// Returns the violations of a run, each with an attempt that shows it.
pub(crate) fn check(history: &History, totals: &mut Totals) -> BTreeMap<Violation, Option<Attempt>> {
    let mut violations = BTreeMap::new();
    if !history.is_idle {
        violations.insert(Violation::Stuck, None);
    }
    for client in &history.clients {
        if matches!(history.faults[..], [PlannedFault { fault: Fault::Log(_), .. }]) && client.closed_count > 1 {
            violations.insert(Violation::ReconnectLoop, None);
        }
        for (index, attempt) in client.attempts.iter().enumerate() {
            let found = [check_outcome(history, client, index, totals), check_order(client, index)];
            violations.extend(found.into_iter().flatten().map(|violation| (violation, Some(*attempt))));
        }
    }
    violations
}

fn check_outcome(history: &History, client: &ClientHistory, index: usize, totals: &mut Totals) -> Option<Violation> {
    let attempt = &client.attempts[index];
    let mut rows = client.stored.iter().filter(|(stored, _)| client.attempts[*stored].message == attempt.message);
    let row = rows.next().copied();
    if rows.next().is_some() {
        return Some(Violation::StoredTwice);
    }
    let response = attempt.response?;
    if response.reason.is_success() {
        totals.acknowledged += 1;
        return row.is_none_or(|(_, seq)| seq != response.message_seq).then_some(Violation::AcknowledgedAndNotStored);
    }
    totals.refused += 1;
    if attempt.sent_ms >= history.recovered_ms {
        return Some(Violation::RefusedWithoutCause);
    }
    let reason = response.reason.0;
    // A later attempt may be stored: the user has sent the message again.
    let (stored, _) = row.filter(|(stored, _)| *stored <= index)?;
    if stored == index {
        return Some(Violation::RefusedAndStored { reason });
    }
    // Only the first refusal after the stored attempt is judged. The user was misled from then on.
    if client.attempts[stored..index].iter().any(|other| other.message == attempt.message && other.response.is_some()) {
        return None;
    }
    let is_allowed = history.faults.iter().any(|planned| makes_log_unavailable(planned, attempt, &response));
    totals.refused_without_log += u64::from(is_allowed);
    (!is_allowed).then_some(Violation::RepetitionRefusedAndStored { reason })
}

/// Whether a fault may have kept a SEND from the log: by refusing it, or by lasting until its deadline.
fn makes_log_unavailable(planned: &PlannedFault, attempt: &Attempt, response: &Response) -> bool {
    let from_ms = match planned.fault {
        Fault::Log(LogState::Stopped | LogState::DiskFull) => attempt.sent_ms,
        Fault::Log(_) | Fault::Crash(_) | Fault::Stall => attempt.sent_ms + SEND_DEADLINE_MS,
        _ => return false,
    };
    planned.period_ms.start.max(from_ms) <= (planned.period_ms.end + PROPAGATION_MS).min(response.received_ms)
}

/// Compares a SEND with the earlier ones of its connection and channel.
fn check_order(client: &ClientHistory, index: usize) -> Option<Violation> {
    let attempt = &client.attempts[index];
    let response = attempt.response?;
    let is_stored = |index, response: Response| client.stored.contains(&(index, response.message_seq));
    let earlier = client.attempts[..index].iter().enumerate();
    earlier.filter(|(_, other)| other.conn == attempt.conn && other.channel == attempt.channel).find_map(
        |(other_index, other)| {
            let other_response = other.response?;
            let are_stored = is_stored(index, response) && is_stored(other_index, other_response);
            if are_stored && other_response.message_seq > response.message_seq {
                return Some(Violation::StoredOutOfOrder);
            }
            let may_overtake_ms = other_response.received_ms.min(other.sent_ms + SEND_DEADLINE_MS);
            (response.received_ms < may_overtake_ms).then_some(Violation::AnsweredOutOfOrder)
        },
    )
}
