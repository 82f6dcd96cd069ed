//! Headers of requests and responses that are forwarded between nodes.

use std::net::SocketAddr;

use axum::http::header::{CONNECTION, EXPECT, HeaderName, TE, TRAILER, TRANSFER_ENCODING, UPGRADE};
use axum::http::{HeaderMap, HeaderValue};

/// Address of the client, set by the forwarding node. A client cannot set it: the header is removed from its requests.
pub(super) const CLIENT_ADDR_HEADER: HeaderName = HeaderName::from_static("wk-client");
/// Id of the forwarding node, for the manager's pages.
pub(crate) const NODE_ID_HEADER: HeaderName = HeaderName::from_static("wk-topology");
/// `client_msg_no` to use if the message has none. It stays the same when the request is repeated.
pub(super) const CLIENT_MSG_NO_HEADER: HeaderName = HeaderName::from_static("wk-number");
/// Marks an answer: the request was not carried out, because this process ends.
pub(super) const UNPROCESSED_HEADER: HeaderName = HeaderName::from_static("wk-not-taken");

/// Removes the hop-by-hop headers (RFC 9110 §7.6.1). Returns the protocol of an upgrade.
pub(super) fn strip_hop_by_hop(headers: &mut HeaderMap) -> Option<HeaderValue> {
    let listed =
        headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok()).flat_map(|value| value.split(','));
    let listed: Vec<HeaderName> = listed.filter_map(|name| name.trim().parse().ok()).collect();
    let upgrade = headers.remove(UPGRADE);
    let is_upgrade_listed = listed.contains(&UPGRADE);
    let standard = [
        CONNECTION,
        TE,
        TRAILER,
        TRANSFER_ENCODING,
        HeaderName::from_static("keep-alive"),
        HeaderName::from_static("proxy-connection"),
    ];
    for name in listed.into_iter().chain(standard) {
        headers.remove(name);
    }
    if is_upgrade_listed { upgrade } else { None }
}

/// Prepares the headers of a request for the node that serves.
pub(super) fn prepare_request(
    headers: &mut HeaderMap,
    client_addr: SocketAddr,
    client_msg_no: &str,
) -> Option<HeaderValue> {
    let is_chunked = headers.contains_key(TRANSFER_ENCODING);
    let upgrade = strip_hop_by_hop(headers);
    if is_chunked {
        // Without this header, a GET request would lose its body.
        headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    // The forwarding node itself answers `Expect`, when it reads the body.
    headers.remove(EXPECT);
    for name in [CLIENT_ADDR_HEADER, CLIENT_MSG_NO_HEADER] {
        headers.remove(name);
    }
    headers.insert(CLIENT_ADDR_HEADER, header_value(&client_addr.to_string()));
    if !client_msg_no.is_empty() {
        headers.insert(CLIENT_MSG_NO_HEADER, header_value(client_msg_no));
    }
    if let Some(protocol) = &upgrade {
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(UPGRADE, protocol.clone());
    }
    upgrade
}

fn header_value(text: &str) -> HeaderValue {
    HeaderValue::try_from(text).expect("addresses and numbers are ASCII")
}

/// Removes a header from a request and returns its text.
pub(super) fn take_header(headers: &mut HeaderMap, name: HeaderName) -> Option<String> {
    headers.remove(name)?.to_str().ok().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header_map(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn hop_by_hop_and_forged_headers_are_removed() {
        let mut headers = header_map(&[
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
        assert_eq!(
            prepare_request(&mut headers, ([10, 0, 0, 7], 9).into(), ""),
            None,
            "the client did not ask for it on this connection"
        );
        assert_eq!(headers, header_map(&[("token", "t"), ("content-length", "3"), ("wk-client", "10.0.0.7:9")]));
    }

    #[test]
    fn upgrade_headers_are_forwarded() {
        let mut headers = header_map(&[("connection", "keep-alive, Upgrade"), ("upgrade", "websocket")]);
        assert!(prepare_request(&mut headers, ([10, 0, 0, 7], 9).into(), "n1").is_some());
        let expected = header_map(&[
            ("connection", "upgrade"),
            ("upgrade", "websocket"),
            ("wk-client", "10.0.0.7:9"),
            ("wk-number", "n1"),
        ]);
        assert_eq!(headers, expected);
    }
}
