//! Headers of requests and answers that are passed between nodes.

use std::net::SocketAddr;

use axum::http::header::{CONNECTION, EXPECT, HeaderName, TE, TRAILER, TRANSFER_ENCODING, UPGRADE};
use axum::http::{HeaderMap, HeaderValue};

/// Address of the client, set by the forwarding node. A client cannot set it: the header is removed from its requests.
pub(super) const CLIENT: HeaderName = HeaderName::from_static("wk-client");
/// Id of the forwarding node, for the manager's pages.
pub(crate) const NODE: HeaderName = HeaderName::from_static("wk-node");
/// Client number to use if the message has none. It stays the same when the request is repeated.
pub(super) const NUMBER: HeaderName = HeaderName::from_static("wk-number");
/// Marks an answer: the request was not carried out, because this process ends.
pub(super) const NOT_TAKEN: HeaderName = HeaderName::from_static("wk-not-taken");

/// Removes the hop-by-hop headers (RFC 9110 §7.6.1). Returns the protocol of an upgrade.
pub(super) fn end_to_end(headers: &mut HeaderMap) -> Option<HeaderValue> {
    let named = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok()).flat_map(|value| value.split(','));
    let named: Vec<HeaderName> = named.filter_map(|name| name.trim().parse().ok()).collect();
    let upgrade = headers.remove(UPGRADE).filter(|_| named.contains(&UPGRADE));
    let always =
        [CONNECTION, TE, TRAILER, TRANSFER_ENCODING, HeaderName::from_static("keep-alive"), HeaderName::from_static("proxy-connection")];
    for name in named.into_iter().chain(always) {
        headers.remove(name);
    }
    upgrade
}

/// Prepares the headers of a request for the node that serves.
pub(super) fn outward(headers: &mut HeaderMap, client: SocketAddr, number: &str) -> Option<HeaderValue> {
    let is_chunked = headers.contains_key(TRANSFER_ENCODING);
    let upgrade = end_to_end(headers);
    if is_chunked {
        // Without this header, a GET request would lose its body.
        headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    // The forwarding node itself answers `Expect`, when it reads the body.
    headers.remove(EXPECT);
    for name in [CLIENT, NUMBER] {
        headers.remove(name);
    }
    let text = |text: &str| HeaderValue::try_from(text).expect("addresses and numbers are ASCII");
    headers.insert(CLIENT, text(&client.to_string()));
    if !number.is_empty() {
        headers.insert(NUMBER, text(number));
    }
    if let Some(protocol) = &upgrade {
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(UPGRADE, protocol.clone());
    }
    upgrade
}

/// Removes a header from a request and returns its text.
pub(super) fn take(headers: &mut HeaderMap, name: HeaderName) -> Option<String> {
    headers.remove(name)?.to_str().ok().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(of: &[(&'static str, &'static str)]) -> HeaderMap {
        of.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn what_concerns_one_connection_stays_there() {
        let mut headers = map(&[
            ("connection", "close, X-Hop"),
            ("x-hop", "1"),
            ("keep-alive", "timeout=5"),
            ("te", "trailers"),
            ("upgrade", "h2c"),
            ("expect", "100-continue"),
            ("token", "t"),
            ("content-length", "3"),
            ("wk-client", "127.0.0.1:1"),
            ("wk-number", "forged"),
        ]);
        assert_eq!(outward(&mut headers, ([10, 0, 0, 7], 9).into(), ""), None, "the client did not ask for it on this connection");
        assert_eq!(headers, map(&[("token", "t"), ("content-length", "3"), ("wk-client", "10.0.0.7:9")]));
    }

    #[test]
    fn another_protocol_is_asked_for() {
        let mut headers = map(&[("connection", "keep-alive, Upgrade"), ("upgrade", "websocket")]);
        assert!(outward(&mut headers, ([10, 0, 0, 7], 9).into(), "n1").is_some());
        let wanted = map(&[("connection", "upgrade"), ("upgrade", "websocket"), ("wk-client", "10.0.0.7:9"), ("wk-number", "n1")]);
        assert_eq!(headers, wanted);
    }
}
