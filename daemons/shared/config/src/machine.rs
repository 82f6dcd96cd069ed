//! Addresses of this machine.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::{fs, io};

/// Returns the address that this machine uses to reach `remote`. No packet is sent.
///
/// # Errors
/// There is no route to `remote`.
pub fn local_ip_for(remote: SocketAddr) -> io::Result<IpAddr> {
    let bind_addr = if remote.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(bind_addr)?;
    socket.connect(remote)?;
    Ok(socket.local_addr()?.ip())
}

/// Returns the address that this machine uses to reach the internet. In a closed network it is the address in that
/// network. While there is no IPv4 network, it is the last known address, or else the IPv6 address, or else the
/// loopback address. The address may change while a process runs.
pub fn machine_ip() -> IpAddr {
    static LAST_IP: Mutex<IpAddr> = Mutex::new(IpAddr::V4(Ipv4Addr::LOCALHOST));
    let found = detect_ip();
    let mut last = LAST_IP.lock().unwrap_or_else(PoisonError::into_inner);
    *last = found.unwrap_or(*last);
    if last.is_loopback() { detect_ipv6().unwrap_or(*last) } else { *last }
}

fn detect_ipv6() -> Option<IpAddr> {
    // An address that no machine has (RFC 3849).
    let ip = local_ip_for(SocketAddr::from(([0x2001, 0xdb8, 0, 0, 0, 0, 0, 1], 9))).ok()?;
    match ip {
        IpAddr::V6(v6) if !v6.is_unicast_link_local() => Some(ip),
        _ => None,
    }
}

fn detect_ip() -> Option<IpAddr> {
    // An address that no machine has (RFC 5737).
    let test_net_addr = SocketAddr::from(([192, 0, 2, 1], 9));
    local_ip_for(test_net_addr).ok().or_else(detect_lan_ip)
}

fn detect_lan_ip() -> Option<IpAddr> {
    let routes = fs::read_to_string("/proc/net/route").ok()?;
    local_ip_for(lan_address(&routes, is_physical_interface)?).ok()
}

fn is_physical_interface(interface: &str) -> bool {
    Path::new("/sys/class/net").join(interface).join("device").exists()
}

/// Returns an address in a network of this machine. `routes` is the text of `/proc/net/route`. `is_physical` returns
/// true for a physical interface, and false for a bridge of containers.
fn lan_address(routes: &str, is_physical: impl Fn(&str) -> bool) -> Option<SocketAddr> {
    let networks: Vec<(&str, SocketAddr)> = routes.lines().skip(1).filter_map(parse_route).collect();
    networks.iter().find(|(interface, _)| is_physical(interface)).or(networks.first()).map(|(_, address)| *address)
}

/// Returns the interface of a route and the first host of its network. `None` for the default route.
fn parse_route(line: &str) -> Option<(&str, SocketAddr)> {
    let mut fields = line.split_ascii_whitespace();
    let interface = fields.next()?;
    let network = u32::from_str_radix(fields.next()?, 16).ok()?;
    if network == 0 {
        return None;
    }
    // The kernel prints the address as a number in the byte order of this machine.
    let first_host = u32::from_be_bytes(network.to_ne_bytes()) | 1;
    Some((interface, SocketAddr::from((Ipv4Addr::from(first_host), 9))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_endian = "little")]
    #[test]
    fn finds_lan_address_without_default_route() {
        let routes =
            "Iface\tDestination\tGateway\tFlags\ndocker0\t000011AC\t00000000\t0001\neth0\t0001A8C0\t00000000\t0001\n";
        let lan_ip = |physical: &str| {
            lan_address(routes, |interface| interface == physical).map(|address| address.ip().to_string())
        };
        assert_eq!([lan_ip("eth0"), lan_ip("")], [Some("192.168.1.1".to_owned()), Some("172.17.0.1".to_owned())]);
        assert_eq!(lan_address("Iface\tDestination\n", |_| true), None);
    }

    #[test]
    fn ipv6_address_is_advertised_in_brackets_and_only_for_ipv6_listeners() {
        let mut config = crate::Config { addr: crate::ListenAddr("[::]:5100".parse().unwrap()), ..Default::default() };
        let ip = "fd00::7".parse().unwrap();
        assert_eq!(config.advertised_addrs(ip)[..2], ["[fd00::7]:5100", "ws://127.0.0.1:5200"]);
        for external in ["fd00::8", "[fd00::8]"] {
            config.external.ip = external.into();
            assert_eq!(config.external_ws_addr(ip), "ws://[fd00::8]:5200");
        }
    }

    #[test]
    fn local_ip_for_loopback_is_loopback() {
        let local = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        assert_eq!(local_ip_for(local).unwrap(), local.ip());
    }
}
