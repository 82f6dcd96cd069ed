//! Creates the conversations of users whose uids are part of the channel id, as in a chat between two persons. These users are on no member list, so
//! this happens with the first message.
//!
//! The queries for these conversations are sent together with the queries for the permission check. The first message is answered when the
//! conversations exist, so that both users find them at once. It is also answered when the first attempt to create them has failed. The distribution
//! of a stored message counts as done only when they exist: the cursor waits, so a crash repeats the work. When they are known to exist, each batch
//! only compares the versions of both users' rows.
//!
//! Conversations are also removed elsewhere, when a user blocks another one or is erased. The user worker then reports changed rows of this
//! user, and the next message queries again.
//!
//! Few requests are in flight, each for many channels. When new channels come faster than the cluster can handle, their answers wait, and the
//! load on the cluster does not grow.

use std::collections::VecDeque;

use slab::Slab;
use wk_proto::cluster::v1 as pb;
use wk_types::ChannelType;
use wk_types::channel::base_id;

use super::cache::Chan;
use super::facts::{Asked, What};
use super::handle::{Channels, Out};
use crate::conversations::cluster::position;
use crate::conversations::rules;
use crate::limits::{CONVERSATIONS_IN_FLIGHT, CONVERSATIONS_OF_CHANNELS};
use crate::origin::Now;

/// State of the conversations of the users whose uids are part of the channel id.
#[derive(Debug, Default)]
pub enum Named {
    /// Not queried yet.
    #[default]
    Unknown,
    /// They exist, or the id contains no uid. Holds the versions of the users' rows at the time of the query.
    There(u32),
    /// The cluster is being queried, or is creating them.
    Open(Box<Open>),
}

/// Conversations that are being queried or created.
#[derive(Debug, Default)]
pub struct Open {
    /// Versions of the users' rows before the queries.
    versions: u32,
    /// Number of outstanding queries.
    asked: usize,
    /// Users without the conversation.
    missing: Vec<Box<str>>,
    /// Stored messages whose distribution waits for the conversations, as indexes in `Distribution::delivering`.
    waiting: Vec<usize>,
    /// Sequence before the first of these messages.
    before: u32,
    /// The conversations are being created, or an attempt has failed and the next tick retries.
    making: bool,
    /// Append whose answers wait for the conversations.
    appended: Option<pb::ChannelAppended>,
    /// An append has waited already, so later ones are answered at once.
    tried: bool,
}

/// Requests that create conversations.
#[derive(Debug, Default)]
pub struct Making {
    /// Channels that wait for a request, each with the commands that create its conversations.
    waiting: VecDeque<(usize, Vec<pb::Command>)>,
    /// Channels of each request in flight.
    requests: Slab<Vec<usize>>,
}

impl Named {
    /// True when a message waits for the conversations, or the cluster is creating them.
    pub fn is_busy(&self) -> bool {
        matches!(self, Self::Open(open) if open.making || !open.waiting.is_empty() || open.appended.is_some())
    }

    /// Holds back the answers to an append until the conversations exist. Returns false if they exist, if queries are outstanding, or if an
    /// append has waited already.
    pub(super) fn hold_answers(&mut self, appended: &pb::ChannelAppended) -> bool {
        let Self::Open(open) = self else { return false };
        let new = appended.message_seqs.iter().zip(&appended.duplicates).find(|(seq, duplicate)| **seq != 0 && !**duplicate);
        let Some((first, _)) = new.filter(|_| open.asked == 0 && !open.tried) else { return false };
        open.before = position(first.saturating_sub(1));
        open.appended = Some(appended.clone());
        open.tried = true;
        true
    }

    /// Holds back the cursor for a stored message until the conversations exist. `delivers` is its index in `Distribution::delivering`. Returns false
    /// if the conversations exist already.
    pub(super) fn hold(&mut self, seq: u64, delivers: usize) -> bool {
        let Self::Open(open) = self else { return false };
        let before = position(seq.saturating_sub(1));
        open.before = if open.waiting.is_empty() { before } else { open.before.min(before) };
        open.waiting.push(delivers);
        true
    }

    /// Forgets that the conversations exist, because a change of lists may have removed one.
    pub fn forget(&mut self) {
        if matches!(self, Self::There(_)) {
            *self = Self::Unknown;
        }
    }
}

impl Channels {
    /// Sets whether messages create conversations. The configuration and the cluster must both allow it.
    pub fn make_conversations(&mut self, on: bool) {
        self.conversations = on && self.rules.conversations;
    }

    /// Queries the conversations of a channel that has a message to store, once for each version of its users' rows.
    pub(super) fn ask_named(&mut self, index: usize) {
        let Some(chan) = self.chans.get_mut(index) else { return };
        let versions = match chan.key.kind {
            ChannelType::PERSON | ChannelType::AGENT | ChannelType::CUSTOMER_SERVICE | ChannelType::VISITORS => {
                let parts = base_id(&chan.key.id).split(['@', '|']);
                parts.fold(0_u32, |sum, uid| sum.wrapping_add(self.versions.of(uid)))
            }
            _ => 0,
        };
        match chan.named {
            Named::Open(_) => return,
            Named::There(known) if known == versions => return,
            Named::There(_) | Named::Unknown => {}
        }
        let uids = rules::named(chan.key.kind, &chan.key.id, self.rules.person_allow_off);
        if uids.is_empty() {
            chan.named = Named::There(versions);
            return;
        }
        let channel = pb::ChannelRef { id: base_id(&chan.key.id).to_owned(), r#type: u32::from(chan.key.kind.0) };
        for uid in &uids {
            let key = pb::ConversationKey { uid: (*uid).to_owned(), channel: Some(channel.clone()) };
            let query = pb::Query { of: Some(pb::query::Of::Conversation(key)) };
            self.lookups.want(Asked::new(index, What::Conversation((*uid).into())), query);
        }
        chan.asks += u32::try_from(uids.len()).unwrap_or(0);
        chan.named = Named::Open(Box::new(Open { versions, asked: uids.len(), ..Open::default() }));
    }

    /// Creates missing conversations as soon as a message waits for them. If none are missing, lets the messages continue.
    pub(super) fn make_named(&mut self, index: usize, now: Now, out: &mut impl Out) {
        let Some(chan) = self.chans.get_mut(index) else { return };
        let Named::Open(open) = &mut chan.named else { return };
        if open.asked > 0 || open.making {
            return;
        }
        if open.missing.is_empty() {
            self.settle_named(index, true, now, out);
        } else if !open.waiting.is_empty() || open.appended.is_some() {
            open.making = true;
            let (key, before) = (&chan.key, open.before);
            let make = |uid: &str| rules::first_message(uid, &key.id, key.kind, before);
            self.making.waiting.push_back((index, open.missing.iter().map(|uid| make(uid)).collect()));
        }
    }

    /// Sends waiting requests while fewer than [`CONVERSATIONS_IN_FLIGHT`] are in flight.
    pub(super) fn send_named(&mut self, out: &mut impl Out) {
        let Making { waiting, requests } = &mut self.making;
        while requests.len() < CONVERSATIONS_IN_FLIGHT && !waiting.is_empty() {
            let (channels, changes): (_, Vec<_>) = waiting.drain(..waiting.len().min(CONVERSATIONS_OF_CHANNELS)).unzip();
            out.conversations(requests.insert(channels), changes.into_iter().flatten().collect());
        }
    }

    /// Handles the result of a request. If `done` is false, the next tick retries, and the answers of all waiting channels are sent although their
    /// conversations do not exist yet.
    pub fn named_made(&mut self, request: usize, done: bool, now: Now, out: &mut impl Out) {
        for index in self.making.requests.try_remove(request).unwrap_or_default() {
            self.settle_named(index, done, now, out);
        }
        if !done {
            for (index, _) in std::mem::take(&mut self.making.waiting) {
                self.settle_named(index, false, now, out);
            }
        }
    }

    fn settle_named(&mut self, index: usize, done: bool, now: Now, out: &mut impl Out) {
        let Some(chan) = self.chans.get_mut(index) else { return };
        let Named::Open(open) = &mut chan.named else { return };
        let appended = open.appended.take();
        if done {
            let waiting = std::mem::take(&mut open.waiting);
            chan.named = Named::There(open.versions);
            for delivers in waiting {
                self.deliver_done(delivers, out);
            }
        } else {
            self.unmade.push(index);
        }
        if let Some(appended) = appended {
            self.stored(index, &appended, now, out);
            self.chans.touch(index);
        }
    }

    /// Retries conversations that could not be created.
    pub(super) fn make_named_again(&mut self) {
        for index in std::mem::take(&mut self.unmade) {
            if let Some(Named::Open(open)) = self.chans.touch(index).map(|chan| &mut chan.named) {
                open.making = false;
            }
        }
    }
}

/// Notes whether a user has the conversation. A missing answer counts as yes, so that no message waits forever.
pub(super) fn learn(chan: &mut Chan, uid: &str, answer: Option<&pb::Answer>) {
    let wanted = i32::from(rules::of_log(&chan.key.id));
    let Named::Open(open) = &mut chan.named else { return };
    open.asked = open.asked.saturating_sub(1);
    if answer.is_some_and(|answer| answer.conversation.as_ref().is_none_or(|has| has.kinds & wanted == 0)) {
        open.missing.push(uid.into());
    }
}
