//! State of the sending ends for a handover at a reexec.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use wk_proto::link::v1 as pb;
use wk_types::ProcessAddr;

use super::stream::LastReceiver;
use super::{Link, LinkSet, Shared};
use crate::outbox::{Outbox, Window};

/// State of the links to one kind of daemon, from the previous program of this process.
#[derive(Debug, Default)]
pub struct SenderHandover {
    links: Vec<(ProcessAddr, LastReceiver, Outbox)>,
}

impl SenderHandover {
    /// Restores the state from the output of [`LinkSet::pack`]. `None`: it is invalid.
    pub fn unpack(state: pb::Senders, window: Window) -> Option<Self> {
        let mut links = Vec::new();
        for link in state.slots {
            let pb::SenderState {
                slot,
                receiver_incarnation: incarnation,
                preamble_received: has_preamble,
                ring: outbox,
            } = link;
            let addr = ProcessAddr::from_raw(u16::try_from(slot).ok()?);
            links.push((addr, LastReceiver { incarnation, has_preamble }, Outbox::unpack(outbox?, window)?));
        }
        Some(Self { links })
    }

    /// Number of items that are not done.
    pub fn pending_count(&self) -> usize {
        self.links.iter().map(|(_, _, outbox)| outbox.len()).sum()
    }
}

impl LinkSet {
    /// Returns the unfinished items of each link, and whether its receiver already has the preamble.
    /// Returns `None` during the short times when buckets move or items wait for an owner.
    pub fn pack(&self) -> Option<pb::Senders> {
        let routing = self.shared.routing.read();
        if routing.routes.waiting_count() > 0 || self.shared.buckets_moving.load(Ordering::Relaxed) {
            return None;
        }
        Some(pb::Senders { slots: routing.links.values().map(|link| link.pack()).collect() })
    }
}

impl Link {
    fn pack(&self) -> pb::SenderState {
        let Self { addr, is_receiver_gone: _, supported_kinds: _, outbox, last_receiver, wake: _ } = self;
        let LastReceiver { incarnation, has_preamble } = *last_receiver.lock();
        pb::SenderState {
            slot: addr.to_raw().into(),
            receiver_incarnation: incarnation,
            preamble_received: has_preamble,
            ring: Some(outbox.lock().pack()),
        }
    }
}

impl Shared {
    pub(super) fn restore_links(self: &Arc<Self>, handover: SenderHandover) {
        let mut routing = self.routing.write();
        for (addr, last_receiver, outbox) in handover.links {
            routing.links.insert(addr, self.open_link(addr, last_receiver, outbox));
        }
    }
}
