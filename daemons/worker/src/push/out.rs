//! Carries out decisions of the push pool: frames to the gateways, settlements.

use std::borrow::Cow;

use bytes::Bytes;
use wk_link::item::{Encoder, FrameOut, Offline, RecvOut};
use wk_link::{Keep, Kind, LinkSet, Outgoing};
use wk_telemetry::trace::{self, Step};
use wk_types::{Bucket, MessageId, Place};
use wk_wire::{decode_recv, encode};

use super::frames::To;
use super::handle::Out;
use crate::lazy_links::LazyLinks;
use crate::notices::Notices;
use crate::origin::{Now, Origin};
use crate::peers::Peers;

#[derive(Debug)]
pub struct Links {
    /// To the gateways.
    pub gateways: LinkSet,
    /// Processes that send items to this worker.
    pub peers: Peers,
    /// Notices to the backend; `None` if it does not want to know which users were offline.
    pub notices: Option<Notices>,
    /// To the plugin host: messages for users that are bound to a plugin.
    pub plugins: LazyLinks,
    encoder: Encoder,
    /// Connections of the frame that is being sent.
    conns: Vec<[u8; 8]>,
}

impl Links {
    pub fn new(gateways: LinkSet, peers: Peers, notices: Option<Notices>, plugins: LazyLinks) -> Self {
        Self { gateways, peers, notices, plugins, encoder: Encoder::default(), conns: Vec::new() }
    }
}

impl Out for Links {
    fn sent(&mut self, message_id: MessageId, connections: u64) {
        trace::add(Step::Sent, message_id, connections);
    }

    fn received(&mut self, message_id: MessageId) {
        trace::add(Step::Received, message_id, 1);
    }

    fn handling(&mut self, origin: Origin) {
        self.peers.rest();
        self.peers.resume(origin);
    }

    fn rest(&mut self) {
        self.peers.rest();
    }

    fn settle(&mut self, origin: Origin) {
        self.peers.settle(origin);
    }

    fn frame(&mut self, to: &[To], frame: &[u8], token: u64) {
        let Some((last, others)) = to.split_last() else { return };
        // UNTIL 0.4: remove this branch. A gateway of an earlier release gets a frame for each connection, with an encrypted payload.
        if !self.gateways.knows(Kind::FrameOut) {
            // A gateway receives items in order, so only the last item needs the token.
            for (to, token) in others.iter().map(|to| (to, 0)).chain([(last, token)]) {
                let body = self.encoder.encode(&RecvOut { conn: to.conn, frame: &sealed(to, frame) });
                self.gateways.push_conn(to.conn, item(Kind::RecvOut, body), token);
            }
            return;
        }
        self.conns.clear();
        self.conns.extend(to.iter().map(|to| to.conn.0.to_le_bytes()));
        let body = self.encoder.encode(&FrameOut { conns: &self.conns, frame });
        self.gateways.push_conn(last.conn, item(Kind::FrameOut, body), token);
    }

    fn tells_offline(&self) -> bool {
        self.notices.is_some()
    }

    fn offline(&mut self, x: &Offline<'_>, token: u64, now: Now) {
        if let Some(notices) = &mut self.notices {
            notices.tell(Kind::Offline, self.encoder.encode(x), token, now.mono_ms);
        }
    }

    fn receive(&mut self, x: &Offline<'_>) -> bool {
        let body = self.encoder.encode(x);
        let plugins = self.plugins.get();
        // A plugin host without room must not delay messages.
        let room = !plugins.congested();
        if room {
            plugins.push_slot(0, Outgoing { bucket: Bucket::default(), kind: Kind::Receive, body, keep: Keep::UntilReceived }, 0);
        }
        room
    }

    fn full(&self) -> Vec<Place> {
        self.gateways.full()
    }
}

fn item(kind: Kind, body: Bytes) -> Outgoing {
    Outgoing { bucket: Bucket::default(), kind, body, keep: Keep::UntilReceived }
}

/// UNTIL 0.4: encrypts the payload of a RECV for a gateway of an earlier release. Current gateways encrypt it themselves.
fn sealed<'a>(to: &To, frame: &'a [u8]) -> Cow<'a, [u8]> {
    let mut sealed = Vec::new();
    let keys = to.keys.as_ref().zip(decode_recv(frame, to.version));
    match keys.map(|(keys, recv)| encode::recv_sealed(&mut sealed, &recv, to.version, keys)) {
        Some(Ok(())) => sealed.into(),
        _ => frame.into(),
    }
}

#[cfg(test)]
mod tests {
    use wk_types::ChannelType;
    use wk_wire::crypto::SessionKeys;

    use super::super::recv::Common;
    use super::super::recv::tests::{conn, deliver};
    use super::*;

    #[test]
    fn gateways_of_an_earlier_release_get_encrypted_payloads() {
        let keys = SessionKeys::from_bytes(&[7; 32]).expect("32 bytes");
        let deliver = deliver("g1", ChannelType::GROUP, "u1");
        for version in [1, 2, 3, 4, 5, 6] {
            let (common, conn) = (Common::new(&deliver), conn(version, false, Some(keys)));
            let (mut frame, mut plain) = (Vec::new(), Vec::new());
            common.encode(common.view("u2"), &conn, &mut frame).expect("fits a frame");
            let sealed = sealed(&To::new(&conn), &frame);
            keys.open_recv(&decode_recv(&sealed, conn.version).expect("a RECV"), &mut plain).expect("own keys");
            assert_eq!(plain, b"hello");
        }
    }
}
