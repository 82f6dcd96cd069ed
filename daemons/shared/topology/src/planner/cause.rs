//! Why the planner takes the work of a node away.

use wk_proto::{Reason, reasons};
use wk_types::NodeId;

use super::Fitness;

/// The fault for which a node is marked as down, or loses its shards. The numbers are stored in the raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// It has been silent for too long.
    Silent = 1,
    /// Its network to other nodes is broken or slow.
    FaultyLink = 2,
    /// Its processes have kept those of other nodes waiting for a link, or for the sessions of a gateway.
    Unresponsive = 3,
    /// See [`super::NodeReport::is_stalled`].
    Stalled = 4,
    /// It has kept a move waiting.
    MapNotApplied = 5,
    /// Its shards have to move, and the planned moves have timed out.
    MovesCancelled = 6,
    /// See [`Fitness::NoWorkers`].
    NoWorkers = 7,
    /// See [`Fitness::CannotStore`].
    CannotStore = 8,
    /// See [`Fitness::SlowDisk`].
    SlowDisk = 9,
    /// See [`Fitness::WrongClock`].
    WrongClock = 10,
}

/// A node that loses its work, and why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Blame {
    /// The node.
    pub node: NodeId,
    /// Its fault.
    pub cause: Cause,
}

impl Cause {
    const ALL: [Self; 10] = [
        Self::Silent,
        Self::FaultyLink,
        Self::Unresponsive,
        Self::Stalled,
        Self::MapNotApplied,
        Self::MovesCancelled,
        Self::NoWorkers,
        Self::CannotStore,
        Self::SlowDisk,
        Self::WrongClock,
    ];

    /// `None`: the number comes from a newer program.
    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|cause| *cause as u8 == number)
    }

    /// `None`: this fitness is no fault.
    pub(super) fn from_fitness(fitness: Fitness) -> Option<Self> {
        match fitness {
            Fitness::Fit | Fitness::Drained | Fitness::Unavailable => None,
            Fitness::WrongClock => Some(Self::WrongClock),
            Fitness::SlowDisk => Some(Self::SlowDisk),
            Fitness::CannotStore => Some(Self::CannotStore),
            Fitness::NoWorkers => Some(Self::NoWorkers),
        }
    }

    /// Whether the node has kept the others waiting. Unlike the other faults, that cannot be seen while it is down.
    pub fn is_slowness(self) -> bool {
        matches!(self, Self::Unresponsive | Self::Stalled | Self::MapNotApplied)
    }

    /// Text for operators, which continues "The node".
    pub fn describe(self) -> Reason {
        match self {
            Self::Silent => reasons::unreachable(),
            Self::FaultyLink => reasons::cause_faulty_link(),
            Self::Unresponsive => reasons::cause_unresponsive(),
            Self::Stalled => reasons::cause_stalled(),
            Self::MapNotApplied => reasons::cause_map_not_applied(),
            Self::MovesCancelled => reasons::cause_moves_cancelled(),
            Self::NoWorkers => reasons::cause_no_workers(),
            Self::CannotStore => reasons::cause_cannot_store(),
            Self::SlowDisk => reasons::cause_slow_disk(),
            Self::WrongClock => reasons::cause_wrong_clock(),
        }
    }
}
