//! Rate limits for attempts to sign in. They slow down password guessing without blocking other operators.

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

use crate::limits::{SIGN_IN_SITES_KNOWN, SIGN_INS_OF_NODE, SIGN_INS_OF_SITE, SIGN_INS_WINDOW};

/// Source of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Origin {
    /// Address of the client.
    pub address: IpAddr,
    /// A browser in which this operator has signed in before. Failed attempts of other people from the same address do not block this browser.
    pub browser: Option<u64>,
}

impl From<IpAddr> for Origin {
    fn from(address: IpAddr) -> Self {
        Self { address, browser: None }
    }
}

/// Attempts with the same source are counted together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    /// An IP address. For IPv6 it is the /48 network, because one customer can use all its addresses.
    Site(IpAddr),
    Browser(u64),
}

impl Source {
    fn of(origin: Origin) -> Self {
        match (origin.browser, origin.address.to_canonical()) {
            (Some(browser), _) => Self::Browser(browser),
            (None, IpAddr::V6(address)) => Self::Site(Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 80)).into()),
            (None, address) => Self::Site(address),
        }
    }
}

/// Recent attempts that have not succeeded.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    failed: VecDeque<(Instant, Source)>,
    /// Addresses from which somebody has signed in, oldest first. The limit of the node does not apply to them, nor to known browsers.
    known: VecDeque<Source>,
}

impl Attempts {
    /// Counts an attempt. If it is refused, returns the time to wait.
    pub(super) fn begin(&mut self, now: Instant, from: Origin) -> Result<(), Duration> {
        while self.failed.front().is_some_and(|(at, _)| now.duration_since(*at) >= SIGN_INS_WINDOW) {
            self.failed.pop_front();
        }
        let source = Source::of(from);
        let is_known = |source: &Source| matches!(source, Source::Browser(_)) || self.known.contains(source);
        // Returns the time of the attempt that must expire before the limit allows a new one.
        let filled = |of: &dyn Fn(&Source) -> bool, max: usize| {
            let counted: Vec<Instant> = self.failed.iter().filter(|(_, source)| of(source)).map(|(at, _)| *at).collect();
            counted.len().checked_sub(max).and_then(|over| counted.get(over).copied())
        };
        let of_site = filled(&|other| *other == source, SIGN_INS_OF_SITE);
        let of_node = if is_known(&source) { None } else { filled(&|other| !is_known(other), SIGN_INS_OF_NODE) };
        if let Some(oldest) = of_site.max(of_node) {
            return Err(SIGN_INS_WINDOW - now.duration_since(oldest));
        }
        self.failed.push_back((now, source));
        Ok(())
    }

    /// Records a successful sign-in.
    pub(super) fn succeeded(&mut self, from: Origin) {
        let site = Source::of(from.address.into());
        self.failed.retain(|(_, source)| *source != Source::of(from));
        self.known.retain(|known| *known != site);
        self.known.push_back(site);
        if self.known.len() > SIGN_IN_SITES_KNOWN {
            self.known.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(address: &str) -> Origin {
        address.parse::<IpAddr>().unwrap().into()
    }

    #[test]
    fn who_guesses_waits_and_is_told_how_long() {
        let (mut attempts, start) = (Attempts::default(), Instant::now());
        let after = |s| start + Duration::from_secs(s);
        for second in 0..5 {
            assert_eq!(attempts.begin(after(second), at("10.0.0.1")), Ok(()));
        }
        assert_eq!(attempts.begin(after(20), at("10.0.0.1")), Err(Duration::from_secs(40)));
        assert_eq!(attempts.begin(after(20), at("10.0.0.2")), Ok(()), "others go on");
        let browser = Origin { browser: Some(1), ..at("10.0.0.1") };
        assert_eq!(attempts.begin(after(20), browser), Ok(()), "at the same address too, where they have signed in before");
        assert_eq!(attempts.begin(after(60), at("10.0.0.1")), Ok(()), "one attempt has become old");
        attempts.succeeded(at("10.0.0.1"));
        assert_eq!(attempts.begin(after(61), at("10.0.0.1")), Ok(()));
        for _ in 0..4 {
            assert_eq!(attempts.begin(after(61), browser), Ok(()));
        }
        assert!(attempts.begin(after(61), browser).is_err(), "a stolen browser cookie has the same limit");
    }

    #[test]
    fn one_customer_of_ipv6_is_one_and_many_strangers_keep_no_operator_out() {
        let (mut attempts, now) = (Attempts::default(), Instant::now());
        for last in 0..5 {
            assert_eq!(attempts.begin(now, at(&format!("2001:db8:1:{last}::{last}"))), Ok(()));
        }
        assert!(attempts.begin(now, at("2001:db8:1:9::9")).is_err());
        let (office, home) = (at("192.0.2.1"), at("2001:db8:2::1"));
        assert_eq!(attempts.begin(now, office), Ok(()));
        attempts.succeeded(office);
        for stranger in 0.. {
            if attempts.begin(now, IpAddr::from([10, 0, stranger, 1]).into()).is_err() {
                break;
            }
        }
        assert!(attempts.begin(now, home).is_err(), "there is a bound on the work");
        assert_eq!(attempts.begin(now, office), Ok(()));
        assert_eq!(attempts.begin(now, Origin { browser: Some(1), ..home }), Ok(()));
    }
}
