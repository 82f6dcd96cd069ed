//! Formats the output about webhooks, as text and as JSON.

use comfy_table::ContentArrangement;
use serde_json::{Value, json};
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::EndpointState;
use wk_proto::cluster::v1 as cluster;
use wk_proto::cluster::v1::dead_letter::What;

use crate::paint::Paint;
use crate::report::{plain_table, render};
use crate::text::{age, wall};

/// Maximum number of characters of a body in the table. `-o json` shows all of it.
const BODY_CHARS: usize = 60;
/// Prefix that marks the name of a plugin among the names of webhooks.
const PLUGIN: &str = "plugin:";

/// Values of an endpoint, for programs.
pub(super) fn endpoint(endpoint: &pb::Endpoint) -> Value {
    let replay = |replay: &pb::ReplayProgress| json!({ "from_ms": replay.from_ms, "at_ms": replay.at_ms, "messages": replay.messages });
    // Scripts treat a webhook with an `error` as one that does not work. So the last error of a working endpoint is shown as a refusal.
    let (error, refusal) = if endpoint.state() == EndpointState::Ok { ("", &*endpoint.error) } else { (&*endpoint.error, "") };
    json!({
        "name": endpoint.name,
        "url": endpoint.url,
        "events": endpoint.events,
        "state": word(endpoint),
        "since_ms": endpoint.since_ms,
        "error": error,
        "requests": endpoint.requests,
        "refused": endpoint.refused,
        "refusal": refusal,
        "waiting": endpoint.waiting,
        "notices": endpoint.notices,
        "oldest_ms": endpoint.oldest_ms,
        "keep_for_ms": endpoint.keep_for_ms,
        "dead": endpoint.dead,
        "replay": endpoint.replay.as_ref().map(replay),
    })
}

fn word(endpoint: &pb::Endpoint) -> &'static str {
    match endpoint.state() {
        EndpointState::Ok => "ok",
        EndpointState::Slow => "slow",
        EndpointState::Down => "down",
        EndpointState::Unspecified => "unknown",
    }
}

/// State with its duration, such as `down 3h5m`.
pub(super) fn state(endpoint: &pb::Endpoint, now_ms: u64) -> String {
    match endpoint.state() {
        EndpointState::Down if endpoint.since_ms > 0 => format!("down {}", age(now_ms.saturating_sub(endpoint.since_ms))),
        _ => word(endpoint).to_owned(),
    }
}

/// Table of endpoints, followed by their problems and advice.
pub(super) fn table(endpoints: &[pb::Endpoint], now_ms: u64, paint: Paint) -> String {
    if endpoints.is_empty() {
        return "no webhook is configured: set webhook.httpAddr, or webhook.endpoints for several backends".to_owned();
    }
    let mut table = plain_table(&["ENDPOINT", "STATE", "LAG", "DEAD"], 4);
    for endpoint in endpoints {
        let waits = waits(endpoint.waiting, endpoint.notices);
        let lag = match endpoint.oldest_ms {
            0 => waits,
            oldest => format!("{waits} ({})", age(now_ms.saturating_sub(oldest))),
        };
        table.add_row(vec![endpoint.name.clone(), state(endpoint, now_ms), lag, endpoint.dead.to_string()]);
    }
    let coloured = |(line, endpoint): (&str, &pb::Endpoint)| match endpoint.state() {
        EndpointState::Down => line.replacen(" down ", &format!(" {} ", paint.bad("down")), 1),
        EndpointState::Slow => line.replacen(" slow ", &format!(" {} ", paint.warn("slow")), 1),
        _ => line.to_owned(),
    };
    let text = render(&table);
    let (head, lines) = text.split_once('\n').unwrap_or((&text, ""));
    let lines = lines.lines().zip(endpoints).map(coloured);
    let advice = endpoints.iter().flat_map(|endpoint| advice(endpoint, now_ms));
    std::iter::once(head.to_owned()).chain(lines).chain(advice).collect::<Vec<_>>().join("\n")
}

/// Number of waiting messages, such as `12`, with notices about users counted separately. Both can be waiting at the same time.
fn waits(events: u64, notices: u64) -> String {
    match events.saturating_sub(notices) {
        messages if notices == 0 => messages.to_string(),
        0 => count(notices, "notice"),
        messages => format!("{} + {}", count(messages, "message"), count(notices, "notice")),
    }
}

/// Possible next steps for an operator.
fn advice(endpoint: &pb::Endpoint, now_ms: u64) -> Vec<String> {
    let (name, mut text) = (&endpoint.name, Vec::new());
    let why = if endpoint.error.is_empty() { String::new() } else { format!(": {}", printable(&endpoint.error)) };
    match endpoint.state() {
        EndpointState::Down => {
            let kept = if endpoint.keep_for_ms > 0 { format!(" for {}", age(endpoint.keep_for_ms)) } else { String::new() };
            text.push(format!("\n{name} takes nothing{why}"));
            let hint = if endpoint.error.contains(" 410") { "" } else { "; you need not do anything here" };
            text.push(format!("  Messages wait{kept} and are sent in order when it is back{hint}."));
            text.push(format!("  Is it back?                         wkctl webhook test {name}"));
            text.push(format!("  Skip the waiting messages:          wkctl webhook skip {name}"));
        }
        EndpointState::Slow if !endpoint.error.is_empty() => {
            text.push(format!("\n{name} takes events, but not each of them{why}"));
            text.push("  What it refuses is sent again, alone. If others succeed meanwhile, it becomes a dead letter.".to_owned());
        }
        EndpointState::Slow => {
            text.push(format!("\n{name} is behind"));
            text.push("  It gets the backlog, oldest first. If LAG grows, make it answer 200 before it does its work.".to_owned());
            text.push(format!("  Skip the waiting messages:          wkctl webhook skip {name}"));
        }
        _ if endpoint.refused > 0 => {
            text.push(format!("\n{name} refused {} of its last {} requests{why}", endpoint.refused, endpoint.requests));
            text.push("  They are sent again.".to_owned());
        }
        _ => {}
    }
    if endpoint.dead > 0 {
        text.push(format!("\n{name} has {}: events that it never accepted", count(endpoint.dead, "dead letter")));
        text.push(format!("  Which, and why:                     wkctl webhook dead {name}"));
        text.push(format!("  Send them again after a fix:        wkctl webhook retry-dead {name}"));
    }
    if let Some(replay) = &endpoint.replay {
        let behind = if replay.at_ms > 0 { format!(", {} behind", age(now_ms.saturating_sub(replay.at_ms))) } else { String::new() };
        text.push(format!(
            "\n{name} gets old messages again: {} since {}{behind}",
            count(replay.messages, "message"),
            since(replay.from_ms)
        ));
    }
    text
}

/// Builds the command line to suggest for an endpoint: `wkctl webhook …`, or `wkctl plugin …` for a plugin.
fn command(name: &str, verb: &str) -> String {
    name.strip_prefix(PLUGIN).map_or_else(|| format!("wkctl webhook {verb} {name}"), |no| format!("wkctl plugin {verb} {no}"))
}

fn count(number: u64, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}

fn since(ms: u64) -> String {
    if ms == 0 { "the oldest that is kept".to_owned() } else { moment(ms) }
}

/// Formats a time: `2026-11-23 14:05:09Z`.
fn moment(ms: u64) -> String {
    let text = wall(i64::try_from(ms).unwrap_or(0));
    text.split_once('.').map_or_else(|| text.clone(), |(seconds, _)| format!("{seconds}Z"))
}

/// Replaces control characters, so that text from outside cannot control the terminal.
pub(crate) fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

pub(super) fn tested(name: &str, reply: &pb::TestReply) -> String {
    let (took, error) = (age(reply.took_ms), printable(&reply.error));
    match reply.taken {
        true if error.is_empty() => format!("{name} took it in {took}"),
        true => format!("{name} took it in {took}, but not for all: {error}"),
        false => format!("{name} did not take it ({took}): {error}"),
    }
}

pub(super) fn skipped(name: &str, reply: &pb::SkipReply, now_ms: u64) -> String {
    if reply.waiting == 0 {
        return format!("nothing waits for {name}");
    }
    let (messages, notices) = (reply.waiting.saturating_sub(reply.notices), reply.notices);
    let what = match (messages, notices) {
        (messages, 0) => count(messages, "message"),
        (0, notices) => count(notices, "notice"),
        (messages, notices) => format!("{} and {}", count(messages, "message"), count(notices, "notice")),
    };
    let mut text = format!("{what} were passed over; {name} gets what comes from now on");
    if messages > 0 {
        let old = now_ms.saturating_sub(reply.oldest_ms).div_ceil(60_000).max(1);
        text.push_str(&format!("\nto send the skipped messages too: {} --from {old}m", command(name, "replay")));
    }
    if notices > 0 {
        text.push_str("\nnotices about users cannot be sent again");
    }
    text
}

pub(super) fn replayed(name: &str, asked_ms: u64, reply: &pb::ReplayReply) -> String {
    let list = if name.starts_with(PLUGIN) { "wkctl plugins" } else { "wkctl webhooks" };
    let less = if asked_ms > 0 && reply.from_ms / 1_000 > asked_ms / 1_000 { "; older ones are not kept" } else { "" };
    format!("{name} gets the messages since {} once more{less}\nhow far it is: {list}", since(reply.from_ms))
}

pub(super) fn retried(name: &str, sum: &pb::RetryDeadReply) -> String {
    let error = printable(&sum.error);
    let gone = if sum.gone > 0 { format!(", {} had been deleted", sum.gone) } else { String::new() };
    match sum {
        sum if sum.down => format!("{} taken, then {name} took nothing more: {error}; the others are kept", sum.taken),
        sum if sum.refused > 0 => format!("{} taken{gone}, {} refused again: {error}", sum.taken, sum.refused),
        sum if sum.taken + sum.gone == 0 => format!("{name} has no dead letters"),
        sum => format!("{} taken{gone}; none is left", sum.taken),
    }
}

/// Values of a dead letter, for programs.
pub(super) fn letter(letter: &cluster::DeadLetter) -> Value {
    let key = letter.key.clone().unwrap_or_default();
    let mut value = json!({
        "time_ms": key.time_ms,
        "number": key.number,
        "event": letter.event,
        "reason": letter.reason,
        "attempts": letter.attempts,
        "given_up_ms": letter.given_up_ms,
    });
    let (name, what) = match &letter.what {
        Some(What::Message(place)) => {
            let channel = place.channel.clone().unwrap_or_default();
            ("message", json!({ "channel_id": channel.id, "channel_type": channel.r#type, "message_seq": place.seq }))
        }
        Some(What::Body(body)) => ("body", json!(String::from_utf8_lossy(body))),
        Some(What::Passed(passed)) => ("passed_over", json!({ "messages": passed.messages, "until_ms": passed.until_ms })),
        None => ("body", Value::Null),
    };
    if let Value::Object(fields) = &mut value {
        fields.insert(name.to_owned(), what);
    }
    value
}

pub(super) fn number(letter: &cluster::DeadLetter) -> u64 {
    letter.key.as_ref().map_or(0, |key| key.number)
}

/// Table cells of a dead letter.
pub(super) fn letter_row(letter: &cluster::DeadLetter) -> Vec<String> {
    let what = match &letter.what {
        Some(What::Message(place)) => {
            let channel = place.channel.clone().unwrap_or_default();
            format!("message {} of channel {} (type {})", place.seq, printable(&channel.id), channel.r#type)
        }
        Some(What::Body(body)) => notice(body).map_or_else(|| short(&String::from_utf8_lossy(body)), |text| printable(&text)),
        Some(What::Passed(passed)) => {
            let number = if passed.messages > 0 { count(passed.messages, "message") } else { "messages".to_owned() };
            format!("{number} up to {}", moment(passed.until_ms))
        }
        None => String::new(),
    };
    let time = moment(letter.key.as_ref().map_or(0, |key| key.time_ms));
    vec![time, printable(&letter.event), what, letter.attempts.to_string(), printable(&letter.reason)]
}

fn short(text: &str) -> String {
    let text = printable(text);
    let short: String = text.chars().take(BODY_CHARS).collect();
    if short.len() < text.len() { format!("{short}…") } else { short }
}

/// Text for a notice about users. `None`: unknown kind of notice.
fn notice(body: &[u8]) -> Option<String> {
    let value: Value = serde_json::from_slice(body).ok()?;
    let (first, others) = value.as_array().map_or(Some((&value, 0)), |all| Some((all.first()?, all.len() - 1)))?;
    let text = if let Some(event) = first.as_str() {
        // The format is `uid-flag-online-conn-same-total`. A uid can contain `-` itself.
        let parts: Vec<&str> = event.rsplitn(6, '-').collect();
        let [_, _, _, online, flag, uid] = parts.as_slice() else { return None };
        let device = match *flag {
            "0" => "app",
            "1" => "web",
            "2" => "PC",
            other => other,
        };
        format!("{uid} {} ({device})", if *online == "1" { "came" } else { "went" })
    } else {
        let (channel, kind) = (first["channel_id"].as_str()?, first["channel_type"].as_u64()?);
        let message =
            first["message_seq"].as_u64().filter(|seq| *seq > 0).map_or_else(|| "a message".to_owned(), |seq| format!("message {seq}"));
        let away = first["to_uids"].as_array().map(Vec::len).filter(|count| *count > 0);
        let away = away.map_or_else(|| "users".to_owned(), |away| count(u64::try_from(away).unwrap_or(0), "user"));
        format!("{message} of channel {channel} (type {kind}), for {away} not there")
    };
    Some(if others == 0 { text } else { format!("{text}, and {others} more") })
}

/// Table of dead letters.
pub(super) fn letters(name: &str, rows: Vec<Vec<String>>) -> String {
    if rows.is_empty() {
        return format!("{name} has no dead letters");
    }
    let mut table = plain_table(&["TIME", "EVENT", "WHAT", "ATTEMPTS", "REASON"], 5);
    table.set_content_arrangement(ContentArrangement::Disabled);
    table.add_rows(rows);
    let (again, forget) = (command(name, "retry-dead"), command(name, "dead"));
    format!("{}\n\nsend them again: {again}\nforget them:     {forget} --forget", render(&table))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;
    const NOW: u64 = 1_700_000_000_000;

    fn down() -> pb::Endpoint {
        pb::Endpoint {
            name: "crm".into(),
            url: "http://crm/hook".into(),
            state: EndpointState::Down.into(),
            since_ms: NOW - 3 * HOUR,
            error: "backend answered 503\x1b[2J".into(),
            waiting: 12_345,
            oldest_ms: NOW - 2 * HOUR,
            dead: 2,
            keep_for_ms: 168 * HOUR,
            ..Default::default()
        }
    }

    #[test]
    fn an_operator_reads_what_is_wrong_and_what_to_do() {
        let fine = pb::Endpoint { name: "default".into(), state: EndpointState::Ok.into(), ..Default::default() };
        let text = table(&[fine.clone(), down()], NOW, Paint::default());
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0].split_whitespace().collect::<Vec<_>>(), ["ENDPOINT", "STATE", "LAG", "DEAD"]);
        assert!(lines[1].starts_with("default   ok"), "{text}");
        assert!(lines[2].starts_with("crm       down 3h0m  12345 (2h0m)"), "{text}");
        for part in
            ["crm takes nothing: backend answered 503 [2J", "wait for 7d0h", "webhook test crm", "webhook skip crm", "webhook dead crm"]
        {
            assert!(text.contains(part), "{part}: {text}");
        }
        let half = pb::Endpoint { requests: 10, refused: 5, error: "backend answered 500".into(), ..fine.clone() };
        let text = table(&[half], NOW, Paint::default());
        assert!(text.contains("default refused 5 of its last 10 requests: backend answered 500"), "{text}");
        let both = pb::Endpoint {
            waiting: 10,
            notices: 5,
            error: "backend answered 400".into(),
            state: EndpointState::Slow.into(),
            ..fine.clone()
        };
        let text = table(&[both.clone(), pb::Endpoint { notices: 10, ..both }], NOW, Paint::default());
        assert!(
            text.contains("5 messages + 5 notices  0")
                && text.contains("10 notices ")
                && text.contains("not each of them: backend answered 400"),
            "{text}"
        );
        let text = table(&[down()], NOW, Paint::default());
        assert!(!table(&[fine], NOW, Paint::default()).contains('\u{1b}') && !text.contains('\u{1b}'));
        assert!(table(&[down()], NOW, Paint { on: true }).contains("\x1b[31mdown\x1b[0m 3h0m"));
        assert!(table(&[], NOW, Paint::default()).contains("webhook.httpAddr"));
    }

    /// Fields can be added, but never renamed or removed.
    #[test]
    fn programs_get_a_stable_form() {
        let golden = json!({
            "name": "crm", "url": "http://crm/hook", "events": [], "state": "down", "since_ms": NOW - 3 * HOUR,
            "error": "backend answered 503\u{1b}[2J", "waiting": 12345, "notices": 0, "requests": 0, "refused": 0, "refusal": "",
            "oldest_ms": NOW - 2 * HOUR, "keep_for_ms": 168 * HOUR, "dead": 2, "replay": null,
        });
        assert_eq!(endpoint(&down()), golden);
        let key = Some(cluster::DeadKey { endpoint: "crm".into(), time_ms: 1, number: 2 });
        let channel = Some(cluster::ChannelRef { id: "g1".into(), r#type: 2 });
        let what = Some(What::Message(cluster::Position { channel, seq: 7 }));
        let dead = cluster::DeadLetter { key, event: "msg.notify".into(), reason: "no".into(), attempts: 5, given_up_ms: 3, what };
        let golden = json!({
            "time_ms": 1, "number": 2, "event": "msg.notify", "reason": "no", "attempts": 5, "given_up_ms": 3,
            "message": { "channel_id": "g1", "channel_type": 2, "message_seq": 7 },
        });
        assert_eq!(letter(&dead), golden);
        assert!(letters("plugin:wk.x", vec![letter_row(&dead)]).contains("wkctl plugin retry-dead wk.x"));
        let text = letters("crm", vec![letter_row(&dead)]);
        assert!(text.contains("1970-01-01 00:00:00Z  msg.notify  message 7 of channel g1 (type 2)  5         no"), "{text}");
        let body = cluster::DeadLetter { what: Some(What::Body("ä".repeat(99).into_bytes())), ..dead };
        assert_eq!(letter_row(&body)[2].chars().count(), BODY_CHARS + 1);
        let told = |text: &str| letter_row(&cluster::DeadLetter { what: Some(What::Body(text.into())), ..body.clone() })[2].clone();
        let offline = r#"{"message_seq":8,"channel_id":"g1","channel_type":2,"to_uids":["ann","ben"]}"#;
        assert_eq!(told(offline), "message 8 of channel g1 (type 2), for 2 users not there");
        assert_eq!(
            told(&format!("[{offline},{offline},{offline}]")),
            "message 8 of channel g1 (type 2), for 2 users not there, and 2 more"
        );
        assert_eq!(told(r#"["a-b-0-1-7-1-1"]"#), "a-b came (app)");
    }

    #[test]
    fn ends_are_told_in_words() {
        let sum = |taken, refused, down| pb::RetryDeadReply { taken, refused, down, error: "no".into(), ..Default::default() };
        assert_eq!(retried("crm", &sum(3, 0, false)), "3 taken; none is left");
        assert_eq!(retried("crm", &sum(3, 1, false)), "3 taken, 1 refused again: no");
        assert!(retried("crm", &sum(3, 0, true)).contains("took nothing more: no"));
        let skip = |waiting, notices| skipped("crm", &pb::SkipReply { waiting, notices, oldest_ms: NOW - HOUR }, NOW);
        assert!(skip(1, 0).ends_with("wkctl webhook replay crm --from 60m"));
        let both = skip(10, 5);
        assert!(both.starts_with("5 messages and 5 notices were") && both.ends_with("notices about users cannot be sent again"), "{both}");
        assert!(!skip(5, 5).contains("replay"), "they are in no journal");
        assert!(replayed("crm", 5_000, &pb::ReplayReply { from_ms: 9_000 }).contains("older ones are not kept"));
        let refused = pb::TestReply { error: "backend answered 401".into(), took_ms: 12, ..Default::default() };
        assert_eq!(tested("crm", &refused), "crm did not take it (12ms): backend answered 401");
    }
}
