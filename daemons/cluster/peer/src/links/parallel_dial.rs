//! Dials several addresses of one node in parallel.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::sleep;
use wk_os::backoff::Backoff;

use crate::limits::PARALLEL_DIAL_DELAY;

/// Dials each address a little later than the one before. Returns the first connection, or the first error of each
/// address when all have failed. The addresses must be distinct.
///
/// Until then, an address that has failed is retried with `backoff`. The former address of a node often fails only by
/// a timeout. A node that restarts meanwhile would be marked as down if its current address had to wait for that.
pub(super) async fn first_connection<'a, C, E, F: Future<Output = Result<C, E>>>(
    addresses: &'a [String],
    backoff: &Backoff,
    dial: impl Fn(&'a str) -> F,
) -> Result<(String, C), Vec<(String, E)>> {
    let dial = &dial;
    let attempt = |address: &'a String, delay: Duration, backoff: Backoff| async move {
        sleep(delay).await;
        (address, dial(address).await, backoff)
    };
    let mut attempts: FuturesUnordered<_> = (0..)
        .zip(addresses)
        .map(|(index, address)| attempt(address, PARALLEL_DIAL_DELAY * index, backoff.clone()))
        .collect();
    let mut failures: Vec<(String, E)> = Vec::new();
    while failures.len() < addresses.len()
        && let Some((address, result, mut backoff)) = attempts.next().await
    {
        match result {
            Ok(conn) => return Ok((address.clone(), conn)),
            Err(_) if failures.iter().any(|(failed, _)| failed == address) => {}
            Err(err) => failures.push((address.clone(), err)),
        }
        attempts.push(attempt(address, backoff.next_delay(), backoff));
    }
    Err(failures)
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::limits::PEER_HANDSHAKE_TIMEOUT;

    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

    type Outcome = Result<(String, ()), Vec<(String, &'static str)>>;

    /// The current address refuses connections during `downtime`, and the former one never answers. Also returns the
    /// time that the dialling took.
    async fn dial_restarting_node(downtime: Duration) -> (Outcome, Duration) {
        let start = Instant::now();
        let addresses = ["current", "former"].map(str::to_owned);
        let dial = |address| async move {
            if address == "former" {
                sleep(PEER_HANDSHAKE_TIMEOUT).await;
                return Err("timeout");
            }
            if start.elapsed() < downtime { Err("refused") } else { Ok(()) }
        };
        (first_connection(&addresses, &BACKOFF, dial).await, start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn silent_address_does_not_delay_reconnect() {
        let (outcome, elapsed) = dial_restarting_node(Duration::from_millis(500)).await;
        assert_eq!(outcome, Ok(("current".to_owned(), ())));
        assert_eq!(elapsed, Duration::from_millis(100 + 200 + 400));
    }

    #[tokio::test(start_paused = true)]
    async fn retries_end_when_every_address_has_failed() {
        let (outcome, elapsed) = dial_restarting_node(Duration::MAX).await;
        assert_eq!(outcome, Err(vec![("current".to_owned(), "refused"), ("former".to_owned(), "timeout")]));
        assert_eq!(elapsed, PARALLEL_DIAL_DELAY + PEER_HANDSHAKE_TIMEOUT);
    }
}
