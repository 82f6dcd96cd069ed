//! Opens the demo's port. Nothing else waits for it. If the port is taken, this is logged and retried.

use std::net::{SocketAddr, TcpListener};

use tokio::time::{Instant, sleep};

use crate::limits::{DEMO_BIND_RETRY_DELAYS, DEMO_BIND_WARN_AFTER};

/// Returns when the port is open. With `None` it never returns.
///
/// # Cancel safety
/// Dropping the future closes the port.
pub(crate) async fn bind_with_retry(addr: Option<SocketAddr>) -> TcpListener {
    let Some(addr) = addr else { return std::future::pending().await };
    let started = Instant::now();
    let (mut delay, long_delay) = DEMO_BIND_RETRY_DELAYS;
    let mut has_warned = false;
    loop {
        match TcpListener::bind(addr) {
            Ok(listener) => {
                let addr = listener.local_addr().unwrap_or(addr);
                tracing::info!(%addr, "demo: http://{addr}/chatdemo");
                return listener;
            }
            Err(err) if !has_warned && started.elapsed() >= DEMO_BIND_WARN_AFTER => {
                (has_warned, delay) = (true, long_delay);
                tracing::warn!(%addr, %err,
                    "the chat demo waits for its port: set demo.addr to a free one, or demo.on to false");
            }
            Err(err) => tracing::debug!(%addr, %err, "the demo's port is in use"),
        }
        sleep(delay).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn bind_retries_until_port_is_free() {
        let reserved = wk_testkit::reserved_port::ReservedPort::new().unwrap();
        let addr = reserved.addr();
        let other_listener = TcpListener::bind(addr).unwrap();
        let opened = tokio::spawn(bind_with_retry(Some(addr)));
        sleep(DEMO_BIND_WARN_AFTER * 3).await;
        assert!(!opened.is_finished());
        drop(other_listener);
        assert_eq!(opened.await.unwrap().local_addr().unwrap(), addr);
    }
}
