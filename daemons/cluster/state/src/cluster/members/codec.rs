//! Encoding of the members' row in the database, and of the commands that change it.

use bytes::{BufMut, Bytes, BytesMut};
use wk_link::codec::{DecodeError, Reader, put_text};
use wk_topology::planner::{Blame, Cause};
use wk_topology::zones::Zones;
use wk_types::NodeId;

use super::{Member, MemberChange, Members, VERSION};
use crate::cluster::shard_map_codec::{self, put_nodes, read_nodes};

const KIND_JOIN: u8 = 3;
const KIND_SYNCED: u8 = 4;
const KIND_SET_SERVING: u8 = 5;
const KIND_LOSE_SESSIONS: u8 = 6;
const KIND_DRAIN: u8 = 8;
const KIND_LEAVE: u8 = 9;
const KIND_DISTRIBUTE: u8 = 10;
const KIND_SHARD_MAP: u8 = 11;
const KIND_SET_REPLICATION_FACTOR: u8 = 12;
const KIND_RETIRE: u8 = 13;
const KIND_SET_ZONE: u8 = 14;
const KIND_SET_VOTERS: u8 = 15;
/// Row version of an earlier release, in which the first member always served.
const ROW_VERSION_V1: u8 = 1;
const ROW_VERSION: u8 = 2;
/// Version of a row that begins with the shard map.
const ROW_VERSION_SHARD_MAP: u8 = 3;
/// Version of a row whose shard map also has the nodes of the replicas.
const ROW_VERSION_REPLICAS: u8 = 4;
/// Version of a row with zones. They are followed by a row of another version.
const ROW_VERSION_ZONES: u8 = 5;
/// Version of a row with stored voters. They are followed by a row of a lower version.
const ROW_VERSION_VOTERS: u8 = 6;

impl Members {
    pub fn encode_row(&self) -> BytesMut {
        let mut out = BytesMut::new();
        if !self.preferred_voters.is_empty() {
            out.put_u8(ROW_VERSION_VOTERS);
            put_nodes(&mut out, self.preferred_voters.iter());
        }
        if let Ok(count @ 1..) = u16::try_from(self.zones.iter().len()) {
            out.put_u8(ROW_VERSION_ZONES);
            out.put_u16_le(count);
            for (id, zone) in self.zones.iter() {
                out.put_u16_le(id.0);
                put_text(&mut out, zone);
            }
        }
        out.put_u8(match &self.shard_map {
            Some(map) if map.replication.is_some() => ROW_VERSION_REPLICAS,
            Some(_) => ROW_VERSION_SHARD_MAP,
            None => ROW_VERSION,
        });
        if let Some(map) = &self.shard_map {
            shard_map_codec::put_map(&mut out, map);
        }
        out.put_u16_le(self.serving_node.map_or(0, |serving_node| serving_node.0));
        out.put_u64_le(self.serving_term);
        // The length fits: there are at most 1,023 node ids.
        out.put_u16_le(u16::try_from(self.list.len()).unwrap_or(u16::MAX));
        for member in &self.list {
            encode_member(&mut out, member);
            out.put_u8(u8::from(member.is_synced));
            out.put_u8(u8::from(member.drained));
            out.put_u32_le(member.session_losses);
        }
        for id in &self.removed_ids {
            out.put_u16_le(id.0);
        }
        out
    }

    /// Decodes the database row.
    pub fn decode(row: &[u8]) -> Result<Self, DecodeError> {
        let mut r = Reader::new(row);
        let mut version = r.u8("version")?;
        let mut preferred_voters = Vec::new();
        if version == ROW_VERSION_VOTERS {
            preferred_voters = read_nodes(&mut r)?;
            version = r.u8("version")?;
        }
        let mut zones = Zones::default();
        if version == ROW_VERSION_ZONES {
            for _ in 0..r.u16("zones")? {
                zones.set(NodeId(r.u16("node")?), r.text("zone")?);
            }
            version = r.u8("version")?;
        }
        let (has_terms, shard_map) = match version {
            ROW_VERSION_V1 => (false, None),
            ROW_VERSION => (true, None),
            ROW_VERSION_SHARD_MAP => (true, Some(shard_map_codec::read_map(&mut r, false)?)),
            ROW_VERSION_REPLICAS => (true, Some(shard_map_codec::read_map(&mut r, true)?)),
            _ => return Err(DecodeError::OutOfRange("version")),
        };
        let mut members = Self { shard_map, zones, preferred_voters, ..Self::default() };
        if has_terms {
            members.serving_node = Some(NodeId(r.u16("node that serves")?)).filter(|serving_node| serving_node.0 != 0);
            members.serving_term = r.u64("turn")?;
        }
        for _ in 0..r.u16("members")? {
            let mut member = decode_member(&mut r)?;
            member.is_synced = r.u8("whole")? != 0;
            if has_terms {
                (member.drained, member.session_losses) = (r.u8("drained")? != 0, r.u32("losses")?);
            }
            members.list.push(member);
        }
        if !has_terms {
            members.serving_node = members.list.first().map(|member| member.id);
        }
        while !r.is_empty() {
            members.removed_ids.push(NodeId(r.u16("number that is gone")?));
        }
        Ok(members)
    }
}

fn encode_member(out: &mut BytesMut, member: &Member) {
    out.put_u16_le(member.id.0);
    put_text(out, &member.address);
    out.put_u64_le(member.join_nonce);
}

fn decode_member(r: &mut Reader<'_>) -> Result<Member, DecodeError> {
    Ok(Member {
        id: NodeId(r.u16("node")?),
        address: r.text("address")?.into(),
        join_nonce: r.u64("join_nonce")?,
        is_synced: false,
        drained: false,
        session_losses: 0,
    })
}

impl MemberChange {
    /// Encodes the command of the node group.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(VERSION);
        match self {
            Self::Join { founder, joiner } => {
                out.put_u8(KIND_JOIN);
                encode_member(&mut out, founder);
                encode_member(&mut out, joiner);
            }
            Self::Synced(id) => {
                out.put_u8(KIND_SYNCED);
                out.put_u16_le(id.0);
            }
            Self::SetServing { node, serving_term, graceful } => {
                out.put_u8(KIND_SET_SERVING);
                out.put_u16_le(node.0);
                out.put_u64_le(*serving_term);
                out.put_u8(u8::from(*graceful));
            }
            Self::LoseSessions { node, session_losses } => {
                out.put_u8(KIND_LOSE_SESSIONS);
                out.put_u16_le(node.0);
                out.put_u32_le(*session_losses);
            }
            Self::Drain { node, drained } => {
                out.put_u8(KIND_DRAIN);
                out.put_u16_le(node.0);
                out.put_u8(u8::from(*drained));
            }
            Self::Leave(id) => {
                out.put_u8(KIND_LEAVE);
                out.put_u16_le(id.0);
            }
            Self::Distribute { shard_count } => {
                out.put_u8(KIND_DISTRIBUTE);
                out.put_u16_le(*shard_count);
            }
            Self::ShardMap { epoch, change, blame } => {
                out.put_u8(KIND_SHARD_MAP);
                out.put_u64_le(*epoch);
                shard_map_codec::put_change(&mut out, change);
                // COMPAT: release 0.6 neither writes nor reads these bytes.
                if let Some(Blame { node, cause }) = blame {
                    out.put_u16_le(node.0);
                    out.put_u8(*cause as u8);
                }
            }
            Self::SetReplicationFactor(replication_factor) => {
                out.put_slice(&[KIND_SET_REPLICATION_FACTOR, *replication_factor])
            }
            Self::SetZone(id, zone) => {
                out.put_u8(KIND_SET_ZONE);
                out.put_u16_le(id.0);
                put_text(&mut out, zone);
            }
            Self::SetVoters(voters) => {
                out.put_u8(KIND_SET_VOTERS);
                put_nodes(&mut out, voters.iter());
            }
            Self::Retire(id) => {
                out.put_u8(KIND_RETIRE);
                out.put_u16_le(id.0);
            }
        }
        out.freeze()
    }

    /// Decodes a command without its version byte. `None`: it comes from a newer program.
    pub(crate) fn decode(r: &mut Reader<'_>) -> Option<Self> {
        match r.u8("kind").ok()? {
            KIND_JOIN => Some(Self::Join { founder: decode_member(r).ok()?, joiner: decode_member(r).ok()? }),
            KIND_SYNCED => read_id(r).map(Self::Synced),
            KIND_SET_SERVING => Some(Self::SetServing {
                node: read_id(r)?,
                serving_term: r.u64("turn").ok()?,
                graceful: r.u8("handed over").ok()? != 0,
            }),
            KIND_LOSE_SESSIONS => Some(Self::LoseSessions { node: read_id(r)?, session_losses: r.u32("losses").ok()? }),
            KIND_DRAIN => Some(Self::Drain { node: read_id(r)?, drained: r.u8("drained").ok()? != 0 }),
            KIND_LEAVE => read_id(r).map(Self::Leave),
            KIND_DISTRIBUTE => Some(Self::Distribute { shard_count: r.u16("shards").ok()? }),
            KIND_SHARD_MAP => Some(Self::ShardMap {
                epoch: r.u64("epoch").ok()?,
                change: shard_map_codec::read_change(r)?,
                blame: read_blame(r),
            }),
            KIND_SET_REPLICATION_FACTOR => r.u8("copies").ok().map(Self::SetReplicationFactor),
            KIND_SET_ZONE => Some(Self::SetZone(read_id(r)?, r.text("zone").ok()?.into())),
            KIND_SET_VOTERS => read_nodes(r).ok().map(Self::SetVoters),
            KIND_RETIRE => read_id(r).map(Self::Retire),
            _ => None,
        }
    }

    /// Describes the change for operators.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Join { joiner, .. } => format!("node {} joins from {}", joiner.id, joiner.address),
            Self::Synced(id) => format!("node {id} has a copy of everything"),
            Self::SetServing { node, .. } => format!("node {node} serves"),
            Self::LoseSessions { node, .. } => format!("the others go on without the clients of node {node}"),
            Self::Drain { node, drained: true } => format!("node {node} is drained"),
            Self::Drain { node, drained: false } => format!("node {node} may serve again"),
            Self::Leave(id) => format!("node {id} leaves"),
            Self::Distribute { shard_count } => format!("{shard_count} shards are distributed over the nodes"),
            Self::ShardMap { change, blame: None, .. } => shard_map_codec::describe_change(change),
            Self::ShardMap { change, blame: Some(Blame { node, cause }), .. } => {
                format!("{}: node {node} {}", shard_map_codec::describe_change(change), cause.describe().text)
            }
            Self::SetReplicationFactor(0) => "every node keeps all messages".to_owned(),
            Self::SetReplicationFactor(replication_factor) => format!("{replication_factor} nodes keep each message"),
            Self::SetZone(id, zone) => format!("node {id} is in zone {zone:?}"),
            Self::SetVoters(voters) => {
                format!("the nodes {} vote", voters.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" "))
            }
            Self::Retire(id) => format!("the replicas of node {id} move to other nodes"),
        }
    }
}

fn read_blame(r: &mut Reader<'_>) -> Option<Blame> {
    Some(Blame { node: read_id(r)?, cause: Cause::from_number(r.u8("cause").ok()?)? })
}

fn read_id(r: &mut Reader<'_>) -> Option<NodeId> {
    r.u16("node").ok().map(NodeId)
}
