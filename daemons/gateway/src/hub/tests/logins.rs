//! Logins that wait for their user worker, or need a token.

use wk_link::TokenRequirement;

use super::*;
use crate::limits::{LOGIN_PROBE_INTERVAL_MS, LOGIN_WINDOW};

/// Returns a hub whose window is full, and in which the login of [`LOCATION`] is queued.
fn with_queued_login() -> Fixture {
    let mut fixture = Fixture::new();
    for index in 0..LOGIN_WINDOW {
        fixture.login_at(ConnLocation { conn: ConnId(1_000 + index as u64), ..LOCATION }, 5, false);
    }
    fixture.uplink.0.lock().user_items.clear();
    fixture.login(5, true);
    fixture.hub.finish_round(&mut Vec::new());
    fixture
}

fn sent_kinds(fixture: &Fixture) -> Vec<Kind> {
    fixture.uplink.0.lock().user_items.iter().map(|(kind, ..)| *kind).collect()
}

#[test]
fn queued_login_counts_as_pending_and_is_answered_later() {
    let mut fixture = with_queued_login();
    assert_eq!(sent_kinds(&fixture), []);
    assert_eq!(fixture.hub.pending_requests(), LOGIN_WINDOW as u64 + 1);
    assert_eq!(fixture.hub.metrics.logins_queued.get(), 1);
    assert_eq!(fixture.hub.next_due_ms(), Some(LOGIN_PROBE_INTERVAL_MS));
    fixture.hub.begin_round(LOGIN_PROBE_INTERVAL_MS);
    fixture.take_commands();
    assert_eq!(sent_kinds(&fixture), [Kind::Connect]);
    assert_eq!(fixture.hub.metrics.logins_queued.get(), 0);
    fixture.connack(Reason::SUCCESS);
    assert!(fixture.hub.session(LOCATION.conn).is_some());
}

#[test]
fn queued_logins_extend_the_timeouts_of_logins() {
    let mut fixture = with_queued_login();
    fixture.hub.begin_round(7);
    fixture.hub.finish_round(&mut Vec::new());
    assert_eq!(fixture.hub.shared.last_login_delay_ms(), 7);
}

#[test]
fn no_worker_hears_of_a_client_that_left_the_queue() {
    let mut fixture = with_queued_login();
    fixture.hub.on_event(Event::Closed(LOCATION, CloseReason::PeerClosed));
    fixture.hub.begin_round(LOGIN_PROBE_INTERVAL_MS);
    fixture.take_commands();
    assert_eq!(sent_kinds(&fixture), []);
}

#[test]
fn only_queued_logins_are_closed_for_a_reexec() {
    let mut fixture = with_queued_login();
    fixture.hub.on_event(Event::Frozen);
    let commands = Vec::from(fixture.take_commands());
    assert!(matches!(commands[..], [Command::Close(LOCATION, _)]), "{commands:?}");
    fixture.hub.on_event(Event::Closed(LOCATION, CloseReason::Refused));
    assert_eq!(sent_kinds(&fixture), []);
}

fn with_default_config() -> Fixture {
    Fixture::with_settings(Settings::from_config(&wk_config::Config::default(), 0, 1).unwrap())
}

#[test]
fn connect_carries_the_token_requirement_of_the_gateway() {
    for (mut fixture, expected) in
        [(with_default_config(), TokenRequirement::Always), (Fixture::new(), TokenRequirement::None)]
    {
        fixture.login(5, false);
        let body = fixture.uplink.0.lock().user_items[0].1.clone();
        assert_eq!(item::Connect::decode(&body).unwrap().token_requirement, expected);
    }
}

#[test]
fn login_is_closed_if_the_worker_has_not_checked_a_required_token() {
    let mut fixture = with_default_config();
    fixture.login(5, false);
    fixture.connack_with_token(Reason::SUCCESS, false);
    let commands = Vec::from(fixture.take_commands());
    assert!(matches!(commands[..], [Command::Close(LOCATION, CloseReason::Refused)]), "{commands:?}");
    fixture.hub.on_event(Event::Closed(LOCATION, CloseReason::Refused));
    assert_eq!(sent_kinds(&fixture), [Kind::Connect, Kind::Closed]);
    assert!(fixture.uplink.0.lock().push_items.is_empty());

    fixture.open_session(5, false);
    assert!(fixture.hub.session(LOCATION.conn).is_some(), "a checked token is accepted");
}
