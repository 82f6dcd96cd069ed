//! The path of a message through the channel worker.

use wk_types::ChannelKey;

use super::*;

#[test]
fn a_group_message_is_checked_stored_answered_and_distributed() {
    let mut b = Bench::new(Rules::default());
    b.cluster.facts.extend(["member g1 u1", "member g1 u2"].map(str::to_owned));
    b.send(1, "g1", GROUP, "u1").send(2, "g1", GROUP, "u1").flush();
    // Both messages share one lookup. Nothing is appended before it is answered.
    assert_eq!((b.out.lookups.len(), b.out.appends.len()), (1, 0));
    b.answer_lookups();
    assert_eq!((b.out.appends.len(), b.out.acks.len()), (1, 0));
    b.answer_appends();
    assert_eq!(b.out.acks, [ok(1, 1), ok(2, 2)]);
    b.answer_members();
    let got: Vec<_> = b.out.delivers.iter().map(|d| (d.0, d.1, d.2.join(","), d.3)).collect();
    let both = "u1,u2".to_owned();
    assert_eq!(got, [(1, 1, both.clone(), Keep::UntilSettled), (2, 2, both, Keep::UntilSettled)]);
    // The cursor advances when the Delivers are settled.
    assert_eq!(b.channels.buckets.unsaved_cursors(false), []);
    b.settle_delivers();
    let cursors = b.channels.buckets.unsaved_cursors(false);
    assert_eq!(cursors.iter().map(|c| c.index).collect::<Vec<_>>(), [1]);
    b.channels.buckets.cursors_saved(&cursors);
    assert_eq!(b.channels.buckets.unsaved_cursors(false), []);
    assert_eq!(b.channels.under_way(), 0);
}

#[test]
fn strangers_bans_and_deny_lists() {
    let mut b = Bench::new(Rules::default());
    b.cluster.facts.extend(["member g1 u1", "ban g2", "deny u2 u1"].map(str::to_owned));
    b.send(1, "g1", GROUP, "eve").send(2, "g2", GROUP, "api").send(3, "u2@u1", ChannelType::PERSON, "u1").all();
    b.send(4, "u2@u1", ChannelType::PERSON, "u2").send(5, "u1@robot", ChannelType::PERSON, "u1").all();
    let reasons: Vec<_> = b.out.acks.iter().map(|a| (a.0, a.3.0)).collect();
    // Message 2 came through the API: it gets no SENDACK, and it is settled but not stored.
    assert_eq!(reasons, [(1, 3), (3, 4), (4, 1), (5, 1)]);
    assert_eq!((&*b.out.settled, &*b.out.failed, b.cluster.log.len()), (&[2][..], &[][..], 2));
}

#[test]
fn a_ban_ends_by_itself() {
    let mut b = Bench::new(Rules::default());
    b.cluster.facts.extend(["member g1 u1", "ban g1 for 1 s"].map(str::to_owned));
    b.send(1, "g1", GROUP, "u1").all();
    b.now.unix_ms += 999;
    b.send(2, "g1", GROUP, "u1").all();
    b.now.unix_ms += 1;
    b.send(3, "g1", GROUP, "u1").all();
    assert_eq!(b.out.acks, [(1, 1, 0, Reason::BAN), (2, 2, 0, Reason::BAN), ok(3, 1)]);
}

#[test]
fn answers_keep_the_order_of_the_sends() {
    let mut b = Bench::new(Rules::default());
    b.cluster.facts.extend(["member g1 u1", "member g1 u2"].map(str::to_owned));
    b.send(1, "g1", GROUP, "u1").all();
    b.out.acks.clear();
    // The refused message between two stored ones is answered between them.
    b.send(2, "g1", GROUP, "u1").send(3, "g1", GROUP, "eve").send(4, "g1", GROUP, "u2").all();
    assert_eq!(b.out.acks, [ok(2, 2), (3, 3, 0, Reason::SUBSCRIBER_NOT_EXIST), ok(4, 3)]);
}

#[test]
fn an_unstored_message_is_answered_when_the_push_workers_have_it() {
    let mut b = Bench::new(Rules::default());
    b.send_with(1, ("u2@u1", ChannelType::PERSON), "u1", 1, false).all();
    assert_eq!((b.out.acks.len(), b.out.appends.len(), b.out.delivers.len()), (0, 0, 1));
    assert_eq!((b.out.delivers[0].1, b.out.delivers[0].3), (0, Keep::UntilConfirmed));
    b.settle_delivers();
    assert_eq!(b.out.acks, [(1, 1, 0, Reason::SUCCESS)]);
}

#[test]
fn changed_rules_and_members_count_from_the_answer_on() {
    let mut b = Bench::new(Rules::default());
    b.cluster.facts.insert("member g1 u1".into());
    b.send(1, "g1", GROUP, "u1").send(2, "u2@u1", ChannelType::PERSON, "u1").all();
    b.cluster.facts.extend(["member g1 u9", "deny u2 u1"].map(str::to_owned));
    b.channels.changed("g1", GROUP, &Members::Unknown);
    let body = Encoder::default().encode(&PersonRulesChanged { uid: "u2" });
    let d = Delivery { position: 9, kind: Kind::PersonRulesChanged, replay: false, bucket: Bucket::default(), body };
    b.channels.deliver(user(), d, NOW, &mut b.out);
    assert_eq!(b.out.settled.last(), Some(&9));
    b.out.delivers.clear();
    b.send(3, "g1", GROUP, "u1").send(4, "u2@u1", ChannelType::PERSON, "u1").all();
    assert_eq!(b.out.acks.last(), Some(&(3, 3, 2, Reason::SUCCESS)));
    assert!(b.out.acks.contains(&(4, 4, 0, Reason::IN_BLACKLIST)));
    assert_eq!(b.out.delivers[0].2, ["u1", "u9"]);
}

#[test]
fn waits_for_room_towards_the_push_workers() {
    let mut b = Bench::new(Rules::default());
    b.out.congested = true;
    b.send(1, "u2@u1", ChannelType::PERSON, "u1").all();
    assert_eq!((b.out.acks.len(), b.out.delivers.len()), (1, 0));
    b.out.congested = false;
    b.channels.unblock_all(NOW, &mut b.out);
    assert_eq!(b.out.delivers.len(), 1);
}

#[test]
fn events_leave_in_the_order_of_the_messages_around_them() {
    let mut b = Bench::new(Rules::default());
    b.cluster.facts.extend(["member g1 u1", "member g1 u2"].map(str::to_owned));
    let event = EventOut { occurred_at_ms: 7, id: "e1", kind: "stream.delta", data: b"{}", receivers: Receivers::NONE };
    let body = Encoder::default().encode(&event);
    b.out.congested = true;
    b.send(1, "g1", GROUP, "u1").all();
    b.channels.enqueue_event(&ChannelKey::new("g1", GROUP), body, b.now);
    b.all();
    assert_eq!((b.out.delivers.len(), b.out.events.len()), (0, 0), "an event does not overtake its message");
    b.out.congested = false;
    b.channels.unblock_all(b.now, &mut b.out);
    b.all();
    assert_eq!((b.out.delivers.len(), &*b.out.events), (1, &[("e1".to_owned(), vec!["u1".to_owned(), "u2".to_owned()])][..]));
}

#[test]
fn the_news_of_an_edit_follows_its_message_and_names_it_in_small_channels_only() {
    for (members, named) in [(1_000, "5"), (1_001, "0")] {
        let mut b = Bench::new(Rules::default());
        b.cluster.facts.extend((0..members).map(|n| format!("member g1 u{n}")));
        b.out.congested = true;
        b.send(5, "g1", GROUP, "u1").all();
        let edited = item::EditNotice {
            updated_at_ms: 7,
            message_id: 5,
            message_seq: 1,
            version: 1,
            channel_type: GROUP,
            channel_id: "g1",
            receivers: Receivers::NONE,
        };
        let body = Encoder::default().encode(&edited);
        let d = Delivery { position: 99, kind: Kind::EditNotice, replay: false, bucket: Bucket::default(), body };
        b.channels.deliver(user(), d, b.now, &mut b.out);
        b.all();
        assert_eq!((b.out.delivers.len(), b.out.events.len(), b.out.settled.last()), (0, 0, Some(&99)));
        b.out.congested = false;
        b.channels.unblock_all(b.now, &mut b.out);
        b.all();
        assert!(!b.out.delivers.is_empty());
        assert_eq!(b.out.events.iter().map(|(_, uids)| uids.len()).sum::<usize>(), members);
        assert!(b.out.events.iter().all(|(id, _)| id == named), "{members} members");
    }
}

#[test]
fn only_clients_with_events_get_a_message_that_grows() {
    let mut b = Bench::new(Rules::default());
    b.cluster.facts.insert("member g1 u1".into());
    let mut send = |id: i64, completes: bool, setting: u8, payload: &'static [u8]| {
        b.channels.complete_streams(completes);
        b.channel_send(id, ("g1", GROUP), "api", |x| {
            x.message.client_msg_no = ["a", "b", "c", "d"][usize::try_from(id).expect("small") - 1];
            (x.message.setting, x.message.payload) = (setting, payload);
        });
        b.all();
        *b.out.senders.last().expect("a Deliver")
    };
    let (stream, empty) = (2, br#"{"type":1,"content":""}"#);
    assert_eq!(send(1, true, stream, empty), item::Deliver::GROWS);
    assert_eq!(send(2, true, 0, empty), ConnId::NONE);
    assert_eq!(send(3, true, stream, b"thinking"), ConnId::NONE, "this payload has no `content` to fill in");
    assert_eq!(send(4, false, stream, empty), ConnId::NONE, "nodes of an older release write no text into messages");
}

#[test]
fn memory_is_given_back() {
    let mut b = Bench::new(Rules::default());
    b.cluster.facts.insert("member g1 u1".into());
    b.send(1, "g1", GROUP, "u1").all().settle_delivers();
    b.now.mono_ms += 700_000;
    b.channels.tick(b.now, &mut b.out);
    assert_eq!(b.channels.sizes(), Sizes::default());
}
