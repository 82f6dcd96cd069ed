//! Checks of the webhook endpoints.

use crate::backend_addr::{is_grpc_addr, is_http_url};
use crate::events::{ALL_EVENTS, DEFAULT_ENDPOINT};
use crate::load::KeySources;
use crate::problem::{Problem, Source};
use crate::schema::{Config, Endpoint};
use crate::signing;
use crate::value::Secret;

/// Maximum number of items in a list.
const ITEMS_MAX: usize = 16;
/// Maximum length of a name, which is part of keys in the store. Unit: bytes.
const NAME_BYTES_MAX: usize = 32;
const ENDPOINTS_KEY: &str = "webhook.endpoints";

/// Key and the allowed values.
pub(super) type FieldError = (&'static str, String);

pub(super) fn check(config: &Config, sources: &KeySources, problems: &mut Vec<Problem>) {
    check_items(ENDPOINTS_KEY, &config.webhook.endpoints, endpoint_errors, sources, problems);
}

/// Adds the problems of the items of a list. `item_errors` gets an item and the items before it.
pub(super) fn check_items<T>(
    list_key: &str,
    items: &[T],
    item_errors: fn(&T, &[T]) -> Vec<FieldError>,
    sources: &KeySources,
    problems: &mut Vec<Problem>,
) {
    let mut refuse = |key: &str, allowed: String, source: Option<&Source>| {
        problems.push(Problem::new(key, allowed, source.cloned().unwrap_or_default()));
    };
    if items.len() > ITEMS_MAX {
        refuse(list_key, format!("at most {ITEMS_MAX} of them"), None);
    }
    for (index, item) in items.iter().enumerate() {
        let section = format!("{list_key}.{}", index + 1);
        // A missing key has no line, so the line of another key of the same item is reported.
        let prefix = format!("{section}.").to_ascii_lowercase();
        let item_source = sources.iter().filter(|(key, _)| key.starts_with(&prefix)).map(|(_, source)| source).min();
        for (key, allowed) in item_errors(item, items.get(..index).unwrap_or_default()) {
            let path = format!("{section}.{key}");
            refuse(&path, allowed, sources.get(&path.to_ascii_lowercase()).or(item_source));
        }
    }
}

/// If the name is invalid, returns a description of valid names. `kind` is the kind of item, and `used_names` has the
/// names of the earlier items.
pub(super) fn check_name<'a>(name: &str, kind: &str, mut used_names: impl Iterator<Item = &'a str>) -> Option<String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    if name.is_empty() {
        Some("a name".to_owned())
    } else if name.len() > NAME_BYTES_MAX || !name.chars().all(is_allowed) {
        Some(format!("at most {NAME_BYTES_MAX} letters from a to z, digits, - and _"))
    } else if used_names.any(|other| other.eq_ignore_ascii_case(name)) {
        Some(format!("a name that no other {kind} has"))
    } else {
        None
    }
}

fn endpoint_errors(endpoint: &Endpoint, previous: &[Endpoint]) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let name = endpoint.name.as_str();
    let allowed = if name.eq_ignore_ascii_case(DEFAULT_ENDPOINT) {
        Some("another name: this one is reserved for webhook.httpAddr".to_owned())
    } else {
        check_name(name, "endpoint", previous.iter().map(|other| other.name.as_str()))
    };
    errors.extend(allowed.map(|allowed| ("name", allowed)));
    if !is_endpoint_url(endpoint.url.expose()) {
        errors.push(("url", "http://…, https://… or grpc://host:port".to_owned()));
    }
    if endpoint.events.iter().any(|event| !ALL_EVENTS.contains(&event.as_str())) {
        errors.push(("events", ALL_EVENTS.join(", ")));
    }
    errors.extend(check_secrets(&endpoint.secret).map(|allowed| ("secret", allowed.to_owned())));
    errors
}

/// If the secrets are invalid, returns a description of valid ones.
pub(super) fn check_secrets(secrets: &[Secret]) -> Option<&'static str> {
    if secrets.len() > 2 {
        return Some("one secret, or two while it is being changed");
    }
    if secrets.iter().any(|secret| signing::decode_key(secret).is_none()) {
        return Some("whsec_ and 24 to 64 random bytes in base64: `echo whsec_$(openssl rand -base64 24)` makes one");
    }
    None
}

fn is_endpoint_url(url: &str) -> bool {
    match url.split_once("://") {
        Some(("http" | "https", rest)) => !rest.starts_with('/') && is_http_url(url),
        Some(("grpc", rest)) => is_grpc_addr(rest),
        _ => false,
    }
}
