//! Formats the output about webhooks, as text and as JSON.

use comfy_table::ContentArrangement;
use serde_json::{Value, json};
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::EndpointState;
use wk_proto::cluster::v1 as cluster;
use wk_proto::cluster::v1::dead_letter::Content;

use crate::humanize::{format_duration, format_utc};
use crate::paint::Paint;
use crate::report::{plain_table, table_to_string};

/// Maximum number of characters of a body in the table. `-o json` shows all of it.
const BODY_CHARS_MAX: usize = 60;
/// Prefix that marks the name of a plugin among the names of webhooks.
const PLUGIN_PREFIX: &str = "plugin:";

/// Values of an endpoint, for programs.
pub(super) fn endpoint_json(endpoint: &pb::Endpoint) -> Value {
    // Scripts treat a webhook with an `error` as one that does not work. So the last error of a working endpoint is
    // shown as a refusal.
    let (error, refusal) =
        if endpoint.state() == EndpointState::Ok { ("", &*endpoint.error) } else { (&*endpoint.error, "") };
    json!({
        "name": endpoint.name,
        "url": endpoint.url,
        "events": endpoint.events,
        "state": state_label(endpoint),
        "since_ms": endpoint.since_ms,
        "error": error,
        "requests": endpoint.requests,
        "refused": endpoint.refused,
        "refusal": refusal,
        "waiting": endpoint.waiting,
        "notices": endpoint.notices,
        "oldest_ms": endpoint.oldest_ms,
        "lag_cause": endpoint.lag_cause.as_ref().map(|cause| &cause.text),
        "keep_for_ms": endpoint.keep_for_ms,
        "dead": endpoint.dead_letters,
        "replay": endpoint.replay.as_ref().map(replay_json),
    })
}

fn replay_json(replay: &pb::ReplayProgress) -> Value {
    json!({ "from_ms": replay.from_ms, "at_ms": replay.at_ms,
        "messages": replay.messages })
}

fn state_label(endpoint: &pb::Endpoint) -> &'static str {
    match endpoint.state() {
        EndpointState::Ok => "ok",
        EndpointState::Slow => "slow",
        EndpointState::Down => "down",
        EndpointState::Unspecified => "unknown",
    }
}

/// State with its duration, such as `down 3h5m`.
pub(super) fn state_with_duration(endpoint: &pb::Endpoint, now_ms: u64) -> String {
    match endpoint.state() {
        EndpointState::Down if endpoint.since_ms > 0 => {
            format!("down {}", format_duration(now_ms.saturating_sub(endpoint.since_ms)))
        }
        _ => state_label(endpoint).to_owned(),
    }
}

/// Table of endpoints, followed by their problems and advice.
pub(super) fn render_table(endpoints: &[pb::Endpoint], now_ms: u64, paint: Paint) -> String {
    if endpoints.is_empty() {
        return "no webhook is configured: set webhook.httpAddr, or webhook.endpoints for several backends".to_owned();
    }
    let mut table = plain_table(&["ENDPOINT", "STATE", "LAG", "DEAD"], 4);
    for endpoint in endpoints {
        let backlog = format_backlog(endpoint.waiting, endpoint.notices);
        let lag = match endpoint.oldest_ms {
            0 => backlog,
            oldest => format!("{backlog} ({})", format_duration(now_ms.saturating_sub(oldest))),
        };
        table.add_row(vec![
            endpoint.name.clone(),
            state_with_duration(endpoint, now_ms),
            lag,
            endpoint.dead_letters.to_string(),
        ]);
    }
    let text = table_to_string(&table);
    let (header, lines) = text.split_once('\n').unwrap_or((&text, ""));
    let lines = lines.lines().zip(endpoints).map(|(line, endpoint)| colorize_state(line, endpoint, paint));
    let advice = endpoints.iter().flat_map(|endpoint| advice_lines(endpoint, now_ms));
    std::iter::once(header.to_owned()).chain(lines).chain(advice).collect::<Vec<_>>().join("\n")
}

fn colorize_state(line: &str, endpoint: &pb::Endpoint, paint: Paint) -> String {
    match endpoint.state() {
        EndpointState::Down => line.replacen(" down ", &format!(" {} ", paint.error("down")), 1),
        EndpointState::Slow => line.replacen(" slow ", &format!(" {} ", paint.warn("slow")), 1),
        _ => line.to_owned(),
    }
}

/// Number of waiting messages, such as `12`, with notices about users counted separately. Both can be waiting at the
/// same time.
fn format_backlog(events: u64, notices: u64) -> String {
    match events.saturating_sub(notices) {
        messages if notices == 0 => messages.to_string(),
        0 => pluralize(notices, "notice"),
        messages => format!("{} + {}", pluralize(messages, "message"), pluralize(notices, "notice")),
    }
}

/// Possible next steps for an operator.
fn advice_lines(endpoint: &pb::Endpoint, now_ms: u64) -> Vec<String> {
    let name = &endpoint.name;
    let mut lines = Vec::new();
    let error_suffix =
        if endpoint.error.is_empty() { String::new() } else { format!(": {}", sanitize(&endpoint.error)) };
    match endpoint.state() {
        EndpointState::Down => {
            let retention = if endpoint.keep_for_ms > 0 {
                format!(" for {}", format_duration(endpoint.keep_for_ms))
            } else {
                String::new()
            };
            lines.push(format!("\n{name} accepts no events{error_suffix}"));
            let hint = if endpoint.gone { "" } else { "; you need not do anything here" };
            lines.push(format!("  Messages wait{retention} and are sent in order when it recovers{hint}."));
            lines.push(format!("  Is it back?                         wkctl webhook test {name}"));
            lines.push(format!("  Skip the waiting messages:          wkctl webhook skip {name}"));
        }
        EndpointState::Slow if !endpoint.error.is_empty() => {
            lines.push(format!("\n{name} accepts some events and refuses others{error_suffix}"));
            lines.push(
                "  Each refused event is retried alone. If others succeed meanwhile, it becomes a dead letter."
                    .to_owned(),
            );
        }
        EndpointState::Slow => {
            lines.push(format!("\n{name} is behind"));
            if let Some(cause) = &endpoint.lag_cause {
                lines.extend(cause.text.split_inclusive(". ").map(|sentence| format!("  {}", sentence.trim_end())));
            } else {
                lines.push("  It gets the backlog, oldest first.".to_owned());
                lines.push(format!("  Skip the waiting messages:          wkctl webhook skip {name}"));
            }
        }
        _ if endpoint.refused > 0 => {
            lines.push(format!(
                "\n{name} refused {} of its last {} requests{error_suffix}",
                endpoint.refused, endpoint.requests
            ));
            lines.push("  They are sent again.".to_owned());
        }
        _ => {}
    }
    if endpoint.dead_letters > 0 {
        lines.push(format!(
            "\n{name} has {}: events that it never accepted",
            pluralize(endpoint.dead_letters, "dead letter")
        ));
        lines.push(format!("  Which, and why:                     wkctl webhook dead {name}"));
        lines.push(format!("  Send them again after a fix:        wkctl webhook retry-dead {name}"));
    }
    if let Some(replay) = &endpoint.replay {
        let behind = if replay.at_ms > 0 {
            format!(", {} behind", format_duration(now_ms.saturating_sub(replay.at_ms)))
        } else {
            String::new()
        };
        lines.push(format!(
            "\n{name} gets old messages again: {} since {}{behind}",
            pluralize(replay.messages, "message"),
            format_since(replay.from_ms)
        ));
    }
    lines
}

/// Builds the command line to suggest for an endpoint: `wkctl webhook …`, or `wkctl plugin …` for a plugin.
fn suggested_command(name: &str, verb: &str) -> String {
    name.strip_prefix(PLUGIN_PREFIX)
        .map_or_else(|| format!("wkctl webhook {verb} {name}"), |plugin_id| format!("wkctl plugin {verb} {plugin_id}"))
}

fn pluralize(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn format_since(ms: u64) -> String {
    if ms == 0 { "the oldest that is kept".to_owned() } else { format_time(ms) }
}

/// Formats a time: `2026-11-23 14:05:09Z`.
fn format_time(ms: u64) -> String {
    let text = format_utc(i64::try_from(ms).unwrap_or(0));
    text.split_once('.').map_or_else(|| text.clone(), |(seconds, _)| format!("{seconds}Z"))
}

/// Replaces control characters, so that text from outside cannot control the terminal.
pub(crate) fn sanitize(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

pub(super) fn format_test_result(name: &str, reply: &pb::TestReply) -> String {
    let took = format_duration(reply.took_ms);
    let error = sanitize(&reply.error);
    match reply.accepted {
        true if error.is_empty() => format!("{name} accepted it in {took}"),
        true => format!("{name} accepted it in {took}, but not for all: {error}"),
        false => format!("{name} did not accept it ({took}): {error}"),
    }
}

pub(super) fn format_skip_result(name: &str, reply: &pb::SkipReply, now_ms: u64) -> String {
    if reply.waiting == 0 {
        return format!("nothing waits for {name}");
    }
    let messages = reply.waiting.saturating_sub(reply.notices);
    let notices = reply.notices;
    let counts = match (messages, notices) {
        (messages, 0) => pluralize(messages, "message"),
        (0, notices) => pluralize(notices, "notice"),
        (messages, notices) => format!("{} and {}", pluralize(messages, "message"), pluralize(notices, "notice")),
    };
    let mut text = format!("{counts} were skipped; {name} gets new events from now on");
    if messages > 0 {
        let age_minutes = now_ms.saturating_sub(reply.oldest_ms).div_ceil(60_000).max(1);
        text.push_str(&format!(
            "\nto send the skipped messages too: {} --from {age_minutes}m",
            suggested_command(name, "replay")
        ));
    }
    if notices > 0 {
        text.push_str("\nnotices about users cannot be sent again");
    }
    text
}

pub(super) fn format_replay_result(name: &str, requested_ms: u64, reply: &pb::ReplayReply) -> String {
    let list_command = if name.starts_with(PLUGIN_PREFIX) { "wkctl plugins" } else { "wkctl webhooks" };
    let retention_note =
        if requested_ms > 0 && reply.from_ms / 1_000 > requested_ms / 1_000 { "; older ones are not kept" } else { "" };
    format!(
        "{name} gets the messages since {} once more{retention_note}\nto see the progress: {list_command}",
        format_since(reply.from_ms)
    )
}

pub(super) fn format_retry_result(name: &str, total: &pb::RetryDeadReply) -> String {
    let error = sanitize(&total.error);
    let deleted_text = if total.deleted > 0 { format!(", {} had been deleted", total.deleted) } else { String::new() };
    match total {
        total if total.down => {
            format!("{} accepted, then {name} accepted no more: {error}; the others are kept", total.accepted)
        }
        total if total.refused > 0 => {
            format!("{} accepted{deleted_text}, {} refused again: {error}", total.accepted, total.refused)
        }
        total if total.accepted + total.deleted == 0 => format!("{name} has no dead letters"),
        total => format!("{} accepted{deleted_text}; none is left", total.accepted),
    }
}

/// Values of a dead letter, for programs.
pub(super) fn dead_letter_json(dead_letter: &cluster::DeadLetter) -> Value {
    let key = dead_letter.key.clone().unwrap_or_default();
    let mut value = json!({
        "time_ms": key.time_ms,
        "number": key.number,
        "event": dead_letter.event,
        "reason": dead_letter.reason,
        "attempts": dead_letter.attempts,
        "given_up_ms": dead_letter.given_up_ms,
    });
    let (name, content) = match &dead_letter.content {
        Some(Content::Message(position)) => {
            let channel = position.channel.clone().unwrap_or_default();
            (
                "message",
                json!({ "channel_id": channel.id, "channel_type": channel.r#type, "message_seq": position.seq }),
            )
        }
        Some(Content::Body(body)) => ("body", json!(String::from_utf8_lossy(body))),
        Some(Content::Skipped(skipped_range)) => {
            ("passed_over", json!({ "messages": skipped_range.messages, "until_ms": skipped_range.until_ms }))
        }
        None => ("body", Value::Null),
    };
    if let Value::Object(fields) = &mut value {
        fields.insert(name.to_owned(), content);
    }
    value
}

pub(super) fn dead_letter_number(dead_letter: &cluster::DeadLetter) -> u64 {
    dead_letter.key.as_ref().map_or(0, |key| key.number)
}

/// Table cells of a dead letter.
pub(super) fn dead_letter_row(dead_letter: &cluster::DeadLetter) -> Vec<String> {
    let description = match &dead_letter.content {
        Some(Content::Message(position)) => {
            let channel = position.channel.clone().unwrap_or_default();
            format!("message {} of channel {} (type {})", position.seq, sanitize(&channel.id), channel.r#type)
        }
        Some(Content::Body(body)) => {
            describe_notice(body).map_or_else(|| truncate_body(&String::from_utf8_lossy(body)), |text| sanitize(&text))
        }
        Some(Content::Skipped(skipped_range)) => {
            let count_text = if skipped_range.messages > 0 {
                pluralize(skipped_range.messages, "message")
            } else {
                "messages".to_owned()
            };
            format!("{count_text} up to {}", format_time(skipped_range.until_ms))
        }
        None => String::new(),
    };
    let time = format_time(dead_letter.key.as_ref().map_or(0, |key| key.time_ms));
    vec![
        time,
        sanitize(&dead_letter.event),
        description,
        dead_letter.attempts.to_string(),
        sanitize(&dead_letter.reason),
    ]
}

fn truncate_body(text: &str) -> String {
    let text = sanitize(text);
    let truncated: String = text.chars().take(BODY_CHARS_MAX).collect();
    if truncated.len() < text.len() { format!("{truncated}…") } else { truncated }
}

/// Text for a notice about users. `None`: unknown kind of notice.
fn describe_notice(body: &[u8]) -> Option<String> {
    let value: Value = serde_json::from_slice(body).ok()?;
    let (first, others) = value.as_array().map_or(Some((&value, 0)), |all| Some((all.first()?, all.len() - 1)))?;
    let text = if let Some(event) = first.as_str() {
        // The format is `uid-flag-online-conn-same-total`. A uid can contain `-` itself.
        let parts: Vec<&str> = event.rsplitn(6, '-').collect();
        let [_, _, _, online, device_flag, uid] = parts.as_slice() else { return None };
        let device = match *device_flag {
            "0" => "app",
            "1" => "web",
            "2" => "PC",
            other => other,
        };
        format!("{uid} {} ({device})", if *online == "1" { "came" } else { "went" })
    } else {
        let channel = first["channel_id"].as_str()?;
        let kind = first["channel_type"].as_u64()?;
        let message = first["message_seq"]
            .as_u64()
            .filter(|seq| *seq > 0)
            .map_or_else(|| "a message".to_owned(), |seq| format!("message {seq}"));
        let user_count = first["to_uids"].as_array().map(Vec::len).filter(|count| *count > 0);
        let offline_users =
            user_count.map_or_else(|| "users".to_owned(), |count| pluralize(u64::try_from(count).unwrap_or(0), "user"));
        format!("{message} of channel {channel} (type {kind}), for {offline_users} offline")
    };
    Some(if others == 0 { text } else { format!("{text}, and {others} more") })
}

/// Table of dead letters.
pub(super) fn dead_letter_table(name: &str, rows: Vec<Vec<String>>) -> String {
    if rows.is_empty() {
        return format!("{name} has no dead letters");
    }
    let mut table = plain_table(&["TIME", "EVENT", "WHAT", "ATTEMPTS", "REASON"], 5);
    table.set_content_arrangement(ContentArrangement::Disabled);
    table.add_rows(rows);
    let retry_command = suggested_command(name, "retry-dead");
    let forget_command = suggested_command(name, "dead");
    format!(
        "{}\n\nsend them again: {retry_command}\nforget them:     {forget_command} --forget",
        table_to_string(&table)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const NOW_MS: u64 = 1_700_000_000_000;

    fn down_endpoint() -> pb::Endpoint {
        pb::Endpoint {
            name: "crm".into(),
            url: "http://crm/hook".into(),
            state: EndpointState::Down.into(),
            since_ms: NOW_MS - 3 * HOUR_MS,
            error: "backend answered 503\x1b[2J".into(),
            waiting: 12_345,
            oldest_ms: NOW_MS - 2 * HOUR_MS,
            dead_letters: 2,
            keep_for_ms: 168 * HOUR_MS,
            ..Default::default()
        }
    }

    #[test]
    fn table_shows_problems_and_advice() {
        let healthy = pb::Endpoint { name: "default".into(), state: EndpointState::Ok.into(), ..Default::default() };
        let text = render_table(&[healthy.clone(), down_endpoint()], NOW_MS, Paint::default());
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0].split_whitespace().collect::<Vec<_>>(), ["ENDPOINT", "STATE", "LAG", "DEAD"]);
        assert!(lines[1].starts_with("default   ok"), "{text}");
        assert!(lines[2].starts_with("crm       down 3h0m  12345 (2h0m)"), "{text}");
        for expected in [
            "crm accepts no events: backend answered 503 [2J",
            "wait for 7d0h",
            "webhook test crm",
            "webhook skip crm",
            "webhook dead crm",
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
        let half_refused =
            pb::Endpoint { requests: 10, refused: 5, error: "backend answered 500".into(), ..healthy.clone() };
        let text = render_table(&[half_refused], NOW_MS, Paint::default());
        assert!(text.contains("default refused 5 of its last 10 requests: backend answered 500"), "{text}");
        let both = pb::Endpoint {
            waiting: 10,
            notices: 5,
            error: "backend answered 400".into(),
            state: EndpointState::Slow.into(),
            ..healthy.clone()
        };
        let text = render_table(&[both.clone(), pb::Endpoint { notices: 10, ..both }], NOW_MS, Paint::default());
        assert!(text.contains("5 messages + 5 notices  0"), "{text}");
        assert!(text.contains("10 notices "), "{text}");
        assert!(text.contains("refuses others: backend answered 400"), "{text}");
        let text = render_table(&[down_endpoint()], NOW_MS, Paint::default());
        assert!(!render_table(&[healthy], NOW_MS, Paint::default()).contains('\u{1b}'));
        assert!(!text.contains('\u{1b}'));
        assert!(render_table(&[down_endpoint()], NOW_MS, Paint { enabled: true }).contains("\x1b[31mdown\x1b[0m 3h0m"));
        assert!(render_table(&[], NOW_MS, Paint::default()).contains("webhook.httpAddr"));
    }

    /// Fields can be added, but never renamed or removed.
    #[test]
    fn json_schema_is_stable() {
        let golden = json!({
            "name": "crm", "url": "http://crm/hook", "events": [], "state": "down", "since_ms": NOW_MS - 3 * HOUR_MS,
            "error": "backend answered 503\u{1b}[2J", "waiting": 12345, "notices": 0, "requests": 0, "refused": 0,
                "refusal": "", "lag_cause": null,
            "oldest_ms": NOW_MS - 2 * HOUR_MS, "keep_for_ms": 168 * HOUR_MS, "dead": 2, "replay": null,
        });
        assert_eq!(endpoint_json(&down_endpoint()), golden);
        let key = Some(cluster::DeadLetterKey { endpoint: "crm".into(), time_ms: 1, number: 2 });
        let channel = Some(cluster::ChannelRef { id: "g1".into(), r#type: 2 });
        let content = Some(Content::Message(cluster::Position { channel, seq: 7 }));
        let dead_letter = cluster::DeadLetter {
            key,
            event: "msg.notify".into(),
            reason: "no".into(),
            attempts: 5,
            given_up_ms: 3,
            content,
        };
        let golden = json!({
            "time_ms": 1, "number": 2, "event": "msg.notify", "reason": "no", "attempts": 5, "given_up_ms": 3,
            "message": { "channel_id": "g1", "channel_type": 2, "message_seq": 7 },
        });
        assert_eq!(dead_letter_json(&dead_letter), golden);
        assert!(
            dead_letter_table("plugin:wk.x", vec![dead_letter_row(&dead_letter)])
                .contains("wkctl plugin retry-dead wk.x")
        );
        let text = dead_letter_table("crm", vec![dead_letter_row(&dead_letter)]);
        assert!(
            text.contains("1970-01-01 00:00:00Z  msg.notify  message 7 of channel g1 (type 2)  5         no"),
            "{text}"
        );
        let body = cluster::DeadLetter { content: Some(Content::Body("ä".repeat(99).into_bytes())), ..dead_letter };
        assert_eq!(dead_letter_row(&body)[2].chars().count(), BODY_CHARS_MAX + 1);
        let describe = |text: &str| {
            dead_letter_row(&cluster::DeadLetter { content: Some(Content::Body(text.into())), ..body.clone() })[2]
                .clone()
        };
        let offline = r#"{"message_seq":8,"channel_id":"g1","channel_type":2,"to_uids":["ann","ben"]}"#;
        assert_eq!(describe(offline), "message 8 of channel g1 (type 2), for 2 users offline");
        assert_eq!(
            describe(&format!("[{offline},{offline},{offline}]")),
            "message 8 of channel g1 (type 2), for 2 users offline, and 2 more"
        );
        assert_eq!(describe(r#"["a-b-0-1-7-1-1"]"#), "a-b came (app)");
    }

    #[test]
    fn formats_command_results() {
        let totals = |taken, refused, down| pb::RetryDeadReply {
            accepted: taken,
            refused,
            down,
            error: "no".into(),
            ..Default::default()
        };
        assert_eq!(format_retry_result("crm", &totals(3, 0, false)), "3 accepted; none is left");
        assert_eq!(format_retry_result("crm", &totals(3, 1, false)), "3 accepted, 1 refused again: no");
        assert!(format_retry_result("crm", &totals(3, 0, true)).contains("accepted no more: no"));
        let skip = |waiting, notices| {
            format_skip_result("crm", &pb::SkipReply { waiting, notices, oldest_ms: NOW_MS - HOUR_MS }, NOW_MS)
        };
        assert!(skip(1, 0).ends_with("wkctl webhook replay crm --from 60m"));
        let both = skip(10, 5);
        assert!(both.starts_with("5 messages and 5 notices were"), "{both}");
        assert!(both.ends_with("notices about users cannot be sent again"), "{both}");
        assert!(!skip(5, 5).contains("replay"), "notices cannot be replayed");
        assert!(
            format_replay_result("crm", 5_000, &pb::ReplayReply { from_ms: 9_000 }).contains("older ones are not kept")
        );
        let refused = pb::TestReply { error: "backend answered 401".into(), took_ms: 12, ..Default::default() };
        assert_eq!(format_test_result("crm", &refused), "crm did not accept it (12ms): backend answered 401");
    }
}
