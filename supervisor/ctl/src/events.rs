//! `wkctl events` and `wkctl logs`.

use std::io::{self, Write};
use std::time::UNIX_EPOCH;

use tokio::signal::unix::{SignalKind, signal};
use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use crate::cli::Output;
use crate::failure::Failure;
use crate::json;
use crate::names;
use crate::paint::Paint;
use crate::patient::Client;
use crate::text::wall;
use crate::words::{KIND_CRASH_LOOP, to_json};

/// Width of the column with names, wide enough for most instances.
const NAME_WIDTH: usize = "worker.channel@0".len();
pub(crate) async fn run(mut client: Client, ask: pb::EventsRequest, output: Output, paint: Paint) -> Result<Exit, Failure> {
    // Check only the form of the names, because there may be events of instances that no longer exist.
    names::possible(&ask.names).map_err(|text| Failure::new(Exit::Unknown, text))?;
    let mut events = client.events(ask).await?.into_inner();
    let mut interrupt = signal(SignalKind::interrupt())?;
    loop {
        // Both branches are cancel-safe: a stream, a signal.
        let event = tokio::select! {
            event = events.message() => event?,
            _ = interrupt.recv() => return Ok(Exit::Done),
        };
        let Some(event) = event else { return Ok(Exit::Done) };
        let lagged = event.kind == "lagged";
        let text = match output {
            Output::Table => line(&event, paint),
            Output::Json | Output::Yaml => json::of_stream(&to_json(&event), output),
            Output::Name => event.instance.clone(),
        };
        writeln!(io::stdout(), "{text}")?;
        if lagged {
            return Err(Failure::new(Exit::Temporary, format!("{} events were missed, this reader was too slow", event.lagged)));
        }
    }
}

/// Text of one event for people.
pub(crate) fn line(event: &pb::Event, paint: Paint) -> String {
    let what = match event.kind.as_str() {
        "state" => {
            let to = paint.state(&event.to, &event.to);
            let text = if event.text.is_empty() { String::new() } else { format!(": {}", event.text) };
            format!("{} → {to} ({}){text}", event.from, event.cause)
        }
        "denied" | KIND_CRASH_LOOP => paint.bad(&event.text),
        _ => event.text.clone(),
    };
    let actor = if event.actor.is_empty() { String::new() } else { format!("  [{}]", event.actor) };
    let generation = if event.generation > 0 { format!(" #{}", event.generation) } else { String::new() };
    format!("{}  {:<21}  {what}{actor}", wall(event.wall_ms), format!("{}{generation}", event.instance))
}

/// Prints log lines. `since`: older lines are left out. Unit: ms since 1970.
pub(crate) async fn logs(mut client: Client, ask: pb::LogsRequest, since: Option<u64>, output: Output) -> Result<Exit, Failure> {
    // If only one daemon is named, the name column is only as wide as needed.
    let mut widest = if ask.names.len() == 1 { 0 } else { NAME_WIDTH };
    let (mut named, mut reached): (Vec<String>, Vec<String>) = (Vec::new(), Vec::new());
    let mut lines = client.logs(ask).await?.into_inner();
    let mut interrupt = signal(SignalKind::interrupt())?;
    loop {
        let line = tokio::select! {
            line = lines.message() => line?,
            _ = interrupt.recv() => return Ok(Exit::Done),
        };
        let Some(line) = line else { return Ok(Exit::Done) };
        // Lines without a time belong to the line before them.
        if since.is_some() && !reached.contains(&line.instance) {
            if written(&line.text) < since {
                continue;
            }
            reached.push(line.instance.clone());
        }
        let value = || serde_json::json!({ "instance": line.instance, "text": line.text });
        match output {
            Output::Json | Output::Yaml => writeln!(io::stdout(), "{}", json::of_stream(&value(), output))?,
            // Print the name of each instance that has log lines, once.
            Output::Name if !named.contains(&line.instance) => {
                writeln!(io::stdout(), "{}", line.instance)?;
                named.push(line.instance);
            }
            Output::Name => {}
            Output::Table => {
                widest = widest.max(line.instance.len());
                writeln!(io::stdout(), "{:<widest$}  {}", line.instance, line.text)?;
            }
        }
    }
}

/// Time at the beginning of a log line, in text or JSON. Unit: ms since 1970.
fn written(line: &str) -> Option<u64> {
    let time = line.strip_prefix("{\"timestamp\":\"").unwrap_or(line).split(['"', ' ']).next()?;
    let time = humantime::parse_rfc3339(time).ok()?.duration_since(UNIX_EPOCH).ok()?;
    u64::try_from(time.as_millis()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_says_when_it_was_written() {
        for line in ["2023-11-14T22:13:20.123456Z  INFO wk_api: up", "{\"timestamp\":\"2023-11-14T22:13:20.123456Z\",\"level\":\"INFO\"}"] {
            assert_eq!(written(line), Some(1_700_000_000_123), "{line}");
        }
        assert_eq!((written(""), written("   at src/main.rs")), (None, None));
    }
}
