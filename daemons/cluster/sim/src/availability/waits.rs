//! Deliveries and logins that have begun, and are not complete.

use std::collections::{BTreeMap, BTreeSet};

use wk_types::{ConnId, Daemon, NodeId};

use super::PAUSE_MAX;
use crate::outcome::Service;
use crate::process::{ItemBody, Pid};
use crate::simulator::{SHARDS, Simulator, Time};

#[derive(Debug, Default)]
pub(crate) struct Waits {
    /// Shard of each acknowledged message that has not reached its receivers, and the time of its SENDACK.
    deliveries: BTreeMap<u64, (u16, Time)>,
    /// Gateway, shard and start of each login.
    logins: BTreeMap<ConnId, (Pid, u16, Time)>,
    /// Time since which a healthy node that is up has taken no clients.
    refusing_since: BTreeMap<NodeId, Time>,
}

impl Waits {
    pub(crate) fn begin_delivery(&mut self, now: Time, body: ItemBody) {
        self.deliveries.insert(body.id, (body.channel_bucket().index(), now));
    }

    pub(crate) fn end_delivery(&mut self, id: u64) {
        self.deliveries.remove(&id);
    }

    pub(crate) fn begin_login(&mut self, now: Time, gateway: Pid, body: ItemBody) {
        self.logins.insert(body.conn, (gateway, body.user_bucket().index(), now));
    }

    pub(crate) fn end_login(&mut self, conn: ConnId) {
        self.logins.remove(&conn);
    }
}

impl Simulator {
    /// Returns the services that keep clients of healthy nodes waiting for too long. Call it at intervals.
    pub(super) fn late_services(&mut self) -> BTreeSet<Service> {
        let now = self.now;
        let nodes: Vec<NodeId> = self.healthy_nodes().filter(|id| !self.committed.members.is_down(*id)).collect();
        let gateways = self.pids(Daemon::Gateway);
        let mut refusing = nodes.clone();
        refusing.retain(|id| !gateways.iter().any(|pid| pid.node == *id && self.admits_clients(*pid)));

        let waits = &mut self.availability.waits;
        waits.logins.retain(|_, (gateway, ..)| gateways.contains(gateway));
        waits.refusing_since.retain(|id, _| refusing.contains(id));
        let mut late = BTreeSet::new();
        for id in refusing {
            if now - *waits.refusing_since.entry(id).or_insert(now) > PAUSE_MAX {
                late.extend((0..SHARDS).map(Service::Login));
            }
        }
        for (gateway, shard, since) in waits.logins.values() {
            if now - since > PAUSE_MAX && nodes.contains(&gateway.node) {
                late.insert(Service::Login(*shard));
            }
        }
        for (shard, since) in waits.deliveries.values() {
            if now - since > PAUSE_MAX {
                late.insert(Service::Delivery(*shard));
            }
        }
        late
    }
}
