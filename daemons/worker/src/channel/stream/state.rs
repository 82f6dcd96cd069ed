//! State of one stream after its events: no I/O, no clocks (`docs/protocol/semantics.md` §13.3).
//!
//! A stream has one or more parts, called *keys*. A delta (a piece of text) changes the state at once and is saved later. Any other event creates a
//! [`Next`], which becomes part of the state when it is saved.

use wk_link::item::{Event, Refused};
use wk_proto::cluster::v1::{Absorbed, EventKey, EventPiece, EventStatus, Events, EventsChange, EventsOf};
use wk_proto::events::{FINISH, MAIN, is_private};
use wk_types::Incarnation;
use wk_types::limits::{STREAM_BYTES_MAX, STREAM_KEYS_MAX};

use super::payload;
use crate::limits::STREAM_SENDERS;

/// Type of an event that appends text.
pub(super) const DELTA: &str = "stream.delta";
/// Length of an error text that is kept even if the stream is full. Unit: characters.
const ERROR_CHARS_MIN: usize = 256;

/// State of one event key.
#[derive(Debug, Default)]
struct Key {
    /// Stored row, without the text.
    row: EventKey,
    /// Text from all deltas.
    text: String,
    /// Saved bytes of the text, and the number of pieces in which they are stored.
    saved: usize,
    pieces: u32,
    /// Number of changes of the row, and how many of them are saved.
    changes: u32,
    saved_changes: u32,
}

impl Key {
    /// Current row with the whole text.
    fn whole(&self) -> EventKey {
        EventKey { text: self.text.clone(), ..self.row.clone() }
    }

    fn bytes(&self) -> usize {
        self.text.len() + self.row.payload.len() + self.row.snapshot.len() + self.row.error.len()
    }
}

/// Effect of an event on its key, once it is saved.
#[derive(Debug, Clone)]
pub(super) struct Next {
    row: EventKey,
    absorbed: Absorbed,
}

impl Next {
    /// Whether the event ends its key with an error or a cancellation.
    pub(super) fn is_failure(&self) -> bool {
        matches!(self.row.status(), EventStatus::Error | EventStatus::Cancelled)
    }
}

/// Save that was sent to the cluster, with the data that [`State::saved`] needs afterwards.
#[derive(Debug)]
pub(super) struct Save {
    /// Change for the cluster.
    pub change: EventsChange,
    /// [`Key::changes`] of all keys.
    changes: Vec<u32>,
    next: Option<Next>,
    /// See [`State::resumed`].
    pub resumed: bool,
}

/// State of all keys of a stream.
#[derive(Debug, Default)]
pub(super) struct State {
    revision: u64,
    last_seq: u64,
    keys: Vec<Key>,
    /// Last event of each api. The latest one is at the end.
    absorbed: Vec<Absorbed>,
    /// The backend has continued the stream after a timeout, and that is not saved yet.
    resumed: bool,
}

impl State {
    /// Creates the state from the stored one.
    pub(super) fn of(events: Events) -> Self {
        let key = |mut row: EventKey| {
            let (text, pieces) = (std::mem::take(&mut row.text), std::mem::take(&mut row.pieces));
            Key { saved: text.len(), text, pieces, row, ..Key::default() }
        };
        let Events { revision, last_seq, keys, absorbed, .. } = events;
        Self { revision, last_seq, keys: keys.into_iter().map(key).collect(), absorbed, resumed: false }
    }

    /// State as readers see it.
    pub(super) fn events(&self) -> Events {
        let keys = self.keys.iter().map(Key::whole).collect();
        Events { revision: self.revision, last_seq: self.last_seq, keys, ..Events::default() }
    }

    /// Row of a key, without its text.
    pub(super) fn key(&self, name: &str) -> Option<&EventKey> {
        self.find(name).map(|key| &key.row)
    }

    /// True when there are keys and all of them have ended.
    pub(super) fn is_over(&self) -> bool {
        !self.keys.is_empty() && self.keys.iter().all(|key| key.row.status().is_over())
    }

    /// See [`Events::is_final`].
    pub(super) fn is_final(&self) -> bool {
        self.keys.iter().any(|key| key.row.is_final())
    }

    /// Size of the state. Unit: bytes.
    pub(super) fn bytes(&self) -> usize {
        self.keys.iter().map(Key::bytes).sum()
    }

    fn find(&self, name: &str) -> Option<&Key> {
        self.keys.iter().find(|key| key.row.key == name)
    }

    /// True when the state includes an event already. An earlier owner of the channel has saved it, or the backend repeats its last event
    /// because the api that took it has crashed.
    pub(super) fn knows(&self, api: Incarnation, event: &Event<'_>) -> bool {
        match self.absorbed.iter().find(|absorbed| absorbed.api == api) {
            Some(absorbed) => event.number <= absorbed.number,
            None => self.absorbed.last().is_some_and(|absorbed| absorbed.digest == event.digest),
        }
    }

    /// Opens the message again if the node has ended it after a timeout.
    pub(super) fn resume(&mut self) {
        if self.key(MAIN).is_some_and(EventKey::has_timed_out) {
            self.resumed = true;
            let key = self.key_mut(MAIN);
            key.row.set_status(EventStatus::Open);
            key.row.error.clear();
            // The next save replaces the row that holds the text, so it must store the text as a piece again.
            (key.saved, key.changes) = (0, key.changes + 1);
        }
    }

    /// Applies a delta.
    pub(super) fn delta(&mut self, api: Incarnation, event: &Event<'_>) -> Result<(), Refused> {
        if self.key(event.key).is_some_and(|row| row.status().is_over()) {
            return Err(Refused::Closed);
        }
        let text = payload::text(event.payload);
        self.check_room(event.key, text.as_ref().map_or(event.payload.len(), String::len))?;
        let key = self.key_mut(event.key);
        match text {
            Some(text) => key.text.push_str(&text),
            None if event.payload.is_empty() => {}
            None => {
                event.payload.clone_into(&mut key.row.payload);
                key.changes += 1;
            }
        }
        let private = key.row.private || is_private(event.visibility);
        if key.row.status() != EventStatus::Open || key.row.private != private {
            key.row.set_status(EventStatus::Open);
            key.row.private = private;
            key.changes += 1;
        }
        absorb(&mut self.absorbed, absorbed(api, event));
        Ok(())
    }

    fn check_room(&self, name: &str, more: usize) -> Result<(), Refused> {
        if self.bytes().saturating_add(more) > STREAM_BYTES_MAX {
            return Err(Refused::TooLarge);
        }
        if self.keys.len() >= STREAM_KEYS_MAX && self.find(name).is_none() {
            return Err(Refused::TooManyKeys);
        }
        Ok(())
    }

    /// Returns the key with this name. Creates it if it is new.
    fn key_mut(&mut self, name: &str) -> &mut Key {
        let place = self.keys.iter().position(|key| key.row.key == name).unwrap_or_else(|| {
            self.keys.push(Key { row: EventKey { key: name.to_owned(), ..EventKey::default() }, changes: 1, ..Key::default() });
            self.keys.len() - 1
        });
        self.keys.get_mut(place).expect("the place was just found or made")
    }

    /// Effect of an event other than a delta; `None` if it repeats the last one, or if its key has ended.
    pub(super) fn next(&self, api: Incarnation, event: &Event<'_>, kind: &str, now_ms: i64) -> Result<Option<Next>, Refused> {
        let old = self.find(event.key);
        if old.is_some_and(|key| key.row.status().is_over() || key.row.event_id == event.id) {
            return Ok(None);
        }
        let ends = match kind {
            "stream.close" | "stream.finish" => Some(EventStatus::Closed),
            "stream.error" => Some(EventStatus::Error),
            "stream.cancel" => Some(EventStatus::Cancelled),
            _ => None,
        };
        let room = self.check_room(event.key, event.payload.len());
        // An existing key and the message itself can always be ended.
        if ends.is_none() || old.is_none() && !matches!(event.key, MAIN | FINISH) {
            room?;
        }
        let mut row = old.map_or_else(|| EventKey { key: event.key.to_owned(), ..EventKey::default() }, |key| key.row.clone());
        row.seq = self.last_seq + 1;
        event.id.clone_into(&mut row.event_id);
        kind.clone_into(&mut row.event_type);
        row.private = row.is_private() || is_private(event.visibility);
        event.visibility.clone_into(&mut row.visibility);
        row.occurred_at_ms = if event.occurred_at_ms == 0 { now_ms } else { event.occurred_at_ms };
        match (kind, ends) {
            ("stream.snapshot", _) => event.payload.clone_into(&mut row.snapshot),
            ("stream.finish", _) => row.set_status(EventStatus::Closed),
            (_, Some(status)) => {
                let mut fields = payload::end(event.payload);
                if room == Err(Refused::TooLarge) {
                    fields.snapshot = None;
                    fields.error = fields.error.chars().take(ERROR_CHARS_MIN).collect();
                }
                end(&mut row, status, fields, old.is_some_and(|key| !key.text.is_empty()));
            }
            _ => {}
        }
        Ok(Some(Next { row, absorbed: absorbed(api, event) }))
    }

    /// Effect of a repeated event that is already saved; `None` if it is not the last event of its key.
    pub(super) fn again(&self, api: Incarnation, event: &Event<'_>) -> Option<Next> {
        let row = self.key(event.key).filter(|row| row.event_id == event.id)?.clone();
        Some(Next { row, absorbed: absorbed(api, event) })
    }

    /// Final text of the message if `next` ends the message, otherwise `None`. The text can be empty.
    pub(super) fn text_after(&self, next: &Next) -> Option<String> {
        let main = self.find(MAIN);
        let row = match &*next.row.key {
            MAIN if next.row.status().is_over() => &next.row,
            // Some backends finish the message without ending its keys.
            FINISH => main.map_or(Some(&next.row), |main| Some(&main.row).filter(|row| !row.status().is_over()))?,
            _ => return None,
        };
        let text = main.map(|main| &main.text).filter(|text| !text.is_empty()).cloned();
        let text = text.or_else(|| [&row.payload, &row.snapshot].into_iter().find_map(|json| payload::snapshot_text(json)));
        Some(text.unwrap_or_default())
    }

    /// Builds a save with all unsaved changes and with `next`.
    pub(super) fn save(&self, of: EventsOf, writer: Incarnation, next: Option<Next>) -> Save {
        let (mut keys, mut pieces) = (Vec::new(), Vec::new());
        for key in &self.keys {
            let changed = (key.changes != key.saved_changes).then_some(&key.row);
            let row = next.as_ref().map(|next| &next.row).filter(|row| row.key == key.row.key).or(changed);
            match row {
                // The final row holds the whole text and replaces the pieces.
                Some(row) if row.status().is_over() => {
                    keys.push(EventKey { text: key.text.clone(), pieces: key.pieces, ..row.clone() });
                    continue;
                }
                Some(row) => keys.push(row.clone()),
                None => {}
            }
            if let Some(text) = key.text.get(key.saved..).filter(|text| !text.is_empty()) {
                pieces.push(EventPiece { key: key.row.key.clone(), number: key.pieces, text: text.to_owned() });
            }
        }
        let (mut absorbed, mut last_seq) = (self.absorbed.clone(), self.last_seq);
        if let Some(next) = &next {
            absorb(&mut absorbed, next.absorbed);
            last_seq = last_seq.max(next.row.seq);
            if self.find(&next.row.key).is_none() {
                keys.push(next.row.clone());
            }
        }
        let events = Events { revision: self.revision + 1, writer, last_seq, keys, absorbed, omitted: false };
        let changes = self.keys.iter().map(|key| key.changes).collect();
        Save { change: EventsChange { of: Some(of), events: Some(events), pieces }, changes, next, resumed: self.resumed }
    }

    /// Notes that the cluster has stored a save.
    pub(super) fn saved(&mut self, save: Save) {
        self.revision += 1;
        self.resumed &= !save.resumed;
        for (key, changes) in self.keys.iter_mut().zip(save.changes) {
            key.saved_changes = changes;
        }
        for piece in save.change.pieces {
            let key = self.key_mut(&piece.key);
            key.saved += piece.text.len();
            key.pieces = piece.number + 1;
        }
        if let Some(Next { row, absorbed }) = save.next {
            absorb(&mut self.absorbed, absorbed);
            self.last_seq = self.last_seq.max(row.seq);
            let key = self.key_mut(&row.key);
            if row.status().is_over() {
                (key.saved, key.pieces) = (key.text.len(), 0);
            }
            (key.row, key.saved_changes) = (row, key.changes);
        }
    }
}

/// Ends a key. Its final content is the text of its deltas, or else the payload of the last delta, or else the snapshot of this event.
fn end(row: &mut EventKey, status: EventStatus, end: payload::End, has_text: bool) {
    let last = std::mem::take(&mut row.payload);
    if has_text {
        row.snapshot.clear();
    } else if !last.is_empty() {
        row.snapshot = payload::plain(&last);
    } else if let Some(snapshot) = end.snapshot {
        row.snapshot = snapshot;
    }
    row.set_status(status);
    match status {
        EventStatus::Closed => row.end_reason = end.reason.into(),
        EventStatus::Error => row.error = end.error,
        _ => {}
    }
}

fn absorbed(api: Incarnation, event: &Event<'_>) -> Absorbed {
    Absorbed { api, number: event.number, digest: event.digest }
}

/// Notes the last event of an api. With more than [`STREAM_SENDERS`] api processes, the oldest is dropped. It ended long ago, so its events are no
/// longer repeated.
fn absorb(all: &mut Vec<Absorbed>, last: Absorbed) {
    match all.last_mut() {
        Some(latest) if latest.api == last.api => *latest = last,
        _ => {
            all.retain(|absorbed| absorbed.api != last.api);
            if all.len() >= STREAM_SENDERS {
                all.remove(0);
            }
            all.push(last);
        }
    }
}
