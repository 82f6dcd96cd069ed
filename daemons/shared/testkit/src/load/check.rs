//! Compares the records of all sources with the history. Pure: records in, violations out.

use std::collections::{HashMap, HashSet};
use std::fmt;

use wk_os::clock::micros;
use wk_types::limits::SEND_DEADLINE;

use crate::load::plan::LoadPlan;
use crate::load::records::{HistoryEntry, MessageKey, SentMessage, SourceRecord, WebhookRecord};

#[cfg(test)]
mod tests;

/// Maximum number of printed violations of each kind.
const EXAMPLES_MAX: usize = 5;

/// All records of a run.
#[derive(Debug, Clone, Copy)]
pub struct RunRecords<'a> {
    pub plan: &'a LoadPlan,
    /// By source number.
    pub sources: &'a [SourceRecord],
    /// History of each channel, by channel number. The entries are sorted by sequence.
    pub histories: &'a [Vec<HistoryEntry>],
    pub webhooks: &'a [WebhookRecord],
}

/// A broken guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Violation {
    /// A connection ended too early.
    ConnectionEnded { source: usize, reason: String },
    /// A send got no answer.
    NoResponse(MessageKey),
    /// A send got more than one answer, or there was an answer without a send.
    DuplicateResponse { source: usize, count: u64 },
    /// A refusal that no fault explains.
    Refused { key: MessageKey, reason: u8 },
    /// Refused with reason 15, but in the history.
    RefusedButStored { key: MessageKey, id: i64, sent_us: u64, refused_us: u64 },
    /// Acknowledged, but not in the history.
    Lost { key: MessageKey, channel: usize, id: i64, seq: u64 },
    /// Acknowledged with another id or sequence than the history has.
    AckMismatch { key: MessageKey, acked: (i64, u64), stored: (i64, u64) },
    /// A sequence in the history is not the next one: a gap or a duplicate.
    SequenceBreak { channel: usize, expected: u64, found: u64 },
    /// The history has the same message twice.
    StoredTwice { key: MessageKey, channel: usize },
    /// Two messages have one id.
    DuplicateId { id: i64 },
    /// The history has a message that no source sent to this channel.
    UnknownMessage { channel: usize, seq: u64 },
    /// A later message of a source is before an earlier one.
    SenderOrder { channel: usize, earlier: MessageKey, later: MessageKey },
    /// A stored message did not reach a connection that was open.
    NotDelivered { key: MessageKey, channel: usize, seq: u64, conn: usize, acked: bool },
    /// A connection received a message that differs from the history.
    DeliveryMismatch { conn: usize, id: i64, seq: u64 },
    /// A connection received its own message.
    Echoed { conn: usize, key: MessageKey },
    /// A first delivery came after that of a later message of the channel.
    DeliveryOrder { conn: usize, channel: usize, seq: u64, after: u64 },
    /// A stored message did not reach the sink.
    WebhookMissing { key: MessageKey, channel: usize, seq: u64, acked: bool },
    /// The sink got a message that differs from the history.
    WebhookMismatch { id: i64, seq: u64 },
    /// An answer about conversations or commands is wrong.
    ConversationMismatch { reason: String },
    /// A node has answered a read without a message that was acknowledged before. `at_us`: start of the read.
    StaleRead { node: u16, channel: usize, seq: u64, at_us: u64 },
    /// A stored message of a client has not passed the required plugin exactly once.
    PluginBypassed { key: MessageKey, channel: usize, seq: u64 },
}

impl Violation {
    /// Whether the violation may disappear, because the message may still be on its way.
    pub fn may_be_transient(&self) -> bool {
        matches!(self, Self::NotDelivered { .. } | Self::WebhookMissing { .. } | Self::NoResponse(_))
    }

    /// Name of the kind, for counting.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::ConnectionEnded { .. } => "connection ended",
            Self::NoResponse(_) => "unanswered",
            Self::DuplicateResponse { .. } => "answered twice",
            Self::Refused { .. } => "refused",
            Self::RefusedButStored { .. } => "refused but stored",
            Self::Lost { .. } => "acknowledged but lost",
            Self::AckMismatch { .. } => "acknowledgement differs from the log",
            Self::SequenceBreak { .. } => "gap or duplicate in sequence",
            Self::StoredTwice { .. } => "stored twice",
            Self::DuplicateId { .. } => "one id for two messages",
            Self::UnknownMessage { .. } => "stranger in the log",
            Self::SenderOrder { .. } => "order of a sender",
            Self::NotDelivered { .. } => "not delivered",
            Self::DeliveryMismatch { .. } => "delivery differs from the log",
            Self::Echoed { .. } => "sent back to its sender",
            Self::DeliveryOrder { .. } => "order of deliveries",
            Self::WebhookMissing { .. } => "not in the sink",
            Self::WebhookMismatch { .. } => "in the sink but differs from the log",
            Self::ConversationMismatch { .. } => "conversations",
            Self::StaleRead { .. } => "acknowledged but not read",
            Self::PluginBypassed { .. } => "not checked by the plugin",
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {self:?}", self.kind())
    }
}

/// Numbers of messages, for the report.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MessageCounts {
    pub sent: u64,
    pub acked: u64,
    /// Sends that were refused with reason 15, which a fault may cause.
    pub refused: u64,
    pub stored: u64,
    /// First deliveries.
    pub delivered: u64,
    /// Deliveries beyond the first.
    pub duplicates: u64,
    pub notified: u64,
}

/// Result of the checker.
#[derive(Debug, Clone, Default)]
pub struct CheckFindings {
    pub violations: Vec<Violation>,
    pub counts: MessageCounts,
}

impl CheckFindings {
    /// Number of violations of each kind.
    pub fn counts_by_kind(&self) -> Vec<(&'static str, usize)> {
        let mut kinds: Vec<(&'static str, usize)> = Vec::new();
        for violation in &self.violations {
            match kinds.iter_mut().find(|(kind, _)| *kind == violation.kind()) {
                Some((_, count)) => *count += 1,
                None => kinds.push((violation.kind(), 1)),
            }
        }
        kinds
    }

    /// Number of violations by kind, and the first of each.
    pub fn format_violations(&self) -> String {
        let mut lines = Vec::new();
        for (kind, count) in self.counts_by_kind() {
            lines.push(format!("VIOLATION {kind}: {count}\n"));
            let examples = self.violations.iter().filter(|violation| violation.kind() == kind).take(EXAMPLES_MAX);
            lines.extend(examples.map(|violation| format!("    {violation:?}\n")));
        }
        lines.concat()
    }

    /// # Errors
    /// There are violations. The error lists them.
    pub fn ensure_no_violations(&self) -> anyhow::Result<()> {
        anyhow::ensure!(self.violations.is_empty(), "{:?}\n{}", self.counts, self.format_violations());
        Ok(())
    }
}

/// Reason for a message that was not stored because of a fault or of overload.
const SYSTEM_ERROR: u8 = 15;

/// Checks all guarantees.
pub fn check(records: &RunRecords<'_>) -> CheckFindings {
    let mut findings = CheckFindings::default();
    let stored = check_histories(records, &mut findings);
    check_responses(records, &stored, &mut findings);
    check_deliveries(records, &stored, &mut findings);
    if records.plan.expects_webhooks {
        check_webhooks(records, &stored, &mut findings);
    }
    findings
}

/// Checks only that the histories are in order, and have every acknowledged message once. The server may have refused
/// messages, and closed connections with unanswered ones.
pub fn check_stored(records: &RunRecords<'_>) -> CheckFindings {
    let mut findings = CheckFindings::default();
    let stored = check_histories(records, &mut findings);
    check_responses(records, &stored, &mut findings);
    findings.violations.retain(|violation| match violation {
        Violation::ConnectionEnded { .. } | Violation::Refused { .. } | Violation::RefusedButStored { .. } => false,
        Violation::NoResponse(key) => records.sources[usize::from(key.source)].end_reason.is_none(),
        _ => true,
    });
    findings
}

/// Channel, id and sequence of each stored message.
type StoredIndex = HashMap<MessageKey, (usize, i64, u64)>;

fn check_histories(records: &RunRecords<'_>, findings: &mut CheckFindings) -> StoredIndex {
    let mut stored = StoredIndex::new();
    let mut ids = HashSet::new();
    for (channel, history) in records.histories.iter().enumerate() {
        let mut last_by_source: HashMap<u16, (MessageKey, i64)> = HashMap::new();
        for (index, entry) in history.iter().enumerate() {
            findings.counts.stored += 1;
            let expected = index as u64 + 1;
            if entry.seq != expected {
                findings.violations.push(Violation::SequenceBreak { channel, expected, found: entry.seq });
            }
            if !ids.insert(entry.id) {
                findings.violations.push(Violation::DuplicateId { id: entry.id });
            }
            let Some(key) = entry.key.filter(|&k| was_sent(records, k, channel, &entry.from)) else {
                findings.violations.push(Violation::UnknownMessage { channel, seq: entry.seq });
                continue;
            };
            if stored.insert(key, (channel, entry.id, entry.seq)).is_some() {
                findings.violations.push(Violation::StoredTwice { key, channel });
            } else if let Some(&(later, later_id)) = last_by_source.get(&key.source).filter(|l| l.0.index > key.index) {
                // Ids grow with time, so a larger one shows that the repetition was stored, and not the first SEND.
                if entry.id > later_id && was_repeated_after_deadline(records, key) {
                    continue;
                }
                findings.violations.push(Violation::SenderOrder { channel, earlier: key, later });
            }
            last_by_source.insert(key.source, (key, entry.id));
        }
    }
    stored
}

/// A SEND whose outcome stays unknown beyond its deadline may be given up without a response, so later ones can be
/// stored before its client repeats it.
fn was_repeated_after_deadline(records: &RunRecords<'_>, key: MessageKey) -> bool {
    records.sources.get(usize::from(key.source)).zip(find_sent(records, key)).is_some_and(|(source, sent)| {
        let deadline_us = sent.at_us + micros(SEND_DEADLINE);
        source.was_disconnected(sent) && sent.responses.first().is_none_or(|response| response.at_us > deadline_us)
    })
}

fn was_sent(records: &RunRecords<'_>, key: MessageKey, channel: usize, from: &str) -> bool {
    let source = usize::from(key.source);
    let sent = find_sent(records, key);
    let sender_matches = match records.plan.conns.get(source) {
        Some(conn) => records.plan.users[conn.user] == from,
        None => records.plan.users.iter().any(|u| u == from),
    };
    sender_matches && sent.is_some_and(|s| s.channel == channel)
}

fn check_responses(records: &RunRecords<'_>, stored: &StoredIndex, findings: &mut CheckFindings) {
    for (source_index, source) in records.sources.iter().enumerate() {
        let is_stuck = records.plan.conns.get(source_index).is_some_and(|c| c.is_stuck);
        if let Some(reason) = source.end_reason.clone().filter(|_| !is_stuck) {
            findings.violations.push(Violation::ConnectionEnded { source: source_index, reason });
        }
        let mut extra_responses = source.unmatched_responses;
        for (index, sent) in source.sent.iter().enumerate() {
            let key = MessageKey { source: source_id(source_index), index: u32::try_from(index).unwrap_or(u32::MAX) };
            findings.counts.sent += 1;
            extra_responses += (sent.responses.len() as u64).saturating_sub(1);
            let Some(response) = sent.responses.first() else {
                findings.violations.push(Violation::NoResponse(key));
                continue;
            };
            if response.reason == SYSTEM_ERROR {
                findings.counts.refused += 1;
                // After a reconnect, the refusal covers only the repeated SEND, and not the first one.
                if stored.contains_key(&key) && !source.has_reconnected_since(sent) {
                    let id = response.id;
                    let sent_us = sent.at_us;
                    let refused_us = response.at_us;
                    findings.violations.push(Violation::RefusedButStored { key, id, sent_us, refused_us });
                }
                continue;
            }
            if !response.is_success() {
                findings.violations.push(Violation::Refused { key, reason: response.reason });
                continue;
            }
            findings.counts.acked += 1;
            match stored.get(&key) {
                None => findings.violations.push(Violation::Lost {
                    key,
                    channel: sent.channel,
                    id: response.id,
                    seq: response.seq,
                }),
                Some(&(_, id, seq)) if id != response.id || (response.seq != 0 && seq != response.seq) => {
                    findings.violations.push(Violation::AckMismatch {
                        key,
                        acked: (response.id, response.seq),
                        stored: (id, seq),
                    });
                }
                Some(_) => {}
            }
        }
        if extra_responses > 0 {
            findings.violations.push(Violation::DuplicateResponse { source: source_index, count: extra_responses });
        }
    }
}

fn source_id(source: usize) -> u16 {
    u16::try_from(source).unwrap_or(u16::MAX)
}

fn check_deliveries(records: &RunRecords<'_>, stored: &StoredIndex, findings: &mut CheckFindings) {
    let mut delivered_by_conn: Vec<HashSet<MessageKey>> = Vec::with_capacity(records.plan.conns.len());
    for (conn, source) in records.sources.iter().enumerate().take(records.plan.conns.len()) {
        let mut delivered_keys: HashSet<MessageKey> = HashSet::with_capacity(source.deliveries.len());
        let mut last_seqs: HashMap<usize, u64> = HashMap::new();
        for delivery in &source.deliveries {
            let location = delivery.key.and_then(|k| stored.get(&k).map(|s| (k, *s)));
            let Some((key, (channel, _, seq))) = location
                .filter(|(_, (c, id, seq))| delivery.channel == Some(*c) && delivery.id == *id && delivery.seq == *seq)
            else {
                findings.violations.push(Violation::DeliveryMismatch { conn, id: delivery.id, seq: delivery.seq });
                continue;
            };
            if usize::from(key.source) == conn {
                // After a reconnect, the connection is a new one, and gets the messages that the old one had sent.
                if !find_sent(records, key).is_some_and(|sent| source.has_reconnected_since(sent)) {
                    findings.violations.push(Violation::Echoed { conn, key });
                }
                continue;
            }
            if !delivered_keys.insert(key) {
                findings.counts.duplicates += 1;
                continue;
            }
            findings.counts.delivered += 1;
            let last_seq = last_seqs.entry(channel).or_default();
            if *last_seq > seq {
                findings.violations.push(Violation::DeliveryOrder { conn, channel, seq, after: *last_seq });
            }
            *last_seq = seq.max(*last_seq);
        }
        delivered_by_conn.push(delivered_keys);
    }
    for (&key, &(channel, _, seq)) in stored {
        for conn in records.plan.receivers(channel, usize::from(key.source)) {
            let was_disconnected = || {
                !records.plan.fetches_missed
                    && records
                        .sources
                        .get(conn)
                        .zip(find_sent(records, key))
                        .is_some_and(|(source, sent)| source.was_disconnected(sent))
            };
            if !delivered_by_conn.get(conn).is_some_and(|s| s.contains(&key)) && !was_disconnected() {
                let acked = is_acked(records, key);
                findings.violations.push(Violation::NotDelivered { key, channel, seq, conn, acked });
            }
        }
    }
}

fn check_webhooks(records: &RunRecords<'_>, stored: &StoredIndex, findings: &mut CheckFindings) {
    let mut notified_keys = HashSet::with_capacity(records.webhooks.len());
    for notified in records.webhooks {
        let location = notified.key.and_then(|k| stored.get(&k).map(|s| (k, *s)));
        match location.filter(|(_, (_, id, seq))| notified.id == *id && notified.seq == *seq) {
            Some((key, _)) => {
                findings.counts.notified += u64::from(notified_keys.insert(key));
            }
            None => findings.violations.push(Violation::WebhookMismatch { id: notified.id, seq: notified.seq }),
        }
    }
    for (&key, &(channel, _, seq)) in stored {
        if !notified_keys.contains(&key) {
            findings.violations.push(Violation::WebhookMissing { key, channel, seq, acked: is_acked(records, key) });
        }
    }
}

fn find_sent<'a>(records: &RunRecords<'a>, key: MessageKey) -> Option<&'a SentMessage> {
    records.sources.get(usize::from(key.source))?.sent.get(usize::try_from(key.index).ok()?)
}

fn is_acked(records: &RunRecords<'_>, key: MessageKey) -> bool {
    find_sent(records, key).and_then(SentMessage::ack).is_some()
}
