//! Liveness check of the reactors, which answers the supervisor's health check. If one reactor hangs, the whole gateway fails the check.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::exchange::{Command, Mailbox, Posted};

/// Interval for checking whether a reactor that does not answer has ended.
const END_CHECK: Duration = Duration::from_millis(50);

/// Access to one reactor for the check.
#[derive(Debug, Clone)]
pub(super) struct HealthCheck {
    pub(super) mailbox: Arc<Mailbox<Posted>>,
    /// The reactor has been drained, so its mailbox is not read any more.
    pub(super) ended: Arc<AtomicBool>,
}

/// Liveness check of all reactors.
#[derive(Debug, Clone)]
pub struct Pulse(pub(super) Vec<HealthCheck>);

impl Pulse {
    /// Returns when every reactor has answered or ended. Does not return while a reactor hangs.
    ///
    /// # Cancel safety
    /// Safe: answers that arrive after the cancellation are ignored.
    pub async fn felt(&self) {
        let asked: Vec<_> = self.0.iter().map(|check| (check, check.ask())).collect();
        for (check, mut answer) in asked {
            // `is_err` means a timeout: keep waiting, unless the reactor has ended. The wait also ends if the reactor drops the request.
            while timeout(END_CHECK, &mut answer).await.is_err() && !check.ended.load(Ordering::Acquire) {}
        }
    }
}

impl HealthCheck {
    fn ask(&self) -> oneshot::Receiver<()> {
        let (tell, answer) = oneshot::channel();
        self.mailbox.post_one(Command::HealthCheck(tell));
        answer
    }
}
