//! Tests the checker with made-up records: a clean run passes, and each kind of violation is found.

use super::*;
use crate::load::plan::{ChannelSpec, ConnSpec, Protocol};
use crate::load::records::{Delivery, SendResponse, SentMessage};

/// Ann (two devices), Ben and Cat; a person channel and a group; one backend.
struct FakeRun {
    plan: LoadPlan,
    sources: Vec<SourceRecord>,
    histories: Vec<Vec<HistoryEntry>>,
    webhooks: Vec<WebhookRecord>,
}

impl FakeRun {
    /// A run without violations: ann sends two messages to ben, and ben and the backend each send one to the group.
    fn clean() -> Self {
        let conn = |user, device_flag| ConnSpec { user, device_flag, protocol: Protocol::Binary(5), is_stuck: false };
        let plan = LoadPlan {
            users: vec!["ann".into(), "ben".into(), "cat".into()],
            conns: vec![conn(0, 0), conn(0, 1), conn(1, 0), conn(2, 0)],
            channels: vec![
                ChannelSpec::Person(0, 1),
                ChannelSpec::Group { id: "g".into(), members: vec![0, 1, 2], offline_members: vec!["dan".into()] },
            ],
            backend_count: 1,
            ..LoadPlan::new(1)
        };
        let mut run = Self {
            sources: vec![SourceRecord::default(); plan.source_count()],
            histories: vec![Vec::new(); 2],
            webhooks: Vec::new(),
            plan,
        };
        run.store(0, 0, "ann");
        run.store(0, 0, "ann");
        run.store(2, 1, "ben");
        run.store(4, 1, "cat");
        run
    }

    /// Sends, stores, acknowledges and delivers the next message of a source.
    fn store(&mut self, source: usize, channel: usize, from: &str) -> MessageKey {
        let key = MessageKey {
            source: u16::try_from(source).unwrap(),
            index: u32::try_from(self.sources[source].sent.len()).unwrap(),
        };
        let seq = self.histories[channel].len() as u64 + 1;
        let id = 1000 + i64::try_from(self.webhooks.len()).unwrap();
        let acked_seq = if source < self.plan.conns.len() { seq } else { 0 };
        self.sources[source].sent.push(SentMessage {
            channel,
            at_us: 0,
            responses: vec![SendResponse { reason: 1, id, seq: acked_seq, at_us: 1 }],
        });
        self.histories[channel].push(HistoryEntry { seq, id, key: Some(key), from: from.into() });
        self.webhooks.push(WebhookRecord { key: Some(key), id, seq });
        for conn in self.plan.receivers(channel, source).collect::<Vec<_>>() {
            self.sources[conn].deliveries.push(Delivery { key: Some(key), channel: Some(channel), id, seq, at_us: 0 });
        }
        key
    }

    fn findings(&self) -> CheckFindings {
        check(&RunRecords {
            plan: &self.plan,
            sources: &self.sources,
            histories: &self.histories,
            webhooks: &self.webhooks,
        })
    }

    fn violation_kinds(&self) -> Vec<&'static str> {
        let mut kinds: Vec<_> = self.findings().counts_by_kind().into_iter().map(|(kind, _)| kind).collect();
        kinds.sort_unstable();
        kinds
    }
}

#[test]
fn clean_run_has_no_violations() {
    let run = FakeRun::clean();
    let findings = run.findings();
    assert_eq!(findings.violations, []);
    let expected = MessageCounts {
        sent: 4,
        acked: 4,
        stored: 4,
        delivered: 2 * 2 + 3 + 4,
        notified: 4,
        ..MessageCounts::default()
    };
    assert_eq!(findings.counts, expected);
}

#[test]
fn duplicates_and_system_errors_are_only_counted() {
    let mut run = FakeRun::clean();
    let duplicate = run.sources[2].deliveries[0];
    run.sources[2].deliveries.push(duplicate);
    let duplicate = run.webhooks[0];
    run.webhooks.push(duplicate);
    run.sources[3].sent.push(SentMessage {
        channel: 1,
        at_us: 0,
        responses: vec![SendResponse { reason: 15, id: 0, seq: 0, at_us: 1 }],
    });
    let findings = run.findings();
    assert_eq!(findings.violations, []);
    assert_eq!((findings.counts.duplicates, findings.counts.refused), (1, 1));
}

#[test]
fn check_of_stored_messages_allows_unanswered_ones_only_on_a_closed_connection() {
    let mut run = FakeRun::clean();
    let violations = |run: &FakeRun| {
        let records = RunRecords { plan: &run.plan, sources: &run.sources, histories: &run.histories, webhooks: &[] };
        check_stored(&records).counts_by_kind()
    };
    run.sources[2].deliveries.clear();
    assert_eq!(violations(&run), []);
    run.sources[0].sent.push(SentMessage { channel: 0, at_us: 0, responses: Vec::new() });
    assert_eq!(violations(&run), [("unanswered", 1)]);
    run.sources[0].end_reason = Some("closed by the server".into());
    assert_eq!(violations(&run), []);
    run.histories[0].pop();
    assert_eq!(violations(&run), [("acknowledged but lost", 1)]);
}

#[test]
fn detects_echo_to_sender() {
    let mut run = FakeRun::clean();
    let duplicate = run.sources[2].deliveries[0];
    run.sources[0].deliveries.push(duplicate);
    assert_eq!(run.violation_kinds(), ["sent back to its sender"]);
}

#[test]
fn detects_stored_message_that_was_refused() {
    let mut run = FakeRun::clean();
    run.sources[0].sent[0].responses[0].reason = 15;
    assert_eq!(run.violation_kinds(), ["refused but stored"]);
}

#[test]
fn detects_lost_acked_message() {
    let mut run = FakeRun::clean();
    run.histories[1].pop();
    run.webhooks.pop();
    for source in &mut run.sources {
        source.deliveries.retain(|d| d.key.unwrap().source != 4);
    }
    assert_eq!(run.violation_kinds(), ["acknowledged but lost"]);
}

#[test]
fn detects_ack_mismatch() {
    let mut run = FakeRun::clean();
    run.sources[0].sent[0].responses[0].seq = 7;
    run.sources[2].sent[0].responses[0].id = 7;
    assert_eq!(run.findings().counts_by_kind(), [("acknowledgement differs from the log", 2)]);
}

#[test]
fn detects_sequence_gap_and_duplicate() {
    let mut run = FakeRun::clean();
    run.histories[0][1].seq = 3;
    for delivery in
        run.sources.iter_mut().flat_map(|s| &mut s.deliveries).filter(|d| d.seq == 2 && d.channel == Some(0))
    {
        delivery.seq = 3;
    }
    run.sources[0].sent[1].responses[0].seq = 3;
    run.webhooks[1].seq = 3;
    assert_eq!(run.findings().violations, [Violation::SequenceBreak { channel: 0, expected: 2, found: 3 }]);
    let mut run = FakeRun::clean();
    run.histories[0][1].seq = 1;
    assert!(run.violation_kinds().contains(&"gap or duplicate in sequence"));
}

#[test]
fn detects_double_store_and_duplicate_id() {
    let mut run = FakeRun::clean();
    let duplicate = HistoryEntry { seq: 3, id: 5, ..run.histories[0][1].clone() };
    run.histories[0].push(duplicate);
    assert!(run.violation_kinds().contains(&"stored twice"));
    let mut run = FakeRun::clean();
    run.histories[0][1].id = run.histories[0][0].id;
    assert!(run.violation_kinds().contains(&"one id for two messages"));
}

#[test]
fn detects_unknown_message_in_log() {
    let mut run = FakeRun::clean();
    run.histories[0].push(HistoryEntry {
        seq: 3,
        id: 9,
        key: Some(MessageKey { source: 3, index: 0 }),
        from: "cat".into(),
    });
    assert_eq!(run.violation_kinds(), ["stranger in the log"]);
    let mut run = FakeRun::clean();
    run.histories[0].push(HistoryEntry { seq: 3, id: 9, key: None, from: "cat".into() });
    assert_eq!(run.violation_kinds(), ["stranger in the log"]);
    let mut run = FakeRun::clean();
    run.histories[0][0].from = "ben".into();
    assert!(run.violation_kinds().contains(&"stranger in the log"));
}

#[test]
fn detects_sender_order_violation() {
    let mut run = FakeRun::clean();
    run.histories[0].swap(0, 1);
    run.histories[0][0].seq = 1;
    run.histories[0][1].seq = 2;
    assert!(run.violation_kinds().contains(&"order of a sender"));
}

#[test]
fn detects_missing_and_duplicate_responses() {
    let mut run = FakeRun::clean();
    run.sources[3].sent.push(SentMessage { channel: 1, at_us: 0, responses: Vec::new() });
    assert_eq!(run.findings().violations, [Violation::NoResponse(MessageKey { source: 3, index: 0 })]);
    let mut run = FakeRun::clean();
    let response = run.sources[0].sent[0].responses[0];
    run.sources[0].sent[0].responses.push(response);
    run.sources[2].unmatched_responses = 1;
    assert_eq!(run.findings().counts_by_kind(), [("answered twice", 2)]);
}

#[test]
fn detects_unexpected_refusal() {
    let mut run = FakeRun::clean();
    run.sources[3].sent.push(SentMessage {
        channel: 1,
        at_us: 0,
        responses: vec![SendResponse { reason: 3, id: 0, seq: 0, at_us: 1 }],
    });
    assert_eq!(run.findings().violations, [Violation::Refused { key: MessageKey { source: 3, index: 0 }, reason: 3 }]);
}

#[test]
fn detects_missing_and_mismatched_delivery() {
    let mut run = FakeRun::clean();
    let lost = run.sources[1].deliveries.remove(0);
    let expected = Violation::NotDelivered { key: lost.key.unwrap(), channel: 0, seq: 1, conn: 1, acked: true };
    assert_eq!(run.findings().violations, std::slice::from_ref(&expected));
    assert!(expected.may_be_transient());
    let mut run = FakeRun::clean();
    run.sources[3].deliveries.push(Delivery { key: None, channel: None, id: 77, seq: 1, at_us: 0 });
    assert_eq!(run.findings().violations, [Violation::DeliveryMismatch { conn: 3, id: 77, seq: 1 }]);
    let mut run = FakeRun::clean();
    let mut wrong = run.sources[2].deliveries[0];
    wrong.channel = Some(1);
    run.sources[2].deliveries.push(wrong);
    assert_eq!(run.violation_kinds(), ["delivery differs from the log"]);
}

#[test]
fn detects_out_of_order_first_delivery() {
    let mut run = FakeRun::clean();
    run.sources[2].deliveries.swap(0, 1);
    assert_eq!(run.findings().violations, [Violation::DeliveryOrder { conn: 2, channel: 0, seq: 1, after: 2 }]);
    // The second delivery of an earlier message is not out of order.
    let mut run = FakeRun::clean();
    let duplicate = run.sources[2].deliveries[0];
    run.sources[2].deliveries.push(duplicate);
    assert_eq!(run.findings().violations, []);
}

#[test]
fn detects_missing_and_mismatched_webhook() {
    let mut run = FakeRun::clean();
    run.webhooks.remove(0);
    assert_eq!(run.violation_kinds(), ["not in the sink"]);
    let mut run = FakeRun::clean();
    run.webhooks[0].seq = 9;
    assert_eq!(run.violation_kinds(), ["in the sink but differs from the log", "not in the sink"]);
}

#[test]
fn detects_ended_connection_unless_stuck() {
    let mut run = FakeRun::clean();
    run.sources[3].end_reason = Some("closed".into());
    assert_eq!(run.violation_kinds(), ["connection ended"]);
    run.plan.conns[3].is_stuck = true;
    run.sources[3].deliveries.clear();
    assert_eq!(run.findings().violations, []);
}

#[test]
fn plan_is_deterministic_and_covers_all_protocols() {
    let plan = LoadPlan::new(7);
    assert_eq!((plan.conns.len(), plan.channels.len()), (64, 200));
    for conn in &plan.conns {
        assert!(!plan.user_channels(conn.user).is_empty());
    }
    let versions: HashSet<u8> =
        plan.conns.iter().filter_map(|c| if let Protocol::Binary(v) = c.protocol { Some(v) } else { None }).collect();
    assert_eq!(versions, HashSet::from([2, 3, 4, 5, 6]));
    assert!(plan.conns.iter().any(|c| c.protocol == Protocol::Json));
    assert!(
        plan.channels
            .iter()
            .any(|c| matches!(c, ChannelSpec::Group { offline_members, .. } if !offline_members.is_empty()))
    );
    assert_eq!(format!("{plan:?}"), format!("{:?}", LoadPlan::new(7)));
    assert_ne!(format!("{plan:?}"), format!("{:?}", LoadPlan::new(8)));
}

#[test]
fn key_parses_from_payload() {
    let key = MessageKey { source: 12, index: 345 };
    assert_eq!(MessageKey::from_payload(key.to_string().as_bytes()), Some(key));
    assert_eq!(MessageKey::from_payload(b"12/345/and more"), Some(key));
    assert_eq!(MessageKey::from_payload(b"hello"), None);
}

#[test]
fn missed_delivery_is_allowed_only_while_disconnected() {
    let mut run = FakeRun::clean();
    let early = run.store(2, 1, "ben");
    let late = run.store(2, 1, "ben");
    run.sources[2].sent[late.index as usize].at_us = 500;
    run.sources[2].sent[late.index as usize].responses[0].at_us = 700;
    // The source gets its own message on a later connection of its user.
    run.sources[2].deliveries.push(Delivery { key: Some(late), channel: Some(1), id: 1005, seq: 4, at_us: 0 });
    run.sources[3].deliveries.retain(|delivery| delivery.key != Some(late) && delivery.key != Some(early));
    assert_eq!(run.violation_kinds(), ["not delivered", "sent back to its sender"]);
    for source in [2, 3] {
        run.sources[source].outages.push((600, 900));
    }
    assert_eq!(run.findings().violations.len(), 1, "the early one is missed: {:?}", run.findings().violations);
    // A source that reads the history must not miss a message.
    run.plan.fetches_missed = true;
    assert_eq!(run.findings().counts_by_kind(), [("not delivered", 2)]);
}
