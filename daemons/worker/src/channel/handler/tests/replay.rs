//! Tests the replay of the journal during an activation, and messages with explicit receivers.

use super::*;

/// A journal entry of one channel: these message ids, with sequences from 1, sent by connection 44.
fn journal_entry(index: u64, target: TestChannel<'_>, ids: &[i64], sender_channel_ids: &[&str]) -> pb::JournalEntry {
    journal_entry_from(1, index, target, ids, sender_channel_ids)
}

/// Like [`journal_entry`], with sequences from `first_seq`.
pub(super) fn journal_entry_from(
    first_seq: u64,
    index: u64,
    target: TestChannel<'_>,
    ids: &[i64],
    sender_channel_ids: &[&str],
) -> pb::JournalEntry {
    let mut records = bytes::BytesMut::new();
    for (seq, id) in (first_seq..).zip(ids) {
        let message = Message {
            message_id: *id,
            flags: 0,
            setting: 0,
            expire: 0,
            client_seq: 0,
            from_uid: "u1",
            client_msg_no: "",
            topic: "",
            stream_no: "",
            payload: b"p",
        };
        let row = wk_link::record::encode_row(40, &wk_link::record::encode_message(&message));
        wk_link::record::StoredMessage::encode_from_row(&mut records, seq, &row);
    }
    pb::JournalEntry {
        index,
        channel: Some(pb::ChannelRef { id: target.0.into(), r#type: u32::from(target.1.0) }),
        count: u32::try_from(ids.len()).expect("few"),
        records: records.freeze(),
        senders: vec![44; ids.len()],
        sender_channel_ids: sender_channel_ids.iter().map(|n| (*n).to_owned()).collect(),
        ..pb::JournalEntry::default()
    }
}

const PERSON_CHANNEL: TestChannel<'_> = ("u2@u1", ChannelType::PERSON);

/// A worker that has lost all buckets and is activating them again.
fn activating_fixture() -> Fixture {
    let mut fixture = Fixture::new(Rules::default());
    fixture.worker.set_owned(|_| false, &mut fixture.out);
    fixture.worker.set_owned(|_| true, &mut fixture.out);
    fixture
}

impl Fixture {
    fn load_cursors(&mut self, index: u64) {
        self.worker.on_cursors_loaded(
            self.out.last_activation_id,
            4,
            &(0..1024).map(|n| (n, index)).collect::<Vec<_>>(),
        );
    }

    fn open_all_buckets(&mut self) {
        self.worker.open_buckets(self.out.last_activation_id, &(0..1024).collect::<Vec<_>>());
    }

    /// Indexes of cursors that a save would store now.
    fn unsaved_cursors(&mut self) -> Vec<u64> {
        self.worker.unsaved_cursors(CursorScope::Active).iter().map(|cursor| cursor.index).collect()
    }

    /// The push workers settle one Deliver.
    fn settle_deliver(&mut self, index: usize) {
        self.worker.on_deliver_settled(self.out.delivers[index].4, &mut self.out);
    }
}

#[test]
fn journal_is_replayed_before_bucket_opens() {
    let mut fixture = Fixture::new(Rules::default());
    assert!(!fixture.worker.set_owned(|_| false, &mut fixture.out), "losing buckets does not need a newer epoch");
    assert!(fixture.worker.set_owned(|_| true, &mut fixture.out));
    assert!(!fixture.worker.set_owned(|_| true, &mut fixture.out), "nothing new");
    fixture.send(7, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1").flush();
    assert_eq!(fixture.out.lookups.len(), 0);
    fixture.load_cursors(10);
    for index in [10, 11] {
        fixture.worker.replay_journal_entry(&journal_entry(index, PERSON_CHANNEL, &[5], &[]), NOW);
    }
    fixture.flush();
    // 10 is done already; 11 is distributed before anything new.
    assert_eq!(fixture.out.delivers.iter().map(|deliver| (deliver.0, deliver.1)).collect::<Vec<_>>(), [(5, 1)]);
    assert_eq!(fixture.out.audiences, [Audience::AllExcept(ConnId(44))], "the sending connection gets no copy");
    fixture.open_all_buckets();
    fixture.run_until_idle();
    assert_eq!(fixture.out.delivers.iter().map(|deliver| deliver.0).collect::<Vec<_>>(), [5, 7]);
}

#[test]
fn retried_activation_ignores_settlements_of_first_attempt() {
    let mut fixture = activating_fixture();
    fixture.load_cursors(10);
    fixture.worker.replay_journal_entry(&journal_entry(11, PERSON_CHANNEL, &[5, 6], &[]), NOW);
    fixture.flush();
    // The cluster goes away while the journal is read. The second attempt begins at the stored cursor again.
    fixture.load_cursors(10);
    fixture.worker.replay_journal_entry(&journal_entry(11, PERSON_CHANNEL, &[5, 6], &[]), NOW);
    fixture.flush();
    fixture.open_all_buckets();
    assert_eq!(fixture.out.delivers.iter().map(|deliver| deliver.0).collect::<Vec<_>>(), [5, 6, 5, 6]);
    // Both copies of the first message are settled. No copy of the second message is settled, so the cursor must not
    // pass it: a crash would lose it.
    fixture.settle_deliver(0);
    fixture.settle_deliver(2);
    assert_eq!(fixture.unsaved_cursors(), [0_u64; 0]);
    fixture.settle_deliver(1);
    assert_eq!(fixture.unsaved_cursors(), [0_u64; 0], "the copy from the second attempt is not settled yet");
    fixture.settle_deliver(3);
    assert_eq!(fixture.unsaved_cursors(), [11]);
    assert_eq!(fixture.worker.in_flight(), 0);
}

#[test]
fn restored_delivered_entry_only_creates_conversations() {
    let mut fixture = activating_fixture();
    fixture.worker.set_creates_conversations(true);
    fixture.load_cursors(10);
    fixture.worker.replay_journal_entry(
        &pb::JournalEntry { delivered: true, ..journal_entry(11, PERSON_CHANNEL, &[5], &[]) },
        NOW,
    );
    fixture.run_until_idle();
    fixture.open_all_buckets();
    assert_eq!(
        (fixture.out.delivers.len(), fixture.unsaved_cursors()),
        (0, vec![]),
        "the cursor waits for the conversations"
    );
    let requests: Vec<_> = std::mem::take(&mut fixture.out.conversations);
    assert_eq!(requests.iter().map(|(_, changes)| changes.len()).collect::<Vec<_>>(), [2]);
    fixture.worker.on_conversations_created(requests[0].0, true, NOW, &mut fixture.out);
    assert_eq!((fixture.out.delivers.len(), fixture.unsaved_cursors()), (0, vec![11]));
}

#[test]
fn replayed_message_keeps_sender_channel_id() {
    let mut fixture = activating_fixture();
    fixture.load_cursors(10);
    fixture
        .worker
        .replay_journal_entry(&journal_entry(11, ("u1@bot", ChannelType::AGENT), &[5, 6], &["bot", "u1@bot"]), NOW);
    fixture.worker.replay_journal_entry(&journal_entry(12, PERSON_CHANNEL, &[7], &[]), NOW);
    fixture.flush();
    let channel_ids: Vec<_> = fixture
        .out
        .channel_ids
        .iter()
        .map(|(id, sender_channel_id)| (id.as_str(), sender_channel_id.as_str()))
        .collect();
    assert_eq!(channel_ids, [("u1@bot", "bot"), ("u1@bot", "u1@bot"), ("u2@u1", "")]);
}

#[test]
fn append_includes_sender_channel_id() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.send_modified(1, ("u1@bot", ChannelType::AGENT), "u1", |send| send.sender_channel_id = "bot");
    fixture.flush().respond_lookups();
    let (_, _, batches) = fixture.out.appends.first().expect("an append");
    let batch = ChannelBatch::read(&mut Reader::new(batches)).expect("own bytes");
    assert_eq!(batch.senders().map(|(_, id)| id).collect::<Vec<_>>(), ["bot"]);
}

#[test]
fn command_goes_only_to_explicit_receivers() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.insert("member systemcmdonline u9".into());
    let (count, bytes) = Receivers::encode_list(["u1", "u3"]);
    let target = (wk_types::channel::ONLINE_CMD_CHANNEL, ChannelType::TEMP);
    fixture.send_modified(1, target, "api", |send| {
        send.message.flags = 1 | 4;
        send.receivers = Receivers::new(count, &bytes);
    });
    fixture.run_until_idle();
    let delivered: Vec<_> =
        fixture.out.delivers.iter().map(|deliver| (deliver.1, deliver.2.join(","), deliver.3)).collect();
    assert_eq!(delivered, [(0, "u1,u3".to_owned(), RetainUntil::Confirmed)]);
    assert_eq!((fixture.out.member_loads.len(), fixture.out.appends.len(), fixture.out.settled.len()), (0, 0, 0));
    fixture.settle_delivers();
    assert_eq!(fixture.out.settled, [1], "the push workers have it");
}
