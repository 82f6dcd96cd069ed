//! Detects requests from *foreign* web pages: pages of other machines that reach the API through a browser on this machine.
//!
//! Without a manager token the API trusts this machine. But a browser on it also sends requests for pages from anywhere, and lets them read the
//! answers. Requests of backends can be told apart: they have no `Origin`.

use std::net::IpAddr;

use axum::extract::{ConnectInfo, Request};
use axum::http::{HeaderMap, Uri, header};
use wk_business::client::Peer;

/// Routes for clients, which may be web pages. Their answers contain no secrets.
const FOR_CLIENTS: [&str; 2] = ["/route", "/route/batch"];

/// Whether the request comes from a foreign page, and uses a route that such pages may not use.
pub(crate) fn is_foreign_page(request: &Request) -> bool {
    let peer = request.extensions().get::<ConnectInfo<Peer>>().map(|info| info.0.0.ip());
    !FOR_CLIENTS.contains(&request.uri().path()) && speaks_for_others(peer, request.headers())
}

fn speaks_for_others(peer: Option<IpAddr>, headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let origin = text(header::ORIGIN);
    let is_here = |address: &str| host(address).is_some_and(|host| names_this_machine(&host));
    if text(header::HOST).is_none_or(is_here) {
        return origin.is_some_and(|origin| !is_here(origin));
    }
    // Any host name may point to this machine (DNS rebinding). Backends behind a proxy also use other names, so only browsers are refused.
    let is_browser = origin.is_some() || text(header::USER_AGENT).is_some_and(|agent| agent.starts_with("Mozilla/"));
    is_browser && peer.is_some_and(|peer| peer.to_canonical().is_loopback())
}

/// Returns the host of `http://host:port` or `host:port`. `None`: there is none, as in `null`, the origin of a file.
fn host(address: &str) -> Option<String> {
    let uri: Uri = if address.contains("://") { address.parse().ok()? } else { format!("http://{address}").parse().ok()? };
    uri.host().filter(|host| *host != "null").map(str::to_ascii_lowercase)
}

fn names_this_machine(host: &str) -> bool {
    let address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    let is_local = |address: IpAddr| address.to_canonical().is_loopback() || address.is_unspecified();
    host == "localhost" || host.ends_with(".localhost") || address.is_ok_and(is_local)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_others_are_told_from_backends() {
        const BROWSER: &str = "Mozilla/5.0 (X11; Linux x86_64)";
        for (peer, host, origin, agent, is_foreign) in [
            ("127.0.0.1", "localhost:5001", "", "Go-http-client/1.1", false),
            ("127.0.0.1", "im.example.com", "", "node", false),
            ("127.0.0.1", "localhost:5001", "http://localhost:3000", BROWSER, false),
            ("127.0.0.1", "[::1]:5001", "http://127.0.0.1:5001", BROWSER, false),
            ("127.0.0.1", "localhost:5001", "https://evil.example", BROWSER, true),
            ("127.0.0.1", "localhost:5001", "null", BROWSER, true),
            ("127.0.0.1", "evil.example:5001", "http://evil.example:5001", BROWSER, true),
            ("127.0.0.1", "evil.example:5001", "", BROWSER, true),
            // A container whose port is published on this machine.
            ("172.17.0.1", "127.0.0.1:5001", "https://evil.example", BROWSER, true),
            // A port that is open to other machines on purpose.
            ("10.0.0.7", "im.office:5001", "http://app.office", BROWSER, false),
        ] {
            let headers = [(header::HOST, host), (header::ORIGIN, origin), (header::USER_AGENT, agent)];
            let headers = headers.into_iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| (name, value.parse().unwrap()));
            let told = speaks_for_others(peer.parse().ok(), &headers.collect());
            assert_eq!(told, is_foreign, "{peer} {host} {origin} {agent}");
        }
    }
}
