//! State of one stream after its events: no I/O, no clocks (`docs/reference/semantics.md` §12.3).
//!
//! A stream has one or more parts, called *keys*. A delta (a piece of text) changes the state at once and is saved
//! later. Any other event creates a [`KeyChange`], which becomes part of the state when it is saved.

use wk_link::item::{Event, EventRefusal};
use wk_proto::cluster::v1::{EventKey, EventPiece, EventStatus, Events, EventsChange, LastAppliedEvent, StreamRef};
use wk_proto::events::{FINISH_EVENT_KEY, MAIN_EVENT_KEY, is_private};
use wk_types::Incarnation;
use wk_types::limits::{STREAM_BYTES_MAX, STREAM_KEYS_MAX};

use super::payload;
use crate::limits::STREAM_SENDERS_MAX;

/// Type of an event that appends text.
pub(super) const DELTA_EVENT_TYPE: &str = "stream.delta";
/// Length of an error text that is kept even if the stream is full. Unit: characters.
const ERROR_CHARS_MIN: usize = 256;

/// State of one event key.
#[derive(Debug, Default)]
struct KeyState {
    /// Stored row, without the text.
    row: EventKey,
    /// Text from all deltas.
    text: String,
    /// Saved bytes of the text, and the number of pieces in which they are stored.
    saved_bytes: usize,
    piece_count: u32,
    /// Number of changes of the row, and how many of them are saved.
    version: u32,
    saved_version: u32,
}

impl KeyState {
    fn from_stored(mut row: EventKey) -> Self {
        let text = std::mem::take(&mut row.text);
        let piece_count = std::mem::take(&mut row.pieces);
        Self { saved_bytes: text.len(), text, piece_count, row, ..Self::default() }
    }

    /// Current row with the whole text.
    fn full_row(&self) -> EventKey {
        EventKey { text: self.text.clone(), ..self.row.clone() }
    }

    fn size_bytes(&self) -> usize {
        self.text.len() + self.row.payload.len() + self.row.snapshot.len() + self.row.error.len()
    }
}

/// Effect of an event on its key, once it is saved.
#[derive(Debug, Clone)]
pub(super) struct KeyChange {
    row: EventKey,
    event_ref: LastAppliedEvent,
}

impl KeyChange {
    /// Whether the event ends its key with an error or a cancellation.
    pub(super) fn is_failure(&self) -> bool {
        matches!(self.row.status(), EventStatus::Error | EventStatus::Cancelled)
    }
}

/// Save that was sent to the cluster, with the data that [`StreamState::on_saved`] needs afterwards.
#[derive(Debug)]
pub(super) struct StateSave {
    /// Change for the cluster.
    pub change: EventsChange,
    /// [`KeyState::version`] of all keys.
    key_versions: Vec<u32>,
    key_change: Option<KeyChange>,
    /// See [`StreamState::resumed`].
    pub resumed: bool,
}

/// State of all keys of a stream.
#[derive(Debug, Default)]
pub(super) struct StreamState {
    revision: u64,
    last_seq: u64,
    keys: Vec<KeyState>,
    /// Last event of each api. The latest one is at the end.
    last_applied: Vec<LastAppliedEvent>,
    /// The backend has continued the stream after a timeout, and that is not saved yet.
    resumed: bool,
}

impl StreamState {
    /// Creates the state from the stored one.
    pub(super) fn from_stored(events: Events) -> Self {
        let Events { revision, last_seq, keys, last_applied, .. } = events;
        Self {
            revision,
            last_seq,
            keys: keys.into_iter().map(KeyState::from_stored).collect(),
            last_applied,
            resumed: false,
        }
    }

    /// State as readers see it.
    pub(super) fn to_events(&self) -> Events {
        let keys = self.keys.iter().map(KeyState::full_row).collect();
        Events { revision: self.revision, last_seq: self.last_seq, keys, ..Events::default() }
    }

    /// Row of a key, without its text.
    pub(super) fn key_row(&self, key_name: &str) -> Option<&EventKey> {
        self.find(key_name).map(|key| &key.row)
    }

    /// True when there are keys and all of them have ended.
    pub(super) fn has_ended(&self) -> bool {
        !self.keys.is_empty() && self.keys.iter().all(|key| key.row.status().is_terminal())
    }

    /// See [`Events::is_ended_by_backend`].
    pub(super) fn is_ended_by_backend(&self) -> bool {
        self.keys.iter().any(|key| key.row.is_ended_by_backend())
    }

    /// Size of the state. Unit: bytes.
    pub(super) fn size_bytes(&self) -> usize {
        self.keys.iter().map(KeyState::size_bytes).sum()
    }

    fn find(&self, key_name: &str) -> Option<&KeyState> {
        self.keys.iter().find(|key| key.row.key == key_name)
    }

    /// True when the state includes an event already. An earlier owner of the channel has saved it, or the backend
    /// repeats its last event because the api that took it has crashed.
    pub(super) fn is_applied(&self, api_incarnation: Incarnation, event: &Event<'_>) -> bool {
        match self.last_applied.iter().find(|last| last.api == api_incarnation) {
            Some(last) => event.event_number <= last.number,
            None => self.last_applied.last().is_some_and(|last| last.digest == event.request_hash),
        }
    }

    /// Opens the message again if the node has ended it after a timeout.
    pub(super) fn resume(&mut self) {
        if self.key_row(MAIN_EVENT_KEY).is_some_and(EventKey::has_timed_out) {
            self.resumed = true;
            let key = self.key_mut(MAIN_EVENT_KEY);
            key.row.set_status(EventStatus::Open);
            key.row.error.clear();
            // The next save replaces the row that holds the text, so it must store the text as a piece again.
            (key.saved_bytes, key.version) = (0, key.version + 1);
        }
    }

    /// Applies a delta.
    pub(super) fn apply_delta(&mut self, api_incarnation: Incarnation, event: &Event<'_>) -> Result<(), EventRefusal> {
        if self.key_row(event.key).is_some_and(|row| row.status().is_terminal()) {
            return Err(EventRefusal::KeyClosed);
        }
        let text = payload::delta_text(event.payload);
        self.check_capacity(event.key, text.as_ref().map_or(event.payload.len(), String::len))?;
        let key = self.key_mut(event.key);
        match text {
            Some(text) => key.text.push_str(&text),
            None if event.payload.is_empty() => {}
            None => {
                event.payload.clone_into(&mut key.row.payload);
                key.version += 1;
            }
        }
        let private = key.row.private || is_private(event.visibility);
        if key.row.status() != EventStatus::Open || key.row.private != private {
            key.row.set_status(EventStatus::Open);
            key.row.private = private;
            key.version += 1;
        }
        record_applied(&mut self.last_applied, event_ref(api_incarnation, event));
        Ok(())
    }

    fn check_capacity(&self, key_name: &str, extra_bytes: usize) -> Result<(), EventRefusal> {
        if self.size_bytes().saturating_add(extra_bytes) > STREAM_BYTES_MAX {
            return Err(EventRefusal::TooLarge);
        }
        if self.keys.len() >= STREAM_KEYS_MAX && self.find(key_name).is_none() {
            return Err(EventRefusal::TooManyKeys);
        }
        Ok(())
    }

    /// Returns the key with this name. Creates it if it is new.
    fn key_mut(&mut self, key_name: &str) -> &mut KeyState {
        let index = self.keys.iter().position(|key| key.row.key == key_name).unwrap_or_else(|| {
            self.keys.push(KeyState {
                row: EventKey { key: key_name.to_owned(), ..EventKey::default() },
                version: 1,
                ..KeyState::default()
            });
            self.keys.len() - 1
        });
        self.keys.get_mut(index).expect("the key was just found or inserted")
    }

    /// Effect of an event other than a delta; `None` if it repeats the last one, or if its key has ended.
    pub(super) fn prepare_change(
        &self,
        api_incarnation: Incarnation,
        event: &Event<'_>,
        event_type: &str,
        now_ms: i64,
    ) -> Result<Option<KeyChange>, EventRefusal> {
        let existing = self.find(event.key);
        if existing.is_some_and(|key| key.row.status().is_terminal() || key.row.event_id == event.id) {
            return Ok(None);
        }
        let end_status = match event_type {
            "stream.close" | "stream.finish" => Some(EventStatus::Closed),
            "stream.error" => Some(EventStatus::Error),
            "stream.cancel" => Some(EventStatus::Cancelled),
            _ => None,
        };
        let capacity = self.check_capacity(event.key, event.payload.len());
        // An existing key and the message itself can always be ended.
        if end_status.is_none() || existing.is_none() && !matches!(event.key, MAIN_EVENT_KEY | FINISH_EVENT_KEY) {
            capacity?;
        }
        let mut row = existing
            .map_or_else(|| EventKey { key: event.key.to_owned(), ..EventKey::default() }, |key| key.row.clone());
        row.seq = self.last_seq + 1;
        event.id.clone_into(&mut row.event_id);
        event_type.clone_into(&mut row.event_type);
        row.private = row.is_private() || is_private(event.visibility);
        event.visibility.clone_into(&mut row.visibility);
        row.occurred_at_ms = if event.occurred_at_ms == 0 { now_ms } else { event.occurred_at_ms };
        match (event_type, end_status) {
            ("stream.snapshot", _) => event.payload.clone_into(&mut row.snapshot),
            ("stream.finish", _) => row.set_status(EventStatus::Closed),
            (_, Some(status)) => {
                let mut fields = payload::parse_end(event.payload);
                if capacity == Err(EventRefusal::TooLarge) {
                    fields.snapshot = None;
                    fields.error = fields.error.chars().take(ERROR_CHARS_MIN).collect();
                }
                end_key(&mut row, status, fields, existing.is_some_and(|key| !key.text.is_empty()));
            }
            _ => {}
        }
        Ok(Some(KeyChange { row, event_ref: event_ref(api_incarnation, event) }))
    }

    /// Effect of a repeated event that is already saved; `None` if it is not the last event of its key.
    pub(super) fn replayed_change(&self, api_incarnation: Incarnation, event: &Event<'_>) -> Option<KeyChange> {
        let row = self.key_row(event.key).filter(|row| row.event_id == event.id)?.clone();
        Some(KeyChange { row, event_ref: event_ref(api_incarnation, event) })
    }

    /// Final text of the message if `key_change` ends the message, otherwise `None`. The text can be empty.
    pub(super) fn final_text(&self, key_change: &KeyChange) -> Option<String> {
        let main = self.find(MAIN_EVENT_KEY);
        let row = match &*key_change.row.key {
            MAIN_EVENT_KEY if key_change.row.status().is_terminal() => &key_change.row,
            // Some backends finish the message without ending its keys.
            FINISH_EVENT_KEY => {
                main.map_or(Some(&key_change.row), |main| Some(&main.row).filter(|row| !row.status().is_terminal()))?
            }
            _ => return None,
        };
        let text = main.map(|main| &main.text).filter(|text| !text.is_empty()).cloned();
        let text =
            text.or_else(|| [&row.payload, &row.snapshot].into_iter().find_map(|json| payload::snapshot_text(json)));
        Some(text.unwrap_or_default())
    }

    /// Builds a save with all unsaved changes and with `key_change`.
    pub(super) fn build_save(
        &self,
        stream: StreamRef,
        writer: Incarnation,
        key_change: Option<KeyChange>,
    ) -> StateSave {
        let mut keys = Vec::new();
        let mut pieces = Vec::new();
        for key in &self.keys {
            let changed = if key.version == key.saved_version { None } else { Some(&key.row) };
            let row =
                key_change.as_ref().map(|key_change| &key_change.row).filter(|row| row.key == key.row.key).or(changed);
            match row {
                // The final row holds the whole text and replaces the pieces.
                Some(row) if row.status().is_terminal() => {
                    keys.push(EventKey { text: key.text.clone(), pieces: key.piece_count, ..row.clone() });
                    continue;
                }
                Some(row) => keys.push(row.clone()),
                None => {}
            }
            if let Some(text) = key.text.get(key.saved_bytes..).filter(|text| !text.is_empty()) {
                pieces.push(EventPiece { key: key.row.key.clone(), number: key.piece_count, text: text.to_owned() });
            }
        }
        let mut last_applied = self.last_applied.clone();
        let mut last_seq = self.last_seq;
        if let Some(key_change) = &key_change {
            record_applied(&mut last_applied, key_change.event_ref);
            last_seq = last_seq.max(key_change.row.seq);
            if self.find(&key_change.row.key).is_none() {
                keys.push(key_change.row.clone());
            }
        }
        let events = Events { revision: self.revision + 1, writer, last_seq, keys, last_applied, omitted: false };
        let key_versions = self.keys.iter().map(|key| key.version).collect();
        StateSave {
            change: EventsChange { stream: Some(stream), events: Some(events), pieces },
            key_versions,
            key_change,
            resumed: self.resumed,
        }
    }

    /// Records that the cluster has stored a save.
    pub(super) fn on_saved(&mut self, save: StateSave) {
        self.revision += 1;
        self.resumed &= !save.resumed;
        for (key, version) in self.keys.iter_mut().zip(save.key_versions) {
            key.saved_version = version;
        }
        for piece in save.change.pieces {
            let key = self.key_mut(&piece.key);
            key.saved_bytes += piece.text.len();
            key.piece_count = piece.number + 1;
        }
        if let Some(KeyChange { row, event_ref: applied }) = save.key_change {
            record_applied(&mut self.last_applied, applied);
            self.last_seq = self.last_seq.max(row.seq);
            let key = self.key_mut(&row.key);
            if row.status().is_terminal() {
                (key.saved_bytes, key.piece_count) = (key.text.len(), 0);
            }
            (key.row, key.saved_version) = (row, key.version);
        }
    }
}

/// Ends a key. Its final content is the text of its deltas, or else the payload of the last delta, or else the snapshot
/// of this event.
fn end_key(row: &mut EventKey, status: EventStatus, fields: payload::EndFields, has_text: bool) {
    let last_payload = std::mem::take(&mut row.payload);
    if has_text {
        row.snapshot.clear();
    } else if !last_payload.is_empty() {
        row.snapshot = payload::normalize_json(&last_payload);
    } else if let Some(snapshot) = fields.snapshot {
        row.snapshot = snapshot;
    }
    row.set_status(status);
    match status {
        EventStatus::Closed => row.end_reason = fields.reason.into(),
        EventStatus::Error => row.error = fields.error,
        _ => {}
    }
}

fn event_ref(api_incarnation: Incarnation, event: &Event<'_>) -> LastAppliedEvent {
    LastAppliedEvent { api: api_incarnation, number: event.event_number, digest: event.request_hash }
}

/// Records the last event of an api. With more than [`STREAM_SENDERS_MAX`] api processes, the oldest is dropped. It
/// ended long ago, so its events are no longer repeated.
fn record_applied(last_applied: &mut Vec<LastAppliedEvent>, applied: LastAppliedEvent) {
    match last_applied.last_mut() {
        Some(latest) if latest.api == applied.api => *latest = applied,
        _ => {
            last_applied.retain(|entry| entry.api != applied.api);
            if last_applied.len() >= STREAM_SENDERS_MAX {
                last_applied.remove(0);
            }
            last_applied.push(applied);
        }
    }
}
