//! Reserves a local port, even while nothing listens on it.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::TcpSocket;

/// Refuses connections until a listener binds the address, and again after that listener has closed. No other process
/// gets the port meanwhile.
#[derive(Debug)]
pub struct ReservedPort {
    addr: SocketAddr,
    /// Bound but never listening. The kernel still lets a listener bind the same address explicitly.
    _socket: TcpSocket,
}

impl ReservedPort {
    /// Reserves a free port.
    ///
    /// # Errors
    /// There is no free port.
    pub fn new() -> std::io::Result<Self> {
        Self::with_ip(Ipv4Addr::LOCALHOST)
    }

    /// Reserves a free port of this address.
    ///
    /// # Errors
    /// There is no free port, or the address does not belong to this machine.
    pub fn with_ip(ip: Ipv4Addr) -> std::io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind(SocketAddr::from((ip, 0)))?;
        Ok(Self { addr: socket.local_addr()?, _socket: socket })
    }

    /// Returns the address.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Keeps the port reserved until this process ends, and returns it.
    pub fn leak(self) -> u16 {
        Box::leak(Box::new(self)).addr.port()
    }
}

impl fmt::Display for ReservedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.addr.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn port_stays_reserved_between_listeners() {
        let port = ReservedPort::new().unwrap();
        for _ in 0..2 {
            assert!(TcpStream::connect(port.addr()).is_err());
            let listener = TcpListener::bind(port.addr()).unwrap();
            drop(TcpStream::connect(port.addr()).unwrap());
            drop(listener.accept().unwrap());
        }
    }
}
