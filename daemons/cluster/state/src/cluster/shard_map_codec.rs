//! Encoding of the shard map and its changes, for the row and the commands of [`super::members`].

use bytes::{BufMut, BytesMut};
use wk_link::codec::{DecodeError, Reader};
use wk_topology::shard_map::{MapChange, PoolOwners, Replication, ShardMap};
use wk_types::{NodeId, Pool};

const KIND_PLAN: u8 = 1;
const KIND_HOLD: u8 = 2;
const KIND_DRAIN: u8 = 3;
const KIND_SWITCH: u8 = 4;
const KIND_CANCEL: u8 = 5;
const KIND_DOWN: u8 = 6;
const KIND_UP: u8 = 7;
const KIND_REPLICAS: u8 = 8;

pub(super) fn put_nodes<'a>(out: &mut BytesMut, nodes: impl ExactSizeIterator<Item = &'a NodeId>) {
    // The length fits: there are at most 1,024 shards.
    out.put_u16_le(u16::try_from(nodes.len()).unwrap_or(u16::MAX));
    nodes.for_each(|node| out.put_u16_le(node.0));
}

pub(super) fn read_nodes<C: FromIterator<NodeId>>(r: &mut Reader<'_>) -> Result<C, DecodeError> {
    (0..r.u16("number of nodes")?).map(|_| r.u16("node").map(NodeId)).collect()
}

fn put_replicas(out: &mut BytesMut, replicas: &[Vec<NodeId>]) {
    out.put_u16_le(u16::try_from(replicas.len()).unwrap_or(u16::MAX));
    replicas.iter().for_each(|nodes| put_nodes(out, nodes.iter()));
}

fn read_replicas(r: &mut Reader<'_>) -> Result<Vec<Vec<NodeId>>, DecodeError> {
    (0..r.u16("number of shards")?).map(|_| read_nodes(r)).collect()
}

pub(super) fn put_map(out: &mut BytesMut, map: &ShardMap) {
    out.put_u64_le(map.epoch);
    put_nodes(out, map.down.iter());
    put_nodes(out, map.targets.iter());
    for pool in &map.pools {
        put_nodes(out, pool.nodes.iter());
        put_nodes(out, pool.next_nodes.iter());
        out.put_u8(u8::from(pool.draining));
    }
    if let Some(Replication { factor, nodes, retiring }) = &map.replication {
        out.put_u8(*factor);
        put_replicas(out, nodes);
        put_nodes(out, retiring.iter());
    }
}

pub(super) fn read_map(r: &mut Reader<'_>, has_replication: bool) -> Result<ShardMap, DecodeError> {
    let epoch = r.u64("epoch")?;
    let down = read_nodes(r)?;
    let targets = read_nodes(r)?;
    let pools = [read_pool(r)?, read_pool(r)?, read_pool(r)?];
    let replication = match has_replication {
        true => Some(Replication { factor: r.u8("copies")?, nodes: read_replicas(r)?, retiring: read_nodes(r)? }),
        false => None,
    };
    Ok(ShardMap { epoch, down, targets, pools, replication })
}

fn read_pool(r: &mut Reader<'_>) -> Result<PoolOwners, DecodeError> {
    Ok(PoolOwners { nodes: read_nodes(r)?, next_nodes: read_nodes(r)?, draining: r.u8("draining")? != 0 })
}

pub(super) fn put_change(out: &mut BytesMut, change: &MapChange) {
    match change {
        MapChange::Plan(targets) => {
            out.put_u8(KIND_PLAN);
            put_nodes(out, targets.iter());
        }
        MapChange::Hold(pool) => {
            let index = (0..).zip(Pool::ALL).find(|(_, other)| other == pool).map_or(0, |(index, _)| index);
            out.put_slice(&[KIND_HOLD, index]);
        }
        MapChange::Drain => out.put_u8(KIND_DRAIN),
        MapChange::Switch => out.put_u8(KIND_SWITCH),
        MapChange::Cancel => out.put_u8(KIND_CANCEL),
        MapChange::Down { node, successors } => {
            out.put_u8(KIND_DOWN);
            out.put_u16_le(node.0);
            put_nodes(out, successors.iter());
        }
        MapChange::Up(node) => {
            out.put_u8(KIND_UP);
            out.put_u16_le(node.0);
        }
        MapChange::Replicas(replicas) => {
            out.put_u8(KIND_REPLICAS);
            put_replicas(out, replicas);
        }
    }
}

/// `None`: the change comes from a newer program.
pub(super) fn read_change(r: &mut Reader<'_>) -> Option<MapChange> {
    Some(match r.u8("kind").ok()? {
        KIND_PLAN => MapChange::Plan(read_nodes(r).ok()?),
        KIND_HOLD => MapChange::Hold(*Pool::ALL.get(usize::from(r.u8("pool").ok()?))?),
        KIND_DRAIN => MapChange::Drain,
        KIND_SWITCH => MapChange::Switch,
        KIND_CANCEL => MapChange::Cancel,
        KIND_DOWN => MapChange::Down { node: NodeId(r.u16("node").ok()?), successors: read_nodes(r).ok()? },
        KIND_UP => MapChange::Up(NodeId(r.u16("node").ok()?)),
        KIND_REPLICAS => MapChange::Replicas(read_replicas(r).ok()?),
        _ => return None,
    })
}

/// Describes a change for operators.
pub fn describe_change(change: &MapChange) -> String {
    match change {
        MapChange::Plan(targets) => format!("the shards will move to the nodes {}", join_ids(targets, " ")),
        MapChange::Hold(pool) => format!("shards move in the {} pool: hold", pool.name()),
        MapChange::Drain => "shards move: drain".to_owned(),
        MapChange::Switch => "shards have moved".to_owned(),
        MapChange::Cancel => "a move of shards is cancelled".to_owned(),
        MapChange::Down { node, .. } => format!("node {node} is down"),
        MapChange::Up(node) => format!("node {node} is up"),
        MapChange::Replicas(replicas) if replicas.is_empty() => "every node gets the messages of all shards".to_owned(),
        MapChange::Replicas(replicas) => {
            let shards: Vec<String> = replicas.iter().map(|nodes| join_ids(nodes, ",")).collect();
            format!("the replicas will be on the nodes {}", shards.join(" "))
        }
    }
}

fn join_ids(nodes: &[NodeId], separator: &str) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(separator)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_and_maps_round_trip() {
        let [one, two] = [1, 2].map(NodeId);
        let mut map = ShardMap::new(one, 2);
        map.replication = Some(Replication { factor: 3, nodes: Vec::new(), retiring: [two].into() });
        for change in [
            MapChange::Plan(vec![one, two]),
            MapChange::Hold(Pool::Channel),
            MapChange::Drain,
            MapChange::Switch,
            MapChange::Cancel,
            MapChange::Down { node: two, successors: vec![one, one] },
            MapChange::Up(two),
            MapChange::Replicas(vec![vec![one, two], vec![one]]),
        ] {
            assert!(map.apply(map.epoch, &change));
            let mut bytes = BytesMut::new();
            put_change(&mut bytes, &change);
            put_map(&mut bytes, &map);
            let mut r = Reader::new(&bytes);
            assert_eq!(
                (read_change(&mut r), read_map(&mut r, true).unwrap(), r.is_empty()),
                (Some(change), map.clone(), true)
            );
        }
    }
}
