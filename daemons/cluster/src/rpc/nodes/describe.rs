//! Describes the state of a member for operators.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use wk_cluster_control::latency::{high_latency, slow_sync_time};
use wk_cluster_control::limits::CLOCK_SKEW_MS_MAX;
use wk_cluster_peer::PeerStatus;
use wk_cluster_peer::cpu_delay::shortage_delay;
use wk_cluster_peer::limits::UNREACHABLE_AFTER;
use wk_cluster_peer::processes::is_gateway;
use wk_cluster_peer::round_trip::round_trip_limit;
use wk_cluster_state::cluster::members::{Member, Members};
use wk_os::clock::millis;
use wk_proto::cluster::v1 as pb;
use wk_proto::node::v1::{Instance, State as InstanceState};
use wk_proto::peer::v1::State;
use wk_proto::{Reason, reasons};
use wk_store::GroupId;
use wk_types::NodeId;

/// Share of this node's data that another node has already copied. At most 99, because the sizes cannot show that the
/// replica is complete. Unit: percent.
fn snapshot_percent(peer_state: &State, local_state: &State) -> u64 {
    (peer_state.state_bytes.saturating_mul(100) / local_state.state_bytes.max(1)).min(99)
}

/// Missing connections between a member and node `local_id`.
pub(super) fn connection_problems(member: &Member, peer: &PeerStatus, local_id: NodeId) -> Vec<Reason> {
    let mut problems = Vec::new();
    if !peer.connect_error.is_empty() {
        problems.push(reasons::connect_failed(member.address.to_string(), peer.connect_error.clone()));
    }
    if let Some(reported) = &peer.last_state
        && let Some(reason) = reported.unreachable.get(&u32::from(local_id.0))
    {
        problems.push(reasons::cannot_reach(local_id.0, reason));
    }
    problems
}

/// Reports the faulty tunnels of a member. Each is the problem of one end: of its target, unless its source is marked
/// as down. `states`: those of the reachable nodes, because a silent one is reported as such.
pub(super) fn tunnel_problems(id: NodeId, members: &Members, states: &BTreeMap<NodeId, &State>) -> Vec<Reason> {
    if !states.contains_key(&id) {
        return Vec::new();
    }
    let mut inbound = Vec::new();
    let mut outbound = Vec::new();
    for &other in states.keys() {
        if !members.is_down(other)
            && let Some(error) = tunnel_error(states, other, id)
        {
            inbound.push((other, error));
        }
        if members.is_down(id)
            && let Some(error) = tunnel_error(states, id, other)
        {
            outbound.push((other, error));
        }
    }
    let inbound = merge_errors(inbound.into_iter()).map(|(ids, error)| reasons::inbound_tunnel_failed(ids, error));
    let outbound = merge_errors(outbound.into_iter()).map(|(ids, error)| reasons::outbound_tunnel_failed(ids, error));
    inbound.into_iter().chain(outbound).collect()
}

fn tunnel_error(states: &BTreeMap<NodeId, &State>, from: NodeId, to: NodeId) -> Option<Reason> {
    states.get(&from)?.tunnel_faults.iter().find(|fault| fault.node == u32::from(to.0))?.error.clone()
}

/// The ids of all these nodes, with the first error.
fn merge_errors(errors: impl Iterator<Item = (NodeId, Reason)>) -> Option<(String, Reason)> {
    let errors = errors.map(|(id, error)| (id.to_string(), error));
    errors.reduce(|(ids, first), (id, _)| (format!("{ids}, {id}"), first))
}

/// Reports a member that one of the `peers` has refused, because it asked to join again with its old id.
pub(super) fn emptied_problem<'a>(member: &Member, peers: impl Iterator<Item = &'a PeerStatus>) -> Option<Reason> {
    let id = member.id;
    let current = peers.filter(|peer| peer.silence.is_some_and(|silence| silence <= UNREACHABLE_AFTER));
    let is_emptied =
        current.filter_map(|peer| peer.last_state.as_ref()).any(|state| state.emptied.contains(&id.0.into()));
    is_emptied.then(|| reasons::emptied(id.0))
}

/// Other problems of a member that do not go away by themselves.
pub(super) fn persistent_problems(peer: &PeerStatus) -> Vec<Reason> {
    let mut problems = Vec::new();
    if peer.clock_offset_ms.abs() > CLOCK_SKEW_MS_MAX {
        problems.push(reasons::clock_skew());
    }
    if let Some(reported) = &peer.last_state
        && !reported.snapshot_refusal.is_empty()
    {
        problems.push(Reason::from(reported.snapshot_refusal.clone()));
    }
    problems
}

/// Reports the daemons of a node that run their previous program, so that the serving node sends an alert for them.
pub(super) fn fallback_problems(id: NodeId, state: &State) -> Vec<pb::NodeProblem> {
    let problem = |daemon: &String| {
        let reason = reasons::process_fell_back(daemon);
        pb::NodeProblem {
            node: id.0.into(),
            kind: pb::TroubleKind::Process.into(),
            process: daemon.clone(),
            reason: reason.to_field(),
            text: reason.text,
        }
    };
    state.fallbacks.iter().map(problem).collect()
}

/// Reports the CPU shortage, the slow disk, the slowest link and the backlogs of a member. `raft_lease`:
/// `raft.electionMax`.
pub(super) fn delay_problems(peer: &PeerStatus, members: &Members, raft_lease: Duration) -> Vec<Reason> {
    let Some(state) = &peer.last_state else { return Vec::new() };
    let mut problems = Vec::new();
    if let Some(delay) = shortage_delay(state) {
        problems.push(reasons::cpu_shortage(format!("{:.1}", delay.as_secs_f64())));
    }
    let latencies = members.list().iter().filter_map(|other| Some((high_latency(state, other.id)?, other.id)));
    if let Some((time, other)) = latencies.max() {
        problems.push(reasons::slow_round_trip(millis(time), other.0, millis(round_trip_limit(raft_lease))));
    }
    // A disk that is even slower is already reported as unable to store.
    if state.cannot_store.is_empty()
        && let Some(time) = slow_sync_time(state)
    {
        problems.push(reasons::slow_disk(format!("{:.1}", time.as_secs_f64())));
    }
    problems.extend(state.slow.iter().copied().map(reasons::link_backlog));
    problems
}

/// Reports a member that gives clients the address of another node. This happens when that node's configuration file
/// was copied with its `external` section.
pub(super) fn foreign_address_problem(
    member: &Member,
    last_state_of: impl Fn(NodeId) -> Option<State>,
    members: &[Member],
) -> Option<Reason> {
    let host_of = |candidate: &Member| {
        last_state_of(candidate.id)
            .and_then(|reported| parse_host(&reported.address))
            .or_else(|| parse_host(&candidate.address))
    };
    let client_host = parse_host(&last_state_of(member.id)?.clients)?;
    // Several nodes may run on one machine.
    let other = members.iter().find(|other| host_of(other).as_ref() == Some(&client_host))?;
    if host_of(member).as_ref() == Some(&client_host) {
        return None;
    }
    Some(reasons::foreign_address(other.id.0))
}

fn parse_host(address: &str) -> Option<String> {
    let (host, _port) = address.rsplit_once(':')?;
    if host.is_empty() { None } else { Some(host.to_owned()) }
}

/// Reports a second machine with the id of a member.
pub(super) fn duplicate_node_problem(member: &pb::NodeState, ip: IpAddr) -> Reason {
    reasons::duplicate_node(&member.address, ip.to_string())
}

/// Whether the node `sender` delivers to other gateways, but not to the gateway of node `id`.
pub(super) fn is_gateway_unserved(id: NodeId, peer: &PeerStatus, sender: &PeerStatus) -> bool {
    let Some(served_gateways) = sender
        .last_state
        .as_ref()
        .map(|reported| &reported.gateways)
        .filter(|served_gateways| !served_gateways.is_empty())
    else {
        return false;
    };
    let instances =
        peer.last_state.iter().filter_map(|reported| reported.table.as_ref()).flat_map(|table| &table.instances);
    let mut gateways = instances.filter(|instance| is_gateway(instance) && instance.state() == InstanceState::Ready);
    gateways.any(|instance| served_gateways.get(&id.0.into()) != Some(&instance.incarnation))
}

/// Nodes that count as joining until they vote in each group. A node that only gets a further replica does not.
pub(super) fn wanted_voters(members: &Members, actual_voters: &[Vec<NodeId>]) -> Vec<Vec<NodeId>> {
    let is_limited = members.replication().is_some_and(|replication| !replication.nodes.is_empty());
    let mut wanted = Vec::with_capacity(actual_voters.len());
    for (id, actual) in (0..).zip(actual_voters) {
        if actual.is_empty() || (is_limited && id > 0) {
            wanted.push(Vec::new());
        } else {
            wanted.push(members.group_voters(GroupId(id)));
        }
    }
    wanted
}

/// The state of this node, without the groups that the node `id` does not keep.
pub(super) fn expected_state(local_state: &State, members: &Members, id: NodeId) -> State {
    let mut applied = local_state.applied.clone();
    for (group, index) in (0..).zip(&mut applied) {
        if !members.keeps(id, GroupId(group)) {
            *index = 0;
        }
    }
    State { applied, state_bytes: local_state.state_bytes, ..State::default() }
}

/// Description of a member for operators. `groups_without_vote`: number of groups in which the node should vote but
/// does not yet; `blockers`: problems that keep it from working; `local_state`: state of this node.
pub(super) fn node_state(
    member: &Member,
    groups_without_vote: usize,
    peer: &PeerStatus,
    blockers: Vec<Reason>,
    local_state: &State,
) -> pb::NodeState {
    let mut blockers: Vec<String> = blockers.into_iter().map(|reason| reason.text).collect();
    let reported = peer.last_state.as_deref().cloned().unwrap_or_default();
    let applied = |group: usize| reported.applied.get(group).copied().unwrap_or(0);
    let used_groups: Vec<(usize, u64)> =
        local_state.applied.iter().copied().enumerate().filter(|(_, last)| *last > 0).collect();
    let missing_groups = used_groups.iter().filter(|(group, _)| applied(*group) == 0).count();
    let lag_entries = used_groups.iter().map(|(group, last)| last.saturating_sub(applied(*group))).sum();
    let shard_groups = reported.applied.get(1..).unwrap_or_default();
    let (shards, _) = shard_groups.as_chunks::<2>();
    let replica_count = shards.iter().filter(|groups| !groups.contains(&0)).count();
    // Until the node is complete, it cannot replace the serving node.
    let is_synced = member.is_synced && groups_without_vote == 0 && reported.incomplete_groups == 0;
    if !reported.damaged.is_empty() {
        // The damage is their cause, and is reported with its remedy.
        blockers.clear();
    } else if !is_synced && blockers.is_empty() {
        blockers.push(if member.is_synced {
            "is becoming a voter".to_owned()
        } else {
            format!("is syncing its replicas: {} %", snapshot_percent(&reported, local_state))
        });
    }
    pb::NodeState {
        slow_disk: slow_sync_time(&reported).is_some(),
        id: member.id.0.into(),
        address: if reported.address.is_empty() { member.address.to_string() } else { reported.address },
        has_all_replicas: is_synced,
        silent_ms: peer.silence.map(millis),
        clock_ms: peer.clock_offset_ms,
        version: reported.version,
        lag_entries,
        groups_missing: u32::try_from(missing_groups).unwrap_or(u32::MAX),
        groups: u32::try_from(used_groups.len()).unwrap_or(u32::MAX),
        waits_for: blockers,
        drained: member.drained,
        replica_shards: u32::try_from(replica_count).unwrap_or(u32::MAX),
        cannot_store: reported.cannot_store,
        lost_entries: reported.lost_entries,
        damaged: reported.damaged,
        reasons: reported.reasons,
        lease_expiries: reported.lease_expiries,
        process_problems: reported.process_problems,
        problem_processes: reported.problem_processes,
        processes: reported.table.into_iter().flat_map(|table| table.instances).map(keep_public_fields).collect(),
        ..pb::NodeState::default()
    }
}

/// The fields of a process that operators see. Its sockets are left out, because they cannot be reached from other
/// nodes.
fn keep_public_fields(instance: Instance) -> Instance {
    Instance {
        name: instance.name,
        generation: instance.generation,
        state: instance.state,
        crash_loop: instance.crash_loop,
        ..Instance::default()
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::peer::v1::TunnelFault;
    use wk_topology::shard_map::MapChange;

    use std::collections::HashMap;
    use std::time::Duration;

    use wk_proto::node::v1::Table;

    use super::*;

    #[test]
    fn state_shows_snapshot_progress_and_problems() {
        let member = Member {
            id: NodeId(2),
            address: "10.0.0.2:11110".into(),
            join_nonce: 1,
            is_synced: false,
            drained: false,
            session_losses: 0,
        };
        let local_state = State { applied: vec![10, 20, 0, 30], state_bytes: 5 << 30, ..State::default() };
        let status = |reported: State| PeerStatus {
            last_state: Some(reported.into()),
            silence: Some(Duration::from_millis(80)),
            ..PeerStatus::default()
        };
        let describe = |member: &Member, groups_without_vote, status: &PeerStatus| {
            node_state(
                member,
                groups_without_vote,
                status,
                [connection_problems(member, status, NodeId(1)), persistent_problems(status)].concat(),
                &local_state,
            )
        };
        let half_synced = describe(
            &member,
            0,
            &status(State { applied: vec![10, 15], version: "1".into(), state_bytes: 2 << 30, ..State::default() }),
        );
        assert_eq!(
            (half_synced.lag_entries, half_synced.groups_missing, half_synced.groups, half_synced.silent_ms),
            (35, 1, 3, Some(80))
        );
        assert_eq!(half_synced.waits_for, ["is syncing its replicas: 40 %"]);
        let partitioned =
            State { unreachable: HashMap::from([(1, "connection refused".to_owned())]), ..State::default() };
        let partitioned =
            PeerStatus { clock_offset_ms: -9_000, connect_error: "no answer".into(), ..status(partitioned) };
        let non_voter = describe(&Member { is_synced: true, ..member.clone() }, 2, &status(State::default()));
        assert!(!non_voter.has_all_replicas);
        assert_eq!(non_voter.waits_for, ["is becoming a voter"]);
        let partitioned = describe(&Member { is_synced: true, ..member.clone() }, 0, &partitioned);
        assert_eq!(
            partitioned.waits_for,
            [
                "is unreachable at 10.0.0.2:11110: no answer",
                "cannot reach node 1: connection refused",
                "its clock differs from that of this node: set both by NTP"
            ]
        );
        assert_eq!(describe(&member, 0, &PeerStatus::default()).silent_ms, None);
    }

    #[test]
    fn faulty_tunnel_is_the_problem_of_one_end() {
        let fault = TunnelFault { node: 3, error: Some(reasons::connect_timeout()), stops_messages: false };
        let source = State { tunnel_faults: vec![fault], ..State::default() };
        let target = State::default();
        let mut states = BTreeMap::from([(NodeId(2), &source), (NodeId(3), &target)]);
        let mut members = Members::distributed_for_test(3, &[1]);
        let inbound = reasons::inbound_tunnel_failed(2, reasons::connect_timeout());
        assert_eq!([2, 3].map(|id| tunnel_problems(NodeId(id), &members, &states)), [vec![], vec![inbound]]);

        assert!(members.change_map_for_test(MapChange::Down { node: NodeId(2), successors: vec![NodeId(1)] }));
        let outbound = reasons::outbound_tunnel_failed(3, reasons::connect_timeout());
        assert_eq!([2, 3].map(|id| tunnel_problems(NodeId(id), &members, &states)), [vec![outbound], vec![]]);

        states.extend([1, 4].map(|id| (NodeId(id), &source)));
        let merged = reasons::inbound_tunnel_failed("1, 4", reasons::connect_timeout());
        assert_eq!(tunnel_problems(NodeId(3), &members, &states), [merged]);

        states.remove(&NodeId(3));
        assert!(tunnel_problems(NodeId(2), &members, &states).is_empty(), "the target is silent");
    }

    #[test]
    fn backlog_for_another_node_is_a_problem() {
        let peer = PeerStatus {
            last_state: Some(State { slow: vec![3], ..State::default() }.into()),
            ..PeerStatus::default()
        };
        assert_eq!(delay_problems(&peer, &Members::default(), Duration::from_secs(1)), [reasons::link_backlog(3)]);
    }

    #[test]
    fn reports_node_that_advertises_another_nodes_address() {
        let member = |id: u16| Member {
            id: NodeId(id),
            address: format!("10.0.0.{id}:11110").into(),
            join_nonce: 1,
            is_synced: true,
            drained: false,
            session_losses: 0,
        };
        let all = [member(1), member(2), member(3)];
        let problem_for = |clients: &str, address: &str| {
            let reported = State { clients: clients.into(), address: address.into(), ..State::default() };
            foreign_address_problem(&all[1], |id| (id == NodeId(2)).then(|| reported.clone()), &all)
        };
        assert!(
            problem_for("10.0.0.1:5100", "")
                .is_some_and(|text| text.starts_with("tells clients the address of node 1"))
        );
        for (clients, address) in
            [("10.0.0.2:5100", ""), ("im.example.com:5100", ""), ("", ""), ("10.0.0.1:5200", "10.0.0.1:11120")]
        {
            assert_eq!(problem_for(clients, address), None, "{clients} {address}");
        }
    }

    #[test]
    fn gateway_unknown_to_serving_node_is_unserved() {
        let gateway = |incarnation, state: InstanceState| {
            let instance =
                Instance { name: "gateway@0".into(), incarnation, state: state.into(), ..Instance::default() };
            let table = Table { instances: vec![instance], ..Table::default() };
            PeerStatus {
                last_state: Some(State { table: Some(table), ..State::default() }.into()),
                ..PeerStatus::default()
            }
        };
        let serving_peer = |gateways: &[(u32, u64)]| {
            let gateways = gateways.iter().copied().collect();
            PeerStatus { last_state: Some(State { gateways, ..State::default() }.into()), ..PeerStatus::default() }
        };
        let is_unserved = |incarnation, served_gateways: &[(u32, u64)]| {
            is_gateway_unserved(NodeId(2), &gateway(incarnation, InstanceState::Ready), &serving_peer(served_gateways))
        };
        assert!(!is_unserved(7, &[(2, 7), (3, 9)]));
        assert!(is_unserved(8, &[(2, 7), (3, 9)]));
        assert!(is_unserved(7, &[(3, 9)]));
        assert!(!is_unserved(7, &[]), "an older program does not report its gateways");
        assert!(
            !is_gateway_unserved(NodeId(2), &gateway(8, InstanceState::Starting), &serving_peer(&[(2, 7)])),
            "it takes no clients yet"
        );
    }
}
