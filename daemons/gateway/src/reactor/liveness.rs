//! Liveness check of the reactors, which answers the supervisor's health check. If one reactor hangs, the whole gateway
//! fails the check.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::timeout;

use super::control::{Command, MailboxMessage};
use crate::messages::Mailbox;

/// Interval for checking whether a reactor that does not answer has ended.
const END_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Access to one reactor for the check.
#[derive(Debug, Clone)]
pub(super) struct ReactorProbe {
    pub(super) mailbox: Arc<Mailbox<MailboxMessage>>,
    /// The reactor has been drained, so its mailbox is not read any more.
    pub(super) ended: Arc<AtomicBool>,
}

/// Liveness check of all reactors.
#[derive(Debug, Clone)]
pub struct Liveness(pub(super) Vec<ReactorProbe>);

impl Liveness {
    /// Returns when every reactor has answered or ended. Does not return while a reactor hangs.
    ///
    /// # Cancel safety
    /// Safe: responses that arrive after the cancellation are ignored.
    pub async fn wait_alive(&self) {
        let pings: Vec<_> = self.0.iter().map(|probe| (probe, probe.ping())).collect();
        for (probe, mut rx) in pings {
            // `is_err` means a timeout: keep waiting, unless the reactor has ended. The wait also ends if the reactor
            // drops the request.
            while timeout(END_POLL_INTERVAL, &mut rx).await.is_err() && !probe.ended.load(Ordering::Acquire) {}
        }
    }
}

impl ReactorProbe {
    fn ping(&self) -> oneshot::Receiver<()> {
        let (tx, rx) = oneshot::channel();
        self.mailbox.post_one(Command::HealthCheck(tx));
        rx
    }
}
