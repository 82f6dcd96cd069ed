//! Tests that the gateway's liveness check fails while a reactor hangs.

use std::time::Duration;

use wk_config::Reactor;
use wk_gateway::exchange::Command;

use crate::rig::{DEADLINE, Rig, settings};

on_both! {
    a_gateway_lives_only_while_every_reactor_turns,
}

fn a_gateway_lives_only_while_every_reactor_turns(on: Reactor) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for reactors in [1, 3] {
        let rig = Rig::closed(settings(on), reactors);
        let pulse = rig.reactors.pulse.clone();
        let felt = |within| runtime.block_on(async { tokio::time::timeout(within, pulse.felt()).await.is_ok() });
        assert!(felt(DEADLINE), "{reactors} reactors turn");
        // `StopAccept` makes the reactor report an event, and `hold_up` blocks it there. A check that arrives in the same batch as the command is
        // still answered, so try several times.
        let held = rig.hold_up();
        rig.reactors.main.post_one(Command::StopAccept);
        assert!((0..30).any(|_| !felt(Duration::from_millis(300))), "one of {reactors} stands still");
        drop(held);
        assert!(felt(DEADLINE), "it goes on");
        rig.reactors.drain();
        assert!(felt(DEADLINE), "who has ended is not missed");
    }
}
