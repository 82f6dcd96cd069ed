//! Members of the cluster, stored in the node group since the first join.
//!
//! While there is only one node, the list is empty. The first member has created the cluster. It is the *serving node*, which does the work for the
//! whole cluster, until another node takes over ([`super::takeover`]). The other members keep replicas.
//!
//! Commands about members have version 3 and enable a feature. So a release without cluster support refuses such data.

use bytes::{BufMut, Bytes, BytesMut};
use wk_link::codec::{DecodeError, Reader, put_text};
use wk_store::keys::{SysKind, sys};
use wk_store::{Cf, DataDb, StoreError};
use wk_types::{NodeId, features};

use super::NODE_GROUP;

/// Version of commands about members.
pub(super) const VERSION: u8 = 3;
const KIND_JOIN: u8 = 3;
const KIND_JOINED: u8 = 4;
const KIND_SERVE: u8 = 5;
const KIND_LOSE: u8 = 6;
const KIND_DRAIN: u8 = 8;
const KIND_LEAVE: u8 = 9;
/// Row version of an earlier release, in which the first member always served.
const ROW_VERSION_FIRST: u8 = 1;
const ROW_VERSION: u8 = 2;

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub id: NodeId,
    /// Address for the other nodes: `host:port`.
    pub address: Box<str>,
    /// Random number that the node wrote to its folder before it joined. 0: the node that created the cluster.
    pub born: u64,
    /// The node has finished copying all groups after it joined.
    pub whole: bool,
    /// An operator does not want this node to serve.
    pub drained: bool,
    /// How often the clients of this node were declared lost. Clients that connected before have missed messages, and must reconnect.
    pub losses: u32,
}

/// All members, in the order in which they joined.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    list: Vec<Member>,
    /// The serving node.
    home: Option<NodeId>,
    /// Number of takeovers so far. It also numbers the current *turn*: the period in which one node serves.
    turn: u64,
    /// Ids of removed nodes. They are never used again, because a new node with such an id would not know which votes and entries the old one had
    /// confirmed.
    gone: Vec<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Lets a node join. If the list is empty, `first` is added before it.
    Join {
        /// The node that created the cluster.
        first: Member,
        /// The new node.
        new: Member,
    },
    /// The node has a replica of every group.
    Joined(NodeId),
    /// The node serves from now on. `turn` must be the current turn plus one.
    Serve {
        node: NodeId,
        turn: u64,
        /// The previous node has handed over its work, so its clients have missed nothing.
        handed: bool,
    },
    /// The clients of this node are declared lost.
    Lose {
        node: NodeId,
        /// New value of [`Member::losses`].
        losses: u32,
    },
    /// An operator forbids a node to serve, or allows it again.
    Drain {
        /// The node.
        node: NodeId,
        /// True: the node must not serve.
        drained: bool,
    },
    /// An operator removes the node.
    Leave(NodeId),
}

/// Number of voters in a cluster with this many members. With two members only one votes: if both had to agree, the cluster would stop when either of
/// them fails.
const fn votes(members: usize) -> usize {
    match members {
        0..=2 => 1,
        3 | 4 => 3,
        _ => 5,
    }
}

/// Message for the operator of a removed node.
pub fn has_left(node: NodeId) -> String {
    format!("node {node} is no member any more: stop it, or let it come back with an empty data folder and a new cluster.nodeId")
}

impl Members {
    /// Reads the members from the database. The list is empty if there are no other nodes.
    pub fn stored(db: &DataDb) -> Result<Self, StoreError> {
        let row = db.get(Cf::Sys, sys(SysKind::Members, NODE_GROUP))?;
        row.map_or_else(|| Ok(Self::default()), |row| Self::decode(&row).map_err(|_| StoreError::Shape { what: "members of the cluster" }))
    }

    pub fn list(&self) -> &[Member] {
        &self.list
    }

    pub fn get(&self, id: NodeId) -> Option<&Member> {
        self.list.iter().find(|member| member.id == id)
    }

    /// The serving node. `None`: there are no other nodes.
    pub fn home(&self) -> Option<NodeId> {
        self.home
    }

    /// Number of the current turn. It increases with each takeover.
    pub fn turn(&self) -> u64 {
        self.turn
    }

    /// Members that vote in each group, ascending. Only members with full replicas vote, and the serving node always does.
    pub fn voters(&self) -> Vec<NodeId> {
        let mut voters: Vec<NodeId> = self.list.iter().filter(|member| member.whole).map(|member| member.id).collect();
        voters.sort_by_key(|id| Some(*id) != self.home);
        voters.truncate(votes(voters.len()));
        voters.sort_unstable();
        voters
    }

    /// Whether a node was removed from the cluster.
    pub fn has_left(&self, id: NodeId) -> bool {
        self.gone.contains(&id)
    }

    /// Whether a node may join with this id: it is a member that joins again, or the id was never used.
    pub fn admits(&self, id: NodeId, born: u64) -> bool {
        !self.gone.contains(&id) && self.get(id).is_none_or(|member| member.born == born && born != 0)
    }

    /// Next node id that was never used.
    #[must_use]
    pub fn free(&self) -> Option<NodeId> {
        let last = self.list.iter().map(|member| member.id).max().unwrap_or(NodeId(1));
        let numbers = (last.0 + 1..=1023).chain(1..=last.0).map(NodeId);
        let mut free = numbers.filter(|id| self.get(*id).is_none() && !self.gone.contains(id));
        free.next()
    }

    /// Applies a change. Returns false if it is invalid or was applied before; then nothing changes.
    pub fn apply(&mut self, change: Change) -> bool {
        match change {
            Change::Join { first, new } => {
                let known = self.get(new.id).is_some() || new.id == first.id;
                if known || !self.admits(new.id, new.born) {
                    return false;
                }
                if self.list.is_empty() {
                    self.home = Some(first.id);
                    self.list.push(Member { whole: true, born: 0, ..first });
                }
                self.list.push(Member { whole: false, ..new });
                true
            }
            Change::Joined(id) => {
                let member = self.list.iter_mut().find(|member| member.id == id && !member.whole);
                member.map(|member| member.whole = true).is_some()
            }
            Change::Serve { node, turn, handed } => {
                let serves = turn == self.turn + 1 && self.home != Some(node) && self.get(node).is_some_and(|member| member.whole);
                if serves {
                    // Clients of the previous node may have missed messages.
                    let before = self.list.iter_mut().filter(|member| Some(member.id) == self.home && !handed);
                    before.for_each(|member| member.losses += 1);
                    (self.home, self.turn) = (Some(node), turn);
                }
                serves
            }
            Change::Lose { node, losses } => {
                let mut others = self.list.iter_mut().filter(|member| Some(member.id) != self.home);
                let member = others.find(|member| member.id == node && member.losses + 1 == losses);
                member.map(|member| member.losses = losses).is_some()
            }
            Change::Drain { node, drained } => {
                let member = self.list.iter_mut().find(|member| member.id == node && member.drained != drained);
                member.map(|member| member.drained = drained).is_some()
            }
            Change::Leave(id) => {
                let leaves = self.get(id).is_some() && self.home() != Some(id);
                if leaves {
                    self.list.retain(|member| member.id != id);
                    self.gone.push(id);
                }
                leaves
            }
        }
    }

    /// Encodes the database row.
    pub fn row(&self) -> BytesMut {
        let mut out = BytesMut::new();
        out.put_u8(ROW_VERSION);
        out.put_u16_le(self.home.map_or(0, |home| home.0));
        out.put_u64_le(self.turn);
        // The length fits: there are at most 1,023 node ids.
        out.put_u16_le(u16::try_from(self.list.len()).unwrap_or(u16::MAX));
        for member in &self.list {
            put(&mut out, member);
            out.put_u8(u8::from(member.whole));
            out.put_u8(u8::from(member.drained));
            out.put_u32_le(member.losses);
        }
        for id in &self.gone {
            out.put_u16_le(id.0);
        }
        out
    }

    /// Decodes the database row.
    pub fn decode(row: &[u8]) -> Result<Self, DecodeError> {
        let mut r = Reader::new(row);
        let has_turns = match r.u8("version")? {
            ROW_VERSION_FIRST => false,
            ROW_VERSION => true,
            _ => return Err(DecodeError::Range("version")),
        };
        let mut members = Self::default();
        if has_turns {
            members.home = Some(NodeId(r.u16("node that serves")?)).filter(|home| home.0 != 0);
            members.turn = r.u64("turn")?;
        }
        for _ in 0..r.u16("members")? {
            let mut member = read(&mut r)?;
            member.whole = r.u8("whole")? != 0;
            if has_turns {
                (member.drained, member.losses) = (r.u8("drained")? != 0, r.u32("losses")?);
            }
            members.list.push(member);
        }
        if !has_turns {
            members.home = members.list.first().map(|member| member.id);
        }
        while !r.is_empty() {
            members.gone.push(NodeId(r.u16("number that is gone")?));
        }
        Ok(members)
    }
}

fn put(out: &mut BytesMut, member: &Member) {
    out.put_u16_le(member.id.0);
    put_text(out, &member.address);
    out.put_u64_le(member.born);
}

fn read(r: &mut Reader<'_>) -> Result<Member, DecodeError> {
    Ok(Member {
        id: NodeId(r.u16("node")?),
        address: r.text("address")?.into(),
        born: r.u64("born")?,
        whole: false,
        drained: false,
        losses: 0,
    })
}

impl Change {
    /// Encodes the command of the node group.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(VERSION);
        match self {
            Self::Join { first, new } => {
                out.put_u8(KIND_JOIN);
                put(&mut out, first);
                put(&mut out, new);
            }
            Self::Joined(id) => {
                out.put_u8(KIND_JOINED);
                out.put_u16_le(id.0);
            }
            Self::Serve { node, turn, handed } => {
                out.put_u8(KIND_SERVE);
                out.put_u16_le(node.0);
                out.put_u64_le(*turn);
                out.put_u8(u8::from(*handed));
            }
            Self::Lose { node, losses } => {
                out.put_u8(KIND_LOSE);
                out.put_u16_le(node.0);
                out.put_u32_le(*losses);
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
        }
        out.freeze()
    }

    /// Decodes a command without its version byte. `None`: it comes from a newer program.
    pub(super) fn decode(r: &mut Reader<'_>) -> Option<Self> {
        let id = |r: &mut Reader<'_>| r.u16("node").ok().map(NodeId);
        match r.u8("kind").ok()? {
            KIND_JOIN => Some(Self::Join { first: read(r).ok()?, new: read(r).ok()? }),
            KIND_JOINED => id(r).map(Self::Joined),
            KIND_SERVE => Some(Self::Serve { node: id(r)?, turn: r.u64("turn").ok()?, handed: r.u8("handed over").ok()? != 0 }),
            KIND_LOSE => Some(Self::Lose { node: id(r)?, losses: r.u32("losses").ok()? }),
            KIND_DRAIN => Some(Self::Drain { node: id(r)?, drained: r.u8("drained").ok()? != 0 }),
            KIND_LEAVE => id(r).map(Self::Leave),
            _ => None,
        }
    }

    /// Describes the change for operators.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Join { new, .. } => format!("node {} joins from {}", new.id, new.address),
            Self::Joined(id) => format!("node {id} has a copy of everything"),
            Self::Serve { node, .. } => format!("node {node} serves"),
            Self::Lose { node, .. } => format!("the others go on without the clients of node {node}"),
            Self::Drain { node, drained: true } => format!("node {node} is not to serve"),
            Self::Drain { node, drained: false } => format!("node {node} may serve again"),
            Self::Leave(id) => format!("node {id} leaves"),
        }
    }
}

/// Lowest feature level that supports several nodes.
pub(super) const FEATURES: u32 = features::NODES;

#[cfg(test)]
impl Members {
    /// Nodes 1 to `count`. Node 1 serves.
    pub(crate) fn sample(count: u16) -> Self {
        let member = |id| Member { id: NodeId(id), address: "a:1".into(), born: 5, whole: false, drained: false, losses: 0 };
        let mut members = Self::default();
        for id in 2..=count {
            assert!(members.apply(Change::Join { first: member(1), new: member(id) }) && members.apply(Change::Joined(NodeId(id))));
        }
        members
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u16) -> Member {
        Member {
            id: NodeId(id),
            address: format!("10.0.0.{id}:11110").into(),
            born: u64::from(id) * 100,
            whole: false,
            drained: false,
            losses: 0,
        }
    }

    fn join(id: u16) -> Change {
        Change::Join { first: member(1), new: member(id) }
    }

    #[test]
    fn one_node_grows_to_three_and_numbers_are_used_once() {
        let mut members = Members::default();
        assert_eq!((members.home(), members.voters()), (None, vec![]));
        assert!(!members.apply(join(1)), "the first one is there already");
        assert!(members.apply(join(2)) && !members.apply(join(2)));
        assert_eq!((members.home(), members.voters()), (Some(NodeId(1)), vec![NodeId(1)]));
        assert!(members.apply(Change::Joined(NodeId(2))) && !members.apply(Change::Joined(NodeId(2))));
        assert_eq!(members.voters(), [NodeId(1)], "with two voters, both would be needed");
        assert!(members.apply(join(3)) && members.voters().len() == 1);
        assert!(members.apply(Change::Joined(NodeId(3))));
        assert_eq!(members.voters(), [1, 2, 3].map(NodeId));
        assert!(members.admits(NodeId(3), 300) && !members.admits(NodeId(3), 301) && !members.admits(NodeId(1), 0));
        assert!(!members.apply(Change::Leave(NodeId(1))), "the serving node cannot leave");
        assert!(members.apply(Change::Leave(NodeId(3))) && !members.apply(Change::Leave(NodeId(3))));
        assert!(!members.admits(NodeId(3), 300) && !members.apply(join(3)));
        assert!(members.has_left(NodeId(3)) && !members.has_left(NodeId(4)), "an unknown node has not left");
        assert_eq!((members.voters(), members.free()), (vec![NodeId(1)], Some(NodeId(4))));
        assert_eq!(Members::decode(&members.row()).unwrap(), members);
        assert!(Members::decode(&[9]).is_err());
    }

    #[test]
    fn one_node_serves_at_a_time_and_turns_are_taken_once() {
        let mut members = Members::default();
        let serve = |node, turn| Change::Serve { node: NodeId(node), turn, handed: false };
        assert!(!members.apply(serve(1, 1)), "a single node needs no command to serve");
        for id in [2, 3, 4] {
            assert!(members.apply(join(id)));
        }
        assert!(!members.apply(serve(2, 1)), "it has no copies yet");
        for id in [2, 3, 4] {
            assert!(members.apply(Change::Joined(NodeId(id))));
        }
        assert!(members.apply(serve(4, 1)) && !members.apply(serve(3, 1)), "two nodes want the same turn");
        assert_eq!((members.home(), members.turn(), members.voters()), (Some(NodeId(4)), 1, [1, 2, 4].map(NodeId).to_vec()));
        assert_eq!([1, 4].map(|id| members.get(NodeId(id)).unwrap().losses), [1, 0], "clients of the previous serving node must reconnect");
        let mut handed = members.clone();
        assert!(handed.apply(Change::Serve { node: NodeId(2), turn: 2, handed: true }));
        assert_eq!(handed.get(NodeId(4)).unwrap().losses, 0, "it has handed its work over");
        assert!(members.apply(Change::Leave(NodeId(1))) && !members.apply(Change::Leave(NodeId(4))));
        let lose = |node, losses| Change::Lose { node: NodeId(node), losses };
        assert!(members.apply(lose(2, 1)) && !members.apply(lose(2, 1)), "a repeated command counts once");
        assert!(!members.apply(lose(4, 1)), "clients of the serving node cannot be declared lost");
        let drain = |drained| Change::Drain { node: NodeId(2), drained };
        assert!(members.apply(drain(true)) && !members.apply(drain(true)));
        assert_eq!(Members::decode(&members.row()).unwrap(), members);
        assert!(members.apply(drain(false)));
    }

    #[test]
    fn golden_rows() {
        let unhex = |text: &str| -> Vec<u8> {
            text.trim().as_bytes().chunks(2).map(|pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap()).collect()
        };
        let mut members = Members::default();
        assert!(members.apply(join(2)) && members.apply(join(3)));
        assert!(members.apply(Change::Joined(NodeId(2))) && members.apply(Change::Leave(NodeId(3))));
        let first = unhex(include_str!("../../testdata/rows/v1/members.hex"));
        assert_eq!(Members::decode(&first).unwrap(), members, "the first member served");
        assert!(members.apply(Change::Serve { node: NodeId(2), turn: 1, handed: false }));
        assert!(members.apply(Change::Drain { node: NodeId(1), drained: true }));
        let second = unhex(include_str!("../../testdata/rows/v2/members.hex"));
        assert_eq!((&members.row()[..], Members::decode(&second).unwrap()), (&second[..], members));
        for row in [first, second] {
            assert!((0..15).all(|cut| Members::decode(&row[..cut]).is_err()));
        }
    }

    #[test]
    fn commands_are_read_as_they_were_written() {
        for (change, words) in [
            (join(2), "node 2 joins from 10.0.0.2:11110"),
            (Change::Joined(NodeId(2)), "node 2 has a copy of everything"),
            (Change::Serve { node: NodeId(2), turn: 7, handed: true }, "node 2 serves"),
            (Change::Lose { node: NodeId(2), losses: 3 }, "the others go on without the clients of node 2"),
            (Change::Drain { node: NodeId(2), drained: true }, "node 2 is not to serve"),
            (Change::Drain { node: NodeId(2), drained: false }, "node 2 may serve again"),
            (Change::Leave(NodeId(2)), "node 2 leaves"),
        ] {
            let bytes = change.encode();
            let mut r = Reader::new(&bytes);
            assert_eq!((r.u8("version").unwrap(), Change::decode(&mut r)), (VERSION, Some(change.clone())));
            assert_eq!(change.describe(), words);
        }
        assert_eq!(Change::decode(&mut Reader::new(&[99])), None);
    }
}
