//! Checks of the webhook endpoints.

use crate::events::{DEFAULT_ENDPOINT, NAMES};
use crate::load::Given;
use crate::problem::{Problem, component_of};
use crate::schema::{Config, Endpoint};
use crate::signing;
use crate::value::Secret;

/// Maximum number of items in a list.
const ITEMS_MAX: usize = 16;
/// Maximum length of a name, which is part of keys in the store. Unit: bytes.
const NAME_BYTES_MAX: usize = 32;
const LIST: &str = "webhook.endpoints";

/// Key, value and the allowed values.
pub(super) type Fault<'a> = (&'static str, &'a str, String);

pub(super) fn check(config: &Config, given: &Given, problems: &mut Vec<Problem>) {
    each(LIST, &config.webhook.endpoints, faults, given, problems);
}

/// Adds the problems of the items of a list. `faults` gets an item and the items before it.
pub(super) fn each<T>(
    list: &str,
    items: &[T],
    faults: for<'a> fn(&'a T, &[T]) -> Vec<Fault<'a>>,
    given: &Given,
    problems: &mut Vec<Problem>,
) {
    let mut refuse = |key: String, value: &str, allowed: String, place: Option<&String>| {
        let (value, place) = (value.to_owned(), place.cloned().unwrap_or_else(|| "default".to_owned()));
        problems.push(Problem { component: component_of(list), key, value, allowed, place });
    };
    if items.len() > ITEMS_MAX {
        refuse(list.to_owned(), &items.len().to_string(), format!("at most {ITEMS_MAX} of them"), None);
    }
    for (at, item) in items.iter().enumerate() {
        let section = format!("{list}.{}", at + 1);
        // A missing key has no line, so the line of another key of the same item is reported.
        let below = format!("{section}.").to_ascii_lowercase();
        let any = given.iter().filter(|(key, _)| key.starts_with(&below)).map(|(_, place)| place).min();
        for (key, value, allowed) in faults(item, items.get(..at).unwrap_or_default()) {
            let path = format!("{section}.{key}");
            refuse(path.clone(), value, allowed, given.get(&path.to_ascii_lowercase()).or(any));
        }
    }
}

/// If the name is invalid, returns a description of valid names. `what` is the kind of item, and `taken` has the names of the earlier items.
pub(super) fn wrong_name<'a>(name: &str, what: &str, mut taken: impl Iterator<Item = &'a str>) -> Option<String> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    if name.is_empty() {
        Some("a name".to_owned())
    } else if name.len() > NAME_BYTES_MAX || !name.chars().all(plain) {
        Some(format!("at most {NAME_BYTES_MAX} letters from a to z, digits, - and _"))
    } else {
        taken.any(|other| other.eq_ignore_ascii_case(name)).then(|| format!("a name that no other {what} has"))
    }
}

fn faults<'a>(endpoint: &'a Endpoint, before: &[Endpoint]) -> Vec<Fault<'a>> {
    let mut faults = Vec::new();
    let name = endpoint.name.as_str();
    let wanted = if name.eq_ignore_ascii_case(DEFAULT_ENDPOINT) {
        Some("another name: this one is reserved for webhook.httpAddr".to_owned())
    } else {
        wrong_name(name, "endpoint", before.iter().map(|other| other.name.as_str()))
    };
    faults.extend(wanted.map(|wanted| ("name", name, wanted)));
    if !is_url(&endpoint.url) {
        faults.push(("url", &endpoint.url, "http://…, https://… or grpc://host:port".to_owned()));
    }
    let unknown = endpoint.events.iter().filter(|event| !NAMES.contains(&event.as_str()));
    faults.extend(unknown.map(|event| ("events", event.as_str(), NAMES.join(", "))));
    faults.extend(wrong_secret(&endpoint.secret).map(|allowed| ("secret", "***", allowed.to_owned())));
    faults
}

/// If the secrets are invalid, returns a description of valid ones.
pub(super) fn wrong_secret(secrets: &[Secret]) -> Option<&'static str> {
    if secrets.len() > 2 {
        return Some("one secret, or two while it is being changed");
    }
    let wrong = secrets.iter().any(|secret| signing::key(secret).is_none());
    wrong.then_some("whsec_ and 24 to 64 random bytes in base64: `echo whsec_$(openssl rand -base64 24)` makes one")
}

/// Roughly checks the form of the URL. The api daemon parses it completely.
fn is_url(url: &str) -> bool {
    match url.split_once("://") {
        Some(("http" | "https", rest)) => !rest.is_empty() && !rest.starts_with(['/', ':', '?', '#']),
        Some(("grpc", rest)) => rest.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok()),
        _ => false,
    }
}
