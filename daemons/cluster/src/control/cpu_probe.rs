//! Measures how late the timers of the main thread run. See [`wk_cluster_peer::cpu_delay`].

use tokio::time::{Instant, sleep_until};
use wk_cluster_peer::limits::{CPU_RECOVERY_DELAY, CPU_SHORTAGE_DELAY, PEER_STATE_INTERVAL};
use wk_os::clock::{millis, until_next_tick};

use super::reconciler::Reconciler;

/// Never returns.
pub async fn run(reconciler: Reconciler) {
    let mut had_shortage = false;
    loop {
        let due_at = Instant::now() + until_next_tick(PEER_STATE_INTERVAL);
        sleep_until(due_at).await;
        let delay = reconciler.links().record_timer_delay(due_at.elapsed());
        // The lower threshold keeps a delay near the limit from filling the log.
        let has_shortage = delay >= if had_shortage { CPU_RECOVERY_DELAY } else { CPU_SHORTAGE_DELAY };
        match (had_shortage, has_shortage) {
            (false, true) => tracing::warn!(delay_ms = millis(delay), "this node is short of CPU: its timeouts grow"),
            (true, false) => tracing::info!("this node has enough CPU again"),
            _ => {}
        }
        had_shortage = has_shortage;
    }
}
