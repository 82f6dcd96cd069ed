//! The support bundle: one file with all data about a node that helps to find a problem, without private data.

use std::fmt::Write as _;
use std::hash::{BuildHasher as _, RandomState};
use std::io;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Map, Value};
use tar::{Builder, Header};
use tokio::time::timeout;
use tonic::Status;
use wk_business::infra::text::rfc3339;
use wk_business::operators::Operator;
use wk_os::clock::unix_ms;
use wk_proto::supervisor::v1 as pb;

use super::call_supervisor;
use crate::lang::Lang;
use crate::limits::BUNDLE_TIMEOUT;
use crate::pages::Pages;
use crate::supervisor_client::Supervisor;

/// Number of lines from each log.
const LOG_LINES: u32 = 500;
/// Fields of log lines that name a user or channel, or something that belongs to one. Includes the fields with
/// operators' commands and with plugin output, which may contain names.
const PRIVATE_FIELDS: [&str; 17] = [
    "uid",
    "uids",
    "from_uid",
    "to_uid",
    "user",
    "login_uid",
    "channel",
    "channels",
    "channel_id",
    "id",
    "client_msg_no",
    "device",
    "device_id",
    "key",
    "what",
    "result",
    "line",
];

/// Collects the data. If a part does not answer, the bundle contains the reason instead.
pub(super) async fn build_bundle(pages: &Pages, operator: &Operator) -> io::Result<Vec<u8>> {
    let supervisor = || pages.supervisor.client_for(operator);
    let mut hello_client = supervisor();
    let mut status_client = supervisor();
    let mut settings_client = supervisor();
    let mut metrics_client = supervisor();
    let (hello, status, settings, metrics, events, logs) = tokio::join!(
        call_supervisor(Lang::English, hello_client.hello(pb::HelloRequest::default())),
        call_supervisor(Lang::English, status_client.status(pb::StatusRequest { deep: true, ..Default::default() })),
        call_supervisor(Lang::English, settings_client.settings(pb::SettingsRequest::default())),
        call_supervisor(Lang::English, metrics_client.metrics(pb::MetricsRequest::default())),
        read_events(supervisor()),
        read_logs(supervisor()),
    );
    let files = [
        ("versions.txt", text_or_reason(hello.map(format_versions))),
        ("status.txt", text_or_reason(status.map(|status| format!("{status:#?}\n")))),
        ("settings.txt", text_or_reason(settings.map(|reply| format_settings(&reply)))),
        ("metrics.txt", text_or_reason(metrics.map(|reply| reply.text))),
        ("events.txt", text_or_reason(events)),
        ("logs.txt", text_or_reason(logs.map(|lines| pseudonymize(&lines, &RandomState::new())))),
    ];
    let archive = tokio::task::spawn_blocking(move || pack_tar_gz(&files, unix_ms()));
    archive.await.map_err(io::Error::other)?
}

fn text_or_reason(part: Result<String, String>) -> String {
    part.unwrap_or_else(|reason| format!("not known: {reason}\n"))
}

fn format_versions(hello: pb::HelloReply) -> String {
    format!(
        "wk-api {}\nwksupervisor {}\nnode {}\n{}\n",
        env!("CARGO_PKG_VERSION"),
        hello.version,
        hello.node_id,
        rfc3339(unix_ms())
    )
}

/// Creates a `.tar.gz`.
fn pack_tar_gz(files: &[(&str, String)], now_ms: i64) -> io::Result<Vec<u8>> {
    let mut archive = Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for (name, text) in files {
        let mut header = Header::new_gnu();
        header.set_size(u64::try_from(text.len()).unwrap_or(0));
        header.set_mode(0o644);
        header.set_mtime(u64::try_from(now_ms / 1_000).unwrap_or(0));
        archive.append_data(&mut header, format!("wukongim/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish()
}

fn format_settings(reply: &pb::SettingsReply) -> String {
    reply.settings.iter().fold(String::new(), |mut text, setting| {
        let source = if setting.source.is_empty() { String::new() } else { format!("  # {}", setting.source) };
        // The error is ignored: writing to a string cannot fail.
        writeln!(text, "{}: {}{source}", setting.key, setting.value).ok();
        text
    })
}

async fn with_timeout<T>(read: impl Future<Output = Result<T, Status>>) -> Result<T, String> {
    let result = timeout(BUNDLE_TIMEOUT, read).await.map_err(|_| "no answer in time".to_owned())?;
    result.map_err(|status| status.message().to_owned())
}

async fn read_events(mut supervisor: Supervisor) -> Result<String, String> {
    with_timeout(async {
        let mut stream = supervisor.events(pb::EventsRequest::default()).await?.into_inner();
        let mut text = String::new();
        while let Some(event) = stream.message().await? {
            let pb::Event { wall_ms, kind, instance, from, to, cause, text: message, .. } = event;
            // The error is ignored: writing to a string cannot fail.
            writeln!(text, "{} {kind} {instance} {from} {to} {cause} {message}", rfc3339(wall_ms)).ok();
        }
        Ok(text)
    })
    .await
}

async fn read_logs(mut supervisor: Supervisor) -> Result<String, String> {
    with_timeout(async {
        let request = pb::LogsRequest { lines: LOG_LINES, ..Default::default() };
        let mut stream = supervisor.logs(request).await?.into_inner();
        let mut text = String::new();
        while let Some(line) = stream.message().await? {
            // The error is ignored: writing to a string cannot fail.
            writeln!(text, "{} {}", line.instance, line.text).ok();
        }
        Ok(text)
    })
    .await
}

/// Replaces private names in log lines with pseudonyms. The same name always gets the same pseudonym, so that it can be
/// traced through the logs.
fn pseudonymize(lines: &str, hasher: &RandomState) -> String {
    lines.lines().fold(String::new(), |mut text, line| {
        let json = pseudonymize_json(line, hasher);
        let mut rest = if json.is_some() { "" } else { line };
        text.push_str(&json.unwrap_or_default());
        while let Some(index) = rest.find('=') {
            let (before, after) = rest.split_at(index + 1);
            text.push_str(before);
            let name = before.trim_end_matches('=').rsplit([' ', '{', ',', '(']).next().unwrap_or_default();
            let end = if PRIVATE_FIELDS.contains(&name) { value_end(after) } else { 0 };
            let (value, next) = after.split_at(end);
            if end > 0 {
                // The error is ignored: writing to a string cannot fail.
                write!(text, "~{:08x}", hasher.hash_one(value) >> 32).ok();
            }
            rest = next;
        }
        text.push_str(rest);
        text.push('\n');
        text
    })
}

/// Replaces private names in a log line in JSON format (`WK_LOG_FORMAT=json`). `None`: the line has another format.
fn pseudonymize_json(line: &str, hasher: &RandomState) -> Option<String> {
    let (process, fields) = line.split_once(' ')?;
    let mut fields: Map<String, Value> = serde_json::from_str(fields).ok()?;
    for (_, value) in fields.iter_mut().filter(|(name, _)| PRIVATE_FIELDS.contains(&name.as_str())) {
        *value = format!("~{:08x}", hasher.hash_one(value.to_string()) >> 32).into();
    }
    Some(format!("{process} {}", Value::Object(fields)))
}

/// Returns the end of a field's value: the next space outside of quotes and brackets.
fn value_end(text: &str) -> usize {
    let mut quoted = false;
    let mut escaped = false;
    let mut depth = 0_u32;
    for (index, ch) in text.char_indices() {
        match ch {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            '"' => quoted = !quoted,
            _ if quoted => {}
            '[' | '(' | '{' => depth += 1,
            ']' | ')' | '}' => depth = depth.saturating_sub(1),
            ' ' if depth == 0 => return index,
            _ => {}
        }
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn pseudonyms_hide_names_and_are_consistent() {
        let hasher = RandomState::new();
        let log = "api@0 INFO sent uid=\"zoe \\\" smith\" took=5\napi@0 WARN late channel_id=g1 uids=[\"ben\", \"a]\"] \
            pid=7 uid=\"zoe \\\" smith\"";
        let text = pseudonymize(log, &hasher);
        assert!(!text.contains("zoe"), "{text}");
        assert!(!text.contains("smith"), "{text}");
        assert!(!text.contains("g1"), "{text}");
        assert!(!text.contains("ben"), "{text}");
        assert!(text.contains("took=5\n"), "{text}");
        assert!(text.contains(" pid=7 "), "{text}");
        let uids: Vec<&str> = text.split(" uid=").skip(1).filter_map(|rest| rest.split([' ', '\n']).next()).collect();
        assert_eq!(uids.len(), 2, "{text}");
        assert!(uids[0] == uids[1], "{text}");
        let command_line = "api@0 INFO operator action operator=\"admin\" what=\"kick zoe\" result=\"zoe was kicked.\"";
        let json = "api@0 {\"level\":\"INFO\",\"uid\":\"zoe\",\"took\":5}";
        let text = pseudonymize(&format!("{command_line}\n{json}"), &hasher);
        assert!(!text.contains("zoe"), "{text}");
        assert!(text.contains("admin"), "{text}");
        assert!(text.contains("\"took\":5"), "{text}");
    }

    #[test]
    fn bundle_is_a_valid_tar_gz() {
        let bytes = pack_tar_gz(&[("a.txt", "hello".to_owned()), ("b.txt", String::new())], 5_000).unwrap();
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(bytes.as_slice()));
        let read = |entry: io::Result<tar::Entry<'_, flate2::read::GzDecoder<&[u8]>>>| {
            let mut entry = entry.unwrap();
            let mut text = String::new();
            entry.read_to_string(&mut text).unwrap();
            (entry.path().unwrap().display().to_string(), text)
        };
        let files: Vec<_> = archive.entries().unwrap().map(read).collect();
        assert_eq!(files, [("wukongim/a.txt".into(), "hello".into()), ("wukongim/b.txt".into(), String::new())]);
    }
}
