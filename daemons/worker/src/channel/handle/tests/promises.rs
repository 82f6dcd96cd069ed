//! Guarantees that hold whatever happens to the replies of the cluster.

use proptest::prelude::*;

use super::*;

/// One step of a history.
#[derive(Debug, Clone, Copy)]
enum Step {
    Send(u8),
    Flush,
    Facts,
    /// Reply to the oldest append: stored, stored but the reply is lost, or not stored.
    Append(u8),
    Settle,
    Tick,
    /// A hook answers any open question: it allows the message, or changes it.
    Answer(prop::sample::Index, bool),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0_u8..3).prop_map(Step::Send),
        2 => Just(Step::Flush),
        2 => Just(Step::Facts),
        3 => (0_u8..4).prop_map(Step::Append),
        1 => Just(Step::Settle),
        1 => Just(Step::Tick),
        3 => (any::<prop::sample::Index>(), any::<bool>()).prop_map(|(which, change)| Step::Answer(which, change)),
    ]
}

proptest! {
    /// Whatever happens to replies: a channel has one append in flight; the log has the messages in the order in which they were sent, without
    /// gaps or duplicates; every SEND is answered once, with its sequence; and everything is distributed in the order of the log.
    #[test]
    fn channels_keep_their_promises(steps in proptest::collection::vec(step(), 1..120), hooked: bool) {
        let before_send = hooked.then(|| BeforeSend { within_ms: 200, or_allow: true, ..BeforeSend::default() });
        let mut b = Bench::new(Rules { batch_messages: 3, before_send, ..Rules::default() });
        let names = ["u2@u1", "u3@u1", "u4@u1"];
        let (mut sent, mut distributed) = (Vec::new(), Vec::new());
        let mut next = 0;
        let mut run = |b: &mut Bench, step: Step| {
            match step {
                Step::Send(n) => {
                    next += 1;
                    let name = names[usize::from(n)];
                    b.send(next, name, ChannelType::PERSON, "u1");
                    sent.push((name, next));
                }
                Step::Flush => drop(b.flush()),
                Step::Facts => drop(b.answer_lookups()),
                Step::Append(how) if !b.out.appends.is_empty() => {
                    let (request, _, batches) = b.out.appends.remove(0);
                    let reply = match how {
                        0 => Err(Code::NotReady),
                        1 => { b.cluster.append(&batches); Err(Code::UnknownOutcome) }
                        _ => Ok(b.cluster.append(&batches)),
                    };
                    b.channels.appended(request, reply, b.now, &mut b.out);
                    b.flush();
                }
                Step::Append(_) => {}
                Step::Answer(which, change) if !b.out.questions.is_empty() => {
                    let number = b.out.questions.remove(which.index(b.out.questions.len())).1;
                    b.say(number, if change { Answer::Change(b"changed") } else { Answer::Allow }).flush();
                }
                Step::Answer(..) => {}
                Step::Settle => {
                    distributed.extend(b.out.delivers.iter().map(|d| d.0));
                    b.settle_delivers();
                }
                Step::Tick => {
                    b.now.mono_ms += 30;
                    b.channels.tick(b.now, &mut b.out);
                    b.flush();
                }
            }
            // One append per channel at a time.
            let mut open = StdSet::new();
            for (_, _, batches) in &b.out.appends {
                let mut r = Reader::new(batches);
                while !r.is_empty() {
                    let batch = ChannelBatch::read(&mut r).expect("own bytes");
                    assert!(open.insert(batch.channel_id.to_owned()), "two appends of one channel");
                }
            }
        };
        for s in steps {
            run(&mut b, s);
        }
        for _ in 0..400 {
            for s in [Step::Flush, Step::Facts, Step::Tick, Step::Append(2), Step::Append(2), Step::Settle] {
                run(&mut b, s);
            }
        }
        for name in names {
            let ids: Vec<i64> = sent.iter().filter(|(n, _)| *n == name).map(|(_, id)| *id).collect();
            let log: Vec<i64> = b.cluster.log.iter().filter(|(c, ..)| c == name).map(|(_, id, _)| *id).collect();
            prop_assert_eq!(&log, &ids);
            let acks: Vec<_> = b.out.acks.iter().filter(|a| ids.contains(&a.0)).collect();
            prop_assert_eq!(acks.iter().map(|a| a.0).collect::<Vec<_>>(), ids.clone());
            for (seq, ack) in (1..).zip(&acks) {
                prop_assert_eq!((ack.2, ack.3), (seq, Reason::SUCCESS));
            }
            let delivered: Vec<i64> = distributed.iter().copied().filter(|id| ids.contains(id)).collect();
            prop_assert_eq!(delivered, ids);
        }
        prop_assert_eq!(b.channels.under_way(), 0);
        // Everything is settled, so the cursors are at the end of the journal.
        let cursors = b.channels.buckets.unsaved_cursors(true);
        prop_assert!(sent.is_empty() || cursors.iter().map(|c| c.index).max() == Some(b.cluster.index));
    }
}
