//! Answers to questions of channel workers.
//!
//! A question is settled only when its worker has received the answer. If the answering process dies first, its next run gets the question again.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use wk_types::Bucket;

use crate::item::{Answer, Ask, Body, Encoder, Found, Pull, Pulled, Verdict};
use crate::receiver::{Delivery, Peer};
use crate::ring::{Keep, Outgoing, Position};
use crate::sender::LinkSet;
use crate::{DecodeError, Kind};

/// Origin of a question.
#[derive(Debug, Clone)]
pub struct Asker {
    worker: Peer,
    position: Position,
    number: u64,
}

impl Asker {
    /// Decodes the question in an item. Returns it with its origin.
    ///
    /// # Errors
    /// The item is not a question. The caller must settle it.
    pub fn of<'a>(worker: &Peer, item: &'a Delivery) -> Result<(Self, Ask<'a>), DecodeError> {
        let ask = Ask::decode(&item.body)?;
        Ok((Self { worker: worker.clone(), position: item.position, number: ask.number }, ask))
    }
}

impl Asker {
    /// Like [`Asker::of`], for a question about channel data.
    ///
    /// # Errors
    /// The item is not a [`Pull`]. The caller must settle it.
    pub fn of_pull<'a>(worker: &Peer, item: &'a Delivery) -> Result<(Self, Pull<'a>), DecodeError> {
        let pull = Pull::decode(&item.body)?;
        Ok((Self { worker: worker.clone(), position: item.position, number: pull.number }, pull))
    }
}

#[derive(Debug, Default)]
struct Under {
    last: u64,
    /// Questions whose answers are in flight, by the token of the answer.
    way: HashMap<u64, Asker>,
    encoder: Encoder,
}

/// Answers in flight. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Verdicts {
    under: Arc<Mutex<Under>>,
}

impl Verdicts {
    /// Answers a question over the links to the channel workers. The callbacks `on_done` and `on_poison` of these links must call [`Verdicts::done`].
    pub fn tell(&self, channels: &LinkSet, asker: Asker, answer: Answer<'_>) {
        let verdict = Verdict { worker: asker.worker.incarnation(), number: asker.number, answer };
        self.send(channels, asker, Kind::Verdict, &verdict);
    }

    /// Like [`Verdicts::tell`], for a [`Pull`].
    pub fn tell_found(&self, channels: &LinkSet, asker: Asker, found: Found) {
        let pulled = Pulled { worker: asker.worker.incarnation(), number: asker.number, found };
        self.send(channels, asker, Kind::Pulled, &pulled);
    }

    fn send<'a>(&self, channels: &LinkSet, asker: Asker, kind: Kind, answer: &impl Body<'a>) {
        let worker = asker.worker.place();
        let mut under = self.under.lock();
        under.last += 1;
        let token = under.last;
        let body = under.encoder.encode(answer);
        under.way.insert(token, asker);
        drop(under);
        channels.push_to(worker, Outgoing { bucket: Bucket::default(), kind, body, keep: Keep::UntilReceived }, token);
    }

    /// Settles the questions whose answers have these tokens, because the workers have received them or never will. Other tokens are ignored.
    pub fn done(&self, tokens: &[u64]) {
        let mut under = self.under.lock();
        for token in tokens {
            if let Some(asker) = under.way.remove(token) {
                asker.worker.settle(asker.position);
            }
        }
    }
}
