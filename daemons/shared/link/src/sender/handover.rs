//! State of the sending ends for a handover to another program.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use wk_proto::link::v1 as pb;
use wk_types::Place;

use super::stream::Met;
use super::{Link, LinkSet, Shared};
use crate::ring::{Ring, Window};

/// State of the links to one kind of daemon, from the previous program of this process.
#[derive(Debug, Default)]
pub struct Left {
    links: Vec<(Place, Met, Ring)>,
}

impl Left {
    /// Restores the state from the output of [`LinkSet::pack`]. `None`: it is invalid.
    pub fn read(state: pb::Senders, window: Window) -> Option<Self> {
        let link = |state: pb::SenderState| {
            let pb::SenderState { slot, met, greeted, ring } = state;
            Some((Place::from_number(u16::try_from(slot).ok()?), Met { incarnation: met, greeted }, Ring::unpack(ring?, window)?))
        };
        Some(Self { links: state.slots.into_iter().map(link).collect::<Option<_>>()? })
    }

    /// Number of items that are not done.
    pub fn owed(&self) -> usize {
        self.links.iter().map(|(_, _, ring)| ring.len()).sum()
    }
}

impl LinkSet {
    /// Returns the unfinished items of each link, and whether its receiver already has the preamble.
    /// Returns `None` during the short times when buckets move or items wait for an owner.
    pub fn pack(&self) -> Option<pb::Senders> {
        let routing = self.shared.routing.read();
        let rests = routing.routes.waiting() == 0 && !self.shared.moving.load(Ordering::Relaxed);
        rests.then(|| pb::Senders { slots: routing.links.values().map(|link| link.pack()).collect() })
    }
}

impl Link {
    fn pack(&self) -> pb::SenderState {
        let Self { place, gone: _, known: _, ring, met, wake: _ } = self;
        let Met { incarnation, greeted } = *met.lock();
        pb::SenderState { slot: place.number().into(), met: incarnation, greeted, ring: Some(ring.lock().pack()) }
    }
}

impl Shared {
    pub(super) fn take_over(self: &Arc<Self>, left: Left) {
        let mut routing = self.routing.write();
        for (place, met, ring) in left.links {
            routing.links.insert(place, self.open(place, met, ring));
        }
    }
}
