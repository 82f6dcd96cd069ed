//! Errors that end `wksupervisor`, and their exit codes.

use std::io;

use wk_types::Exit;

use crate::config::LoadError;
use crate::node_dirs::NodeDirsError;
use crate::os::cpu;

/// The supervisor cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    NodeDirs(#[from] NodeDirsError),
    #[error("{0}: {advice}", advice = cpu::ADVICE)]
    Processor(cpu::MissingFeatures),
    /// One of the supervisor's sockets, or another system resource, failed.
    #[error("{context}")]
    Io {
        context: String,
        #[source]
        source: io::Error,
    },
}

impl ServiceError {
    pub fn exit(&self) -> Exit {
        match self {
            Self::Load(_) | Self::Processor(_) => Exit::BadConfig,
            Self::NodeDirs(NodeDirsError::Locked { .. }) => Exit::Temporary,
            Self::NodeDirs(NodeDirsError::WrongOwner(_)) => Exit::Denied,
            Self::NodeDirs(NodeDirsError::Io { source, .. }) if source.kind() == io::ErrorKind::PermissionDenied => {
                Exit::Denied
            }
            Self::NodeDirs(NodeDirsError::Io { .. }) | Self::Io { .. } => Exit::Bug,
        }
    }
}
