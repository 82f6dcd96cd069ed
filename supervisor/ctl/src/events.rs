//! `wkctl events`.

use std::io::{self, Write};
use std::pin::pin;

use futures_util::{Stream, TryStreamExt as _};
use tokio::signal::unix::{SignalKind, signal};
use wk_os::clock::unix_ms_u64;
use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use crate::cli::OutputFormat;
use crate::event_format::{KIND_CRASH_LOOP, KIND_FALLBACK, event_json};
use crate::failure::Failure;
use crate::humanize::format_utc;
use crate::json;
use crate::names;
use crate::paint::Paint;

/// `since`: time of the oldest event. Unit: ms since 1970.
pub(crate) fn request(names: Vec<String>, follow: bool, since: Option<u64>) -> Result<pb::EventsRequest, Failure> {
    // Check only the form of the names, because there may be events of instances that no longer exist.
    names::validate(&names).map_err(|text| Failure::new(Exit::NotFound, text))?;
    // Convert the time to an age. It is at least 1, because 0 means all events.
    let since_ms = since.map_or(0, |time_ms| unix_ms_u64().saturating_sub(time_ms).max(1));
    Ok(pb::EventsRequest { since_ms, follow, names })
}

/// Prints events until the stream ends, or until Ctrl-C.
pub(crate) async fn print(
    events: impl Stream<Item = Result<pb::Event, tonic::Status>>,
    output: OutputFormat,
    paint: Paint,
) -> Result<Exit, Failure> {
    let mut events = pin!(events);
    let mut interrupt = signal(SignalKind::interrupt())?;
    loop {
        // Both branches are cancel-safe: a stream, a signal.
        let event = tokio::select! {
            event = events.try_next() => event?,
            _ = interrupt.recv() => return Ok(Exit::Success),
        };
        let Some(event) = event else { return Ok(Exit::Success) };
        let lagged = event.kind == "lagged";
        let text = match output {
            OutputFormat::Table => format_event(&event, paint),
            OutputFormat::Json | OutputFormat::Yaml => json::stream_item(&event_json(&event), output),
            OutputFormat::Name => event.instance.clone(),
        };
        writeln!(io::stdout(), "{text}")?;
        if lagged {
            return Err(Failure::new(
                Exit::Temporary,
                format!("{} events were missed, this reader was too slow", event.lagged),
            ));
        }
    }
}

/// Text of one event for people.
pub(crate) fn format_event(event: &pb::Event, paint: Paint) -> String {
    let description = match event.kind.as_str() {
        "state" => {
            let to = paint.for_state(&event.to, &event.to);
            let text = if event.text.is_empty() { String::new() } else { format!(": {}", event.text) };
            format!("{} → {to} ({}){text}", event.from, event.cause)
        }
        "denied" | KIND_CRASH_LOOP | KIND_FALLBACK => paint.error(&event.text),
        _ => event.text.clone(),
    };
    let actor = if event.actor.is_empty() { String::new() } else { format!("  [{}]", event.actor) };
    let generation = if event.generation > 0 { format!(" #{}", event.generation) } else { String::new() };
    format!("{}  {:<21}  {description}{actor}", format_utc(event.wall_ms), format!("{}{generation}", event.instance))
}
