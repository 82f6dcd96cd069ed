//! Checks of the receivers of alerts.

use super::endpoints::{FieldError, check_items, check_name, check_secrets};
use crate::backend_addr::has_http_scheme;
use crate::load::KeySources;
use crate::problem::Problem;
use crate::schema::{AlertKind, AlertReceiver, Config};

pub(super) fn check(config: &Config, sources: &KeySources, problems: &mut Vec<Problem>) {
    check_items("alerts.receivers", &config.alerts.receivers, receiver_errors, sources, problems);
}

fn receiver_errors(receiver: &AlertReceiver, previous: &[AlertReceiver]) -> Vec<FieldError> {
    let kind = receiver.effective_kind();
    let url = receiver.url.expose();
    let bad_name = check_name(&receiver.name, "receiver", previous.iter().map(|other| other.name.as_str()));
    let bad_url = if kind == AlertKind::Mail { check_smtp_url(url) } else { check_http_url(url) };
    let bad_secret = match kind {
        AlertKind::Webhook => check_secrets(&receiver.secret),
        AlertKind::Feishu | AlertKind::DingTalk if receiver.secret.len() > 1 => Some("one secret"),
        AlertKind::Feishu | AlertKind::DingTalk => None,
        _ if receiver.secret.is_empty() => None,
        _ => Some("nothing: this kind of receiver has its secret in url"),
    };
    let bad_to = match (kind, receiver.to.as_slice()) {
        (AlertKind::Mail, to) if to.is_empty() || !to.iter().all(|to| is_mailbox(to)) => {
            Some("addresses such as ops@example.com")
        }
        (AlertKind::Mail, _) | (_, []) => None,
        _ => Some("nothing: it is for mail, whose url begins with smtps://"),
    };
    let bad_from = if receiver.from.is_empty() || is_mailbox(&receiver.from) {
        None
    } else {
        Some("an address such as node@example.com")
    };
    let errors =
        [("name", bad_name.as_deref()), ("url", bad_url), ("secret", bad_secret), ("to", bad_to), ("from", bad_from)];
    errors.into_iter().filter_map(|(key, allowed)| Some((key, allowed?.to_owned()))).collect()
}

fn check_http_url(url: &str) -> Option<&'static str> {
    let host = url.split_once("://").map_or("", |(_, rest)| rest);
    let is_valid = has_http_scheme(url) && !host.is_empty() && !host.starts_with(['/', ':', '?', '#']);
    if is_valid { None } else { Some("http://… or https://…, or smtps://user:password@host for mail") }
}

/// Roughly checks the form of the URL, and returns the expected form if it is wrong. The api daemon parses it
/// completely.
fn check_smtp_url(url: &str) -> Option<&'static str> {
    let lower = url.to_ascii_lowercase();
    let Some((scheme @ ("smtp" | "smtps"), rest)) = lower.split_once("://") else {
        return Some("smtps://user:password@host, or smtp://host for a server that needs no password");
    };
    let server = rest.split(['/', '?', '#']).next().unwrap_or_default();
    match server.rsplit_once('@') {
        None if rest.contains('@') => Some("/ ? # in a user or password to be written as %2F %3F %23"),
        Some((user, _)) if user.contains(':') && scheme == "smtp" && !rest.contains("tls=required") => {
            Some("smtps://…, or ?tls=required at its end: a password is never sent unencrypted")
        }
        Some((_, "")) => Some("a host after smtps://"),
        None if server.is_empty() => Some("a host after smtps://"),
        _ => None,
    }
}

/// True for `ops@example.com` or `Operators <ops@example.com>`.
fn is_mailbox(text: &str) -> bool {
    text.trim_end_matches('>')
        .split_once('@')
        .is_some_and(|(user, host)| !user.is_empty() && !host.is_empty() && !host.contains(['@', ' ']))
}
