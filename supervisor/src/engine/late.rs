//! Tests that liveness checks do not count while the supervisor itself is late, or while a debugger holds the daemon.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use wk_testkit::debugger::Debugger;
use wk_types::Daemon;

use super::{FactSender, Msg};
use crate::engine::ready::Rounds;
use crate::metrics::Counters;
use crate::spec::Spec;
use crate::table::{Fact, Probe};

/// Defaults of the configuration.
const LIVE_EVERY: Duration = Duration::from_secs(10);
const LIVE_TIMEOUT: Duration = Duration::from_secs(2);

fn rounds(zero: Instant) -> Rounds {
    Rounds { zero, daemon: Daemon::Api, how: watch::Sender::new(Spec::standard(Duration::ZERO).liveness()).subscribe() }
}

/// The machine was paused, so the check was sent too late.
#[tokio::test(start_paused = true)]
async fn row_14_a_check_that_we_were_late_for_does_not_count() {
    let dir = tempfile::tempdir().unwrap();
    let (tx, mut rx) = mpsc::channel(8);
    let facts = FactSender { tx, name: "api@0".parse().unwrap(), generation: 1 };
    let began = Instant::now();
    let nobody = wk_rpc::dial_lazy(dir.path().join("nobody.sock"));
    let counters = Arc::new(Counters::default());
    let live = tokio::spawn(crate::engine::ready::live(nobody, facts, std::process::id(), rounds(began), counters.clone()));
    tokio::task::yield_now().await;
    let stall = LIVE_EVERY + LIVE_TIMEOUT * 2;
    tokio::time::advance(stall).await;
    let first = rx.recv().await;
    assert!(matches!(first, Some(Msg::Fact(_, 1, Fact::Alive(Probe::Silent)))), "{first:?}");
    assert!(began.elapsed() >= LIVE_EVERY * 2, "the late check was counted: {:?}", began.elapsed());
    assert!(began.elapsed() < LIVE_EVERY * 2 + Duration::from_secs(5));
    assert!(counters.engine_lag.get_sample_sum() >= (LIVE_TIMEOUT * 2).as_secs_f64(), "the delay is recorded");
    live.abort();
}

/// The machine was paused between the request and the answer.
#[tokio::test(start_paused = true)]
async fn row_14_a_check_that_we_heard_too_late_of_does_not_count() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("silent.sock");
    // Accepts connections, but never answers.
    let _listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
    let (tx, mut rx) = mpsc::channel(8);
    let facts = FactSender { tx, name: "api@0".parse().unwrap(), generation: 1 };
    let began = Instant::now();
    let counters = Arc::new(Counters::default());
    let live =
        tokio::spawn(crate::engine::ready::live(wk_rpc::dial_lazy(path), facts, std::process::id(), rounds(began), counters.clone()));
    tokio::task::yield_now().await;
    tokio::time::advance(LIVE_EVERY).await;
    while counters.engine_lag.get_sample_count() == 0 {
        tokio::task::yield_now().await;
    }
    tokio::time::advance(LIVE_TIMEOUT * 2).await;
    let first = rx.recv().await;
    assert!(matches!(first, Some(Msg::Fact(_, 1, Fact::Alive(Probe::Silent)))), "{first:?}");
    assert!(began.elapsed() >= LIVE_EVERY * 2 + LIVE_TIMEOUT, "the answer was given up too early: {:?}", began.elapsed());
    live.abort();
}

/// A debugger may hold the daemon for any time. Checks, pings and new connections then find a socket that does not answer.
#[tokio::test(start_paused = true)]
async fn row_20_whom_a_debugger_holds_is_not_judged() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("held.sock");
    let _listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
    let child = tokio::process::Command::new("sleep").arg("1000").kill_on_drop(true).spawn().unwrap();
    let pid = child.id().unwrap();
    let debugger = Debugger::hold(pid).unwrap();
    let (tx, mut rx) = mpsc::channel(8);
    let facts = FactSender { tx, name: "api@0".parse().unwrap(), generation: 1 };
    let channel = wk_rpc::dial::dial_lazy_with(path, crate::engine::ready::DIAL);
    let began = Instant::now();
    let live = crate::engine::ready::live(channel.clone(), facts.clone(), pid, rounds(began), Arc::default());
    let watch = crate::engine::ready::watch(channel, "api@0/1/nonce".into(), facts, pid, true);
    let both = tokio::spawn(async move { tokio::join!(live, watch) });
    let heard = tokio::time::timeout(LIVE_EVERY * 6, rx.recv()).await;
    assert!(heard.is_err(), "{heard:?}");
    drop(debugger);
    let (mut missed, mut lost) = (false, false);
    while !(missed && lost) {
        match rx.recv().await {
            Some(Msg::Fact(_, 1, Fact::Alive(Probe::Silent))) => missed = true,
            Some(Msg::Fact(_, 1, Fact::HealthLost)) => lost = true,
            other => panic!("{other:?}"),
        }
    }
    both.abort();
}
