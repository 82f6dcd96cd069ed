//! Client listeners, and the limit of connections per address.

use std::collections::HashMap;
use std::net::{IpAddr, TcpListener};

use parking_lot::Mutex;

use crate::messages::Transport;

/// A client listener.
#[derive(Debug)]
pub(super) struct Listener {
    pub(super) transport: Transport,
    pub(super) socket: TcpListener,
    /// True while a multishot accept request is active.
    pub(super) armed: bool,
}

/// Number of connections per address, over all reactors. If there is no limit, nothing is counted or locked.
#[derive(Debug)]
pub struct AddressLimiter {
    max: u32,
    counts: Mutex<HashMap<IpAddr, u32>>,
}

impl AddressLimiter {
    /// At most `max` connections from one address; 0: no limit.
    pub fn new(max: u32) -> Self {
        Self { max, counts: Mutex::default() }
    }

    /// Counts a new connection. Returns false, without counting it, if the address has reached its limit.
    pub fn try_acquire(&self, ip: IpAddr) -> bool {
        if !self.has_limit() {
            return true;
        }
        let mut counts = self.counts.lock();
        let count = counts.entry(ip).or_insert(0);
        let fits = *count < self.max;
        if fits {
            *count += 1;
        }
        fits
    }

    /// False if there is no limit. Then connections are not counted.
    pub fn has_limit(&self) -> bool {
        self.max > 0
    }

    /// Counts an existing connection, even above the limit.
    pub fn force_acquire(&self, ip: IpAddr) {
        *self.counts.lock().entry(ip).or_insert(0) += 1;
    }

    /// Removes a connection from the count.
    pub fn release(&self, ip: IpAddr) {
        if !self.has_limit() {
            return;
        }
        let mut counts = self.counts.lock();
        if let Some(count) = counts.get_mut(&ip) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&ip);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_each_address_separately() {
        let a = "10.0.0.1".parse().unwrap();
        let b = "10.0.0.2".parse().unwrap();
        let limiter = AddressLimiter::new(2);
        assert!(limiter.try_acquire(a));
        assert!(limiter.try_acquire(a));
        assert!(!limiter.try_acquire(a));
        assert!(limiter.try_acquire(b));
        limiter.release(a);
        assert!(limiter.try_acquire(a));
        assert!(!limiter.try_acquire(a));
        assert!(AddressLimiter::new(0).try_acquire(a));
    }
}
