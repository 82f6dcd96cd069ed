//! Opens the port for other nodes.

use std::io;
use std::net::{Ipv6Addr, SocketAddr, TcpListener};

use socket2::{Domain, Socket, Type};

/// The kernel reduces this to `net.core.somaxconn`.
const BACKLOG: i32 = i32::MAX;

/// An unspecified address means all addresses of IPv4 and IPv6, because the name of a node may have either.
pub(super) fn bind(addr: SocketAddr) -> io::Result<TcpListener> {
    // A machine without IPv6 refuses the socket.
    if addr.ip().is_unspecified()
        && let Ok(socket) = Socket::new(Domain::IPV6, Type::STREAM, None)
    {
        socket.set_only_v6(false)?;
        socket.set_reuse_address(true)?;
        socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, addr.port())).into())?;
        socket.listen(BACKLOG)?;
        return Ok(socket.into());
    }
    TcpListener::bind(addr)
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpStream};

    use super::*;

    #[test]
    fn all_addresses_include_those_of_ipv6() {
        let listener = bind((Ipv4Addr::UNSPECIFIED, 0).into()).unwrap();
        let port = listener.local_addr().unwrap().port();
        TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
        let has_ipv6 = TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_ok();
        assert_eq!(TcpStream::connect((Ipv6Addr::LOCALHOST, port)).is_ok(), has_ipv6);
    }
}
