//! Limits failed logins for each address. Many users may share an address, so credentials that have worked before are
//! still checked when it is over the limit.

use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicU64, Ordering};

use super::rate_limit::RateLimiter;
use crate::limits::RATE_LIMIT_COUNTERS;

/// A uid and a token.
type Credentials<'a> = (&'a str, &'a str);

#[derive(Debug)]
pub(super) struct FailedLogins {
    failures: RateLimiter,
    hasher: RandomState,
    /// Hashes of credentials that were valid. A new one may replace an older one.
    valid_hashes: Box<[AtomicU64]>,
}

impl Default for FailedLogins {
    fn default() -> Self {
        Self {
            failures: RateLimiter::default(),
            hasher: RandomState::new(),
            valid_hashes: (0..RATE_LIMIT_COUNTERS).map(|_| AtomicU64::new(0)).collect(),
        }
    }
}

impl FailedLogins {
    /// Whether these credentials may be checked.
    pub(super) fn allows_attempt(&self, address: IpAddr, credentials: Credentials<'_>) -> bool {
        let (entry, hash) = self.entry(credentials);
        entry.load(Ordering::Relaxed) == hash || self.failures.has_capacity(network_prefix(address))
    }

    /// Records the result of a check.
    pub(super) fn record(&self, address: IpAddr, credentials: Credentials<'_>, is_valid: bool) {
        let (entry, hash) = self.entry(credentials);
        if is_valid {
            return entry.store(hash, Ordering::Relaxed);
        }
        // If the entry has other credentials, they stay.
        entry.compare_exchange(hash, 0, Ordering::Relaxed, Ordering::Relaxed).ok();
        self.failures.try_acquire(network_prefix(address));
    }

    fn entry(&self, credentials: Credentials<'_>) -> (&AtomicU64, u64) {
        let hash = self.hasher.hash_one(credentials);
        (&self.valid_hashes[usize::try_from(hash % self.valid_hashes.len() as u64).unwrap_or(0)], hash)
    }
}

/// Reduces an IPv6 address to its /64, all of which usually belongs to one machine.
fn network_prefix(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limited_address_still_admits_known_credentials() {
        let logins = FailedLogins::default();
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        let attacker = address("2001:db8::1");
        let same_network = address("2001:db8::2");
        let other = address("192.0.2.1");
        logins.record(same_network, ("ann", "right"), true);
        let is_blocked = |n: u32| {
            logins.record(attacker, ("ann", &n.to_string()), false);
            !logins.allows_attempt(same_network, ("ann", "guess"))
        };
        assert!((0..10_000).any(is_blocked));
        assert!(logins.allows_attempt(same_network, ("ann", "right")));
        assert!(logins.allows_attempt(other, ("ann", "guess")));
    }
}
