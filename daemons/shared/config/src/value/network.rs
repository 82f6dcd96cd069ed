//! IP networks.

use std::net::IpAddr;

/// An IP address, or a network in CIDR notation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Network {
    address: u128,
    is_v4: bool,
    mask: u128,
}

/// The text is not an address or network.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("proxyProtocol.trusted: {0:?} is not an IP address or network")]
pub struct ParseNetworkError(pub String);

impl Network {
    /// True when the network contains the address.
    pub fn contains(&self, ip: IpAddr) -> bool {
        let (bits, is_v4) = to_bits(ip);
        is_v4 == self.is_v4 && bits & self.mask == self.address
    }

    /// True when `peer` may report the address of a client: it is this machine, or in one of the `listed` networks of
    /// `proxyProtocol.trusted`.
    pub fn is_trusted_proxy(listed: &[Self], peer: IpAddr) -> bool {
        peer.to_canonical().is_loopback() || listed.iter().any(|network| network.contains(peer))
    }
}

impl std::str::FromStr for Network {
    type Err = ParseNetworkError;

    fn from_str(text: &str) -> Result<Self, ParseNetworkError> {
        let error = || ParseNetworkError(text.to_owned());
        let (ip, prefix_len) = match text.split_once('/') {
            Some((ip, prefix_len)) => (ip, Some(prefix_len.parse::<u32>().map_err(|_| error())?)),
            None => (text, None),
        };
        let (address, is_v4) = to_bits(ip.parse().map_err(|_| error())?);
        let width = if is_v4 { 32 } else { 128 };
        let prefix_len = prefix_len.unwrap_or(width);
        if prefix_len > width {
            return Err(error());
        }
        let mask = u128::MAX.checked_shl(width - prefix_len).unwrap_or(0) & (u128::MAX >> (128 - width));
        Ok(Self { address: address & mask, is_v4, mask })
    }
}

/// Returns the address as a number, and whether it is IPv4, including IPv4 addresses that are mapped to IPv6.
fn to_bits(ip: IpAddr) -> (u128, bool) {
    match ip.to_canonical() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()), true),
        IpAddr::V6(ip) => (ip.to_bits(), false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_cidr_and_matches_addresses() {
        let contains = |network: &str, ip: &str| network.parse::<Network>().unwrap().contains(ip.parse().unwrap());
        assert!(contains("10.0.0.0/8", "10.255.1.2"));
        assert!(!contains("10.0.0.0/8", "11.0.0.1"));
        assert!(contains("10.0.0.1", "::ffff:10.0.0.1"));
        assert!(!contains("10.0.0.1", "10.0.0.2"));
        assert!(contains("fd00::/8", "fd12::1"));
        assert!(!contains("fd00::/8", "10.0.0.1"));
        assert!(contains("0.0.0.0/0", "1.2.3.4"));
        assert!(contains("::/0", "::1"));
        for text in ["", "x", "10.0.0.0/33", "10.0.0.0/", "::1/129"] {
            assert!(text.parse::<Network>().is_err(), "{text}");
        }
    }
}
