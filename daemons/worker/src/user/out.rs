//! Carries out decisions of the user pool: items to gateways and channel workers, settlements, lookups.

use hashbrown::HashMap;
use wk_link::item::{self, Body, Encoder};
use wk_link::{Keep, Kind, LinkSet, Outgoing};
use wk_proto::cluster::v1 as pb;
use wk_telemetry::trace::{self, Step};
use wk_types::{Bucket, ConnId, Reason};

use super::cache::Session;
use super::handle::{Change, Out};
use super::news::News;
use crate::fault::Fault;
use crate::origin::{Now, Origin};
use crate::peers::Peers;

#[derive(Debug)]
pub struct Links {
    /// To the gateways: CONNACKs, kicks, SENDACKs of refused messages.
    pub gateways: LinkSet,
    /// To the channel workers.
    pub channels: LinkSet,
    /// Processes that send items to this worker.
    pub peers: Peers,
    /// Reports to the backend; `None` if it does not want to know which users go online or offline.
    pub news: Option<News>,
    /// Items that need several confirmations, with the number still missing.
    more: HashMap<Origin, u32>,
    /// Lookups that the pool's task has to send.
    pub lookups: Vec<(usize, Vec<pb::Query>)>,
    encoder: Encoder,
    fault: Fault,
}

impl Links {
    pub fn new(gateways: LinkSet, channels: LinkSet, news: Option<News>, peers: Peers, fault: Fault) -> Self {
        Self { gateways, channels, peers, news, more: HashMap::new(), lookups: Vec::new(), encoder: Encoder::default(), fault }
    }

    /// Number of items that receivers have not settled.
    pub fn owed(&self) -> usize {
        self.gateways.owed() + self.channels.owed() + self.news.as_ref().map_or(0, News::owed)
    }

    /// Handles tokens of items that other processes have settled.
    pub fn done(&mut self, tokens: &[u64]) {
        for token in tokens {
            let origin = self.news.as_mut().map_or_else(|| Origin::from_token(*token), |news| news.done(*token));
            if let Some(origin) = origin {
                self.settle(origin);
            }
        }
    }

    /// Sends the reports for the backend that are ready.
    pub fn flush(&mut self, now: Now) {
        if let Some(news) = &mut self.news {
            news.flush(&mut self.encoder, now);
        }
    }

    fn answer<'a>(&mut self, conn: ConnId, kind: Kind, body: &impl Body<'a>, token: u64) {
        let body = self.encoder.encode(body);
        let item = Outgoing { bucket: Bucket::default(), kind, body, keep: Keep::UntilReceived };
        self.gateways.push_conn(conn, item, token);
    }
}

impl Out for Links {
    fn settle(&mut self, origin: Origin) {
        match self.more.get_mut(&origin) {
            Some(more) if *more > 1 => *more -= 1,
            Some(_) => drop(self.more.remove(&origin)),
            None => self.peers.settle(origin),
        }
    }

    fn presence(&mut self, change: Change<'_>, done: Option<Origin>, now: Now) {
        let Some(news) = &mut self.news else { return };
        if let Some(origin) = done {
            *self.more.entry(origin).or_default() += 1;
        }
        news.tell(change, done);
        news.flush(&mut self.encoder, now);
    }

    fn known(&mut self, session: &Session) {
        if let Some(news) = &mut self.news {
            news.roll.came(session.conn, session.flag, &session.uid);
        }
    }

    fn forget(&mut self, conn: ConnId) {
        if let Some(news) = &mut self.news {
            news.roll.went(conn);
        }
    }

    fn connack(&mut self, x: &item::Connack<'_>, done: Origin) {
        self.answer(x.conn, Kind::Connack, x, done.token());
    }

    fn kick(&mut self, x: &item::Kick<'_>) {
        self.answer(x.conn, Kind::Kick, x, 0);
    }

    fn sendack(&mut self, conn: ConnId, ack: &item::Sendack, done: Origin) {
        trace::answer(Step::Checked, ack.message_id, ack.reason);
        self.answer(conn, Kind::Sendack, ack, done.token());
    }

    fn channel_send(&mut self, bucket: Bucket, x: &item::ChannelSend<'_>, device: Option<item::Device<'_>>, done: Origin) {
        trace::answer(Step::Checked, x.message.message_id, Reason::SUCCESS);
        self.peers.resume(done);
        self.fault.check(x.message.payload);
        let body = match device {
            Some(device) => self.encoder.encode(&item::DeviceSend { send: *x, device }),
            None => self.encoder.encode(x),
        };
        self.channels.push(bucket, Kind::ChannelSend, body, Keep::UntilSettled, done.token());
        self.peers.rest();
    }

    fn lookup(&mut self, load: usize, queries: Vec<pb::Query>) {
        self.lookups.push((load, queries));
    }
}
