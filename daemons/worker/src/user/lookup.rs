//! Sends the queries of the user pool to the cluster, and handles the answers.

use wk_link::Kind;
use wk_link::item::{self, Body as _};
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1::Cause;
use wk_types::Reason;
use wk_types::limits::SEND_DEADLINE;

use super::cache::{Want, query};
use super::handle::{Item, Out, Queue, Users, Work};
use super::send;
use crate::clock::millis;
use crate::lookups::Stored;
use crate::origin::{Now, Origin};

/// Query of a lookup, with the user that needs the answer.
#[derive(Debug)]
pub struct Asked {
    uid: Box<str>,
    what: What,
    version: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum What {
    Row(Want),
    Stored(Origin),
}

impl Users {
    pub(super) fn ask(&mut self, uid: &str, want: Want) {
        let asked = Asked { uid: uid.into(), what: What::Row(want), version: self.rows.version(uid) };
        self.lookups.want(asked, query(uid, want));
    }

    pub(super) fn ask_stored(&mut self, s: &item::Send<'_>, origin: Origin) {
        let (channel_id, _) = send::channel(s);
        let key = pb::StoredKey {
            channel: Some(pb::ChannelRef { id: channel_id.into_owned(), r#type: u32::from(s.channel_type.0) }),
            message_id: s.message_id,
            from_uid: s.uid.to_owned(),
            client_msg_no: s.client_msg_no.to_owned(),
            payload: None,
        };
        let query = pb::Query { of: Some(pb::query::Of::Stored(key)) };
        self.lookups.want(Asked { uid: s.uid.into(), what: What::Stored(origin), version: 0 }, query);
    }

    /// Sends all collected queries in one request.
    pub fn flush(&mut self, out: &mut impl Out) {
        if let Some((load, queries)) = self.lookups.request(usize::MAX) {
            out.lookup(load, queries);
        }
    }

    /// Handles the answers to a lookup; `None`: the whole lookup failed and will be retried.
    pub fn loaded(&mut self, load: usize, answers: Option<Vec<pb::Answer>>, now: Now, out: &mut impl Out) {
        let Some(answers) = self.lookups.answered(load, answers) else { return };
        let mut uids: Vec<Box<str>> = Vec::with_capacity(answers.len());
        for ((asked, query), answer) in answers {
            if uids.last() != Some(&asked.uid) {
                uids.push(asked.uid.clone());
            }
            self.answered(asked, query, &answer, now, out);
        }
        for uid in uids {
            if let Some(queue) = self.queues.remove(&*uid) {
                self.run(&uid, queue, now, out);
            }
        }
    }

    fn answered(&mut self, asked: Asked, query: pb::Query, answer: &pb::Answer, now: Now, out: &mut impl Out) {
        if let Some(error) = &answer.error {
            if error.code().retryable() {
                self.lookups.failed(asked, query);
            } else {
                self.fail(&asked, now, out);
            }
            return;
        }
        match asked.what {
            What::Row(want) => {
                let learned = self.rows.learn(&asked.uid, want, answer.value.as_deref(), asked.version);
                match learned {
                    // `learn` returns false if the row changed during the query. It is then not cached, so the next run queries it again. The next
                    // run queries it again.
                    Ok(_) => self.no_longer_asked(&asked.uid, want),
                    Err(_) => self.fail(&asked, now, out),
                }
            }
            What::Stored(origin) => {
                // Match by message id, not by payload, because a hook may have changed the payload. A duplicate with another id counts as not stored
                // here; the append detects it later.
                let ours = |of: &pb::query::Of| matches!(of, pb::query::Of::Stored(key) if key.message_id == answer.message_id);
                let found = (answer.number != 0 && query.of.as_ref().is_some_and(ours)).then_some((answer.message_id, answer.number));
                let stored = found.map_or(Stored::No, |(id, seq)| Stored::Yes(id, seq));
                let queue = self.queues.get_mut(&*asked.uid);
                if let Some(work) = queue.and_then(|q| q.works.iter_mut().find(|w| w.origin == origin)) {
                    work.stored = stored;
                }
            }
        }
    }

    fn no_longer_asked(&mut self, uid: &str, want: Want) {
        if let Some(queue) = self.queues.get_mut(uid) {
            queue.asked.retain(|w| *w != want);
        }
    }

    /// Called when the rows of a uid cannot be read. Refuses the CONNECTs and SENDs that wait for them, with reason 15.
    fn fail(&mut self, asked: &Asked, now: Now, out: &mut impl Out) {
        let Some(queue) = self.queues.remove(&*asked.uid) else { return };
        for work in queue.works {
            match Item::read(work.kind, &work.body) {
                Some(Item::Connect(c)) => {
                    self.refused.note(&c, Reason::SYSTEM_ERROR, (Cause::Unspecified, String::new()), now.unix_ms);
                    self.refuse_connect(work.origin, &c, Reason::SYSTEM_ERROR, now, out);
                }
                Some(Item::Send(s)) => {
                    self.refuse_send(&work, &s, Reason::SYSTEM_ERROR, out);
                }
                Some(closed) => {
                    self.step(&work, &closed, now, out);
                }
                None => {}
            }
        }
    }

    /// Runs with each tick: retries failed lookups, and refuses SENDs whose deadline has passed while they waited for rows.
    pub fn tick(&mut self, now: Now, out: &mut impl Out) {
        self.floods.forget(now.mono_ms);
        self.lookups.ask_again(|asked| asked.version = self.rows.version(&asked.uid));
        let late: Vec<Box<str>> = self.queues.iter().filter(|(_, q)| is_late(q, now)).map(|(uid, _)| uid.clone()).collect();
        for uid in late {
            let Some(mut queue) = self.queues.remove(&*uid) else { continue };
            while is_late(&queue, now) {
                let Some(work) = queue.works.pop_front() else { break };
                if let Ok(s) = item::Send::decode(&work.body) {
                    self.refuse_send(&work, &s, Reason::SYSTEM_ERROR, out);
                }
            }
            self.run(&uid, queue, now, out);
        }
    }
}

fn is_late(queue: &Queue, now: Now) -> bool {
    queue.works.front().is_some_and(|w| send_is_late(w, now))
}

fn send_is_late(work: &Work, now: Now) -> bool {
    work.kind == Kind::Send
        && item::Send::decode(&work.body).is_ok_and(|s| now.mono_ms >= s.accepted_ms.saturating_add(millis(SEND_DEADLINE)))
}
