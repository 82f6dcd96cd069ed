//! Builds the saves of one stream, and handles their outcome.

use wk_link::item::EventRefusal;
use wk_proto::cluster::v1 as pb;
use wk_proto::events::change_open_streams;
use wk_types::{ChannelType, Incarnation};

use super::{ActiveStream, EventItem, decode_event, refuse};
use crate::channel::stream::completion::{CompletedMessage, StreamEnd};
use crate::channel::stream::handler::Output;
use crate::channel::stream::state::StateSave;

/// Save that is in flight or will be retried.
#[derive(Debug)]
pub(super) struct PendingSave {
    save: StateSave,
    /// Number of events in [`ActiveStream::unsaved`] that it includes.
    event_count: usize,
    /// The save includes [`ActiveStream::awaiting_save`].
    includes_awaiting_event: bool,
    /// Row with which the stream can be found by its `client_msg_no`.
    stream_row: Option<pb::StreamRow>,
    /// Whole text of a message that ends with this save. The message gets it before the save is sent.
    final_text: Option<String>,
    /// The message with its text. Clients get it when the save is stored.
    completed: Option<CompletedMessage>,
    /// A request with this save, or with its text, is in flight.
    pub in_flight: bool,
    /// An attempt may have been stored. The save is repeated unchanged until its outcome is known.
    outcome_unknown: bool,
    attempts: u32,
}

impl ActiveStream {
    /// Next save, or the save that must be repeated.
    fn next_save(&mut self, incarnation: Incarnation) -> &mut PendingSave {
        let pending = self.pending_save.take().unwrap_or_else(|| {
            let change = self.awaiting_save.as_ref().map(|(_, change)| change.clone());
            let stream_row = if self.is_row_stored || self.in_other_channel {
                None
            } else {
                Some(pb::StreamRow { channel: Some(self.channel_ref()), ..self.stream_row.clone() })
            };
            PendingSave {
                event_count: self.unsaved.len(),
                includes_awaiting_event: change.is_some(),
                stream_row,
                final_text: change.as_ref().and_then(|change| self.state.final_text(change)),
                completed: None,
                save: self.state.build_save(self.storage_key(), incarnation, change),
                in_flight: false,
                outcome_unknown: false,
                attempts: 0,
            }
        });
        self.pending_save.insert(pending)
    }

    /// True when the message of the stream must get its text before the next save.
    pub(in crate::channel::stream) fn needs_completion(&mut self, incarnation: Incarnation) -> bool {
        // Only an event that waits for its save can end a message. Until then the state does not change.
        self.awaiting_save.is_some() && self.next_save(incarnation).final_text.is_some()
    }

    /// Text for the message, if [`ActiveStream::needs_completion`] is still true.
    pub(in crate::channel::stream) fn begin_completion(&mut self) -> Option<StreamEnd> {
        let stream = self.storage_key();
        let pending = self.pending_save.as_mut().filter(|pending| !pending.in_flight)?;
        let text = pending.final_text.clone()?;
        (pending.in_flight, pending.attempts) = (true, pending.attempts + 1);
        Some(StreamEnd {
            stream,
            text,
            failed: self.awaiting_save.as_ref().is_some_and(|(_, change)| change.is_failure()),
        })
    }

    /// Records that the message has its text, or will not get it.
    pub(in crate::channel::stream) fn on_completed(&mut self, completed: Option<CompletedMessage>) {
        if let Some(pending) = &mut self.pending_save {
            pending.final_text = None;
            pending.completed = completed;
            pending.in_flight = false;
            pending.attempts = 0;
        }
    }

    /// Commands of the next save, or of a save that must be repeated. `None`: nothing to send now.
    pub(in crate::channel::stream) fn begin_save(&mut self, incarnation: Incarnation) -> Option<Vec<pb::Command>> {
        self.save_can_wait()?;
        let pending = self.next_save(incarnation);
        (pending.in_flight, pending.attempts) = (true, pending.attempts + 1);
        let change = pb::command::Change::Events(pending.save.change.clone());
        let row = pending.stream_row.clone();
        let resumed = pending.save.resumed;
        let mut commands = vec![pb::Command { routing_id: self.channel.id.to_string(), change: Some(change) }];
        commands.extend(row.map(|row| row.put_command(&self.client_msg_no)));
        if resumed {
            commands.push(change_open_streams(pb::command::Change::Add, vec![self.client_msg_no.to_string()]));
        }
        Some(commands)
    }

    /// Handles a stored save: settles its events, and sends the event that has waited for it.
    pub(in crate::channel::stream) fn on_saved(&mut self, output: &mut impl Output) {
        // The save is gone if the stream has refused its events meanwhile.
        let Some(pending) = self.pending_save.take() else { return };
        self.state.on_saved(pending.save);
        self.is_row_stored |= pending.stream_row.is_some();
        let saved_events: Vec<EventItem> = self.unsaved.drain(..pending.event_count.min(self.unsaved.len())).collect();
        for mut item in saved_events {
            let body = item.body.clone();
            if let Some(event) = decode_event(&body) {
                self.respond(&mut item, &event, output);
            }
            output.settle(item.settle_token);
        }
        if pending.includes_awaiting_event
            && let Some((mut item, _)) = self.awaiting_save.take()
        {
            let body = item.body.clone();
            let Some(event) = decode_event(&body) else { return output.settle(item.settle_token) };
            self.notify_receivers(&event, output);
            self.respond(&mut item, &event, output);
            match pending.completed {
                Some(completed) => {
                    let sender_channel_id =
                        if self.channel.kind == ChannelType::AGENT { event.sender_channel_id } else { "" };
                    output.send_completed(&self.channel, sender_channel_id, completed, item.settle_token);
                }
                None => output.settle(item.settle_token),
            }
        }
    }

    /// Handles a save that failed or has an unknown outcome. It will be repeated unchanged. Returns the number of
    /// attempts.
    pub(in crate::channel::stream) fn on_save_failed(&mut self, outcome_unknown: bool) -> u32 {
        let Some(pending) = &mut self.pending_save else { return 0 };
        pending.in_flight = false;
        pending.outcome_unknown |= outcome_unknown;
        pending.attempts
    }

    /// True when an attempt of the save may have been stored.
    pub(in crate::channel::stream) fn may_be_saved(&self) -> bool {
        self.pending_save.as_ref().is_some_and(|pending| pending.outcome_unknown)
    }

    /// Abandons a save that is certainly not stored. The event that has waited for it is refused. Deltas go into the
    /// next save.
    pub(in crate::channel::stream) fn abandon_save(&mut self, refusal: EventRefusal, output: &mut impl Output) {
        self.pending_save = None;
        if let Some((item, _)) = self.awaiting_save.take() {
            let body = item.body.clone();
            match decode_event(&body) {
                Some(event) => refuse(&item, &event, refusal, output),
                None => output.fail(item.settle_token),
            }
        }
    }
}
