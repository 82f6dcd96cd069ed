//! Tests that the gateway's liveness check fails while a reactor hangs.

use std::time::Duration;

use wk_config::Reactor;
use wk_gateway::reactor::Command;

use crate::harness::{Harness, TIMEOUT, settings};

test_with_both_drivers! {
    liveness_check_fails_while_a_reactor_hangs,
}

fn liveness_check_fails_while_a_reactor_hangs(driver: Reactor) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for reactors in [1, 3] {
        let harness = Harness::without_accepting(settings(driver), reactors);
        let liveness = harness.reactors.liveness.clone();
        let is_alive =
            |timeout| runtime.block_on(async { tokio::time::timeout(timeout, liveness.wait_alive()).await.is_ok() });
        assert!(is_alive(TIMEOUT), "{reactors} reactors are running");
        // `StopAccept` makes the reactor report an event, and `block_next_event` blocks it there. A check that arrives
        // in the same batch as the command is still answered, so try several times.
        let guard = harness.block_next_event();
        harness.reactors.main.post_one(Command::StopAccept);
        assert!((0..30).any(|_| !is_alive(Duration::from_millis(300))), "one of {reactors} reactors hangs");
        drop(guard);
        assert!(is_alive(TIMEOUT), "the reactor has resumed");
        harness.reactors.drain();
        assert!(is_alive(TIMEOUT), "an ended reactor does not fail the check");
    }
}
