//! Carries out decisions of the user pool: items to gateways and channel workers, settlements, lookups.

use hashbrown::HashMap;
use wk_link::item::{self, Body, Encoder};
use wk_link::{Attempt, Kind, LinkSet, Outgoing, RetainUntil, SendRefusal};
use wk_proto::cluster::v1 as pb;
use wk_telemetry::trace::{self, Step};
use wk_types::{Bucket, ConnId, MessageId, Reason};

use super::cache::Session;
use super::handler::{Output, PresenceChange};
use super::online_file::OnlineEntry;
use super::online_reporter::{OnlineReporter, UserToken};
use crate::fault::FaultInjector;
use crate::peers::Peers;
use crate::types::{Now, SettleToken};

#[derive(Debug)]
pub struct Links {
    /// To the gateways: CONNACKs, kicks, SENDACKs of replayed messages.
    pub gateways: LinkSet,
    /// To the channel workers.
    pub channel_workers: LinkSet,
    /// Processes that send items to this worker.
    pub peers: Peers,
    /// Reports to the backend; `None` if it does not want to know which users go online or offline.
    pub reporter: Option<OnlineReporter>,
    /// Items that need several confirmations, with the number still missing.
    extra_acks: HashMap<SettleToken, u32>,
    /// Lookups that the pool's task has to send.
    pub lookups: Vec<(usize, Vec<pb::Query>)>,
    encoder: Encoder,
    fault: FaultInjector,
}

impl Links {
    pub fn new(
        gateways: LinkSet,
        channel_workers: LinkSet,
        reporter: Option<OnlineReporter>,
        peers: Peers,
        fault: FaultInjector,
    ) -> Self {
        Self {
            gateways,
            channel_workers,
            peers,
            reporter,
            extra_acks: HashMap::new(),
            lookups: Vec::new(),
            encoder: Encoder::default(),
            fault,
        }
    }

    /// Number of items that receivers have not settled.
    pub fn pending_count(&self) -> usize {
        self.gateways.pending_count()
            + self.channel_workers.pending_count()
            + self.reporter.as_ref().map_or(0, OnlineReporter::pending_count)
    }

    /// Handles tokens of items that other processes have settled.
    pub fn on_settled(&mut self, tokens: &[u64]) {
        for token in tokens {
            let settle_token = match UserToken::from_raw(*token) {
                Some(UserToken::Item(settle_token)) => Some(settle_token),
                Some(UserToken::CloseReport(index)) => {
                    self.reporter.as_mut().and_then(|reporter| reporter.on_close_reported(index))
                }
                None => None,
            };
            if let Some(settle_token) = settle_token {
                self.settle(settle_token);
            }
        }
    }

    /// Sends the reports for the backend that are ready.
    pub fn flush(&mut self, now: Now) {
        if let Some(reporter) = &mut self.reporter {
            reporter.flush(&mut self.encoder, now);
        }
    }

    fn send_to_gateway<'a>(&mut self, conn: ConnId, kind: Kind, body: &impl Body<'a>, waiting: Option<SettleToken>) {
        let body = self.encoder.encode(body);
        let item = Outgoing { bucket: Bucket::default(), kind, body, retain_until: RetainUntil::Received };
        self.gateways.push_to_conn(conn, item, waiting.map_or(0, SettleToken::to_raw));
    }
}

impl Output for Links {
    fn settle(&mut self, settle_token: SettleToken) {
        match self.extra_acks.get_mut(&settle_token) {
            Some(remaining) if *remaining > 1 => *remaining -= 1,
            Some(_) => drop(self.extra_acks.remove(&settle_token)),
            None => self.peers.settle(settle_token),
        }
    }

    fn report_presence(&mut self, change: PresenceChange<'_>, waiting_item: Option<SettleToken>, now: Now) {
        let Some(reporter) = &mut self.reporter else { return };
        if let Some(settle_token) = waiting_item {
            *self.extra_acks.entry(settle_token).or_default() += 1;
        }
        reporter.enqueue(change, waiting_item);
        reporter.flush(&mut self.encoder, now);
    }

    fn track_conn(&mut self, session: &Session) {
        if let Some(reporter) = &mut self.reporter {
            reporter.track(&OnlineEntry {
                conn: session.conn,
                device_flag: session.device_flag,
                uid: session.uid.clone(),
            });
        }
    }

    fn forget_conn(&mut self, conn: ConnId) {
        if let Some(reporter) = &mut self.reporter {
            reporter.file.remove(conn);
        }
    }

    fn send_connack(&mut self, connack: &item::Connack<'_>, settle_token: SettleToken) {
        self.send_to_gateway(connack.conn, Kind::Connack, connack, Some(settle_token));
    }

    fn send_kick(&mut self, kick: &item::Kick<'_>) {
        self.send_to_gateway(kick.conn, Kind::Kick, kick, None);
    }

    fn send_sendack(&mut self, conn: ConnId, ack: &item::Sendack, settle_token: SettleToken) {
        trace::record_response(Step::Checked, ack.message_id, ack.reason);
        self.send_to_gateway(conn, Kind::Sendack, ack, Some(settle_token));
    }

    fn forward_to_channel(
        &mut self,
        bucket: Bucket,
        send: &item::ChannelSend<'_>,
        device: Option<item::Device<'_>>,
        settle_token: SettleToken,
        attempt: Attempt,
    ) {
        trace::record_response(Step::Checked, send.message.message_id, Reason::SUCCESS);
        self.peers.resume_item(settle_token);
        self.fault.abort_on_match(send.message.payload);
        let body = match device {
            Some(device) => self.encoder.encode(&item::ChannelSendWithDevice { send: *send, device }),
            None => self.encoder.encode(send),
        };
        self.channel_workers.forward(bucket, Kind::ChannelSend, body, attempt, settle_token.to_raw());
        self.peers.end_item();
    }

    fn forward_refusal(
        &mut self,
        bucket: Bucket,
        refused: &item::RefusedSend<'_>,
        settle_token: SettleToken,
        attempt: Attempt,
    ) {
        let body = self.encoder.encode(refused);
        self.channel_workers.forward(bucket, Kind::RefusedSend, body, attempt, settle_token.to_raw());
    }

    fn refuse(&mut self, _conn: ConnId, _message_id: MessageId, refusal: SendRefusal, settle_token: SettleToken) {
        self.peers.refuse(settle_token, refusal);
    }

    fn trace_refused(&mut self, message_id: MessageId, reason: Reason) {
        trace::record_response(Step::Checked, message_id, reason);
    }

    fn send_lookup(&mut self, request_id: usize, queries: Vec<pb::Query>) {
        self.lookups.push((request_id, queries));
    }
}
