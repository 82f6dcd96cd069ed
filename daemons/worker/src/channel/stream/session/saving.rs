//! Builds the saves of one stream, and handles their outcome.

use wk_link::item::{Body as _, Event, Refused};
use wk_proto::cluster::v1 as pb;
use wk_proto::events::change_open_streams;
use wk_types::{ChannelType, Incarnation};

use super::{Item, Session, refuse};
use crate::channel::stream::complete::{Ending, Grown};
use crate::channel::stream::handle::Out;
use crate::channel::stream::state::Save;

/// Save that is in flight or will be retried.
#[derive(Debug)]
pub(super) struct Saving {
    save: Save,
    /// Number of events in [`Session::unsaved`] that it includes.
    covers: usize,
    /// The save includes [`Session::committing`].
    commits: bool,
    /// Row with which the stream can be found by its client message number.
    stream: Option<pb::StreamRow>,
    /// Whole text of a message that ends with this save. The message gets it before the save is sent.
    text: Option<String>,
    /// The message with its text. Clients get it when the save is stored.
    grown: Option<Grown>,
    /// A request with this save, or with its text, is in flight.
    pub sent: bool,
    /// An attempt may have been stored. The save is repeated unchanged until its outcome is known.
    unknown: bool,
    attempts: u32,
}

impl Session {
    /// Next save, or the save that must be repeated.
    fn next_save(&mut self, writer: Incarnation) -> &mut Saving {
        let saving = self.saving.take().unwrap_or_else(|| {
            let next = self.committing.as_ref().map(|(_, next)| next.clone());
            let stream = (!self.stream_is_stored && !self.elsewhere)
                .then(|| pb::StreamRow { channel: Some(self.reference()), ..self.stream.clone() });
            Saving {
                covers: self.unsaved.len(),
                commits: next.is_some(),
                stream,
                text: next.as_ref().and_then(|next| self.state.text_after(next)),
                grown: None,
                save: self.state.save(self.name(), writer, next),
                sent: false,
                unknown: false,
                attempts: 0,
            }
        });
        self.saving.insert(saving)
    }

    /// True when the message of the stream must get its text before the next save.
    pub(in crate::channel::stream) fn ends_message(&mut self, writer: Incarnation) -> bool {
        // Only an event that waits for its save can end a message. Until then the state does not change.
        self.committing.is_some() && self.next_save(writer).text.is_some()
    }

    /// Text for the message, if [`Session::ends_message`] is still true.
    pub(in crate::channel::stream) fn ending(&mut self) -> Option<Ending> {
        let of = self.name();
        let saving = self.saving.as_mut().filter(|saving| !saving.sent)?;
        let text = saving.text.clone()?;
        (saving.sent, saving.attempts) = (true, saving.attempts + 1);
        Some(Ending { of, text, failed: self.committing.as_ref().is_some_and(|(_, next)| next.is_failure()) })
    }

    /// Notes that the message has its text, or will not get it.
    pub(in crate::channel::stream) fn completed(&mut self, grown: Option<Grown>) {
        if let Some(saving) = &mut self.saving {
            saving.text = None;
            saving.grown = grown;
            saving.sent = false;
            saving.attempts = 0;
        }
    }

    /// Commands of the next save, or of a save that must be repeated. `None`: nothing to send now.
    pub(in crate::channel::stream) fn save(&mut self, writer: Incarnation) -> Option<Vec<pb::Command>> {
        self.wants_save()?;
        let saving = self.next_save(writer);
        (saving.sent, saving.attempts) = (true, saving.attempts + 1);
        let (change, row) = (pb::command::Change::Events(saving.save.change.clone()), saving.stream.clone());
        let resumed = saving.save.resumed;
        let mut commands = vec![pb::Command { routing_id: self.channel.id.to_string(), change: Some(change) }];
        commands.extend(row.map(|row| row.put(&self.client_msg_no)));
        commands.extend(resumed.then(|| change_open_streams(pb::command::Change::Add, vec![self.client_msg_no.to_string()])));
        Some(commands)
    }

    /// Handles a stored save: settles its events, and sends the event that has waited for it.
    pub(in crate::channel::stream) fn saved(&mut self, out: &mut impl Out) {
        let Some(saving) = self.saving.take() else { return };
        self.state.saved(saving.save);
        self.stream_is_stored |= saving.stream.is_some();
        let covered: Vec<Item> = self.unsaved.drain(..saving.covers.min(self.unsaved.len())).collect();
        for mut item in covered {
            let body = item.body.clone();
            if let Ok(event) = Event::decode(&body) {
                self.answer(&mut item, &event, out);
            }
            out.settle(item.origin);
        }
        if saving.commits
            && let Some((mut item, _)) = self.committing.take()
        {
            let body = item.body.clone();
            let Ok(event) = Event::decode(&body) else { return out.settle(item.origin) };
            self.tell_receivers(&event, out);
            self.answer(&mut item, &event, out);
            match saving.grown {
                Some(grown) => {
                    let named = if self.channel.kind == ChannelType::AGENT { event.named } else { "" };
                    out.grown(&self.channel, named, grown, item.origin);
                }
                None => out.settle(item.origin),
            }
        }
    }

    /// Handles a save that failed or has an unknown outcome. It will be repeated unchanged. Returns the number of attempts.
    pub(in crate::channel::stream) fn not_saved(&mut self, unknown: bool) -> u32 {
        let Some(saving) = &mut self.saving else { return 0 };
        saving.sent = false;
        saving.unknown |= unknown;
        saving.attempts
    }

    /// True when an attempt of the save may have been stored.
    pub(in crate::channel::stream) fn may_be_saved(&self) -> bool {
        self.saving.as_ref().is_some_and(|saving| saving.unknown)
    }

    /// Gives up a save that is certainly not stored. The event that has waited for it is refused. Deltas go into the next save.
    pub(in crate::channel::stream) fn give_up_save(&mut self, refused: Refused, out: &mut impl Out) {
        self.saving = None;
        if let Some((item, _)) = self.committing.take() {
            let body = item.body.clone();
            match Event::decode(&body) {
                Ok(event) => refuse(&item, &event, refused, out),
                Err(_) => out.fail(item.origin),
            }
        }
    }
}
