//! Carries out decisions of the push pool: frames to the gateways, settlements.

use wk_link::item::{Encoder, FrameOut, OfflineNotice};
use wk_link::{Kind, LinkSet, Outgoing, RetainUntil, SendRefusal};
use wk_telemetry::trace::{self, Step};
use wk_types::{Bucket, MessageId, ProcessAddr};

use super::frames::FrameTarget;
use super::handler::Output;
use super::job_id::JobId;
use crate::lazy_links::LazyLinks;
use crate::notices::NoticeSender;
use crate::peers::Peers;
use crate::types::{Now, SettleToken};

#[derive(Debug)]
pub struct Links {
    /// To the gateways.
    pub gateways: LinkSet,
    /// Processes that send items to this worker.
    pub peers: Peers,
    /// Notices to the backend; `None` if it does not want to know which users were offline.
    pub notices: Option<NoticeSender>,
    /// To the plugin host of the serving node: messages for users that are bound to a plugin.
    pub plugins: LazyLinks,
    encoder: Encoder,
    /// Connections of the frame that is being sent.
    conns: Vec<[u8; 8]>,
}

impl Links {
    pub fn new(gateways: LinkSet, peers: Peers, notices: Option<NoticeSender>, plugins: LazyLinks) -> Self {
        Self { gateways, peers, notices, plugins, encoder: Encoder::default(), conns: Vec::new() }
    }
}

impl Output for Links {
    fn trace_sent(&mut self, message_id: MessageId, connections: u64) {
        trace::record_partial(Step::Sent, message_id, connections);
    }

    fn trace_received(&mut self, message_id: MessageId) {
        trace::record_partial(Step::Acknowledged, message_id, 1);
    }

    fn begin_item(&mut self, settle_token: SettleToken) {
        self.peers.end_item();
        self.peers.resume_item(settle_token);
    }

    fn end_item(&mut self) {
        self.peers.end_item();
    }

    fn settle(&mut self, settle_token: SettleToken) {
        self.peers.settle(settle_token);
    }

    fn return_item(&mut self, settle_token: SettleToken) {
        self.peers.refuse(settle_token, SendRefusal::SYSTEM_ERROR);
    }

    fn send_frame(&mut self, targets: &[FrameTarget], frame: &[u8], job: Option<JobId>) {
        let Some(last) = targets.last() else { return };
        self.conns.clear();
        self.conns.extend(targets.iter().map(|target| target.conn.0.to_le_bytes()));
        let body = self.encoder.encode(&FrameOut { conns: &self.conns, frame });
        let item =
            Outgoing { bucket: Bucket::default(), kind: Kind::FrameOut, body, retain_until: RetainUntil::Received };
        self.gateways.push_to_conn(last.conn, item, JobId::to_token(job));
    }

    fn wants_offline_notices(&self) -> bool {
        self.notices.is_some()
    }

    fn notify_offline(&mut self, notice: &OfflineNotice<'_>, job: Option<JobId>, now: Now) {
        if let Some(notices) = &mut self.notices {
            notices.send(Kind::Offline, self.encoder.encode(notice), JobId::to_token(job), now.mono_ms);
        }
    }

    fn send_to_plugins(&mut self, notice: &OfflineNotice<'_>) -> bool {
        let body = self.encoder.encode(notice);
        let plugins = self.plugins.get();
        // A congested plugin host must not delay messages.
        let has_capacity = !plugins.is_congested();
        if has_capacity {
            plugins.push(Bucket::default(), Kind::Receive, body, RetainUntil::Received, 0);
        }
        has_capacity
    }

    fn full_gateways(&self) -> Vec<ProcessAddr> {
        self.gateways.congested_addrs()
    }
}
