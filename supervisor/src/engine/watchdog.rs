//! Pings for the watchdog of systemd. They prove that both the control thread and the engine are running.

use std::time::Duration;

use tokio::sync::mpsc;

use super::Command;

/// Pings per watchdog interval. Source: sd_watchdog_enabled(3) recommends at least two.
const PINGS_PER_INTERVAL: u32 = 3;

/// Makes the engine send watchdog pings, as often as systemd expects them (`watchdog_interval`). Runs on the control
/// thread, so that neither thread can hang unnoticed. Never returns, and does nothing without a watchdog.
pub async fn run_watchdog_pings(watchdog_interval: Option<Duration>, commands: mpsc::Sender<Command>) {
    let Some(interval) = watchdog_interval else { return std::future::pending().await };
    let mut tick = tokio::time::interval(interval / PINGS_PER_INTERVAL);
    loop {
        tick.tick().await;
        if commands.try_send(Box::new(|engine| engine.ping_watchdog())).is_err() {
            tracing::warn!("engine is blocked, no ping to systemd");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Row 34 of the fault catalogue: if the control thread hangs, it requests no pings, and if the engine hangs, it
    /// sends none.
    #[tokio::test(start_paused = true)]
    async fn control_thread_requests_engine_pings() {
        let started_at = tokio::time::Instant::now();
        let (commands, mut commands_rx) = mpsc::channel(8);
        let four_pings = async {
            for _ in 0..4 {
                drop(commands_rx.recv().await.unwrap());
            }
        };
        tokio::select! {
            () = run_watchdog_pings(Some(Duration::from_secs(3)), commands) => {}
            () = four_pings => {}
        }
        assert_eq!(started_at.elapsed(), Duration::from_secs(3), "three pings per interval");
    }
}
