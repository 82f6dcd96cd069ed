//! Reasons why `init` writes nothing, and their exit codes.

use std::io;
use std::path::{Path, PathBuf};

use wk_config::ConfigError;
use wk_types::Exit;

/// Advice for a node that is already in use.
const ADD_KEYS: &str =
    "To keep this node, add secrets and addresses to its configuration, as in docs/operate/production.md";

#[derive(Debug, thiserror::Error)]
pub enum InitError {
    #[error("--nodes: {0}")]
    Nodes(String),
    #[error(
        "the package keeps its data in /var/lib/wukongim: leave out --data, and mount your disk there. For another \
         node, add --config FILE"
    )]
    DataWithPackage,
    #[error(
        "{} names other folders than the package: remove rootDir and dataDir from it, and mount your disk at \
         /var/lib/wukongim",
        .0.display()
    )]
    FoldersWithPackage(PathBuf),
    #[error("{} already names its folders: leave out --data, or change them there", .0.display())]
    DataTwice(PathBuf),
    #[error("{} has no cluster.token: --from takes a file that `wksupervisor init --nodes` has written", .0.display())]
    NotPrepared(PathBuf),
    #[error("{} is not a regular file: name one with --config", .0.display())]
    NotAFile(PathBuf),
    #[error(
        "{} was already written by `wksupervisor init`, and keeps its secrets. To begin again, move it away",
        .0.display()
    )]
    AlreadyWritten(PathBuf),
    #[error("{} has settings that would be lost.\n{ADD_KEYS}.\nTo begin again, move the file away", .0.display())]
    Edited(PathBuf),
    #[error(
        "{} exists, and new files would have other secrets. To begin again, move the files of all nodes away",
        .0.display()
    )]
    ClusterFileExists(PathBuf),
    #[error(
        "the node of {} is running.\n{ADD_KEYS}.\nTo begin again, stop it ({stop_command}), and move that folder away",
        data.display()
    )]
    Running { data: PathBuf, stop_command: String },
    #[error(
        "{} has data of a node, whose users and backend a new configuration would lock out.\n{ADD_KEYS}.\nTo begin \
         again, move that folder away",
        .0.display()
    )]
    HasData(PathBuf),
    /// The file to write is refused, or the file of `--from` or a variable of the node is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("there is no group {0}, which the unit of the package needs: create it with systemd-sysusers")]
    UnknownGroup(String),
    #[error("no permission to {step} {}: run this as root, or choose other paths (--help)", path.display())]
    Denied { step: &'static str, path: PathBuf },
    #[error("{step} {}", path.display())]
    Io {
        step: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("get random bytes for the secrets: {0}")]
    Random(getrandom::Error),
}

impl InitError {
    pub fn exit(&self) -> Exit {
        match self {
            Self::Nodes(_) | Self::DataWithPackage | Self::DataTwice(_) | Self::NotAFile(_) => Exit::Usage,
            Self::Running { .. } => Exit::Temporary,
            Self::Denied { .. } => Exit::Denied,
            Self::NotPrepared(_)
            | Self::FoldersWithPackage(_)
            | Self::AlreadyWritten(_)
            | Self::Edited(_)
            | Self::ClusterFileExists(_)
            | Self::HasData(_)
            | Self::Config(_)
            | Self::UnknownGroup(_) => Exit::BadConfig,
            Self::Io { .. } | Self::Random(_) => Exit::Failed,
        }
    }

    /// Converts the error of a step on a path.
    pub(super) fn io(step: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| match source.kind() {
            io::ErrorKind::PermissionDenied => Self::Denied { step, path },
            _ => Self::Io { step, path, source },
        }
    }
}
