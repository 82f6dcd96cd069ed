//! Compares the nginx configuration of `docs/operate/load-balancer.md` with the route table.

use axum::http::Method;

use crate::http::routes::policy::Callers;
use crate::http::routes::registry::{ENDPOINTS, Endpoint};
use crate::proxy::Retry;

/// Returns the patterns of the locations whose requests go to this upstream, and are not repeated.
fn unrepeated_locations(upstream: &str) -> Vec<String> {
    let page =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operate/load-balancer.md")).unwrap();
    let locations = page.split("  location ").skip(1).map(|rest| rest.split_once('}').unwrap().0);
    locations
        .filter(|location| location.contains(&format!("proxy_pass http://{upstream}")))
        .filter(|location| location.contains("proxy_next_upstream error timeout;"))
        .map(|location| location.split_once(" {").unwrap().0.to_owned())
        .collect()
}

/// Supports the two forms that the page uses: `= /path` and `~ ^/(prefix|path$)`.
fn location_matches(pattern: &str, path: &str) -> bool {
    if let Some(exact) = pattern.strip_prefix("= ") {
        return exact == path;
    }
    let alternatives = pattern.strip_prefix("~ ^/(").unwrap().strip_suffix(')').unwrap();
    assert!(alternatives.chars().all(|c| c.is_ascii_alphabetic() || "/_|$".contains(c)), "unsupported: {pattern}");
    alternatives.split('|').any(|alternative| format!("{path}$").starts_with(&format!("/{alternative}")))
}

#[test]
fn nginx_repeats_only_idempotent_routes() {
    let backend_locations = unrepeated_locations("backend_api_once");
    let client_locations = unrepeated_locations("client_api_once");
    let is_repeated =
        |locations: &[String], path: &str| !locations.iter().any(|pattern| location_matches(pattern, path));
    for Endpoint { method, path, policy } in ENDPOINTS.iter() {
        match policy.retry {
            Retry::Idempotent => {}
            Retry::WithMsgNo => assert!(is_repeated(&backend_locations, path), "{path} must survive a roll"),
            Retry::Never | Retry::UnlessMark => {
                assert_ne!(*method, Some(Method::GET), "nginx repeats every GET, also {path}");
                assert!(!is_repeated(&backend_locations, path), "nginx repeats {path} for backends");
                if matches!(
                    policy.callers,
                    Callers::Clients(_) | Callers::ClientList(_) | Callers::ClientWrite(_) | Callers::ClientEdit(_)
                ) {
                    assert!(!is_repeated(&client_locations, &format!("/im{path}")), "nginx repeats {path} for clients");
                }
            }
        }
    }
}
