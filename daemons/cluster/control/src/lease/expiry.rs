//! Notices the end of a lease, and names its cause.

use wk_proto::{Reason, reasons};

use super::Renewal;

/// Why a node has lost its lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpiryCause {
    /// It was marked as down, or removed.
    Down,
    NoMajority,
    /// No node was known to serve.
    NoServingNode,
    /// The cluster daemon did not run in time, or could not write the lease file.
    RenewedLate,
}

impl ExpiryCause {
    /// Labels for metrics, in the order of the variants.
    pub const LABELS: [&str; 4] = ["down", "no_majority", "no_serving_node", "renewed_late"];

    pub fn reason(self) -> Reason {
        match self {
            Self::Down => reasons::lease_node_down(),
            Self::NoMajority => reasons::lease_no_majority(),
            Self::NoServingNode => reasons::lease_no_serving_node(),
            Self::RenewedLate => reasons::lease_renewed_late(),
        }
    }
}

/// Reports each expiry once.
#[derive(Debug, Default)]
pub struct ExpiryDetector {
    /// The cause if the lease runs out before the next round. `None`: there is no lease.
    pending_cause: Option<ExpiryCause>,
}

impl ExpiryDetector {
    /// Call it before each `renewal` is written. `is_valid`: whether the lease that was last written still holds.
    pub fn check(&mut self, is_valid: bool, renewal: Renewal) -> Option<ExpiryCause> {
        let pending_cause = self.pending_cause.take();
        self.pending_cause = Some(match renewal {
            _ if !is_valid => return pending_cause,
            Renewal::Revoke(cause) => return Some(cause),
            Renewal::Extend(_) | Renewal::Unlimited => ExpiryCause::RenewedLate,
            Renewal::Keep | Renewal::Unconfirmed => ExpiryCause::NoServingNode,
        });
        None
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const EXTEND: Renewal = Renewal::Extend(Duration::from_secs(5));
    const REVOKE: Renewal = Renewal::Revoke(ExpiryCause::NoMajority);

    fn causes(rounds: &[(bool, Renewal)]) -> Vec<ExpiryCause> {
        let mut detector = ExpiryDetector::default();
        rounds.iter().filter_map(|(is_valid, renewal)| detector.check(*is_valid, *renewal)).collect()
    }

    #[test]
    fn each_expiry_is_reported_once_with_its_cause() {
        assert_eq!(causes(&[(false, REVOKE), (false, EXTEND), (true, EXTEND)]), [], "a start");
        assert_eq!(causes(&[(true, EXTEND), (true, REVOKE), (false, REVOKE)]), [ExpiryCause::NoMajority]);
        assert_eq!(causes(&[(true, Renewal::Keep), (false, EXTEND), (true, EXTEND)]), [ExpiryCause::NoServingNode]);
        // After a pause of this process, the other nodes only seem silent.
        assert_eq!(causes(&[(true, EXTEND), (false, REVOKE), (false, EXTEND)]), [ExpiryCause::RenewedLate]);
    }
}
