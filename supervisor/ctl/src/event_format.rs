//! Names of events and states, for the event file and the command line.

use wk_proto::node::v1::State;
use wk_proto::supervisor::v1 as pb;

/// Kind of an event about a whole crash loop. Its crashes are separate events of kind `state`.
pub const KIND_CRASH_LOOP: &str = "crash-loop";

/// Kind of the event with which a daemon falls back to its previous program.
pub const KIND_FALLBACK: &str = "fallback";

/// Part of the reason of an instance that is on hold.
pub const ON_HOLD_REASON: &str = "held by an operator";

/// Lower-case name of a state. For an unknown state of a newer supervisor, its number.
pub fn state_name(state: i32) -> String {
    State::try_from(state)
        .map_or_else(|_| state.to_string(), |s| s.as_str_name().trim_start_matches("STATE_").to_ascii_lowercase())
}

/// One event as JSON without its details, for the event file and `wkctl events -o json`.
pub fn event_json(event: &pb::Event) -> serde_json::Value {
    serde_json::to_value(event).unwrap_or_default()
}
