//! Guarantees that hold whatever happens to the replies of the cluster.

use proptest::prelude::*;

use super::*;

/// One step of a history.
#[derive(Debug, Clone, Copy)]
enum Step {
    Send(u8),
    Flush,
    Lookups,
    /// Reply to the oldest append: stored, stored but the reply is lost, or not stored.
    Append(u8),
    Settle,
    Tick,
    /// A hook responds to any pending request: it allows the message, or changes it.
    HookResponse(prop::sample::Index, bool),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0_u8..3).prop_map(Step::Send),
        2 => Just(Step::Flush),
        2 => Just(Step::Lookups),
        3 => (0_u8..4).prop_map(Step::Append),
        1 => Just(Step::Settle),
        1 => Just(Step::Tick),
        3 => (any::<prop::sample::Index>(), any::<bool>())
            .prop_map(|(pick, replaces_payload)| Step::HookResponse(pick, replaces_payload)),
    ]
}

proptest! {
    /// Whatever happens to replies: a channel has one append in flight; the log has the messages in the order in which
    /// they were sent, without gaps or duplicates; every SEND is answered once, with its sequence; and everything is
    /// distributed in the order of the log.
    #[test]
    fn order_and_single_ack_hold_for_any_replies(steps in proptest::collection::vec(step(), 1..120), with_hook: bool) {
        let before_send = with_hook.then(
            || BeforeSendConfig { timeout_ms: 200, allow_on_timeout: true, ..BeforeSendConfig::default() });
        let mut fixture = Fixture::new(Rules { batch_messages_max: 3, before_send, ..Rules::default() });
        let channel_ids = ["u2@u1", "u3@u1", "u4@u1"];
        let mut sent = Vec::new();
        let mut distributed = Vec::new();
        let mut last_id = 0;
        let mut run_step = |fixture: &mut Fixture, step: Step| {
            match step {
                Step::Send(n) => {
                    last_id += 1;
                    let channel_id = channel_ids[usize::from(n)];
                    fixture.send(last_id, channel_id, ChannelType::PERSON, "u1");
                    sent.push((channel_id, last_id));
                }
                Step::Flush => drop(fixture.flush()),
                Step::Lookups => drop(fixture.respond_lookups()),
                Step::Append(outcome) if !fixture.out.appends.is_empty() => {
                    let (request_id, _, batches) = fixture.out.appends.remove(0);
                    let reply = match outcome {
                        0 => Err(Code::NotReady),
                        1 => { fixture.cluster.append(&batches); Err(Code::UnknownOutcome) }
                        _ => Ok(fixture.cluster.append(&batches)),
                    };
                    fixture.worker.on_append_reply(request_id, reply, fixture.now, &mut fixture.out);
                    fixture.flush();
                }
                Step::Append(_) => {}
                Step::HookResponse(pick, replaces_payload) if !fixture.out.hook_requests.is_empty() => {
                    let hook_request_id = fixture.out.hook_requests.remove(pick.index(fixture.out.hook_requests.len()))
                        .1;
                    fixture.respond_hook(hook_request_id,
                        if replaces_payload { HookDecision::ReplacePayload(b"changed") } else { HookDecision::Allow })
                            .flush();
                }
                Step::HookResponse(..) => {}
                Step::Settle => {
                    distributed.extend(fixture.out.delivers.iter().map(|deliver| deliver.0));
                    fixture.settle_delivers();
                }
                Step::Tick => {
                    fixture.now.mono_ms += 30;
                    fixture.worker.tick(fixture.now, &mut fixture.out);
                    fixture.flush();
                }
            }
            // One append per channel at a time.
            let mut appending = StdHashSet::new();
            for (_, _, batches) in &fixture.out.appends {
                let mut reader = Reader::new(batches);
                while !reader.is_empty() {
                    let batch = ChannelBatch::read(&mut reader).expect("own bytes");
                    assert!(appending.insert(batch.channel_id.to_owned()), "two appends of one channel");
                }
            }
        };
        for next_step in steps {
            run_step(&mut fixture, next_step);
        }
        for _ in 0..400 {
            for next_step in [Step::Flush, Step::Lookups, Step::Tick, Step::Append(2), Step::Append(2), Step::Settle] {
                run_step(&mut fixture, next_step);
            }
        }
        for channel_id in channel_ids {
            let ids: Vec<i64> = sent.iter().filter(|(sent_to, _)| *sent_to == channel_id).map(|(_, id)| *id).collect();
            let stored_ids: Vec<i64> = fixture.cluster.messages.iter().filter(|(stored_in, ..)| stored_in == channel_id)
                .map(|(_, id, _)| *id)
                .collect();
            prop_assert_eq!(&stored_ids, &ids);
            let acks: Vec<_> = fixture.out.acks.iter().filter(|ack| ids.contains(&ack.0)).collect();
            prop_assert_eq!(acks.iter().map(|ack| ack.0).collect::<Vec<_>>(), ids.clone());
            for (seq, ack) in (1..).zip(&acks) {
                prop_assert_eq!((ack.2, ack.3), (seq, Reason::SUCCESS));
            }
            let delivered: Vec<i64> = distributed.iter().copied().filter(|id| ids.contains(id)).collect();
            prop_assert_eq!(delivered, ids);
        }
        prop_assert_eq!(fixture.worker.in_flight(), 0);
        // Everything is settled, so the cursors are at the end of the journal.
        let cursors = fixture.worker.unsaved_cursors(CursorScope::All);
        prop_assert!(sent.is_empty()
            || cursors.iter().map(|cursor| cursor.index).max() == Some(fixture.cluster.journal_index));
    }
}
