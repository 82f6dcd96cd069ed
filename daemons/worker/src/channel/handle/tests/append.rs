//! Appends: batches, retries, and messages that are given up.

use wk_types::limits::APPEND_CHANNELS_MAX;

use super::*;

#[test]
fn what_comes_during_an_append_forms_the_next_batch() {
    let mut b = Bench::new(Rules::default());
    b.cluster.facts.insert("member g1 u1".into());
    b.send(1, "g1", GROUP, "u1").flush().answer_lookups();
    b.send(2, "g1", GROUP, "u1").flush().send(3, "g1", GROUP, "u1").flush();
    assert_eq!(b.out.appends.len(), 1);
    b.answer_appends();
    assert_eq!((b.out.acks.clone(), b.out.appends.len()), (vec![ok(1, 1)], 1));
    b.answer_appends();
    assert_eq!(b.out.acks, [ok(1, 1), ok(2, 2), ok(3, 3)]);
}

#[test]
fn a_request_holds_no_more_channels_than_the_cluster_takes() {
    let mut b = Bench::new(Rules::default());
    let all = i64::try_from(APPEND_CHANNELS_MAX).expect("small") + 900;
    for id in 1..=all {
        b.send(id, &format!("u{id}@u0"), ChannelType::PERSON, "u0");
    }
    b.flush().answer_lookups();
    let sizes: Vec<u32> = b.out.appends.iter().map(|(_, channels, _)| *channels).collect();
    assert_eq!(sizes.iter().map(|n| i64::from(*n)).sum::<i64>(), all);
    assert!(sizes.iter().all(|n| usize::try_from(*n).expect("small") <= APPEND_CHANNELS_MAX), "{sizes:?}");
}

#[test]
fn what_the_cluster_refuses_is_no_success_to_anybody() {
    let mut b = Bench::new(Rules::default());
    b.cluster.facts.insert("member g1 u1".into());
    b.send(1, "g1", GROUP, "api").send(2, "g1", GROUP, "u1").flush().answer_lookups();
    for (request, ..) in std::mem::take(&mut b.out.appends) {
        b.channels.appended(request, Err(Code::Rejected), b.now, &mut b.out);
    }
    assert_eq!((&*b.out.failed, &*b.out.settled), (&[1][..], &[][..]));
    assert_eq!(b.out.acks.iter().map(|a| (a.0, a.3)).collect::<Vec<_>>(), [(2, Reason::SYSTEM_ERROR)]);
}

#[test]
fn a_replay_with_a_used_client_number_is_a_message_of_its_own() {
    let mut b = Bench::new(Rules::default());
    b.send_with(2, ("u2@u1", ChannelType::PERSON), "u1", 0, true).flush();
    // The cluster finds another message under the same client message number.
    for (load, queries) in std::mem::take(&mut b.out.lookups) {
        let other = pb::Answer { message_id: 1, number: 1, ..Default::default() };
        let of = |q: &pb::Query| if matches!(q.of, Some(pb::query::Of::Stored(_))) { other.clone() } else { b.cluster.answer(q) };
        let answers = queries.iter().map(of).collect();
        b.channels.loaded(load, Some(answers));
    }
    b.all();
    assert_eq!((b.out.acks.clone(), b.cluster.log.len()), (vec![ok(2, 1)], 1));
}

#[test]
fn an_unknown_outcome_is_repeated_unchanged_and_distributed_once() {
    let mut b = Bench::new(Rules::default());
    b.send(1, "u2@u1", ChannelType::PERSON, "u1").flush().answer_lookups();
    let (request, _, batches) = b.out.appends.remove(0);
    // It was stored, but the reply was lost.
    b.cluster.append(&batches);
    b.channels.appended(request, Err(Code::UnknownOutcome), b.now, &mut b.out);
    b.flush();
    assert_eq!((b.out.appends.len(), b.out.acks.len()), (0, 0));
    // The cursor may not pass an entry whose reply was lost.
    assert_eq!(b.channels.buckets.unsaved_cursors(true), []);
    b.now.mono_ms += 100;
    b.channels.tick(b.now, &mut b.out);
    b.flush();
    assert_eq!(b.out.appends[0].2, batches);
    b.answer_appends();
    assert_eq!((b.out.acks.clone(), b.out.delivers.len(), b.cluster.log.len()), (vec![ok(1, 1)], 1, 1));
    // The first attempt wrote the journal entry. The cursor passes this entry only when the message is distributed.
    let bucket = u32::from(Bucket::of("u2@u1").index());
    let moved = |b: &mut Bench| b.channels.buckets.unsaved_cursors(false).iter().any(|c| c.bucket == bucket);
    assert!(!moved(&mut b));
    b.settle_delivers();
    assert!(moved(&mut b));
}

#[test]
fn a_client_that_waits_too_long_hears_15_while_the_order_is_kept() {
    let mut b = Bench::new(Rules::default());
    b.send(1, "u2@u1", ChannelType::PERSON, "u1").flush().answer_lookups();
    let (request, ..) = b.out.appends.remove(0);
    b.channels.appended(request, Err(Code::UnknownOutcome), b.now, &mut b.out);
    b.send(2, "u2@u1", ChannelType::PERSON, "u1").flush();
    b.now.mono_ms += 6_000;
    b.channels.tick(b.now, &mut b.out);
    b.flush();
    assert_eq!(b.out.acks, [(1, 1, 0, Reason::SYSTEM_ERROR)]);
    b.answer_appends();
    // The first message was stored after all: it is distributed, but not answered again. The second message was accepted before its deadline passed.
    assert_eq!(b.out.acks.len(), 1);
    assert_eq!(b.out.delivers.iter().map(|d| d.0).collect::<Vec<_>>(), [1]);
    b.answer_appends();
    assert_eq!(b.cluster.log.iter().map(|l| l.1).collect::<Vec<_>>(), [1, 2]);
}

#[test]
fn an_append_that_was_never_sent_is_called_off_at_the_deadline() {
    let mut b = Bench::new(Rules::default());
    b.send(1, "u2@u1", ChannelType::PERSON, "u1").flush().answer_lookups();
    let (request, ..) = b.out.appends.remove(0);
    b.channels.appended(request, Err(Code::NotReady), b.now, &mut b.out);
    b.now.mono_ms += 6_000;
    b.channels.tick(b.now, &mut b.out);
    b.flush();
    assert_eq!((b.out.acks.clone(), b.out.appends.len()), (vec![(1, 1, 0, Reason::SYSTEM_ERROR)], 0));
    assert_eq!(b.channels.under_way(), 0);
    b.send(2, "u2@u1", ChannelType::PERSON, "u1").all();
    assert_eq!(b.out.acks[1], ok(2, 1));
}

#[test]
fn a_replayed_message_is_looked_up_before_permissions() {
    let mut b = Bench::new(Rules::default());
    b.cluster.facts.insert("member g1 u1".into());
    b.send(1, "g1", GROUP, "u1").all();
    // The rules change, but a stored decision is not reversed.
    b.cluster.facts.clear();
    b.channels.changed("g1", GROUP, &Members::Unknown);
    b.out.acks.clear();
    b.send_with(1, ("g1", GROUP), "u1", 0, true).send_with(2, ("g1", GROUP), "u1", 0, true).all();
    assert_eq!(b.out.acks, [ok(1, 1), (2, 2, 0, Reason::SUBSCRIBER_NOT_EXIST)]);
}

#[test]
fn a_channel_that_is_imported_refuses_clients_and_fails_backends() {
    let mut b = Bench::new(Rules::default());
    b.send(1, "u2@u1", ChannelType::PERSON, "u1").send(2, "u2@u1", ChannelType::PERSON, "api").flush().answer_lookups();
    let (request, ..) = b.out.appends.remove(0);
    b.channels.appended(request, Err(Code::Importing), b.now, &mut b.out);
    assert_eq!((b.out.acks.clone(), b.out.failed.len()), (vec![(1, 1, 0, Reason::NOT_ALLOW_SEND)], 1));
    assert_eq!((b.out.appends.len(), b.channels.under_way()), (0, 0), "it is not tried again");
    assert_eq!(b.out.codes, [Code::Importing]);
}

#[test]
fn what_an_imported_channel_had_before_is_known_beside_what_it_refuses() {
    let mut b = Bench::new(Rules::default());
    b.send(1, "u2@u1", ChannelType::PERSON, "u1").send(2, "u2@u1", ChannelType::PERSON, "u1").flush().answer_lookups();
    let (request, ..) = b.out.appends.remove(0);
    let answer = pb::ChannelAppended {
        message_ids: vec![1, 77],
        message_seqs: vec![0, 9],
        duplicates: vec![false, true],
        index: 5,
        timestamp: 50,
        ..Default::default()
    };
    b.channels.appended(request, Ok(pb::AppendReply { channels: vec![answer] }), b.now, &mut b.out);
    assert_eq!(b.out.acks, [(1, 1, 0, Reason::NOT_ALLOW_SEND), (2, 77, 9, Reason::SUCCESS)]);
    b.flush();
    assert_eq!((b.out.delivers.len(), b.out.appends.len(), b.channels.under_way()), (0, 0, 0));
}

#[test]
fn a_full_disk_is_answered_at_once_unless_the_message_may_be_stored() {
    let mut b = Bench::new(Rules::default());
    b.send(1, "u2@u1", ChannelType::PERSON, "u1").flush().answer_lookups();
    let (request, ..) = b.out.appends.remove(0);
    b.channels.appended(request, Err(Code::DiskFull), b.now, &mut b.out);
    assert_eq!((b.out.acks.clone(), b.channels.under_way()), (vec![(1, 1, 0, Reason::SYSTEM_ERROR)], 0));
    b.send(3, "u3@u1", ChannelType::PERSON, "api").flush().answer_lookups();
    let (request, ..) = b.out.appends.remove(0);
    b.channels.appended(request, Err(Code::DiskFull), b.now, &mut b.out);
    assert_eq!(b.out.codes, [Code::DiskFull]);

    b.send(2, "u2@u1", ChannelType::PERSON, "u1").flush();
    let batches = b.out.appends[0].2.clone();
    b.cluster.append(&batches);
    for code in [Code::UnknownOutcome, Code::DiskFull] {
        let (request, ..) = b.out.appends.remove(0);
        b.channels.appended(request, Err(code), b.now, &mut b.out);
        b.now.mono_ms += 100;
        b.channels.tick(b.now, &mut b.out);
        b.flush();
    }
    b.answer_appends();
    assert_eq!(b.out.acks.get(1..), Some(&[ok(2, 1)][..]), "it had been stored before the disk was full");
}
