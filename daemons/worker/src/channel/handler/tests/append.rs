//! Appends: batches, retries, and messages that are abandoned.

use wk_os::clock::millis;
use wk_types::limits::APPEND_CHANNELS_MAX;

use super::*;

#[test]
fn messages_during_an_append_form_the_next_batch() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.insert("member g1 u1".into());
    fixture.send(1, "g1", GROUP, "u1").flush().respond_lookups();
    fixture.send(2, "g1", GROUP, "u1").flush().send(3, "g1", GROUP, "u1").flush();
    assert_eq!(fixture.out.appends.len(), 1);
    fixture.respond_appends();
    assert_eq!((fixture.out.acks.clone(), fixture.out.appends.len()), (vec![success_ack(1, 1)], 1));
    fixture.respond_appends();
    assert_eq!(fixture.out.acks, [success_ack(1, 1), success_ack(2, 2), success_ack(3, 3)]);
}

#[test]
fn request_respects_channel_limit() {
    let mut fixture = Fixture::new(Rules::default());
    let total = i64::try_from(APPEND_CHANNELS_MAX).expect("small") + 900;
    for id in 1..=total {
        fixture.send(id, &format!("u{id}@u0"), ChannelType::PERSON, "u0");
    }
    fixture.flush().respond_lookups();
    let sizes: Vec<u32> = fixture.out.appends.iter().map(|(_, channels, _)| *channels).collect();
    assert_eq!(sizes.iter().map(|size| i64::from(*size)).sum::<i64>(), total);
    assert!(sizes.iter().all(|size| usize::try_from(*size).expect("small") <= APPEND_CHANNELS_MAX), "{sizes:?}");
}

#[test]
fn rejected_append_fails_client_and_api_messages() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.insert("member g1 u1".into());
    fixture.send(1, "g1", GROUP, "api").send(2, "g1", GROUP, "u1").flush().respond_lookups();
    for (request_id, ..) in std::mem::take(&mut fixture.out.appends) {
        fixture.worker.on_append_reply(request_id, Err(Code::Rejected), fixture.now, &mut fixture.out);
    }
    assert_eq!((&*fixture.out.failed, &*fixture.out.settled), (&[1][..], &[][..]));
    assert_eq!(fixture.out.acks.iter().map(|ack| (ack.0, ack.3)).collect::<Vec<_>>(), [(2, Reason::SYSTEM_ERROR)]);
}

#[test]
fn replay_with_reused_client_msg_no_is_stored() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.send_with(2, ("u2@u1", ChannelType::PERSON), "u1", 0, true).flush();
    // The cluster finds another message under the same `client_msg_no`.
    for (request_id, queries) in std::mem::take(&mut fixture.out.lookups) {
        let other = pb::QueryResult { message_id: 1, number: 1, ..Default::default() };
        let respond = |query: &pb::Query| {
            if matches!(query.kind, Some(pb::query::Kind::Stored(_))) {
                other.clone()
            } else {
                fixture.cluster.respond(query)
            }
        };
        let responses = queries.iter().map(respond).collect();
        fixture.worker.on_lookup_done(request_id, Some(responses));
    }
    fixture.run_until_idle();
    assert_eq!((fixture.out.acks.clone(), fixture.cluster.messages.len()), (vec![success_ack(2, 1)], 1));
}

#[test]
fn unknown_outcome_is_retried_unchanged_and_distributed_once() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.send(1, "u2@u1", ChannelType::PERSON, "u1").flush().respond_lookups();
    let (request_id, _, batches) = fixture.out.appends.remove(0);
    // It was stored, but the reply was lost.
    fixture.cluster.append(&batches);
    fixture.worker.on_append_reply(request_id, Err(Code::UnknownOutcome), fixture.now, &mut fixture.out);
    fixture.flush();
    assert_eq!((fixture.out.appends.len(), fixture.out.acks.len()), (0, 0));
    // The cursor may not pass an entry whose reply was lost.
    assert_eq!(fixture.worker.unsaved_cursors(CursorScope::All), []);
    fixture.now.mono_ms += 100;
    fixture.worker.tick(fixture.now, &mut fixture.out);
    fixture.flush();
    assert_eq!(fixture.out.appends[0].2, batches);
    fixture.respond_appends();
    assert_eq!(
        (fixture.out.acks.clone(), fixture.out.delivers.len(), fixture.cluster.messages.len()),
        (vec![success_ack(1, 1)], 1, 1)
    );
    // The first attempt wrote the journal entry. The cursor passes this entry only when the message is distributed.
    let bucket = u32::from(Bucket::for_key("u2@u1").index());
    let cursor_moved = |fixture: &mut Fixture| {
        fixture.worker.unsaved_cursors(CursorScope::Active).iter().any(|cursor| cursor.bucket == bucket)
    };
    assert!(!cursor_moved(&mut fixture));
    fixture.settle_delivers();
    assert!(cursor_moved(&mut fixture));
}

#[test]
fn unsent_append_is_cancelled_at_deadline() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.send(1, "u2@u1", ChannelType::PERSON, "u1").flush().respond_lookups();
    let (request_id, ..) = fixture.out.appends.remove(0);
    fixture.worker.on_append_reply(request_id, Err(Code::NotReady), fixture.now, &mut fixture.out);
    fixture.now.mono_ms += 6_000;
    fixture.worker.tick(fixture.now, &mut fixture.out);
    fixture.flush();
    assert_eq!((fixture.out.acks.clone(), fixture.out.appends.len()), (vec![(1, 1, 0, Reason::SYSTEM_ERROR)], 0));
    assert_eq!(fixture.worker.in_flight(), 0);
    fixture.send(2, "u2@u1", ChannelType::PERSON, "u1").run_until_idle();
    assert_eq!(fixture.out.acks[1], success_ack(2, 1));
}

#[test]
fn replay_is_deduplicated_before_permission_check() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.insert("member g1 u1".into());
    fixture.send(1, "g1", GROUP, "u1").run_until_idle();
    // The rules change, but a stored decision is not reversed.
    fixture.cluster.rows.clear();
    fixture.worker.invalidate("g1", GROUP, &MemberChange::Unknown);
    fixture.out.acks.clear();
    fixture.send_with(1, ("g1", GROUP), "u1", 0, true).send_with(2, ("g1", GROUP), "u1", 0, true).run_until_idle();
    assert_eq!(fixture.out.acks, [success_ack(1, 1), (2, 2, 0, Reason::SUBSCRIBER_NOT_EXIST)]);
}

#[test]
fn importing_channel_refuses_clients_and_fails_api() {
    let mut fixture = Fixture::new(Rules::default());
    fixture
        .send(1, "u2@u1", ChannelType::PERSON, "u1")
        .send(2, "u2@u1", ChannelType::PERSON, "api")
        .flush()
        .respond_lookups();
    let (request_id, ..) = fixture.out.appends.remove(0);
    fixture.worker.on_append_reply(request_id, Err(Code::Importing), fixture.now, &mut fixture.out);
    assert_eq!((fixture.out.acks.clone(), fixture.out.failed.len()), (vec![(1, 1, 0, Reason::NOT_ALLOW_SEND)], 1));
    assert_eq!((fixture.out.appends.len(), fixture.worker.in_flight()), (0, 0), "it is not tried again");
    assert_eq!(fixture.out.error_codes, [Code::Importing]);
}

#[test]
fn importing_channel_acks_duplicates_and_refuses_new_messages() {
    let mut fixture = Fixture::new(Rules::default());
    fixture
        .send(1, "u2@u1", ChannelType::PERSON, "u1")
        .send(2, "u2@u1", ChannelType::PERSON, "u1")
        .flush()
        .respond_lookups();
    let (request_id, ..) = fixture.out.appends.remove(0);
    let response = pb::ChannelAppended {
        message_ids: vec![1, 77],
        message_seqs: vec![0, 9],
        duplicates: vec![false, true],
        index: 5,
        timestamp: 50,
        ..Default::default()
    };
    fixture.worker.on_append_reply(
        request_id,
        Ok(pb::AppendReply { channels: vec![response] }),
        fixture.now,
        &mut fixture.out,
    );
    assert_eq!(fixture.out.acks, [(1, 1, 0, Reason::NOT_ALLOW_SEND), (2, 77, 9, Reason::SUCCESS)]);
    fixture.flush();
    assert_eq!((fixture.out.delivers.len(), fixture.out.appends.len(), fixture.worker.in_flight()), (0, 0, 0));
}

#[test]
fn disk_full_fails_at_once_unless_outcome_is_unknown() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.send(1, "u2@u1", ChannelType::PERSON, "u1").flush().respond_lookups();
    let (request_id, ..) = fixture.out.appends.remove(0);
    fixture.worker.on_append_reply(request_id, Err(Code::DiskFull), fixture.now, &mut fixture.out);
    assert_eq!((fixture.out.acks.clone(), fixture.worker.in_flight()), (vec![(1, 1, 0, Reason::SYSTEM_ERROR)], 0));
    fixture.send(3, "u3@u1", ChannelType::PERSON, "api").flush().respond_lookups();
    let (request_id, ..) = fixture.out.appends.remove(0);
    fixture.worker.on_append_reply(request_id, Err(Code::DiskFull), fixture.now, &mut fixture.out);
    assert_eq!(fixture.out.error_codes, [Code::DiskFull]);

    fixture.send(2, "u2@u1", ChannelType::PERSON, "u1").flush();
    let batches = fixture.out.appends[0].2.clone();
    fixture.cluster.append(&batches);
    for code in [Code::UnknownOutcome, Code::DiskFull] {
        let (request_id, ..) = fixture.out.appends.remove(0);
        fixture.worker.on_append_reply(request_id, Err(code), fixture.now, &mut fixture.out);
        fixture.now.mono_ms += 100;
        fixture.worker.tick(fixture.now, &mut fixture.out);
        fixture.flush();
    }
    fixture.respond_appends();
    assert_eq!(
        fixture.out.acks.get(1..),
        Some(&[success_ack(2, 1)][..]),
        "it had been stored before the disk was full"
    );
}

#[test]
fn append_without_leader_is_retried_without_backoff() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.send(1, "u2@u1", ChannelType::PERSON, "u1").flush().respond_lookups();
    for _ in 0..10 {
        let (request_id, ..) = fixture.out.appends.remove(0);
        fixture.worker.on_append_reply(request_id, Err(Code::NotLeader), fixture.now, &mut fixture.out);
        assert!(fixture.worker.has_append_retries());
        fixture.now.mono_ms += millis(crate::limits::LEADER_RETRY_DELAY);
        fixture.worker.retry_appends(fixture.now, &mut fixture.out);
        fixture.flush();
    }
    assert_eq!(fixture.run_until_idle().out.acks, [success_ack(1, 1)]);
}
