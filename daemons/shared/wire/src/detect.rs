//! Detects the protocol of a new connection from its first bytes (client.md §2.4, §2.5).

use std::net::SocketAddr;

use crate::limits::LEADING_SPACE_BYTES_MAX;
use crate::proxy::{self, Proxy};

/// Handling of PROXY headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ProxyMode {
    /// Read a header if there is one.
    #[default]
    Auto,
    /// Do not accept a PROXY header: a connection that starts with one is closed. This mode is also used after a
    /// header was read.
    Off,
    /// Close connections without a header.
    Required,
}

/// Protocols that are allowed on a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// PROXY headers.
    pub proxy: ProxyMode,
    /// JSON-RPC is allowed (`disableJSONRPC` is false).
    pub json: bool,
}

impl Default for Options {
    /// PROXY headers are optional, and JSON-RPC is allowed.
    fn default() -> Self {
        Self { proxy: ProxyMode::Auto, json: true }
    }
}

/// Result of the detection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detect {
    /// More bytes are needed, at most [`crate::limits::PROXY_V2_BYTES_MAX`] in total.
    NeedMore,
    /// A PROXY header. Remove `consumed` bytes, then detect again with [`ProxyMode::Off`].
    Proxy {
        /// Size of the header. Unit: bytes.
        consumed: usize,
        /// Address of the client, if the header has it.
        source: Option<SocketAddr>,
    },
    /// JSON-RPC, after `skip` bytes of white space.
    Json {
        /// Size of the white space. Unit: bytes.
        skip: usize,
    },
    /// The binary protocol, beginning with a CONNECT.
    Binary,
    /// No allowed protocol matches: close the connection.
    Close,
}

/// Detects the protocol from all bytes that a connection has sent so far.
///
/// For WebSocket listeners, call [`proxy::parse`] before the upgrade, then this function with [`ProxyMode::Off`] on the
/// payload.
#[must_use]
pub fn detect(bytes: &[u8], options: Options) -> Detect {
    if options.proxy != ProxyMode::Off {
        match proxy::parse(bytes) {
            Proxy::NeedMore => return Detect::NeedMore,
            Proxy::Header { consumed, source } => return Detect::Proxy { consumed, source },
            Proxy::Invalid => return Detect::Close,
            Proxy::Absent if options.proxy == ProxyMode::Required => return Detect::Close,
            Proxy::Absent => {}
        }
    }
    let skip = bytes.iter().take_while(|byte| is_space(**byte)).count();
    match bytes.get(skip) {
        _ if skip > LEADING_SPACE_BYTES_MAX => Detect::Close,
        None => Detect::NeedMore,
        Some(b'{') if options.json => Detect::Json { skip },
        Some(0x10..=0x1f) if skip == 0 => Detect::Binary,
        Some(_) => Detect::Close,
    }
}

/// True for the bytes that JSON treats as white space.
pub(crate) fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n')
}

#[cfg(test)]
mod tests {
    use super::*;

    const OFF: Options = Options { proxy: ProxyMode::Off, json: true };

    #[test]
    fn first_bytes_decide() {
        let auto = Options::default();
        let cases: [(&[u8], Detect); 11] = [
            (b"", Detect::NeedMore),
            (b"\x10", Detect::Binary),
            (b"{", Detect::Json { skip: 0 }),
            (b"\r\n  {\"a\"", Detect::Json { skip: 4 }),
            (b"\r\n", Detect::NeedMore),
            (b"\r\n\r\n{", Detect::Json { skip: 4 }),
            (b"PRO", Detect::NeedMore),
            (b"PUT /", Detect::Close),
            (b"\x70", Detect::Close),
            (b" \x10", Detect::Close),
            (b"PROXY UNKNOWN\r\n\x10", Detect::Proxy { consumed: 15, source: None }),
        ];
        for (bytes, expected) in cases {
            assert_eq!(detect(bytes, auto), expected, "{bytes:?}");
        }
    }

    #[test]
    fn options_close_what_they_forbid() {
        assert_eq!(detect(b"{", Options { json: false, ..OFF }), Detect::Close);
        assert_eq!(detect(b"PROXY UNKNOWN\r\n\x10", OFF), Detect::Close);
        assert_eq!(detect(b"\x10", Options { proxy: ProxyMode::Required, json: true }), Detect::Close);
        assert_eq!(detect(&[b' '; LEADING_SPACE_BYTES_MAX + 1], OFF), Detect::Close);
    }
}
