//! Which SENDs may wait for a larger batch.

use super::*;

#[test]
fn only_a_send_right_after_a_sendack_is_expedited() {
    for (gap_ms, expected) in [(0, true), (CLOSED_LOOP_GAP_MS_MAX, true), (CLOSED_LOOP_GAP_MS_MAX + 1, false)] {
        let mut fixture = Fixture::new();
        fixture.open_session(5, false);
        fixture.send(1, None);
        // The fixture accepts each SEND at 1,000 ms.
        fixture.hub.begin_round(1_000 - gap_ms);
        fixture.sendack(1);
        fixture.send(2, None);
        fixture.take_commands();
        assert_eq!(fixture.uplink.0.lock().is_expedited, expected, "{gap_ms} ms");
    }
}
