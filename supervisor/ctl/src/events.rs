//! `wkctl events`.

use std::io::{self, Write};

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
