//! Describes the state of a member for operators.

use std::net::IpAddr;

use wk_proto::cluster::v1 as pb;
use wk_proto::node::v1::{Instance, State as RowState};
use wk_proto::peer::v1::State;
use wk_types::NodeId;

use crate::limits::CLOCK_APART_MS;
use crate::node::members::Member;
use crate::peer::Seen;
use crate::peer::processes::is_gateway;

/// Share of this node's data that another node has already copied. At most 99, because the sizes cannot show that the copy is complete. Unit:
/// percent.
fn part(theirs: &State, ours: &State) -> u64 {
    (theirs.state_bytes.saturating_mul(100) / ours.state_bytes.max(1)).min(99)
}

/// Missing connections between a member and node `us`.
pub(super) fn cuts(member: &Member, seen: &Seen, us: NodeId) -> Vec<String> {
    let ours = (!seen.unreached.is_empty()).then(|| format!("is not reached at {}: {}", member.address, seen.unreached));
    let theirs = seen.said.as_ref().and_then(|said| said.unreached.get(&u32::from(us.0)));
    ours.into_iter().chain(theirs.map(|why| format!("does not reach node {us}: {why}"))).collect()
}

/// Other problems of a member that do not go away by themselves.
pub(super) fn waits(seen: &Seen) -> Vec<String> {
    let clock = (seen.clock_ms.abs() > CLOCK_APART_MS).then(|| "its clock is wrong, or ours: set both by NTP".to_owned());
    let copies = seen.said.as_ref().map(|said| said.refuses_copies.clone()).filter(|why| !why.is_empty());
    clock.into_iter().chain(copies).collect()
}

/// Reports a member that gives clients the address of another node. This happens when that node's configuration file was copied with its `external`
/// section.
pub(super) fn leads_to(member: &Member, said: impl Fn(NodeId) -> Option<State>, all: &[Member]) -> Option<String> {
    let host = |address: &str| address.rsplit_once(':').map(|(host, _)| host.to_owned()).filter(|host| !host.is_empty());
    let is_at = |at: &Member| said(at.id).and_then(|said| host(&said.address)).or_else(|| host(&at.address));
    let clients = host(&said(member.id)?.clients)?;
    // Several nodes may run on one machine.
    let other = all.iter().find(|other| is_at(other).as_ref() == Some(&clients)).filter(|_| is_at(member).as_ref() != Some(&clients))?;
    Some(format!("tells clients the address of node {}: set its own in `external`", other.id))
}

/// Reports a second machine with the id of a member.
pub(super) fn twin(member: &pb::NodeState, from: IpAddr) -> String {
    format!("runs on two machines: the one at {} is used, and the one at {from} is refused. Stop the one that is the clone", member.address)
}

/// Whether the serving node delivers to other gateways, but not to the gateway of node `id`.
pub(super) fn gets_nothing(id: NodeId, seen: &Seen, home: &Seen) -> bool {
    let Some(known) = home.said.as_ref().map(|said| &said.gateways).filter(|known| !known.is_empty()) else { return false };
    let rows = seen.said.iter().filter_map(|said| said.table.as_ref()).flat_map(|table| &table.instances);
    let mut gateways = rows.filter(|row| is_gateway(row) && row.state() == RowState::Ready);
    gateways.any(|row| known.get(&id.0.into()) != Some(&row.incarnation))
}

/// Description of a member for operators. `unasked`: number of groups in which the node should vote but does not yet; `waits_for`: problems that keep
/// it from working; `ours`: state of this node.
pub(super) fn state(member: &Member, unasked: usize, seen: &Seen, mut waits_for: Vec<String>, ours: &State) -> pb::NodeState {
    let said = seen.said.clone().unwrap_or_default();
    let applied = |group: usize| said.applied.get(group).copied().unwrap_or(0);
    let used: Vec<(usize, u64)> = ours.applied.iter().copied().enumerate().filter(|(_, last)| *last > 0).collect();
    let missing = used.iter().filter(|(group, _)| applied(*group) == 0).count();
    let behind = used.iter().map(|(group, last)| last.saturating_sub(applied(*group))).sum();
    // Until the node is complete, it cannot replace the serving node.
    let whole = member.whole && unasked == 0 && said.groups_lacking == 0;
    if !whole && waits_for.is_empty() {
        waits_for.push(if member.whole { "gets its votes".to_owned() } else { format!("gets its copies: {} %", part(&said, ours)) });
    }
    pb::NodeState {
        id: member.id.0.into(),
        address: if said.address.is_empty() { member.address.to_string() } else { said.address },
        whole,
        silent_ms: seen.silent.map(|silent| u64::try_from(silent.as_millis()).unwrap_or(u64::MAX)),
        clock_ms: seen.clock_ms,
        version: said.version,
        behind,
        groups_missing: u32::try_from(missing).unwrap_or(u32::MAX),
        groups: u32::try_from(used.len()).unwrap_or(u32::MAX),
        waits_for,
        drained: member.drained,
        cannot_store: said.cannot_store,
        lacks: said.lacks,
        troubles: said.troubles,
        processes: said.table.into_iter().flat_map(|table| table.instances).map(shown).collect(),
        ..pb::NodeState::default()
    }
}

/// The fields of a process that operators see. Its sockets are left out, because they cannot be reached from other nodes.
fn shown(row: Instance) -> Instance {
    Instance { name: row.name, generation: row.generation, state: row.state, crash_loop: row.crash_loop, ..Instance::default() }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::time::Duration;

    use wk_proto::node::v1::Table;

    use super::*;

    #[test]
    fn a_node_says_how_far_its_copies_are_and_what_is_wrong() {
        let member = Member { id: NodeId(2), address: "10.0.0.2:11110".into(), born: 1, whole: false, drained: false, losses: 0 };
        let ours = State { applied: vec![10, 20, 0, 30], state_bytes: 5 << 30, ..State::default() };
        let seen = |said: State| Seen { said: Some(said), silent: Some(Duration::from_millis(80)), ..Seen::default() };
        let of = |member: &Member, unasked, seen: &Seen| {
            state(member, unasked, seen, [cuts(member, seen, NodeId(1)), waits(seen)].concat(), &ours)
        };
        let half = of(&member, 0, &seen(State { applied: vec![10, 15], version: "1".into(), state_bytes: 2 << 30, ..State::default() }));
        assert_eq!((half.behind, half.groups_missing, half.groups, half.silent_ms), (35, 1, 3, Some(80)));
        assert_eq!(half.waits_for, ["gets its copies: 40 %"]);
        let cut = State { unreached: HashMap::from([(1, "connection refused".to_owned())]), ..State::default() };
        let cut = Seen { clock_ms: -9_000, unreached: "no answer".into(), ..seen(cut) };
        let mute = of(&Member { whole: true, ..member.clone() }, 2, &seen(State::default()));
        assert!(!mute.whole && mute.waits_for == ["gets its votes"]);
        let cut = of(&Member { whole: true, ..member.clone() }, 0, &cut);
        assert_eq!(
            cut.waits_for,
            [
                "is not reached at 10.0.0.2:11110: no answer",
                "does not reach node 1: connection refused",
                "its clock is wrong, or ours: set both by NTP"
            ]
        );
        assert_eq!(of(&member, 0, &Seen::default()).silent_ms, None);
    }

    #[test]
    fn a_node_that_sends_clients_to_another_one_is_named() {
        let member = |id: u16| Member {
            id: NodeId(id),
            address: format!("10.0.0.{id}:11110").into(),
            born: 1,
            whole: true,
            drained: false,
            losses: 0,
        };
        let all = [member(1), member(2), member(3)];
        let told = |clients: &str, address: &str| {
            let said = State { clients: clients.into(), address: address.into(), ..State::default() };
            leads_to(&all[1], |id| (id == NodeId(2)).then(|| said.clone()), &all)
        };
        assert!(told("10.0.0.1:5100", "").is_some_and(|text| text.starts_with("tells clients the address of node 1")));
        for (clients, address) in [("10.0.0.2:5100", ""), ("im.example.com:5100", ""), ("", ""), ("10.0.0.1:5200", "10.0.0.1:11120")] {
            assert_eq!(told(clients, address), None, "{clients} {address}");
        }
    }

    #[test]
    fn a_gateway_that_the_node_that_serves_does_not_know_gets_nothing() {
        let gateway = |incarnation, state: RowState| {
            let row = Instance { name: "gateway@0".into(), incarnation, state: state.into(), ..Instance::default() };
            let table = Table { instances: vec![row], ..Table::default() };
            Seen { said: Some(State { table: Some(table), ..State::default() }), ..Seen::default() }
        };
        let home = |gateways: &[(u32, u64)]| {
            let gateways = gateways.iter().copied().collect();
            Seen { said: Some(State { gateways, ..State::default() }), ..Seen::default() }
        };
        let lacks = |life, known: &[(u32, u64)]| gets_nothing(NodeId(2), &gateway(life, RowState::Ready), &home(known));
        assert!(!lacks(7, &[(2, 7), (3, 9)]) && lacks(8, &[(2, 7), (3, 9)]) && lacks(7, &[(3, 9)]));
        assert!(!lacks(7, &[]), "an older program does not report its gateways");
        assert!(!gets_nothing(NodeId(2), &gateway(8, RowState::Starting), &home(&[(2, 7)])), "it takes no clients yet");
    }
}
