//! Detects requests from *foreign* web pages: pages of other machines that reach the API through a browser on this
//! machine.
//!
//! Without a manager token the API trusts this machine. But a browser on it also sends requests for pages from
//! anywhere, and lets them read the answers. Requests of backends can be told apart: they have no `Origin`.

use std::net::IpAddr;

use axum::extract::{ConnectInfo, Request};
use axum::http::{HeaderMap, Uri, header};
use wk_business::client_info::PeerAddr;

use super::routes::policy::Callers;
use super::routes::registry::policy_for;

/// Whether the request comes from a foreign page, and uses a route that such pages may not use. `allowed`:
/// `allowedOrigins`.
pub(crate) fn is_forbidden_origin(request: &Request, allowed: &[String]) -> bool {
    let peer_addr = request.extensions().get::<ConnectInfo<PeerAddr>>().map(|info| info.0.0.ip());
    has_foreign_origin(peer_addr, request.headers(), allowed)
        && !matches!(policy_for(request).callers, Callers::WebPages)
}

fn has_foreign_origin(peer: Option<IpAddr>, headers: &HeaderMap, allowed: &[String]) -> bool {
    let header_text = |name| headers.get(name).map(|value| value.to_str().unwrap_or("null"));
    let Some(origin) = header_text(header::ORIGIN) else { return false };
    let origin_host = parse_authority(origin);
    // An entry without a scheme allows both.
    let without_scheme = origin.split_once("://").map_or(origin, |(_, rest)| rest);
    let is_listed = |entry: &String| {
        ["*", origin, without_scheme]
            .iter()
            .any(|candidate| entry.trim_end_matches('/').eq_ignore_ascii_case(candidate))
    };
    if allowed.iter().any(is_listed) || origin_host.as_ref().is_some_and(|(host, _)| is_local_host(host)) {
        return false;
    }
    // A page of the API itself, such as its description. A proxy may have removed the port from `Host`.
    let is_same_origin = origin_host.zip(header_text(header::HOST).and_then(parse_authority)).is_some_and(
        |(origin_host, request_host)| {
            origin_host.0 == request_host.0 && (request_host.1.is_none() || origin_host.1 == request_host.1)
        },
    );
    // On loopback, such a name has been pointed to this machine (DNS rebinding). From other addresses that cannot be
    // told.
    !is_same_origin || peer.is_some_and(|peer| peer.to_canonical().is_loopback())
}

/// Returns the host and port of `http://host:port` or `host:port`. `None`: there is none, as in `null`, the origin of a
/// file.
fn parse_authority(address: &str) -> Option<(String, Option<u16>)> {
    let uri: Uri =
        if address.contains("://") { address.parse().ok()? } else { format!("http://{address}").parse().ok()? };
    uri.host().filter(|host| *host != "null").map(|host| (host.to_ascii_lowercase(), uri.port_u16()))
}

fn is_local_host(host: &str) -> bool {
    let address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    host == "localhost"
        || host.ends_with(".localhost")
        || address.is_ok_and(|address| address.to_canonical().is_loopback() || address.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_origins_are_distinguished_from_backends() {
        const BROWSER: &str = "Mozilla/5.0 (X11; Linux x86_64)";
        for (peer, host, origin, user_agent, is_foreign) in [
            ("127.0.0.1", "localhost:5001", "", "Go-http-client/1.1", false),
            ("127.0.0.1", "im.example.com", "", "node", false),
            ("127.0.0.1", "localhost:5001", "http://localhost:3000", BROWSER, false),
            ("127.0.0.1", "[::1]:5001", "http://127.0.0.1:5001", BROWSER, false),
            ("127.0.0.1", "localhost:5001", "https://evil.example", BROWSER, true),
            ("127.0.0.1", "localhost:5001", "null", BROWSER, true),
            ("127.0.0.1", "evil.example:5001", "http://evil.example:5001", BROWSER, true),
            // Some HTTP libraries of backends claim to be a browser.
            ("127.0.0.1", "im-server:5001", "", BROWSER, false),
            // A container whose port is published on this machine.
            ("172.17.0.1", "127.0.0.1:5001", "https://evil.example", BROWSER, true),
            ("172.17.0.1", "lo.evil.example:5001", "https://evil.example", BROWSER, true),
            ("172.17.0.1", "evil.example:5001", "http://evil.example", BROWSER, true),
            // A port that is open to other machines on purpose.
            ("10.0.0.7", "im.office:5001", "http://im.office:5001", BROWSER, false),
            ("10.0.0.7", "im.office:5001", "http://app.office", BROWSER, false),
            ("10.0.0.7", "im.office:5001", "https://app.office", BROWSER, true),
            ("127.0.0.1", "localhost:5001", "https://shop.office:8443", BROWSER, false),
        ] {
            let headers = [(header::HOST, host), (header::ORIGIN, origin), (header::USER_AGENT, user_agent)];
            let headers = headers
                .into_iter()
                .filter(|(_, value)| !value.is_empty())
                .map(|(name, value)| (name, value.parse().unwrap()));
            let actual = has_foreign_origin(
                peer.parse().ok(),
                &headers.collect(),
                &["HTTP://app.office/".into(), "shop.office:8443".into()],
            );
            assert_eq!(actual, is_foreign, "{peer} {host} {origin} {user_agent}");
        }
    }
}
