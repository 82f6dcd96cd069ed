//! Checks of the receivers of alerts.

use super::endpoints::{Fault, each, wrong_name, wrong_secret};
use super::is_http;
use crate::load::Given;
use crate::problem::Problem;
use crate::schema::{AlertKind, AlertReceiver, Config};

pub(super) fn check(config: &Config, given: &Given, problems: &mut Vec<Problem>) {
    each("alerts.receivers", &config.alerts.receivers, faults, given, problems);
}

fn faults<'a>(receiver: &'a AlertReceiver, before: &[AlertReceiver]) -> Vec<Fault<'a>> {
    let (kind, url) = (receiver.takes(), receiver.url.expose());
    let name = wrong_name(&receiver.name, "receiver", before.iter().map(|other| other.name.as_str()));
    let wrong_url = if kind == AlertKind::Mail { wrong_mail_server(url) } else { wrong_http(url) };
    let wrong_secret = match kind {
        AlertKind::Webhook => wrong_secret(&receiver.secret),
        AlertKind::Feishu | AlertKind::DingTalk => (receiver.secret.len() > 1).then_some("one secret"),
        _ => (!receiver.secret.is_empty()).then_some("nothing: this kind of receiver has its secret in url"),
    };
    let wrong_to = match (kind, receiver.to.as_slice()) {
        (AlertKind::Mail, to) if to.is_empty() || !to.iter().all(|to| is_mailbox(to)) => Some("addresses such as ops@example.com"),
        (AlertKind::Mail, _) | (_, []) => None,
        _ => Some("nothing: it is for mail, whose url begins with smtps://"),
    };
    // Never show the URL, because anybody who knows it can post to the chat.
    let hidden = if url.is_empty() { "" } else { "***" };
    let to = receiver.to.first().map_or("", String::as_str);
    let wrong_from = (!receiver.from.is_empty() && !is_mailbox(&receiver.from)).then_some("an address such as node@example.com");
    let rest =
        [("url", hidden, wrong_url), ("secret", "***", wrong_secret), ("to", to, wrong_to), ("from", receiver.from.as_str(), wrong_from)];
    let rest = rest.into_iter().filter_map(|(key, value, wrong)| Some((key, value, wrong?.to_owned())));
    name.map(|allowed| ("name", receiver.name.as_str(), allowed)).into_iter().chain(rest).collect()
}

fn wrong_http(url: &str) -> Option<&'static str> {
    let host = url.split_once("://").map_or("", |(_, rest)| rest);
    let fits = is_http(url) && !host.is_empty() && !host.starts_with(['/', ':', '?', '#']);
    (!fits).then_some("http://… or https://…, or smtps://user:password@host for mail")
}

/// Roughly checks the form of the URL, and returns the expected form if it is wrong. The api daemon parses it completely.
fn wrong_mail_server(url: &str) -> Option<&'static str> {
    let lower = url.to_ascii_lowercase();
    let Some((scheme @ ("smtp" | "smtps"), rest)) = lower.split_once("://") else {
        return Some("smtps://user:password@host, or smtp://host for a server that wants no password");
    };
    let server = rest.split(['/', '?', '#']).next().unwrap_or_default();
    match server.rsplit_once('@') {
        None if rest.contains('@') => Some("/ ? # in a user or password to be written as %2F %3F %23"),
        Some((user, _)) if user.contains(':') && scheme == "smtp" && !rest.contains("tls=required") => {
            Some("smtps://…, or ?tls=required at its end: a password is not sent in clear")
        }
        found => found.map_or(server, |(_, host)| host).is_empty().then_some("a host after smtps://"),
    }
}

/// True for `ops@example.com` or `Operators <ops@example.com>`.
fn is_mailbox(text: &str) -> bool {
    text.trim_end_matches('>')
        .split_once('@')
        .is_some_and(|(user, host)| !user.is_empty() && !host.is_empty() && !host.contains(['@', ' ']))
}
