//! Carries out decisions of the user pool: items to gateways and channel workers, settlements, lookups.

use hashbrown::HashMap;
use wk_link::item::{self, Body, Encoder};
use wk_link::{Keep, Kind, LinkSet, Outgoing};
use wk_proto::cluster::v1 as pb;
use wk_telemetry::trace::{self, Step};
use wk_types::{Bucket, ConnId, Reason};

use super::cache::Session;
use super::handler::{Output, PresenceChange};
use super::online_reporter::OnlineReporter;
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
    pub reporter: Option<OnlineReporter>,
    /// Items that need several confirmations, with the number still missing.
    extra_acks: HashMap<Origin, u32>,
    /// Lookups that the pool's task has to send.
    pub lookups: Vec<(usize, Vec<pb::Query>)>,
    encoder: Encoder,
    fault: Fault,
}

impl Links {
    pub fn new(
        gateways: LinkSet,
        channels: LinkSet,
        reporter: Option<OnlineReporter>,
        peers: Peers,
        fault: Fault,
    ) -> Self {
        Self {
            gateways,
            channels,
            peers,
            reporter,
            extra_acks: HashMap::new(),
            lookups: Vec::new(),
            encoder: Encoder::default(),
            fault,
        }
    }

    /// Number of items that receivers have not settled.
    pub fn pending(&self) -> usize {
        self.gateways.pending_count()
            + self.channels.pending_count()
            + self.reporter.as_ref().map_or(0, OnlineReporter::pending)
    }

    /// Handles tokens of items that other processes have settled.
    pub fn on_settled(&mut self, tokens: &[u64]) {
        for token in tokens {
            let origin = self
                .reporter
                .as_mut()
                .map_or_else(|| Origin::from_token(*token), |reporter| reporter.on_settled(*token));
            if let Some(origin) = origin {
                self.settle(origin);
            }
        }
    }

    /// Sends the reports for the backend that are ready.
    pub fn flush(&mut self, now: Now) {
        if let Some(reporter) = &mut self.reporter {
            reporter.flush(&mut self.encoder, now);
        }
    }

    fn send_to_gateway<'a>(&mut self, conn: ConnId, kind: Kind, body: &impl Body<'a>, token: u64) {
        let body = self.encoder.encode(body);
        let item = Outgoing { bucket: Bucket::default(), kind, body, keep: Keep::UntilReceived };
        self.gateways.push_to_conn(conn, item, token);
    }
}

impl Output for Links {
    fn settle(&mut self, origin: Origin) {
        match self.extra_acks.get_mut(&origin) {
            Some(remaining) if *remaining > 1 => *remaining -= 1,
            Some(_) => drop(self.extra_acks.remove(&origin)),
            None => self.peers.settle(origin),
        }
    }

    fn report_presence(&mut self, presence_change: PresenceChange<'_>, waiting_item: Option<Origin>, now: Now) {
        let Some(reporter) = &mut self.reporter else { return };
        if let Some(origin) = waiting_item {
            *self.extra_acks.entry(origin).or_default() += 1;
        }
        reporter.enqueue(presence_change, waiting_item);
        reporter.flush(&mut self.encoder, now);
    }

    fn track_conn(&mut self, session: &Session) {
        if let Some(reporter) = &mut self.reporter {
            reporter.file.insert(session.conn, session.flag, &session.uid);
        }
    }

    fn forget_conn(&mut self, conn: ConnId) {
        if let Some(reporter) = &mut self.reporter {
            reporter.file.remove(conn);
        }
    }

    fn send_connack(&mut self, connack: &item::Connack<'_>, origin: Origin) {
        self.send_to_gateway(connack.conn, Kind::Connack, connack, origin.token());
    }

    fn send_kick(&mut self, kick: &item::Kick<'_>) {
        self.send_to_gateway(kick.conn, Kind::Kick, kick, 0);
    }

    fn send_sendack(&mut self, conn: ConnId, ack: &item::Sendack, origin: Origin) {
        trace::record_response(Step::Checked, ack.message_id, ack.reason);
        self.send_to_gateway(conn, Kind::Sendack, ack, origin.token());
    }

    fn forward_to_channel(
        &mut self,
        bucket: Bucket,
        send: &item::ChannelSend<'_>,
        device: Option<item::Device<'_>>,
        origin: Origin,
    ) {
        trace::record_response(Step::Checked, send.message.message_id, Reason::SUCCESS);
        self.peers.resume_item(origin);
        self.fault.check(send.message.payload);
        let body = match device {
            Some(device) => self.encoder.encode(&item::DeviceSend { send: *send, device }),
            None => self.encoder.encode(send),
        };
        self.channels.push(bucket, Kind::ChannelSend, body, Keep::UntilSettled, origin.token());
        self.peers.end_item();
    }

    fn send_lookup(&mut self, request_id: usize, queries: Vec<pb::Query>) {
        self.lookups.push((request_id, queries));
    }
}
