use wk_wire::{Frame, ServerFrame, decode_server};

use super::*;
use crate::limits::PARKED_WAIT_MS_MAX;

impl Fixture {
    /// A connection with one SEND in flight and two parked ones, on a node with many SENDs in flight.
    fn with_parked_sends(settings: Settings) -> Self {
        let mut fixture = Self::new(Transport::Tcp, Settings { pending_sends_max: 1, ..settings });
        fixture.feed(&connect());
        fixture.complete_login();
        fixture.feed(&[1, 2, 3, 4].map(|seq| send(seq, 10)).concat());
        fixture.with_conn(|conn, cx| conn.complete_send(0, cx));
        assert!((0..1_000).all(|sender| fixture.admission.admit(sender, fixture.now_ms)));
        fixture
    }

    /// Answers the SEND in flight late. Returns the numbers of all forwarded SENDs, and those of the refused ones.
    fn answer_late(&mut self) -> (Vec<u32>, Vec<u32>) {
        self.now_ms += PARKED_WAIT_MS_MAX;
        self.feed(&send(5, 10));
        self.with_conn(|conn, cx| conn.complete_send(0, cx));
        let mut refused = Vec::new();
        let mut rest = self.out.as_slice();
        while let Some(frame) = Frame::next(rest, 1 << 20).unwrap() {
            let ServerFrame::Sendack(ack) = decode_server(&frame.head, frame.body, Version::V5).unwrap() else {
                panic!("not a SENDACK")
            };
            assert_eq!(ack.reason, Reason::SYSTEM_ERROR);
            refused.push(ack.client_seq);
            rest = &rest[frame.head.head_len + frame.head.body_len..];
        }
        (self.sends().into_iter().map(|(seq, _)| seq).collect(), refused)
    }
}

#[test]
fn sends_that_were_parked_for_long_are_refused_when_many_connections_have_a_backlog() {
    let mut fixture = Fixture::with_parked_sends(Settings::default());
    fixture.shared.input_budget.add(1 << 20);
    assert_eq!(fixture.answer_late(), (vec![1, 2, 5], vec![3, 4]));
    assert_eq!((fixture.metrics.sends_shed.get(), usize::from(fixture.conn.refusal_bytes)), (2, fixture.out.len()));
}

#[test]
fn burst_of_one_client_is_not_refused() {
    assert_eq!(Fixture::with_parked_sends(Settings::default()).answer_late(), (vec![1, 2, 3], vec![]));
}

#[test]
fn nothing_is_refused_if_shedding_is_off() {
    let mut fixture = Fixture::with_parked_sends(Settings { sheds_load: false, ..Settings::default() });
    fixture.shared.input_budget.add(1 << 20);
    assert_eq!(fixture.answer_late(), (vec![1, 2, 3], vec![]));
}

#[test]
fn reading_pauses_before_the_input_budget_is_full() {
    let Fixture { conn, settings, .. } = Fixture::with_parked_sends(Settings::default());
    let half = settings.input_total_bytes_max / 2;
    assert!(conn.wants_read(&settings, half));
    assert!(!conn.wants_read(&settings, half + 1));
}
