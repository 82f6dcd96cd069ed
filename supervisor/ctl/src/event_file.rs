//! Reads the event file of a node, which has one event in JSON on each line.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek, SeekFrom};
use std::path::Path;

use wk_os::clock::unix_ms;
use wk_proto::supervisor::v1 as pb;

use crate::names;

/// Name of the file in the folder of the logs.
pub const NAME: &str = "events.jsonl";

/// Events in the last `bytes` of the file. The first line may be incomplete, and may even begin inside a character.
///
/// # Errors
/// The file cannot be opened.
pub fn read_last(path: &Path, bytes: u64, on_damage: impl Fn(&serde_json::Error)) -> io::Result<Vec<pb::Event>> {
    let mut file = File::open(path)?;
    let start = file.metadata()?.len().saturating_sub(bytes);
    file.seek(SeekFrom::Start(start))?;
    let mut events = Vec::new();
    for (index, line) in BufReader::new(file).split(b'\n').map_while(Result::ok).enumerate() {
        match serde_json::from_slice::<pb::Event>(&line) {
            Ok(event) if event.seq > 0 => events.push(event),
            // A line that ends early or has zero bytes was cut off by a crash. That is not damage.
            Err(err) if err.is_syntax() && !line.contains(&0) && (start == 0 || index > 0) => on_damage(&err),
            _ => {}
        }
    }
    Ok(events)
}

/// Whether a recorded event is young enough for the request, and about one of its instances.
pub fn is_requested(event: &pb::Event, request: &pb::EventsRequest) -> bool {
    let is_young = request.since_ms == 0 || event.wall_ms >= unix_ms().saturating_sub_unsigned(request.since_ms);
    is_young && is_of_requested_instance(event, request)
}

pub fn is_of_requested_instance(event: &pb::Event, request: &pb::EventsRequest) -> bool {
    request.names.is_empty() || request.names.iter().any(|name| names::matches_instance(name, &event.instance))
}
