//! Work that waits until sessions are reported: a CONNECT or a sign-out waits for the sessions of all gateways, a SEND
//! for those of its own gateway.

use wk_link::Kind;
use wk_link::item::{self, Body as _};
use wk_telemetry::report_broken_invariant;
use wk_types::{ConnId, DeviceFlag, Reason};

use super::handler::{DecodedItem, Output, UserWorker, WorkItem};
use super::kick::KickAction;
use crate::limits::PARKED_ITEMS_MAX;
use crate::types::{Now, SettleToken};

/// Kick of a user's devices whose connections may not be known yet.
#[derive(Debug)]
pub(super) struct ParkedKick {
    pub(super) uid: Box<str>,
    pub(super) flags: Box<[DeviceFlag]>,
    pub(super) action: KickAction,
}

impl UserWorker {
    /// Drops the sessions of users that other workers own.
    pub fn retain_owned(&mut self, is_owned: impl Fn(&str) -> bool, output: &mut impl Output) {
        for session in self.presence.remove_unowned(is_owned) {
            output.forget_conn(session.conn);
        }
    }

    /// Keeps an item until sessions are known. Above [`PARKED_ITEMS_MAX`], the item is refused.
    pub(super) fn park(&mut self, work_item: &WorkItem, output: &mut impl Output) {
        if self.parked.len() < PARKED_ITEMS_MAX {
            let WorkItem { settle_token, sender, kind, ref body, dedup, attempt } = *work_item;
            self.parked.push_back(WorkItem { settle_token, sender, kind, body: body.clone(), dedup, attempt });
            return;
        }
        match DecodedItem::decode(work_item.kind, &work_item.body) {
            Some(DecodedItem::Connect(connect)) => {
                self.refuse_connect(
                    work_item.settle_token,
                    &connect,
                    Reason::SYSTEM_ERROR,
                    Now { mono_ms: 0, unix_ms: connect.client_timestamp_ms },
                    output,
                );
            }
            Some(DecodedItem::Send(send)) => {
                self.refuse_send(work_item, &send, Reason::SYSTEM_ERROR, output);
            }
            Some(DecodedItem::Closed(_)) | None => {
                report_broken_invariant("only a CONNECT or a SEND is parked");
                output.settle(work_item.settle_token);
            }
        }
    }

    /// Keeps a kick until all sessions are known. Above [`PARKED_ITEMS_MAX`], it reaches only the known connections.
    pub(super) fn park_kick(&mut self, kick: ParkedKick) {
        if self.parked_kicks.len() < PARKED_ITEMS_MAX {
            self.parked_kicks.push(kick);
        } else {
            tracing::warn!(uid = &*kick.uid, "too many sign-outs wait for a gateway: a device may stay connected");
        }
    }

    /// Settles a parked CONNECT and the end of its connection. Returns false if no CONNECT of this connection is
    /// parked.
    pub(super) fn cancel_parked_connect(
        &mut self,
        conn: ConnId,
        close_token: SettleToken,
        output: &mut impl Output,
    ) -> bool {
        let Some(index) = self.parked.iter().position(|work| is_connect_of(work, conn)) else { return false };
        if let Some(work_item) = self.parked.remove(index) {
            output.settle(work_item.settle_token);
        }
        output.settle(close_token);
        true
    }

    /// Handles parked items whose sessions are known now.
    pub(super) fn unpark(&mut self, now: Now, output: &mut impl Output) {
        self.finish_recovery(now, output);
        if self.parked.is_empty() && self.parked_kicks.is_empty() {
            return;
        }
        let all_known = self.gateways.has_all_snapshots();
        if all_known {
            // Kicks come first, because a parked CONNECT may have the new token.
            for ParkedKick { uid, flags, action } in std::mem::take(&mut self.parked_kicks) {
                self.kick_devices(&uid, &flags, action, now, output);
            }
        }
        let parked = std::mem::take(&mut self.parked);
        for work in parked {
            let ready = match work.kind {
                Kind::Send => self.gateways.has_snapshot(work.sender.addr),
                _ => all_known,
            };
            if ready {
                // Its queries were answered before it was parked.
                self.handle_or_enqueue(work, now, output);
            } else {
                self.parked.push_back(work);
            }
        }
    }
}

fn is_connect_of(work: &WorkItem, conn: ConnId) -> bool {
    work.kind == Kind::Connect && item::Connect::decode(&work.body).is_ok_and(|connect| connect.conn == conn)
}
