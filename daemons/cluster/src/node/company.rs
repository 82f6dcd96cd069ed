//! Decides whether the gateway of this node may have clients while another node is the *serving node*, which does the work for the whole cluster.
//! Clients are allowed while this node is connected to the serving node, or while the nodes choose a new serving node.

use std::time::Duration;

use wk_proto::peer::v1::State;
use wk_types::{Incarnation, NodeId};

use super::clocks::Clocks;
use super::members::Members;
use super::steward::Steward;
use crate::limits::AWAY_AFTER;
use crate::peer::Seen;

/// Whether a majority of the voters has sent a message within `patience`, or within an absence that the voter announced. A node that has never sent
/// one counts as silent for `up`, the uptime of this process.
fn has_company(members: &Members, us: NodeId, seen: impl Fn(NodeId) -> Seen, patience: Duration, up: Duration) -> bool {
    let heard = |id: NodeId| {
        let Seen { said, silent, .. } = seen(id);
        let back = Duration::from_millis(said.map_or(0, |said| said.back_within_ms));
        silent.unwrap_or(up) <= patience.max(back)
    };
    let voters = members.voters();
    voters.iter().filter(|id| **id == us || heard(**id)).count() > voters.len() / 2
}

/// Whether the serving node has begun its work, and this node has applied all entries of the node group that the serving node has applied. A missing
/// entry could declare the clients of this node lost. `applied`: last entry of the node group that was applied here.
fn has_home(Seen { said, silent, .. }: &Seen, applied: u64) -> bool {
    let works = |said: &State| said.table.is_some() && !said.begins && said.applied.first().is_none_or(|last| *last <= applied);
    silent.is_some_and(|silent| silent < AWAY_AFTER) && said.as_ref().is_some_and(works)
}

/// Whether the serving node reports that it delivers to this gateway of node `us`.
fn delivers(home: &State, us: NodeId, gateway: Incarnation) -> bool {
    // UNTIL 0.4: a node of an earlier release reports neither `life` nor `gateways`.
    home.life == 0 || home.gateways.get(&us.0.into()) == Some(&gateway)
}

impl Steward {
    /// Whether a majority of the voters has sent a message within `patience`. A node that has never sent one counts as silent for `up`, the uptime of
    /// this process.
    pub fn has_company(&self, patience: Duration, up: Duration) -> bool {
        let nodes = self.nodes();
        has_company(&nodes.agreed.members(), nodes.node, |id| self.links().seen(id), patience, up)
    }

    /// Whether the serving node is reachable, and this node has caught up with it in the node group.
    pub fn has_home(&self) -> bool {
        let nodes = self.nodes();
        let home = nodes.agreed.members().home();
        home.is_some_and(|home| has_home(&self.links().seen(home), nodes.group.status().applied.unwrap_or(0)))
    }

    /// Whether the disk of the log is too slow for the local gateway to get message ids in time.
    pub fn log_is_slow(&self) -> bool {
        self.nodes().gate.log_is_slow()
    }

    /// Clocks of all members.
    pub fn clocks(&self) -> Clocks {
        let links = self.links();
        Clocks::new(links.node(), links.neighbours().into_iter().map(|other| (other.node, links.seen(other.node))))
    }

    /// Gateway of this node, if the serving node delivers to it.
    pub fn served_gateway(&self) -> Option<Incarnation> {
        let nodes = self.nodes();
        let home = self.links().seen(nodes.agreed.members().home()?).said?;
        self.links().processes().gateway().filter(|gateway| delivers(&home, nodes.node, *gateway))
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::node::v1::Table;

    use super::*;

    const US: NodeId = NodeId(1);

    #[test]
    fn a_node_without_the_others_notices_it_soon_unless_they_have_said_that_they_come_back() {
        let company = |count: u16, silent_s: &[u64], back_s: u64, up_s: u64| {
            let seen = |id: NodeId| Seen {
                silent: silent_s.get(usize::from(id.0) - 2).copied().map(Duration::from_secs),
                said: Some(State { back_within_ms: back_s * 1_000, ..State::default() }),
                ..Seen::default()
            };
            has_company(&Members::sample(count), US, seen, Duration::from_secs(5), Duration::from_secs(up_s))
        };
        assert!(company(3, &[60, 1], 0, 60), "one of the others is enough");
        assert!(company(3, &[5, 5], 0, 60) && !company(3, &[6, 6], 0, 60));
        assert!(company(3, &[14, 14], 15, 60) && !company(3, &[16, 16], 15, 60));
        assert!(company(3, &[], 0, 4) && !company(3, &[], 0, 6), "they were never heard");
        assert!(company(5, &[1, 1, 9, 9], 0, 60) && !company(5, &[1, 9, 9, 9], 0, 60));
    }

    #[test]
    fn clients_are_taken_when_it_is_known_whether_those_of_before_were_given_up() {
        let seen = |begins, silent_ms| {
            let said = State { table: Some(Table::default()), begins, applied: vec![9, 70], ..State::default() };
            Seen { said: Some(said), silent: Some(Duration::from_millis(silent_ms)), ..Seen::default() }
        };
        assert!(has_home(&seen(false, 100), 9) && !has_home(&seen(false, 100), 8));
        assert!(!has_home(&seen(true, 100), 9) && !has_home(&seen(false, 2_500), 9) && !has_home(&Seen::default(), 9));
    }

    #[test]
    fn a_gateway_counts_when_the_node_that_serves_names_this_life_of_it() {
        let home = |life| State { life, gateways: [(1, 7)].into(), ..State::default() };
        assert!(delivers(&home(3), US, 7) && !delivers(&home(3), US, 8) && !delivers(&home(3), NodeId(2), 7));
        assert!(delivers(&home(0), US, 8), "an earlier release");
    }
}
