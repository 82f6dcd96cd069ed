//! HTTP upgrade to WebSocket, without I/O (RFC 6455 §4.2; client.md §2.3, §2.4).

use std::net::{IpAddr, SocketAddr};

use wk_types::JsonDialect;

use crate::limits::{UPGRADE_BYTES_MAX, UPGRADE_HEADERS_MAX};

/// Result of parsing the head of the HTTP request: its request line and headers.
#[derive(Debug, PartialEq, Eq)]
pub enum Upgrade {
    /// The head is incomplete.
    NeedMore,
    /// Send `response` to the client. WebSocket frames follow after the first `consumed` bytes of the input.
    Accept {
        /// Length of the head.
        consumed: usize,
        /// `101 Switching Protocols`.
        response: Vec<u8>,
        /// Address of the client, as a proxy in front of this gateway reports it.
        forwarded: Option<SocketAddr>,
        /// Dialect of JSON-RPC that the URL asks for.
        dialect: Option<JsonDialect>,
    },
    /// Respond with these bytes and close.
    Refuse(&'static str),
}

/// Response to an upgrade when the gateway cannot take more clients. SDKs and browsers retry by themselves.
pub(super) const SERVICE_UNAVAILABLE: &str =
    "HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\nRetry-After: 5\r\nContent-Length: 0\r\n\r\n";
const BAD_REQUEST: &str = "HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
const UPGRADE_REQUIRED: &str = "HTTP/1.1 426 Upgrade Required\r\nUpgrade: websocket\r\nConnection: Upgrade, close\r\n\
    Sec-WebSocket-Version: 13\r\nContent-Length: 0\r\n\r\n";

/// Parses the request head at the start of `bytes`. If `trust_headers` is true, the client's address is taken from the
/// forwarding headers.
pub fn parse(bytes: &[u8], trust_headers: bool) -> Upgrade {
    let mut headers = [httparse::EMPTY_HEADER; UPGRADE_HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    let window = bytes.get(..UPGRADE_BYTES_MAX).unwrap_or(bytes);
    let consumed = match request.parse(window) {
        Ok(httparse::Status::Complete(consumed)) => consumed,
        Ok(httparse::Status::Partial) if window.len() < UPGRADE_BYTES_MAX => return Upgrade::NeedMore,
        Ok(httparse::Status::Partial) | Err(_) => return Upgrade::Refuse(BAD_REQUEST),
    };
    let is_upgrade = request.method == Some("GET")
        && request.version == Some(1)
        && has_token(request.headers, "Upgrade", "websocket")
        && has_token(request.headers, "Connection", "upgrade");
    if !is_upgrade || header(request.headers, "Sec-WebSocket-Version") != Some("13") {
        return Upgrade::Refuse(UPGRADE_REQUIRED);
    }
    let Some(key) = header(request.headers, "Sec-WebSocket-Key").filter(|key| key.len() == 24) else {
        return Upgrade::Refuse(BAD_REQUEST);
    };
    let accept = tungstenite::handshake::derive_accept_key(key.as_bytes());
    let response = format!(
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
            Sec-WebSocket-Accept: {accept}\r\n\r\n"
    )
    .into_bytes();
    let forwarded = if trust_headers { forwarded_client_addr(request.headers) } else { None };
    Upgrade::Accept { consumed, response, forwarded, dialect: request.path.and_then(requested_dialect) }
}

/// Reads `dialect` from the query. COMPAT: other values are ignored, because apps may use any query for their proxies.
fn requested_dialect(target: &str) -> Option<JsonDialect> {
    target.split_once('?')?.1.split('&').find_map(|parameter| match &*parameter.to_ascii_lowercase() {
        "dialect=v2" | "dialect=2" => Some(JsonDialect::V2),
        "dialect=v3" | "dialect=3" => Some(JsonDialect::V3),
        _ => None,
    })
}

/// Value of the last header with this name. A proxy may append its header to those that the client has sent.
fn header<'h>(headers: &[httparse::Header<'h>], name: &str) -> Option<&'h str> {
    let header = headers.iter().rfind(|h| h.name.eq_ignore_ascii_case(name))?;
    std::str::from_utf8(header.value).ok().map(str::trim)
}

/// True when one of the headers with this name lists the token.
fn has_token(headers: &[httparse::Header<'_>], name: &str, token: &str) -> bool {
    headers
        .iter()
        .filter(|h| h.name.eq_ignore_ascii_case(name))
        .filter_map(|h| std::str::from_utf8(h.value).ok())
        .flat_map(|value| value.split(','))
        .any(|part| part.trim().eq_ignore_ascii_case(token))
}

/// Returns the client's address. The IP is the last element of `X-Forwarded-For`, because the client may have sent the
/// others, or else `X-Real-IP`. The port comes from `X-Real-Port`.
fn forwarded_client_addr(headers: &[httparse::Header<'_>]) -> Option<SocketAddr> {
    let forwarded_for = header(headers, "X-Forwarded-For").and_then(|v| v.rsplit(',').next());
    let ip: IpAddr = forwarded_for.or_else(|| header(headers, "X-Real-IP"))?.trim().parse().ok()?;
    let port = header(headers, "X-Real-Port").and_then(|v| v.parse().ok()).unwrap_or(0);
    Some(SocketAddr::new(ip, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST: &str = "GET /any?x=1 HTTP/1.1\r\nHost: h\r\nUpgrade: WebSocket\r\nConnection: keep-alive, Upgrade\r\n\
        Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\
        X-Forwarded-For: 10.0.0.1\r\nX-Forwarded-For: 10.0.0.2, 203.0.113.7\r\n\r\n";

    #[test]
    fn accepts_rfc_6455_sample_handshake() {
        for len in 0..REQUEST.len() {
            assert_eq!(parse(&REQUEST.as_bytes()[..len], true), Upgrade::NeedMore);
        }
        let stream = [REQUEST.as_bytes(), b"\x82"].concat();
        let Upgrade::Accept { consumed, response, forwarded, .. } = parse(&stream, true) else { panic!("refused") };
        assert_eq!(consumed, REQUEST.len());
        assert!(
            String::from_utf8(response).unwrap().contains("Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n")
        );
        assert_eq!(forwarded, Some("203.0.113.7:0".parse().unwrap()));
        let Upgrade::Accept { forwarded, .. } = parse(&stream, false) else { panic!("refused") };
        assert_eq!(forwarded, None);
    }

    #[test]
    fn query_selects_the_dialect() {
        assert_eq!(requested_dialect("/ws?app=1&Dialect=V3"), Some(JsonDialect::V3));
        assert_eq!(requested_dialect("/?dialect=2&"), Some(JsonDialect::V2));
        for target in ["/", "/dialect=v3", "/?dialect=yue", "/?my_dialect=v3"] {
            assert_eq!(requested_dialect(target), None, "{target}");
        }
    }

    #[test]
    fn refuses_invalid_upgrade_requests() {
        assert_eq!(parse(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n", true), Upgrade::Refuse(UPGRADE_REQUIRED));
        assert_eq!(parse(REQUEST.replace("13", "12").as_bytes(), true), Upgrade::Refuse(UPGRADE_REQUIRED));
        assert_eq!(parse(REQUEST.replace("GET", "POST").as_bytes(), true), Upgrade::Refuse(UPGRADE_REQUIRED));
        assert_eq!(parse(REQUEST.replace("dGhl", "x").as_bytes(), true), Upgrade::Refuse(BAD_REQUEST));
        assert_eq!(parse(b"\x10\x20\x30", true), Upgrade::Refuse(BAD_REQUEST));
        assert_eq!(parse(&[b'a'; UPGRADE_BYTES_MAX], true), Upgrade::Refuse(BAD_REQUEST));
    }
}
