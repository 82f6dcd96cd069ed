//! Responses to SENDs that come twice, late or never.

use super::*;

#[test]
fn duplicate_sendack_is_written_and_settled_once() {
    let mut fixture = Fixture::new();
    fixture.open_session(6, false);
    fixture.send(1, None);
    fixture.sendack(1);
    fixture.sendack(1);
    let mut commands = fixture.take_commands();
    let Some(Command::Sendack(LOCATION, frame, 40, 7)) = commands.pop_front() else { panic!("no sendack") };
    assert!(commands.is_empty());
    check_frame(&frame, Version::V6, |frame| {
        let ServerFrame::Sendack(ack) = frame else { panic!("not a sendack") };
        assert_eq!(
            (ack.message_id, ack.message_seq, ack.client_seq, ack.client_msg_no, ack.flags.get()),
            (101, 6, 11, "no-1", 2)
        );
    });
    assert_eq!(fixture.uplink.0.lock().settled, [2]);
}

#[test]
fn reactor_learns_of_the_response_to_a_client_that_has_disconnected() {
    let mut fixture = Fixture::new();
    fixture.open_session(5, false);
    fixture.send(1, None);
    fixture.hub.on_event(Event::Closed(LOCATION, CloseReason::PeerClosed));
    fixture.sendack(1);
    let mut commands = fixture.take_commands();
    assert!(matches!(commands.make_contiguous(), [Command::Sendack(LOCATION, frame, 40, 7)] if frame.is_empty()));
}

#[test]
fn send_with_unknown_outcome_waits_for_its_response_and_then_closes_the_connection() {
    let mut fixture = Fixture::new();
    fixture.open_session(5, false);
    fixture.send(1, None);
    fixture.send(2, None);
    fixture.hub.expire(30_999);
    assert!(fixture.take_commands().is_empty());
    fixture.sendack(1);
    assert!(matches!(fixture.take_commands().make_contiguous(), [Command::Sendack(LOCATION, ..)]));
    assert_eq!(fixture.hub.next_due_ms(), Some(31_000));
    fixture.hub.expire(31_000);
    assert!(matches!(fixture.take_commands().make_contiguous(), [Command::Close(LOCATION, CloseReason::SendTimeout)]));
}

impl Fixture {
    fn refuse(&mut self, message_id: i64) {
        self.hub.on_worker_message(WorkerMessage::SendRefused(
            wk_link::SendRefusal::new(Reason::BAN).to_sendack(message_id),
        ));
    }

    fn take_sendack_ids(&mut self) -> Vec<i64> {
        let mut ids = Vec::new();
        for command in self.take_commands() {
            let Command::Sendack(_, frame, ..) = command else { panic!("not a sendack") };
            check_frame(&frame, Version::V6, |frame| {
                let ServerFrame::Sendack(ack) = frame else { panic!("not a sendack") };
                ids.push(ack.message_id);
            });
        }
        ids
    }
}

#[test]
fn responses_of_a_channel_are_written_in_the_order_of_its_sends() {
    let mut fixture = Fixture::new();
    fixture.open_session(6, false);
    (1..=3).for_each(|id| fixture.send(id, None));
    fixture.sendack(3);
    fixture.refuse(2);
    assert!(fixture.take_sendack_ids().is_empty());
    fixture.sendack(1);
    assert_eq!(fixture.take_sendack_ids(), [101, 2, 103]);
}

#[test]
fn response_waits_for_an_earlier_one_only_until_its_deadline() {
    let mut fixture = Fixture::new();
    fixture.open_session(6, false);
    (1..=3).for_each(|id| fixture.send(id, None));
    fixture.refuse(2);
    assert!(fixture.take_sendack_ids().is_empty());
    assert_eq!(fixture.hub.next_due_ms(), Some(6_000));
    fixture.hub.expire(6_000);
    fixture.sendack(3);
    assert_eq!(fixture.take_sendack_ids(), [2, 103]);
}
