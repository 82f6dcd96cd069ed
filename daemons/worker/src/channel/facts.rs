//! Decides whether a message may be sent (its *verdict*). The *facts* for this decision, such as bans and membership, are cached. Missing facts are
//! queried from the cluster.

use wk_link::record::Message;
use wk_proto::cluster::v1 as pb;
use wk_types::channel::{SYSTEM_UID, addressee, base_id, person_peer};
use wk_types::permission::{self, Facts, Info, Needs, Question};
use wk_types::{ChannelType, Reason};

use prost::Message as _;

use super::cache::{Chan, Incoming, SenderFacts, Verdict};
use super::handle::{Channels, Out};
use super::named;
use crate::limits::{LOOKUP_QUERIES_MAX, SENDERS_PER_CHANNEL_MAX};
use crate::lookups::Stored;
use crate::origin::Now;

/// Number of messages, from the front of the queue, whose facts are queried in the same lookup.
const AHEAD: usize = 256;

/// Query of a lookup, with the channel that needs the answer.
#[derive(Debug, Clone)]
pub struct Asked {
    chan: usize,
    epoch: u32,
    version: u32,
    what: What,
}

impl Asked {
    /// Query whose answer stays valid when rows change.
    pub(super) fn new(chan: usize, what: What) -> Self {
        Self { chan, epoch: 0, version: 0, what }
    }
}

/// Subject of a query.
#[derive(Debug, Clone)]
pub(super) enum What {
    /// A fact about the channel or a sender.
    Fact(Needs, Box<str>),
    /// Whether the message with this id is stored. If the flag is true, an earlier attempt with another id counts too.
    Stored(i64, bool),
    /// Conversation of a user whose uid is part of the channel id.
    Conversation(Box<str>),
}

impl Channels {
    /// Verdict for the first message in the queue. `None` if there is no message, or if missing facts had to be queried.
    pub(super) fn next_verdict(&mut self, index: usize, now: Now) -> Option<Verdict> {
        if self.rules.pulls
            && let Some(verdict) = self.without_rows(index, now)
        {
            return verdict;
        }
        self.chans.get_mut(index)?.facts.at(now.unix_ms);
        let chan = self.chans.get(index)?;
        let front = chan.incoming.front()?;
        if front.failed {
            return Some(Verdict::Refuse(Reason::SYSTEM_ERROR));
        }
        match front.stored {
            Stored::Asked if Self::is_late(front, now) => return Some(Verdict::Refuse(Reason::SYSTEM_ERROR)),
            Stored::Asked => return None,
            Stored::Yes(id, seq) => return Some(Verdict::Known(id, seq)),
            Stored::New | Stored::No => {}
        }
        match self.judge(chan, front) {
            Some(Ok(Reason::SUCCESS)) if Self::is_late(front, now) => Some(Verdict::Refuse(Reason::SYSTEM_ERROR)),
            Some(Ok(Reason::SUCCESS)) if self.hooks.is_on() => self.hooks_verdict(index),
            Some(Ok(Reason::SUCCESS)) => Some(front.allowed()),
            Some(Ok(reason)) => Some(Verdict::Refuse(reason)),
            // Unreadable message: refuse it, and count a bug of the sending daemon.
            None => {
                self.counts.broken += 1;
                Some(Verdict::Refuse(Reason::SYSTEM_ERROR))
            }
            Some(Err(_)) if Self::is_late(front, now) => Some(Verdict::Refuse(Reason::SYSTEM_ERROR)),
            Some(Err(_)) => {
                self.ask_ahead(index);
                None
            }
        }
    }

    /// Checks permission with the cached facts; `None` when the message cannot be read.
    pub(super) fn judge(&self, chan: &Chan, incoming: &Incoming) -> Option<Result<Reason, Needs>> {
        let message = incoming.message()?;
        let q = Question { kind: chan.key.kind, channel_id: &chan.key.id, from_uid: message.from_uid, system_device: incoming.api };
        Some(permission::check(&q, &self.facts_for(chan, message.from_uid)))
    }

    fn facts_for(&self, chan: &Chan, from_uid: &str) -> Facts {
        let is_person = chan.key.kind == ChannelType::PERSON;
        let peer = addressee(chan.key.kind, &chan.key.id, from_uid);
        let sender = chan.facts.senders.get(from_uid).copied().unwrap_or_default();
        // The lists of a person are changed by that user's worker, which raises the version. Facts of an older version are stale.
        let fresh = peer.is_none_or(|p| sender.version == self.versions.of(p));
        let fact = |f: Option<bool>| f.filter(|_| fresh);
        let info = chan.facts.info.filter(|_| !is_person || chan.facts.info_version == self.versions.of(base_id(&chan.key.id)));
        Facts {
            info,
            system_sender: self.is_system(from_uid),
            system_receiver: peer.map_or(Some(false), |p| self.is_system(p)),
            denied: fact(sender.denied),
            blocked: fact(sender.blocked),
            member: fact(sender.member),
            allow_any: chan.facts.allow_any,
            allowed: fact(sender.allowed),
            person_allow_off: self.rules.person_allow_off,
        }
    }

    fn is_system(&self, uid: &str) -> Option<bool> {
        if uid == SYSTEM_UID {
            return Some(true);
        }
        self.system.as_ref().map(|set| set.contains(uid))
    }

    /// Sets the system accounts that were read from the cluster.
    pub fn system_uids(&mut self, uids: Vec<String>) {
        let first = self.system.is_none();
        self.system = Some(uids.into_iter().map(Into::into).collect());
        if first {
            self.chans.touch_all(|chan| !chan.incoming.is_empty());
        }
    }

    /// Queries the facts that are missing for the first messages of a channel.
    pub(super) fn ask_ahead(&mut self, index: usize) {
        let Some(chan) = self.chans.get(index) else { return };
        let mut missing: Vec<(Box<str>, Needs)> = Vec::new();
        for incoming in chan.incoming.iter().take(AHEAD) {
            let Some(Err(needs)) = self.judge(chan, incoming) else { continue };
            let Some(message) = incoming.message() else { continue };
            match missing.iter_mut().find(|(uid, _)| **uid == *message.from_uid) {
                Some((_, all)) => *all = all.with(needs),
                None => missing.push((message.from_uid.into(), needs)),
            }
        }
        for (uid, needs) in missing {
            self.ask(index, &uid, needs);
        }
    }

    /// Queries facts that have no outstanding query. System accounts are left out: the pool reads them periodically.
    fn ask(&mut self, index: usize, uid: &str, needs: Needs) {
        let chan_version = self.chans.get(index).map_or(0, |c| self.versions.of(base_id(&c.key.id)));
        let peer = self.chans.get(index).and_then(|c| addressee(c.key.kind, &c.key.id, uid));
        let peer_version = peer.map_or(0, |peer| self.versions.of(peer));
        let Some(chan) = self.chans.get_mut(index) else { return };
        if chan.facts.senders.len() >= SENDERS_PER_CHANNEL_MAX && !chan.facts.senders.contains_key(uid) {
            chan.facts.senders.retain(|_, s| !s.asked.is_none());
        }
        let epoch = chan.facts.epoch;
        for need in [Needs::INFO, Needs::ALLOW_ANY, Needs::DENIED, Needs::BLOCKED, Needs::MEMBER, Needs::ALLOWED] {
            let of_channel = matches!(need, Needs::INFO | Needs::ALLOW_ANY);
            if !needs.has(need) {
                continue;
            }
            let asked = if of_channel {
                &mut chan.facts.asked
            } else {
                let facts = chan.facts.senders.entry_ref(uid).or_insert_with(SenderFacts::default);
                if facts.version != peer_version {
                    // The cached facts and queries belong to older rules.
                    *facts = SenderFacts { version: peer_version, ..SenderFacts::default() };
                }
                &mut facts.asked
            };
            if asked.has(need) {
                continue;
            }
            let Some(query) = query(&chan.key.id, chan.key.kind, uid, need) else { continue };
            *asked = asked.with(need);
            chan.asks += 1;
            let version = if of_channel { chan_version } else { peer_version };
            self.lookups.want(Asked { chan: index, epoch, version, what: What::Fact(need, uid.into()) }, query);
        }
    }

    /// Queries whether a message is stored. A replayed message is looked up by its id. A message that hooks may see is also looked up by sender,
    /// message number and payload, to find earlier attempts.
    pub(super) fn ask_stored(&mut self, index: usize, incoming: &Incoming, message: &Message<'_>) {
        let Some(chan) = self.chans.get_mut(index) else { return };
        let by_payload = incoming.hooked.is_some() && !message.client_msg_no.is_empty();
        let key = pb::StoredKey {
            channel: Some(channel_ref(&chan.key.id, chan.key.kind)),
            message_id: incoming.message_id,
            from_uid: message.from_uid.to_owned(),
            client_msg_no: message.client_msg_no.to_owned(),
            payload: by_payload.then(|| message.payload.to_vec()),
        };
        chan.asks += 1;
        let query = pb::Query { of: Some(pb::query::Of::Stored(key)) };
        self.lookups.want(Asked::new(index, What::Stored(incoming.message_id, by_payload)), query);
    }

    /// Sends all collected queries, at most [`LOOKUP_QUERIES_MAX`] in each request.
    pub(super) fn send_lookups(&mut self, out: &mut impl Out) {
        while let Some((load, queries)) = self.lookups.request(LOOKUP_QUERIES_MAX) {
            self.counts.queries += u64::try_from(queries.len()).unwrap_or(0);
            out.lookup(load, queries);
        }
    }

    /// Handles the answers to a lookup; `None`: the whole lookup failed, and the next tick retries it.
    pub fn loaded(&mut self, load: usize, answers: Option<Vec<pb::Answer>>) {
        for ((asked, query), answer) in self.lookups.answered(load, answers).into_iter().flatten() {
            if answer.error.as_ref().is_some_and(|error| error.code().retryable()) {
                self.lookups.failed(asked, query);
            } else if let Some(chan) = self.chans.touch(asked.chan) {
                learn(chan, &asked, Some(&answer).filter(|answer| answer.error.is_none()));
            }
        }
    }

    /// Retries failed queries.
    pub(super) fn ask_again(&mut self) {
        self.lookups.ask_again(|asked| {
            // Use the current version, because the row is read after this moment.
            if let (What::Fact(need, uid), Some(chan)) = (&asked.what, self.chans.get(asked.chan)) {
                let of_channel = matches!(*need, Needs::INFO | Needs::ALLOW_ANY);
                let who = if of_channel { Some(base_id(&chan.key.id)) } else { addressee(chan.key.kind, &chan.key.id, uid) };
                asked.version = who.map_or(0, |w| self.versions.of(w));
            }
        });
    }
}

/// Applies one answer. `None`: the fact cannot be read, and the messages that need it are refused.
fn learn(chan: &mut Chan, asked: &Asked, answer: Option<&pb::Answer>) {
    chan.asks = chan.asks.saturating_sub(1);
    match &asked.what {
        What::Stored(id, by_payload) => {
            let found = answer.filter(|a| a.number != 0 && (*by_payload || a.message_id == *id)).map(|a| (a.message_id, a.number));
            if let Some(incoming) = chan.incoming.iter_mut().find(|p| p.message_id == *id && p.stored == Stored::Asked) {
                // Without an answer, assume that it is not stored: the append finds a stored message by itself.
                incoming.stored = found.map_or(Stored::No, |(id, seq)| Stored::Yes(id, seq));
            }
        }
        What::Conversation(uid) => named::learn(chan, uid, answer),
        What::Fact(need, uid) => {
            // Ignore answers to queries from before a change of rows. The next verdict queries again.
            if chan.facts.epoch == asked.epoch {
                match answer {
                    Some(answer) => learn_fact(chan, *need, uid, asked.version, answer),
                    None => refuse_waiting(chan, uid),
                }
            }
        }
    }
}

fn learn_fact(chan: &mut Chan, need: Needs, uid: &str, version: u32, answer: &pb::Answer) {
    match need {
        Needs::INFO => {
            let row = answer.value.as_deref().map(pb::ChannelInfoRow::decode).transpose();
            chan.facts.asked = chan.facts.asked.without(need);
            match row {
                Ok(row) => {
                    let row = row.unwrap_or_default();
                    chan.facts.info = Some(Info { ban: row.ban, disband: row.disband });
                    chan.facts.ban_until_ms = row.banned.map_or(0, |ban| ban.until_ms);
                    chan.facts.info_version = version;
                }
                Err(_) => refuse_waiting(chan, uid),
            }
        }
        Needs::ALLOW_ANY => {
            chan.facts.asked = chan.facts.asked.without(need);
            chan.facts.allow_any = Some(answer.number > 0);
        }
        _ => {
            let Some(facts) = chan.facts.senders.get_mut(uid).filter(|f| f.version == version) else { return };
            facts.asked = facts.asked.without(need);
            let value = Some(answer.number > 0);
            match need {
                Needs::DENIED => facts.denied = value,
                Needs::BLOCKED => facts.blocked = value,
                Needs::MEMBER => facts.member = value,
                _ => facts.allowed = value,
            }
        }
    }
}

/// Refuses the waiting messages of a sender, because a fact cannot be read. The next message queries again.
fn refuse_waiting(chan: &mut Chan, uid: &str) {
    chan.facts.asked = Needs::NONE;
    chan.facts.senders.remove(uid);
    for incoming in &mut chan.incoming {
        incoming.failed |= incoming.message().is_some_and(|m| m.from_uid == uid);
    }
}

fn channel_ref(id: &str, kind: ChannelType) -> pb::ChannelRef {
    pb::ChannelRef { id: id.to_owned(), r#type: u32::from(kind.0) }
}

/// The query for one fact; `None` when a person channel has no peer.
fn query(id: &str, kind: ChannelType, uid: &str, need: Needs) -> Option<pb::Query> {
    use pb::query::Of;
    // Lists are stored under the channel id without the command suffix. For a person channel, they are stored under the receiver's uid.
    let list = |list: pb::List| {
        let owner = if kind == ChannelType::PERSON { person_peer(id, uid)? } else { base_id(id) };
        Some(pb::ListKey { list: list.into(), channel: Some(channel_ref(owner, kind)) })
    };
    let contains = |l: pb::List| Some(Of::Contains(pb::MemberKey { list: Some(list(l)?), member: uid.to_owned() }));
    let of = match need {
        // The info row is stored under the internal id, including the command suffix.
        Needs::INFO => Of::Row(pb::RowKey { table: pb::Table::ChannelInfo.into(), id: id.to_owned(), sub: u32::from(kind.0) }),
        Needs::ALLOW_ANY => Of::Count(list(pb::List::Allow)?),
        Needs::DENIED => contains(pb::List::Deny)?,
        Needs::BLOCKED => {
            let channel = Some(channel_ref(addressee(kind, id, uid)?, ChannelType::PERSON));
            Of::Contains(pb::MemberKey { list: Some(pb::ListKey { list: pb::List::Deny.into(), channel }), member: uid.to_owned() })
        }
        Needs::MEMBER => contains(pb::List::Subscribers)?,
        _ => contains(pb::List::Allow)?,
    };
    Some(pb::Query { of: Some(of) })
}
