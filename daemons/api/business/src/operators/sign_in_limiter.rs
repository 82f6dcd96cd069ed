//! Rate limits for attempts to sign in. They slow down password guessing without blocking other operators.

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

use crate::limits::{KNOWN_ADDRESSES_MAX, SIGN_INS_PER_ADDRESS_MAX, SIGN_INS_PER_NODE_MAX, SIGN_INS_WINDOW};

/// Source of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SignInOrigin {
    /// Address of the client.
    pub address: IpAddr,
    /// A browser in which this operator has signed in before. Failed attempts of other people from the same address do
    /// not block this browser.
    pub browser: Option<u64>,
}

impl From<IpAddr> for SignInOrigin {
    fn from(address: IpAddr) -> Self {
        Self { address, browser: None }
    }
}

/// Attempts with the same source are counted together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LimiterKey {
    /// An IP address. For IPv6 it is the /48 network, because one customer can use all its addresses.
    Address(IpAddr),
    Browser(u64),
}

impl LimiterKey {
    fn from_origin(origin: SignInOrigin) -> Self {
        match (origin.browser, origin.address.to_canonical()) {
            (Some(browser), _) => Self::Browser(browser),
            (None, IpAddr::V6(address)) => {
                Self::Address(Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 80)).into())
            }
            (None, address) => Self::Address(address),
        }
    }
}

/// Recent attempts that have not succeeded.
#[derive(Debug, Default)]
pub(super) struct SignInLimiter {
    failed: VecDeque<(Instant, LimiterKey)>,
    /// Addresses from which somebody has signed in, oldest first. The limit of the node does not apply to them, nor to
    /// known browsers.
    known_addresses: VecDeque<LimiterKey>,
}

impl SignInLimiter {
    /// Counts an attempt. If it is refused, returns the time to wait.
    pub(super) fn try_attempt(&mut self, now: Instant, origin: SignInOrigin) -> Result<(), Duration> {
        while self.failed.front().is_some_and(|(time, _)| now.duration_since(*time) >= SIGN_INS_WINDOW) {
            self.failed.pop_front();
        }
        let key = LimiterKey::from_origin(origin);
        let is_known = |key: &LimiterKey| matches!(key, LimiterKey::Browser(_)) || self.known_addresses.contains(key);
        let address_block = self.blocking_attempt(|other| *other == key, SIGN_INS_PER_ADDRESS_MAX);
        let node_block =
            if is_known(&key) { None } else { self.blocking_attempt(|other| !is_known(other), SIGN_INS_PER_NODE_MAX) };
        if let Some(oldest) = address_block.max(node_block) {
            return Err(SIGN_INS_WINDOW - now.duration_since(oldest));
        }
        self.failed.push_back((now, key));
        Ok(())
    }

    /// Returns the time of the attempt that must expire before the limit allows a new one.
    fn blocking_attempt(&self, matches: impl Fn(&LimiterKey) -> bool, max: usize) -> Option<Instant> {
        let counted: Vec<Instant> = self.failed.iter().filter(|(_, key)| matches(key)).map(|(time, _)| *time).collect();
        counted.len().checked_sub(max).and_then(|excess| counted.get(excess).copied())
    }

    /// Records a successful sign-in.
    pub(super) fn record_success(&mut self, origin: SignInOrigin) {
        let address = LimiterKey::from_origin(origin.address.into());
        self.failed.retain(|(_, key)| *key != LimiterKey::from_origin(origin));
        self.known_addresses.retain(|known_address| *known_address != address);
        self.known_addresses.push_back(address);
        if self.known_addresses.len() > KNOWN_ADDRESSES_MAX {
            self.known_addresses.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(address: &str) -> SignInOrigin {
        address.parse::<IpAddr>().unwrap().into()
    }

    #[test]
    fn limit_per_address_returns_the_retry_delay() {
        let mut limiter = SignInLimiter::default();
        let start = Instant::now();
        let after = |s| start + Duration::from_secs(s);
        for second in 0..5 {
            assert_eq!(limiter.try_attempt(after(second), origin("10.0.0.1")), Ok(()));
        }
        assert_eq!(limiter.try_attempt(after(20), origin("10.0.0.1")), Err(Duration::from_secs(40)));
        assert_eq!(limiter.try_attempt(after(20), origin("10.0.0.2")), Ok(()), "other addresses are not limited");
        let browser = SignInOrigin { browser: Some(1), ..origin("10.0.0.1") };
        assert_eq!(
            limiter.try_attempt(after(20), browser),
            Ok(()),
            "at the same address too, where they have signed in before"
        );
        assert_eq!(limiter.try_attempt(after(60), origin("10.0.0.1")), Ok(()), "one failed attempt has expired");
        limiter.record_success(origin("10.0.0.1"));
        assert_eq!(limiter.try_attempt(after(61), origin("10.0.0.1")), Ok(()));
        for _ in 0..4 {
            assert_eq!(limiter.try_attempt(after(61), browser), Ok(()));
        }
        assert!(limiter.try_attempt(after(61), browser).is_err(), "a stolen browser cookie has the same limit");
    }

    #[test]
    fn ipv6_prefix_shares_a_limit_and_known_origins_pass() {
        let mut limiter = SignInLimiter::default();
        let now = Instant::now();
        for last in 0..5 {
            assert_eq!(limiter.try_attempt(now, origin(&format!("2001:db8:1:{last}::{last}"))), Ok(()));
        }
        assert!(limiter.try_attempt(now, origin("2001:db8:1:9::9")).is_err());
        let office = origin("192.0.2.1");
        let home = origin("2001:db8:2::1");
        assert_eq!(limiter.try_attempt(now, office), Ok(()));
        limiter.record_success(office);
        for stranger in 0.. {
            if limiter.try_attempt(now, IpAddr::from([10, 0, stranger, 1]).into()).is_err() {
                break;
            }
        }
        assert!(limiter.try_attempt(now, home).is_err(), "there is a bound on the work");
        assert_eq!(limiter.try_attempt(now, office), Ok(()));
        assert_eq!(limiter.try_attempt(now, SignInOrigin { browser: Some(1), ..home }), Ok(()));
    }
}
