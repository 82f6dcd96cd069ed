//! Carries out decisions of the push pool: frames to the gateways, settlements.

use std::borrow::Cow;

use bytes::Bytes;
use wk_link::item::{Encoder, FrameOut, OfflineNotice, RecvOut};
use wk_link::{Kind, LinkSet, Outgoing, RetainUntil};
use wk_telemetry::trace::{self, Step};
use wk_types::{Bucket, MessageId, ProcessAddr};
use wk_wire::{decode_recv, encode};

use super::frames::FrameTarget;
use super::handler::Output;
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

    fn send_frame(&mut self, targets: &[FrameTarget], frame: &[u8], token: u64) {
        let Some((last, others)) = targets.split_last() else { return };
        // UNTIL 0.5: remove this branch. A gateway of an earlier release gets a frame for each connection, with an
        // encrypted payload.
        if !self.gateways.supports(Kind::FrameOut) {
            // A gateway receives items in order, so only the last item needs the token.
            for (target, token) in others.iter().map(|target| (target, 0)).chain([(last, token)]) {
                let body = self.encoder.encode(&RecvOut { conn: target.conn, frame: &encrypt_recv(target, frame) });
                self.gateways.push_to_conn(target.conn, outgoing(Kind::RecvOut, body), token);
            }
            return;
        }
        self.conns.clear();
        self.conns.extend(targets.iter().map(|target| target.conn.0.to_le_bytes()));
        let body = self.encoder.encode(&FrameOut { conns: &self.conns, frame });
        self.gateways.push_to_conn(last.conn, outgoing(Kind::FrameOut, body), token);
    }

    fn wants_offline_notices(&self) -> bool {
        self.notices.is_some()
    }

    fn notify_offline(&mut self, notice: &OfflineNotice<'_>, token: u64, now: Now) {
        if let Some(notices) = &mut self.notices {
            notices.send(Kind::Offline, self.encoder.encode(notice), token, now.mono_ms);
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

fn outgoing(kind: Kind, body: Bytes) -> Outgoing {
    Outgoing { bucket: Bucket::default(), kind, body, retain_until: RetainUntil::Received }
}

/// UNTIL 0.5: encrypts the payload of a RECV for a gateway of an earlier release. Current gateways encrypt it
/// themselves.
fn encrypt_recv<'a>(target: &FrameTarget, frame: &'a [u8]) -> Cow<'a, [u8]> {
    let mut encrypted = Vec::new();
    let keys = target.keys.as_ref().zip(decode_recv(frame, target.version));
    match keys.map(|(keys, recv)| encode::recv_sealed(&mut encrypted, &recv, target.version, keys)) {
        Some(Ok(())) => encrypted.into(),
        _ => frame.into(),
    }
}

#[cfg(test)]
mod tests {
    use wk_types::ChannelType;
    use wk_wire::crypto::SessionKeys;

    use super::super::recv::RecvTemplate;
    use super::super::recv::tests::{conn, deliver};
    use super::*;

    #[test]
    fn legacy_gateways_get_encrypted_payloads() {
        let keys = SessionKeys::from_bytes(&[7; 32]).expect("32 bytes");
        let deliver = deliver("g1", ChannelType::GROUP, "u1");
        for version in [1, 2, 3, 4, 5, 6] {
            let (template, conn) = (RecvTemplate::new(&deliver), conn(version, false, Some(keys)));
            let (mut frame, mut plain) = (Vec::new(), Vec::new());
            template.encode(template.view("u2"), &conn, &mut frame).expect("fits a frame");
            let encrypted = encrypt_recv(&FrameTarget::new(&conn), &frame);
            keys.open_recv(&decode_recv(&encrypted, conn.version).expect("a RECV"), &mut plain).expect("own keys");
            assert_eq!(plain, b"hello");
        }
    }
}
