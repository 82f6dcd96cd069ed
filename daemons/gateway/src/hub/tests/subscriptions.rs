//! SUB and its response.

use super::*;

#[test]
fn suback_waits_for_push_worker_and_sub_is_in_snapshot() {
    let mut fixture = Fixture::new();
    fixture.open_session(5, false);
    let subscribe = |fixture: &mut Fixture, channel_id: &str, action| {
        let sub = wk_wire::Sub {
            setting: wk_wire::Setting::NONE,
            sub_no: "n".into(),
            channel_id: channel_id.into(),
            channel_type: ChannelType::DATA,
            action,
            param: String::new(),
        };
        fixture.hub.on_event(Event::Sub(Box::new(crate::messages::SubEvent { location: LOCATION, sub, id: None })));
        let (kind, body, token) = fixture.uplink.0.lock().push_items.last().cloned().unwrap();
        assert_eq!(item::Subscription::decode(&body).unwrap(), item::Subscription { conn: LOCATION.conn, channel_id });
        assert!(fixture.take_commands().is_empty(), "no SUBACK before the push worker has the subscription");
        fixture.hub.on_item_received(PushToken::Sub(SubId(token)));
        let Some(Command::Suback(_, frame)) = fixture.take_commands().pop_front() else { panic!("no answer") };
        assert_eq!((frame[0] >> 4, frame.last()), (11, Some(&Reason::SUCCESS.0)));
        kind
    };
    assert_eq!(subscribe(&mut fixture, "d1", wk_wire::SubAction::SUBSCRIBE), Kind::Subscribe);
    assert_eq!(subscribe(&mut fixture, "d2", wk_wire::SubAction::SUBSCRIBE), Kind::Subscribe);
    assert_eq!(subscribe(&mut fixture, "d1", wk_wire::SubAction::UNSUBSCRIBE), Kind::Unsubscribe);
    let kinds = |items: [Vec<SessionItem>; 2]| items.into_iter().flatten().map(|(kind, ..)| kind).collect::<Vec<_>>();
    assert_eq!(kinds(fixture.hub.session_items(Pool::Push, &|_| true)), [Kind::SessionUp, Kind::Subscribe]);
    assert_eq!(kinds(fixture.hub.session_items(Pool::User, &|_| true)), [Kind::SessionUp]);
    subscribe(&mut fixture, "d2", wk_wire::SubAction::UNSUBSCRIBE);
    assert!(fixture.hub.session(LOCATION.conn).unwrap().subscribed_channels.is_none());
}

#[test]
fn edits_subscription_gets_ready_event() {
    for json in [false, true] {
        let mut fixture = Fixture::new();
        fixture.open_session(5, json);
        let sub = wk_wire::Sub {
            setting: wk_wire::Setting::NONE,
            sub_no: String::new(),
            channel_id: "#message_updates".into(),
            channel_type: ChannelType::DATA,
            action: wk_wire::SubAction::SUBSCRIBE,
            param: String::new(),
        };
        fixture.hub.on_event(Event::Sub(Box::new(crate::messages::SubEvent { location: LOCATION, sub, id: None })));
        let token = fixture.uplink.0.lock().push_items.last().unwrap().2;
        assert!(fixture.take_commands().is_empty(), "the push worker does not know it yet");
        fixture.hub.on_item_received(PushToken::Sub(SubId(token)));
        let Some(Command::Suback(LOCATION, frame)) = fixture.take_commands().pop_front() else { panic!("no answer") };
        if json {
            let text = String::from_utf8(frame.to_vec()).unwrap();
            assert!(text.contains(r#""type":"message_updates.ready""#), "{text}");
            assert!(text.contains(r#""data":"{\"enabled\":true}""#), "{text}");
        } else {
            check_frame(&frame, Version::V5, |frame| {
                let ServerFrame::Event(event) = frame else { panic!("not an event") };
                assert_eq!((event.kind, event.data), ("message_updates.ready", &br#"{"enabled":true}"#[..]));
            });
        }
        // The subscription survives a reexec, and is sent to a new push worker together with the session.
        let last_item = fixture.hub.session_items(Pool::Push, &|_| true).into_iter().flatten().last().unwrap();
        assert_eq!(item::Subscription::decode(&last_item.2).unwrap().channel_id, "#message_updates");
    }
}

#[test]
fn visitor_without_token_cannot_subscribe() {
    for (has_valid_token, expected) in [(false, Some(Reason::AUTH_FAIL)), (true, None)] {
        let visitors = wk_types::visitors::Visitors::with_suffix("nn");
        let token_policy = wk_link::TokenPolicy { token_auth_on: true, visitors_on: true, visitors };
        let mut fixture = Fixture::with_settings(Settings { token_policy, ..Settings::default() });
        fixture.login(5, false);
        fixture.connack_with_token(Reason::SUCCESS, has_valid_token);
        fixture.hub.on_item_received(PushToken::Session(LOCATION.conn));
        fixture.take_commands();
        let sub = wk_wire::Sub {
            setting: wk_wire::Setting::NONE,
            sub_no: "n".into(),
            channel_id: "prices".into(),
            channel_type: ChannelType::DATA,
            action: wk_wire::SubAction::SUBSCRIBE,
            param: String::new(),
        };
        fixture.hub.on_event(Event::Sub(Box::new(crate::messages::SubEvent { location: LOCATION, sub, id: None })));
        let reason = fixture.take_commands().pop_front().map(|command| {
            let Command::Suback(_, frame) = command else { panic!("{command:?}") };
            Reason(*frame.last().unwrap())
        });
        assert_eq!(reason, expected, "proven: {has_valid_token}");
    }
}

#[test]
fn poisoned_sub_is_no_longer_pending_and_gets_no_response() {
    let mut fixture = Fixture::new();
    fixture.open_session(5, false);
    let sub = wk_wire::Sub {
        setting: wk_wire::Setting::NONE,
        sub_no: "n".into(),
        channel_id: "prices".into(),
        channel_type: ChannelType::DATA,
        action: wk_wire::SubAction::SUBSCRIBE,
        param: String::new(),
    };
    fixture.hub.on_event(Event::Sub(Box::new(crate::messages::SubEvent { location: LOCATION, sub, id: None })));
    let (kind, body, token) = fixture.uplink.0.lock().push_items.last().cloned().unwrap();
    fixture.hub.on_poison(&PoisonedItem { slot: 0, kind, bucket: Bucket::for_key("ann"), body, token });
    let Some(Command::Suback(LOCATION, frame)) = fixture.take_commands().pop_front() else { panic!("still pending") };
    assert!(frame.is_empty());
}

#[test]
fn restore_writes_ready_subacks_and_reports_lost_conns() {
    let mut fixture = Fixture::new();
    fixture.open_session(5, false);
    let mut state = fixture.hub.pack();
    state.answers.push(wk_proto::gateway::v1::SubState {
        token: 0,
        conn: LOCATION.conn.0,
        answer: Bytes::from_static(b"suback"),
    });
    let lost =
        fixture.hub.restore(HubHandover::unpack(state, &[(LOCATION.conn, LOCATION)].into_iter().collect()).unwrap());
    assert_eq!(lost, []);
    assert!(
        matches!(fixture.take_commands().pop_front(), Some(Command::Suback(LOCATION, frame)) if &frame[..] == b"suback")
    );
    // A session whose socket was not handed over is reported as lost.
    let lost = fixture
        .hub
        .restore(HubHandover::unpack(fixture.hub.pack(), &crate::session::ConnLocations::default()).unwrap());
    assert_eq!(lost.iter().map(|location| location.conn).collect::<Vec<_>>(), [LOCATION.conn]);
}
