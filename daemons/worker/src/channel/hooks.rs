//! Hooks that are asked before a message is stored or passed on: first the backend, then plugins.
//!
//! Hooks are asked after the checks for duplicates and permission. The message waits at the front of its channel's queue, so messages stay in order.
//! Hooks are asked about the messages behind it at the same time, so that waiting times do not add up. A repeated message causes no new request to
//! the hook (*question*): it uses the answer for the first attempt. Without a hook, a message costs one branch on [`Hooks::is_on`].

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use wk_link::item::{Answer, Ask, Body as _, ChannelSend, Device, Verdict as Said};
use wk_link::record::encode_changed;
use wk_link::sender::Ticket;
use wk_telemetry::RateLimited;
use wk_types::channel::named_id;
use wk_types::hash::hash_payload;
use wk_types::limits::PAYLOAD_BYTES_MAX;
use wk_types::{ChannelType, ConnId, Reason};

use super::cache::{Appending, Chan, Incoming, Verdict};
use super::handle::{Channels, Out};
use crate::limits::{PASSING_MAX, PLUGINS_ANSWER_MS, QUESTIONS_MAX};
use crate::lookups::Stored;
use crate::origin::Now;
use crate::plugin_host::PluginHost;

static UNANSWERED: RateLimited = RateLimited::every(Duration::from_secs(5));

/// Hooks, in the order in which they are asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// `hooks.beforeSend` of the backend, asked through the api.
    Backend,
    /// Plugins, asked through their host.
    Plugins,
}

/// Settings of `hooks.beforeSend` that the worker needs, for example to decide by itself when the api does not answer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BeforeSend {
    /// Channel types whose messages the hook sees; empty: all.
    pub channel_types: Vec<u8>,
    /// Time limit for the answer. Unit: ms.
    pub within_ms: u64,
    /// Allow the message after that time, instead of refusing it.
    pub or_allow: bool,
}

/// Progress of a message through the hooks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// This hook is next, if it wants to be asked.
    Due(Hook),
    /// The question with this number is open.
    Open(u64),
    /// All hooks have allowed the message.
    Allowed,
    /// A hook has refused the message.
    Refused(Reason),
}

/// State of the hooks for a message.
#[derive(Debug)]
pub struct Hooked {
    progress: Progress,
    /// Hash of the payload as the sender sent it.
    sent: u64,
    /// [`Device`] of the sender's connection; empty: not known.
    device: Box<[u8]>,
}

#[derive(Debug)]
struct Question {
    chan: usize,
    hook: Hook,
    asked_ms: u64,
    until_ms: u64,
    ticket: Ticket,
}

/// Hooks and their unanswered questions.
#[derive(Debug, Default)]
pub struct Hooks {
    backend: Option<BeforeSend>,
    plugins: bool,
    plugin_host: PluginHost,
    /// The log accepts the hash of the original payload.
    keeps_sent: bool,
    /// Number of the last question.
    last: u64,
    open: BTreeMap<u64, Question>,
    /// Questions that the next flush sends: number, channel, hook.
    new: Vec<(u64, usize, Hook)>,
}

impl Hooks {
    pub fn new(backend: Option<BeforeSend>, plugins: bool) -> Self {
        Self { backend, plugins, ..Self::default() }
    }

    /// True when a hook may want to see messages.
    pub fn is_on(&self) -> bool {
        self.backend.is_some() || self.plugins
    }

    /// First hook, from `hook` on, that wants messages of this channel type. Plugins see only messages of clients.
    fn next(&self, hook: Hook, kind: ChannelType, conn: ConnId) -> Option<Hook> {
        let wants = |of: &BeforeSend| of.channel_types.is_empty() || of.channel_types.contains(&kind.0);
        match hook {
            Hook::Backend if self.backend.as_ref().is_some_and(wants) => Some(Hook::Backend),
            _ => (self.plugins && !conn.is_none()).then_some(Hook::Plugins),
        }
    }

    fn progress(&self, incoming: &Incoming, kind: ChannelType) -> Progress {
        match incoming.hooked.as_ref().map_or(Progress::Due(Hook::Backend), |hooked| hooked.progress) {
            Progress::Due(hook) => self.next(hook, kind, incoming.conn).map_or(Progress::Allowed, Progress::Due),
            progress => progress,
        }
    }

    fn within_ms(&self, hook: Hook) -> u64 {
        match hook {
            Hook::Backend => self.backend.as_ref().map_or(0, |backend| backend.within_ms),
            Hook::Plugins => PLUGINS_ANSWER_MS,
        }
    }

    /// Answer that is assumed when a hook gives none.
    fn silence(&self, hook: Hook) -> Answer<'static> {
        match hook {
            Hook::Backend if self.backend.as_ref().is_some_and(|backend| backend.or_allow) => Answer::Allow,
            _ => Answer::Refuse(Reason::SYSTEM_ERROR),
        }
    }
}

impl Incoming {
    fn asks(&self, number: u64) -> bool {
        self.hooked.as_ref().is_some_and(|hooked| hooked.progress == Progress::Open(number))
    }

    /// State of the hooks for this message. Created here if a hook was added while the message waited.
    fn hooked(&mut self) -> &mut Hooked {
        let sent = if self.hooked.is_none() { self.message().map_or(0, |message| hash_payload(message.payload)) } else { 0 };
        self.hooked.get_or_insert_with(|| Box::new(Hooked { progress: Progress::Due(Hook::Backend), sent, device: Box::default() }))
    }

    /// Replaces the payload that was sent.
    fn change(&mut self, payload: &[u8], keeps_sent: bool) {
        let sent = self.hooked().sent;
        let changed = self.message().map(|message| {
            let message = wk_link::record::Message { payload, ..message };
            encode_changed(&message, keeps_sent.then_some(sent))
        });
        self.message = changed.unwrap_or_else(|| self.message.clone());
    }

    /// True when `again` repeats this message.
    fn is_repeated_by(&self, again: &Self) -> bool {
        let sent = |incoming: &Self| incoming.hooked.as_ref().map(|hooked| hooked.sent);
        if sent(self).is_none() || sent(self) != sent(again) || self.no_persist() || again.no_persist() {
            return false;
        }
        let (Some(first), Some(second)) = (self.message(), again.message()) else { return false };
        !first.client_msg_no.is_empty() && (first.from_uid, first.client_msg_no) == (second.from_uid, second.client_msg_no)
    }
}

/// Earlier attempt of a repeated message, if that attempt is still being processed.
enum Earlier {
    /// There is none.
    None,
    /// Its progress through the hooks, and its current payload.
    Is(Progress, Bytes),
}

fn earlier(chan: &Chan, place: usize) -> Earlier {
    let Some(again) = chan.incoming.get(place) else { return Earlier::None };
    let payload = |first: &Incoming| first.message().map_or_else(Bytes::new, |message| first.message.slice_ref(message.payload));
    let waiting = chan.incoming.iter().take(place).find(|first| first.is_repeated_by(again));
    if let Some(first) = waiting {
        let progress = first.hooked.as_ref().map_or(Progress::Due(Hook::Backend), |hooked| hooked.progress);
        return Earlier::Is(progress, payload(first));
    }
    let stores = chan.append.iter().flat_map(|append| &append.entries).chain(&chan.appending);
    let stored = stores.filter(|d| d.verdict == Verdict::Store).map(|d| &d.incoming).find(|first| first.is_repeated_by(again));
    stored.map_or(Earlier::None, |first| Earlier::Is(Progress::Allowed, payload(first)))
}

impl Channels {
    /// Sets whether a plugin wants to see messages.
    pub(super) fn ask_plugins(&mut self, wanted: bool) {
        self.hooks.plugin_host = PluginHost::Heard;
        self.hooks.plugins = wanted || self.rules.plugins_required;
        self.chans.touch_all(|chan| !chan.incoming.is_empty());
    }

    /// Notes whether a plugin host runs. Without one, messages pass, unless plugins are required. If a host was already running when this worker
    /// started, messages wait until the host reports its plugins. Otherwise they could bypass a plugin.
    pub fn plugin_host(&mut self, runs: bool, now: Now) {
        self.hooks.plugin_host.table(runs, now);
        if self.hooks.plugin_host.is_awaited(now) {
            self.hooks.plugins = true;
        } else if !runs && self.hooks.plugins {
            self.ask_plugins(false);
        }
    }

    /// Sets whether the log accepts changed messages with the hash of the original payload.
    pub fn keep_sent(&mut self, on: bool) {
        self.hooks.keeps_sent = on;
    }

    /// Prepares a new message for the hooks. If it may be a repetition, the log is searched for it first.
    pub(super) fn hook(&self, incoming: &mut Incoming, x: &ChannelSend<'_>, device: &[u8]) {
        if self.hooks.next(Hook::Backend, x.channel_type, x.conn).is_none() {
            return;
        }
        let (progress, sent) = (Progress::Due(Hook::Backend), hash_payload(x.message.payload));
        incoming.hooked = Some(Box::new(Hooked { progress, sent, device: device.into() }));
        if !incoming.no_persist() && !x.message.client_msg_no.is_empty() {
            incoming.stored = Stored::Asked;
        }
    }

    /// Verdict of the hooks on the first message in the queue; `None` while an answer is outstanding.
    pub(super) fn hooks_verdict(&mut self, index: usize) -> Option<Verdict> {
        let chan = self.chans.get(index)?;
        let front = chan.incoming.front()?;
        match self.hooks.progress(front, chan.key.kind) {
            Progress::Allowed => Some(front.allowed()),
            Progress::Refused(reason) => Some(Verdict::Refuse(reason)),
            Progress::Due(_) | Progress::Open(_) => {
                self.ask_hooks(index);
                None
            }
        }
    }

    /// Lets messages of backends and plugins overtake messages of clients that wait for a hook. A hook may send such a message before it answers, and
    /// would otherwise deadlock. The overtaking messages stay in order among themselves.
    pub(super) fn let_backends_pass(&mut self, index: usize) {
        let Some(chan) = self.chans.get(index) else { return };
        let waits = |front: &Incoming| matches!(self.hooks.progress(front, chan.key.kind), Progress::Open(_));
        if !chan.incoming.front().is_some_and(waits) {
            return;
        }
        while let Some((place, verdict)) = self.first_of_backends(index) {
            let Some(chan) = self.chans.get_mut(index) else { return };
            let Some(incoming) = chan.incoming.remove(place) else { return };
            chan.appending.push_back(Appending { incoming, verdict });
        }
    }

    /// Queue position and verdict of the first message from a backend or plugin; `None` if it cannot be decided yet.
    fn first_of_backends(&self, index: usize) -> Option<(usize, Verdict)> {
        let chan = self.chans.get(index)?;
        let (place, first) = chan.incoming.iter().take(PASSING_MAX).enumerate().find(|(_, incoming)| incoming.conn.is_none())?;
        let is_new = !first.failed && matches!(first.stored, Stored::New | Stored::No);
        if !is_new || self.judge(chan, first) != Some(Ok(Reason::SUCCESS)) {
            return None;
        }
        match self.hooks.progress(first, chan.key.kind) {
            Progress::Allowed => Some((place, first.allowed())),
            Progress::Refused(reason) => Some((place, Verdict::Refuse(reason))),
            Progress::Due(_) | Progress::Open(_) => None,
        }
    }

    /// Asks hooks about the first messages of a channel that pass the permission check.
    fn ask_hooks(&mut self, index: usize) {
        let Some(chan) = self.chans.get(index) else { return };
        let (mut due, mut facts_are_missing) = (Vec::new(), false);
        for (place, incoming) in chan.incoming.iter().take(QUESTIONS_MAX).enumerate() {
            let Progress::Due(hook) = self.hooks.progress(incoming, chan.key.kind) else { continue };
            if hook == Hook::Plugins && matches!(self.hooks.plugin_host, PluginHost::Awaited(_)) {
                continue;
            }
            if incoming.failed || matches!(incoming.stored, Stored::Asked | Stored::Yes(..)) {
                continue;
            }
            match self.judge(chan, incoming) {
                Some(Ok(Reason::SUCCESS)) => due.push((place, hook)),
                Some(Err(_)) => facts_are_missing = true,
                Some(Ok(_)) | None => {}
            }
        }
        if facts_are_missing {
            self.ask_ahead(index);
        }
        for (place, hook) in due {
            self.ask_hook(index, place, hook);
        }
    }

    fn ask_hook(&mut self, index: usize, place: usize, hook: Hook) {
        let keeps_sent = self.hooks.keeps_sent;
        let Some(chan) = self.chans.get_mut(index) else { return };
        let earlier = earlier(chan, place);
        let Some(incoming) = chan.incoming.get_mut(place) else { return };
        match earlier {
            // The hook has not been asked about the earlier attempt yet. This repetition waits for that.
            Earlier::Is(Progress::Due(_), _) => {}
            Earlier::Is(progress, payload) => {
                if incoming.message().is_some_and(|message| *message.payload != *payload) {
                    incoming.change(&payload, keeps_sent);
                }
                incoming.hooked().progress = progress;
            }
            Earlier::None => {
                self.hooks.last += 1;
                incoming.hooked().progress = Progress::Open(self.hooks.last);
                self.hooks.new.push((self.hooks.last, index, hook));
            }
        }
    }

    /// Sends the questions that were collected since the last flush.
    pub(super) fn send_questions(&mut self, now: Now, out: &mut impl Out) {
        for (number, index, hook) in std::mem::take(&mut self.hooks.new) {
            let Some(chan) = self.chans.get(index) else { continue };
            let Some(incoming) = chan.incoming.iter().find(|incoming| incoming.asks(number)) else { continue };
            let Some(message) = incoming.message() else { continue };
            let until_ms = now.mono_ms.saturating_add(self.hooks.within_ms(hook));
            let device = incoming.hooked.as_ref().and_then(|hooked| Device::decode(&hooked.device).ok()).unwrap_or_default();
            let channel_id = named_id(chan.key.kind, &chan.key.id, &incoming.named, message.from_uid);
            let ask = Ask { number, until_ms, conn: incoming.conn, device, channel_type: chan.key.kind, channel_id, message };
            let ticket = out.ask(hook, &ask);
            self.counts.questions += 1;
            self.hooks.open.insert(number, Question { chan: index, hook, asked_ms: now.mono_ms, until_ms, ticket });
        }
    }

    /// Handles the answer of a hook. Late and repeated answers are ignored.
    pub(super) fn said(&mut self, x: &Said<'_>, out: &mut impl Out) {
        if x.worker == self.rules.life
            && let Some(question) = self.hooks.open.remove(&x.number)
        {
            out.answered(question.hook, question.ticket);
            self.take_answer(x.number, &question, x.answer);
        }
    }

    fn take_answer(&mut self, number: u64, question: &Question, answer: Answer<'_>) {
        let keeps_sent = self.hooks.keeps_sent;
        let Some(chan) = self.chans.touch(question.chan) else { return };
        let next = match question.hook {
            Hook::Backend => Progress::Due(Hook::Plugins),
            Hook::Plugins => Progress::Allowed,
        };
        for incoming in chan.incoming.iter_mut().filter(|incoming| incoming.asks(number)) {
            let progress = match answer {
                Answer::Allow => next,
                Answer::Change(payload) if payload.len() <= PAYLOAD_BYTES_MAX => {
                    incoming.change(payload, keeps_sent);
                    next
                }
                // A message that is not sent must not look like success.
                Answer::Change(_) | Answer::Refuse(Reason::SUCCESS) => Progress::Refused(Reason::SYSTEM_ERROR),
                Answer::Refuse(reason) => Progress::Refused(reason),
            };
            incoming.hooked().progress = progress;
        }
    }

    /// Ends questions that a hook has not answered in time, or that block a move of buckets. Their messages get the default answer
    /// (`Hooks::silence`).
    pub(super) fn expire_questions(&mut self, now: Now, out: &mut impl Out) {
        if matches!(self.hooks.plugin_host, PluginHost::Awaited(_)) && !self.hooks.plugin_host.is_awaited(now) {
            tracing::warn!("the plugin host has not reported its plugins: until it does, messages bypass optional plugins");
            self.ask_plugins(false);
        }
        let is_over = |question: &Question| question.until_ms <= now.mono_ms || self.is_in_the_way(question.chan, question.asked_ms, now);
        let late: Vec<u64> = self.hooks.open.iter().filter(|(_, question)| is_over(question)).map(|(number, _)| *number).collect();
        for number in late {
            let Some(question) = self.hooks.open.remove(&number) else { continue };
            self.counts.unanswered += 1;
            if question.until_ms > now.mono_ms {
                tracing::debug!(number, "a message stops waiting for its hook, because buckets are moving");
            } else if let Some(suppressed) = UNANSWERED.pass() {
                let who = if question.hook == Hook::Backend { "api" } else { "plugin host" };
                tracing::error!(who, suppressed, "a hook request timed out: see the log of the process named in `who`");
            }
            out.answered(question.hook, question.ticket);
            let silence = self.hooks.silence(question.hook);
            self.take_answer(number, &question, silence);
        }
    }
}
