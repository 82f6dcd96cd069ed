//! Tests that liveness checks do not count while the supervisor itself is late, or while a debugger holds the daemon.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use wk_testkit::debugger::Debugger;
use wk_types::Daemon;

use super::{Msg, ProcessEventSender};
use crate::engine::health::LivenessSchedule;
use crate::metrics::Counters;
use crate::process_table::{ProbeResult, ProcessEvent};
use crate::spec::NodeSpec;

/// Defaults of the configuration.
const LIVENESS_PERIOD: Duration = Duration::from_secs(10);
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(2);

fn schedule(clock_origin: Instant) -> LivenessSchedule {
    LivenessSchedule {
        clock_origin,
        daemon: Daemon::Api,
        policies: watch::Sender::new(NodeSpec::standard(Duration::ZERO).liveness()).subscribe(),
    }
}

/// The machine was paused, so the check was sent too late.
#[tokio::test(start_paused = true)]
async fn fault_14_check_sent_late_is_not_a_miss() {
    let dir = tempfile::tempdir().unwrap();
    let (tx, mut rx) = mpsc::channel(8);
    let event_tx = ProcessEventSender { tx, name: "api@0".parse().unwrap(), generation: 1 };
    let started_at = Instant::now();
    let unreachable = wk_rpc::dial_lazy(dir.path().join("nobody.sock"));
    let counters = Arc::new(Counters::default());
    let liveness_task = tokio::spawn(crate::engine::health::run_liveness_checks(
        unreachable,
        event_tx,
        std::process::id(),
        schedule(started_at),
        counters.clone(),
    ));
    tokio::task::yield_now().await;
    let stall = LIVENESS_PERIOD + LIVENESS_TIMEOUT * 2;
    tokio::time::advance(stall).await;
    let first = rx.recv().await;
    assert!(
        matches!(first, Some(Msg::ProcessEvent(_, 1, ProcessEvent::LivenessChecked(ProbeResult::NoResponse)))),
        "{first:?}"
    );
    assert!(started_at.elapsed() >= LIVENESS_PERIOD * 2, "the late check was counted: {:?}", started_at.elapsed());
    assert!(started_at.elapsed() < LIVENESS_PERIOD * 2 + Duration::from_secs(5));
    assert!(counters.engine_lag.get_sample_sum() >= (LIVENESS_TIMEOUT * 2).as_secs_f64(), "the delay is recorded");
    liveness_task.abort();
}

/// The machine was paused between the request and the response.
#[tokio::test(start_paused = true)]
async fn fault_14_check_spanning_a_pause_is_not_a_miss() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("silent.sock");
    // Accepts connections, but never answers.
    let _listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
    let (tx, mut rx) = mpsc::channel(8);
    let event_tx = ProcessEventSender { tx, name: "api@0".parse().unwrap(), generation: 1 };
    let started_at = Instant::now();
    let counters = Arc::new(Counters::default());
    let liveness_task = tokio::spawn(crate::engine::health::run_liveness_checks(
        wk_rpc::dial_lazy(path),
        event_tx,
        std::process::id(),
        schedule(started_at),
        counters.clone(),
    ));
    tokio::task::yield_now().await;
    tokio::time::advance(LIVENESS_PERIOD).await;
    while counters.engine_lag.get_sample_count() == 0 {
        tokio::task::yield_now().await;
    }
    tokio::time::advance(LIVENESS_TIMEOUT * 2).await;
    let first = rx.recv().await;
    assert!(
        matches!(first, Some(Msg::ProcessEvent(_, 1, ProcessEvent::LivenessChecked(ProbeResult::NoResponse)))),
        "{first:?}"
    );
    assert!(
        started_at.elapsed() >= LIVENESS_PERIOD * 2 + LIVENESS_TIMEOUT,
        "the answer was given up too early: {:?}",
        started_at.elapsed()
    );
    liveness_task.abort();
}

/// A debugger may hold the daemon for any time. Checks, pings and new connections then find a socket that does not
/// answer.
#[tokio::test(start_paused = true)]
async fn fault_20_daemon_under_debugger_is_not_flagged() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("held.sock");
    let _listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
    let child = tokio::process::Command::new("sleep").arg("1000").kill_on_drop(true).spawn().unwrap();
    let pid = child.id().unwrap();
    let debugger = Debugger::attach(pid).unwrap();
    let (tx, mut rx) = mpsc::channel(8);
    let event_tx = ProcessEventSender { tx, name: "api@0".parse().unwrap(), generation: 1 };
    let channel = wk_rpc::dial::dial_lazy_with(path, crate::engine::health::DIAL_OPTIONS);
    let started_at = Instant::now();
    let liveness_task = crate::engine::health::run_liveness_checks(
        channel.clone(),
        event_tx.clone(),
        pid,
        schedule(started_at),
        Arc::default(),
    );
    let readiness_task = crate::engine::health::watch_readiness(channel, "api@0/1/nonce".into(), event_tx, pid, true);
    let tasks = tokio::spawn(async move { tokio::join!(liveness_task, readiness_task) });
    let received = tokio::time::timeout(LIVENESS_PERIOD * 6, rx.recv()).await;
    assert!(received.is_err(), "{received:?}");
    drop(debugger);
    let mut missed = false;
    let mut lost = false;
    while !(missed && lost) {
        match rx.recv().await {
            Some(Msg::ProcessEvent(_, 1, ProcessEvent::LivenessChecked(ProbeResult::NoResponse))) => missed = true,
            Some(Msg::ProcessEvent(_, 1, ProcessEvent::HealthLost)) => lost = true,
            other => panic!("{other:?}"),
        }
    }
    tasks.abort();
}
