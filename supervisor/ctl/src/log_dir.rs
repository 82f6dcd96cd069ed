//! `logs`, `events` and `why` for a node without a supervisor. They read the files in its folder of logs.

use std::path::{Path, PathBuf};
use std::{fs, io};

use futures_util::stream::{self, Stream, StreamExt as _};
use serde_json::json;
use tonic::Status;
use wk_config::Env;
use wk_proto::supervisor::v1 as pb;
use wk_types::{Exit, InstanceName};

use crate::cli::{Command, OutputFormat};
use crate::event_format::event_json;
use crate::failure::Failure;
use crate::humanize::format_utc;
use crate::limits::{EVENT_HISTORY_BYTES, LOG_FOLLOW_INTERVAL};
use crate::log_files::{self, LogPosition, LogTail, MergedLogs};
use crate::logs::{self, LogQuery};
use crate::webhooks::sanitize;
use crate::{crash_report, event_file, events, json, names, status};

const SUPERVISOR_LOG: &str = "supervisor";

pub(crate) async fn run(command: Command, dir: &Path, output: OutputFormat, env: &Env) -> Result<Exit, Failure> {
    match command {
        Command::Logs { names, follow, lines, since, level } => {
            let query = LogQuery { names, follow, lines, since_ms: since, level };
            let (mut merged, last_lines) = MergedLogs::open(select_logs(dir, &query.names)?, &query.to_request());
            logs::print(with_new_items(last_lines, follow, move || merged.read_new_lines()), &query, output).await
        }
        Command::Events { names, follow, since } => {
            let request = events::request(names, follow, since)?;
            let mut tail = LogTail::new(dir.join(event_file::NAME));
            let mut recorded = read_events(dir)?;
            recorded.retain(|event| event_file::is_requested(event, &request));
            let read_new = move || {
                let events = tail.read_new_lines().into_iter().filter_map(|line| serde_json::from_str(&line).ok());
                events.filter(|event| event_file::is_of_requested_instance(event, &request)).collect()
            };
            events::print(with_new_items(recorded, follow, read_new), output, status::paint_for_stdout(env)).await
        }
        Command::Why { name } => explain_end(dir, name.as_deref(), output),
        _ => Err(Failure::misrouted()),
    }
}

/// Streams `first`, and with `follow` all that `read_new` finds later.
fn with_new_items<T>(
    first: Vec<T>,
    follow: bool,
    read_new: impl FnMut() -> Vec<T>,
) -> impl Stream<Item = Result<T, Status>> {
    let batches = stream::unfold(read_new, move |mut read_new| async move {
        if !follow {
            return None;
        }
        tokio::time::sleep(LOG_FOLLOW_INTERVAL).await;
        Some((stream::iter(read_new()), read_new))
    });
    stream::iter(first).chain(batches.flatten()).map(Ok)
}

/// Instance names with their log files. Without `wanted` names, those of all daemons.
fn select_logs(dir: &Path, wanted: &[String]) -> Result<Vec<(String, PathBuf)>, Failure> {
    let daemon_names: Vec<String> = wanted.iter().filter(|name| *name != SUPERVISOR_LOG).cloned().collect();
    names::validate(&daemon_names).map_err(|text| Failure::new(Exit::NotFound, text))?;
    let mut logs = Vec::new();
    for entry in fs::read_dir(dir).map_err(|err| read_failure(dir, &err))?.flatten() {
        let file_name = entry.file_name();
        let Some(name) = file_name.to_str().and_then(|name| name.strip_suffix(".log")) else { continue };
        let is_selected = match wanted {
            [] => name.parse::<InstanceName>().is_ok(),
            _ => wanted.iter().any(|wanted| names::matches_instance(wanted, name)),
        };
        if is_selected && entry.path().is_file() {
            fs::File::open(entry.path()).map_err(|err| read_failure(&entry.path(), &err))?;
            logs.push((name.to_owned(), entry.path()));
        }
    }
    logs.sort();
    Ok(logs)
}

fn read_events(dir: &Path) -> Result<Vec<pb::Event>, Failure> {
    let path = dir.join(event_file::NAME);
    event_file::read_last(&path, EVENT_HISTORY_BYTES, |_| {}).map_err(|err| read_failure(&path, &err))
}

fn read_failure(path: &Path, err: &io::Error) -> Failure {
    if err.kind() == io::ErrorKind::PermissionDenied {
        let text = "permission denied; without a supervisor, only root and the user of the node can read the logs";
        return Failure::new(Exit::Denied, format!("{}: {text}", path.display()));
    }
    Failure::new(Exit::Unreachable, format!("no supervisor runs, and {} cannot be read: {err}", path.display()))
}

/// How the last run of a node has ended.
#[derive(Debug, PartialEq)]
enum End<'a> {
    Stop(&'a pb::Event),
    /// The result of the start, and the instance that has failed, if any.
    FailedStart(&'a pb::Event, Option<&'a str>),
    /// The last event, if any.
    Unrecorded(Option<&'a pb::Event>),
}

fn find_end(events: &[pb::Event]) -> End<'_> {
    let mut latest_first = events.iter().rev();
    let Some(last) = latest_first.find(|event| event.kind == "operation" || exit_code_of(event).is_some()) else {
        return End::Unrecorded(events.last());
    };
    match (last.cause.as_str(), exit_code_of(last)) {
        ("stop", Some(_)) => End::Stop(last),
        ("start", Some(1..)) => {
            let of_this_start = latest_first.take_while(|event| event.kind == "state");
            let failure = of_this_start.filter(|event| ["failed", "backoff"].contains(&event.to.as_str())).last();
            End::FailedStart(last, failure.map(|event| event.instance.as_str()))
        }
        _ => End::Unrecorded(events.last()),
    }
}

fn exit_code_of(event: &pb::Event) -> Option<u32> {
    event.details.as_ref().and_then(|details| details.code)
}

/// `wkctl why` for a stopped node.
fn explain_end(dir: &Path, name: Option<&str>, output: OutputFormat) -> Result<Exit, Failure> {
    let events = read_events(dir)?;
    let (reason, event, failed) = match find_end(&events) {
        End::Stop(event) => ("the node was stopped", Some(event), None),
        End::FailedStart(event, failed) => ("the last start has failed", Some(event), failed),
        End::Unrecorded(event) => {
            ("no stop is recorded, so they were killed or the machine has restarted", event, None)
        }
    };
    let message = format!("neither a supervisor nor a daemon runs: {reason}");
    let mut lines = vec![message.clone(), String::new()];
    if let Some(event) = event {
        let text = format!("{} {}", event.instance, if event.kind == "state" { &event.to } else { &event.text });
        lines.push(format!("last event    {}  {}", format_utc(event.wall_ms), sanitize(text.trim())));
    }
    lines.push(format!("logs          {}", dir.display()));
    let mut log_tail = Vec::new();
    let mut last_crash = None;
    if let Some(name) = name.or(failed)
        && let Some((instance, path)) = select_logs(dir, &[name.to_owned()])?.first()
    {
        log_tail = log_files::tail(path, Some(LogPosition::default()));
        last_crash = crash_report::read(path);
        lines.extend(crash_report::render_with_log(instance, last_crash.as_ref(), &log_tail));
    }
    let last_event = event.map(event_json);
    let value = json!({
        "code": 0, "message": message, "last_event": last_event, "last_crash": last_crash, "log_tail": log_tail,
        "logs_dir": dir,
    });
    json::print(output, &value, failed.into_iter().collect(), || lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(cause: &str, code: Option<u32>) -> pb::Event {
        let details = Some(pb::EventDetails { code, ..Default::default() });
        pb::Event { kind: "operation".into(), cause: cause.into(), details, ..Default::default() }
    }

    fn state(instance: &str, to: &str) -> pb::Event {
        pb::Event { kind: "state".into(), instance: instance.into(), to: to.into(), ..Default::default() }
    }

    #[test]
    fn only_the_last_operation_explains_the_end() {
        let failed = [
            state("gateway@0", "failed"),
            operation("start", None),
            state("api@0", "failed"),
            state("cluster@0", "down"),
            operation("start", Some(6)),
        ];
        assert_eq!(find_end(&failed), End::FailedStart(&failed[4], Some("api@0")));
        let stopped = [operation("stop", None), operation("stop", Some(0))];
        assert_eq!(find_end(&stopped), End::Stop(&stopped[1]));
        let killed = [operation("stop", Some(0)), operation("start", None), state("api@0", "starting")];
        assert_eq!(find_end(&killed), End::Unrecorded(killed.last()));
        assert_eq!(find_end(&[]), End::Unrecorded(None));
    }
}
