//! The path of a message through the channel worker.

use wk_types::ChannelKey;

use super::*;

#[test]
fn group_message_is_checked_stored_acked_and_distributed() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.extend(["member g1 u1", "member g1 u2"].map(str::to_owned));
    fixture.send(1, "g1", GROUP, "u1").send(2, "g1", GROUP, "u1").flush();
    // Both messages share one lookup. Nothing is appended before it is answered.
    assert_eq!((fixture.out.lookups.len(), fixture.out.appends.len()), (1, 0));
    fixture.respond_lookups();
    assert_eq!((fixture.out.appends.len(), fixture.out.acks.len()), (1, 0));
    fixture.respond_appends();
    assert_eq!(fixture.out.acks, [success_ack(1, 1), success_ack(2, 2)]);
    fixture.respond_members();
    let delivered: Vec<_> =
        fixture.out.delivers.iter().map(|deliver| (deliver.0, deliver.1, deliver.2.join(","), deliver.3)).collect();
    let receivers = "u1,u2".to_owned();
    assert_eq!(delivered, [(1, 1, receivers.clone(), RetainUntil::Settled), (2, 2, receivers, RetainUntil::Settled)]);
    // The cursor advances when the Delivers are settled.
    assert_eq!(fixture.worker.unsaved_cursors(CursorScope::Active), []);
    fixture.settle_delivers();
    let cursors = fixture.worker.unsaved_cursors(CursorScope::Active);
    assert_eq!(cursors.iter().map(|cursor| cursor.index).collect::<Vec<_>>(), [1]);
    fixture.worker.mark_cursors_saved(&cursors);
    assert_eq!(fixture.worker.unsaved_cursors(CursorScope::Active), []);
    assert_eq!(fixture.worker.in_flight(), 0);
}

#[test]
fn refuses_non_members_bans_and_deny_lists() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.extend(["member g1 u1", "ban g2", "deny u2 u1"].map(str::to_owned));
    fixture
        .send(1, "g1", GROUP, "eve")
        .send(2, "g2", GROUP, "api")
        .send(3, "u2@u1", ChannelType::PERSON, "u1")
        .run_until_idle();
    fixture.send(4, "u2@u1", ChannelType::PERSON, "u2").send(5, "u1@robot", ChannelType::PERSON, "u1").run_until_idle();
    let reasons: Vec<_> = fixture.out.acks.iter().map(|ack| (ack.0, ack.3.0)).collect();
    // Message 2 came through the API: it gets no SENDACK, and it is settled but not stored.
    assert_eq!(reasons, [(1, 3), (3, 4), (4, 1), (5, 1)]);
    assert_eq!((&*fixture.out.settled, &*fixture.out.failed, fixture.cluster.messages.len()), (&[2][..], &[][..], 2));
}

#[test]
fn temporary_ban_expires() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.extend(["member g1 u1", "ban g1 for 1 s"].map(str::to_owned));
    fixture.send(1, "g1", GROUP, "u1").run_until_idle();
    fixture.now.unix_ms += 999;
    fixture.send(2, "g1", GROUP, "u1").run_until_idle();
    fixture.now.unix_ms += 1;
    fixture.send(3, "g1", GROUP, "u1").run_until_idle();
    assert_eq!(fixture.out.acks, [(1, 1, 0, Reason::BAN), (2, 2, 0, Reason::BAN), success_ack(3, 1)]);
}

#[test]
fn refusal_does_not_wait_for_appends() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.extend(["member g1 u1", "member g1 u2"].map(str::to_owned));
    fixture.send(1, "g1", GROUP, "u1").run_until_idle();
    fixture.out.acks.clear();
    fixture.send(2, "g1", GROUP, "u1").send(3, "g1", GROUP, "eve").send(4, "g1", GROUP, "u2").run_until_idle();
    assert_eq!(fixture.out.acks, [(3, 3, 0, Reason::SUBSCRIBER_NOT_EXIST), success_ack(2, 2), success_ack(4, 3)]);
}

#[test]
fn unstored_message_is_acked_after_push_workers_confirm() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.send_with(1, ("u2@u1", ChannelType::PERSON), "u1", 1, false).run_until_idle();
    assert_eq!((fixture.out.acks.len(), fixture.out.appends.len(), fixture.out.delivers.len()), (0, 0, 1));
    assert_eq!((fixture.out.delivers[0].1, fixture.out.delivers[0].3), (0, RetainUntil::Confirmed));
    fixture.settle_delivers();
    assert_eq!(fixture.out.acks, [(1, 1, 0, Reason::SUCCESS)]);
}

#[test]
fn rule_and_member_changes_apply_after_invalidation() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.insert("member g1 u1".into());
    fixture.send(1, "g1", GROUP, "u1").send(2, "u2@u1", ChannelType::PERSON, "u1").run_until_idle();
    fixture.cluster.rows.extend(["member g1 u9", "deny u2 u1"].map(str::to_owned));
    fixture.worker.invalidate("g1", GROUP, &MemberChange::Unknown);
    let body = Encoder::default().encode(&PersonRulesChanged { uid: "u2" });
    let delivery = Delivery {
        position: 9,
        kind: Kind::PersonRulesChanged,
        attempt: Attempt::First,
        bucket: Bucket::default(),
        body,
    };
    fixture.worker.on_item(user_worker_sender(), delivery, NOW, &mut fixture.out);
    assert_eq!(fixture.out.settled.last(), Some(&9));
    fixture.out.delivers.clear();
    fixture.send(3, "g1", GROUP, "u1").send(4, "u2@u1", ChannelType::PERSON, "u1").run_until_idle();
    assert_eq!(fixture.out.acks.last(), Some(&(3, 3, 2, Reason::SUCCESS)));
    assert!(fixture.out.acks.contains(&(4, 4, 0, Reason::IN_BLACKLIST)));
    assert_eq!(fixture.out.delivers[0].2, ["u1", "u9"]);
}

#[test]
fn distribution_pauses_while_push_links_are_congested() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.out.congested = true;
    fixture.send(1, "u2@u1", ChannelType::PERSON, "u1").run_until_idle();
    assert_eq!((fixture.out.acks.len(), fixture.out.delivers.len()), (1, 0));
    fixture.out.congested = false;
    fixture.worker.unblock_all(NOW, &mut fixture.out);
    assert_eq!(fixture.out.delivers.len(), 1);
}

#[test]
fn events_stay_ordered_with_messages() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.extend(["member g1 u1", "member g1 u2"].map(str::to_owned));
    let event = EventOut { occurred_at_ms: 7, id: "e1", kind: "stream.delta", data: b"{}", receivers: Receivers::NONE };
    let body = Encoder::default().encode(&event);
    fixture.out.congested = true;
    fixture.send(1, "g1", GROUP, "u1").run_until_idle();
    fixture.worker.enqueue_event(&ChannelKey::new("g1", GROUP), body, fixture.now);
    fixture.run_until_idle();
    assert_eq!(
        (fixture.out.delivers.len(), fixture.out.events.len()),
        (0, 0),
        "an event does not overtake its message"
    );
    fixture.out.congested = false;
    fixture.worker.unblock_all(fixture.now, &mut fixture.out);
    fixture.run_until_idle();
    assert_eq!(
        (fixture.out.delivers.len(), &*fixture.out.events),
        (1, &[("e1".to_owned(), vec!["u1".to_owned(), "u2".to_owned()])][..])
    );
}

#[test]
fn edit_notice_follows_message_and_omits_id_in_large_channels() {
    for (members, expected_id) in [(1_000, "5"), (1_001, "0")] {
        let mut fixture = Fixture::new(Rules::default());
        fixture.cluster.rows.extend((0..members).map(|n| format!("member g1 u{n}")));
        fixture.out.congested = true;
        fixture.send(5, "g1", GROUP, "u1").run_until_idle();
        let notice = item::EditNotice {
            updated_at_ms: 7,
            message_id: 5,
            message_seq: 1,
            version: 1,
            channel_type: GROUP,
            channel_id: "g1",
            receivers: Receivers::NONE,
        };
        let body = Encoder::default().encode(&notice);
        let delivery =
            Delivery { position: 99, kind: Kind::EditNotice, attempt: Attempt::First, bucket: Bucket::default(), body };
        fixture.worker.on_item(user_worker_sender(), delivery, fixture.now, &mut fixture.out);
        fixture.run_until_idle();
        assert_eq!(
            (fixture.out.delivers.len(), fixture.out.events.len(), fixture.out.settled.last()),
            (0, 0, Some(&99))
        );
        fixture.out.congested = false;
        fixture.worker.unblock_all(fixture.now, &mut fixture.out);
        fixture.run_until_idle();
        assert!(!fixture.out.delivers.is_empty());
        assert_eq!(fixture.out.events.iter().map(|(_, uids)| uids.len()).sum::<usize>(), members);
        assert!(fixture.out.events.iter().all(|(id, _)| id == expected_id), "{members} members");
    }
}

#[test]
fn only_completable_stream_messages_are_marked_as_streaming() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.insert("member g1 u1".into());
    let mut send = |id: i64, completes: bool, setting: u8, payload: &'static [u8]| {
        fixture.worker.set_completes_streams(completes);
        fixture.send_modified(id, ("g1", GROUP), "api", |item| {
            item.message.client_msg_no = ["a", "b", "c", "d"][usize::try_from(id).expect("small") - 1];
            (item.message.setting, item.message.payload) = (setting, payload);
        });
        fixture.run_until_idle();
        *fixture.out.audiences.last().expect("a Deliver")
    };
    let stream = 2;
    let empty = br#"{"type":1,"content":""}"#;
    assert_eq!(send(1, true, stream, empty), Audience::StreamStart);
    assert_eq!(send(2, true, 0, empty), Audience::AllExcept(ConnId::NONE));
    assert_eq!(
        send(3, true, stream, b"thinking"),
        Audience::AllExcept(ConnId::NONE),
        "this payload has no `content` to fill in"
    );
    assert_eq!(
        send(4, false, stream, empty),
        Audience::AllExcept(ConnId::NONE),
        "nodes of an older release write no text into messages"
    );
}

#[test]
fn idle_channels_are_evicted() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.insert("member g1 u1".into());
    fixture.send(1, "g1", GROUP, "u1").run_until_idle().settle_delivers();
    fixture.now.mono_ms += 700_000;
    fixture.worker.tick(fixture.now, &mut fixture.out);
    assert_eq!(fixture.worker.sizes(), Sizes::default());
}

#[test]
fn tick_frees_the_queues_of_a_distributed_burst() {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.extend(["member g1 u1", "member g1 u2"].map(str::to_owned));
    for id in 1..=200 {
        fixture.send(id, "g1", GROUP, "u1");
    }
    fixture.run_until_idle();
    assert_eq!(fixture.out.delivers.len(), 200);
    fixture.settle_delivers();
    fixture.worker.tick(NOW, &mut fixture.out);
    let channel = fixture.worker.channels.find("g1", GROUP).unwrap();
    assert_eq!(channel.incoming.capacity(), 0);
    assert_eq!(channel.append_queue.capacity(), 0);
    assert_eq!(channel.outgoing.capacity(), 0);
    assert_eq!(fixture.worker.parts.distribution.in_flight_capacity(), 0);
}
