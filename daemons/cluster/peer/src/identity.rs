//! Identity of this node: the lock on its data folder, and the identity file there.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};

use nix::fcntl::{Flock, FlockArg};
use wk_os::file::{self, MODE_DEFAULT};
use wk_types::NodeId;

pub const LOCK_FILE: &str = "lock";
const IDENTITY_FILE: &str = "identity";
/// Exists from before the identity is written until both databases have been created. Without it, a node with an
/// identity must have them.
const CREATION_FILE: &str = "creating";
const HEADER: &str = "wukongim cluster identity 1";
/// First line in the file of a node that has joined a cluster. Releases without cluster support refuse such a file,
/// instead of creating a cluster of their own.
const JOINED_HEADER: &str = "wukongim cluster identity 2";

/// A data folder cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// Another process uses the folder.
    #[error("data folder {} is in use by process {holder}", path.display())]
    Locked {
        path: PathBuf,
        /// Process id of the holder as written in the lock file, or "unknown".
        holder: String,
    },
    /// The folder belongs to another node.
    #[error("data folder {} belongs to node {found}, cluster.nodeId is {expected}: use that node id or another folder, \
        or correct the file `{IDENTITY_FILE}` there if it is damaged", path.display())]
    WrongNode {
        /// The folder.
        path: PathBuf,
        /// Node id in the identity file.
        found: NodeId,
        /// Node id of the configuration.
        expected: NodeId,
    },
    /// The identity file is damaged or of another version.
    #[error("identity file {} is damaged: put it back from a copy", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
    },
    /// The folder has databases but no identity.
    #[error("data folder {} has data but no identity file: choose an empty folder, or put the file back", path.display())]
    Missing {
        /// The folder.
        path: PathBuf,
    },
    /// A file operation failed.
    #[error("{operation} {}", path.display())]
    Io {
        operation: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

pub fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> IdentityError {
    let path = path.to_owned();
    move |source| IdentityError::Io { operation, path, source }
}

/// Lock on the data folder. It is held until this value is dropped or the process ends.
#[derive(Debug)]
pub struct DataLock {
    _file: Flock<File>,
}

impl DataLock {
    /// Locks a folder, and creates it if necessary.
    ///
    /// # Errors
    /// [`IdentityError::Locked`] with the process that holds the lock, [`IdentityError::Io`].
    pub fn acquire(dir: &Path) -> Result<Self, IdentityError> {
        fs::create_dir_all(dir).map_err(io_error("create folder", dir))?;
        let path = dir.join(LOCK_FILE);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(io_error("open", &path))?;
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(mut file) => {
                let pid = std::process::id();
                file.set_len(0)
                    .and_then(|()| file.rewind())
                    .and_then(|()| writeln!(file, "{pid}"))
                    .map_err(io_error("write", &path))?;
                Ok(Self { _file: file })
            }
            Err((mut file, nix::errno::Errno::EWOULDBLOCK)) => {
                let mut text = String::new();
                let holder = match file.read_to_string(&mut text) {
                    Ok(_) if !text.trim().is_empty() => text.trim().to_owned(),
                    _ => "unknown".to_owned(),
                };
                Err(IdentityError::Locked { path: dir.to_owned(), holder })
            }
            Err((_, errno)) => Err(IdentityError::Io { operation: "lock", path, source: errno.into() }),
        }
    }
}

/// Identity of a node in its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Random id, made at bootstrap and equal on all nodes of a cluster. 32 hex digits.
    pub cluster_id: String,
    pub node: NodeId,
    /// Always 1.
    pub incarnation: u32,
    /// Whether this node has joined an existing cluster, and gets all data from it.
    pub joined: bool,
}

impl Identity {
    /// Reads the identity of `dir`, or creates one when the folder is new (`has_data` is false).
    pub fn load_or_create(dir: &Path, node: NodeId, has_data: bool) -> Result<Self, IdentityError> {
        let path = dir.join(IDENTITY_FILE);
        match fs::read(&path) {
            Ok(text) => {
                let identity = Self::parse(&String::from_utf8_lossy(&text))
                    .ok_or_else(|| IdentityError::Damaged { path: path.clone() })?;
                if identity.node == node {
                    return Ok(identity);
                }
                Err(IdentityError::WrongNode { path: dir.to_owned(), found: identity.node, expected: node })
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound && has_data => {
                Err(IdentityError::Missing { path: dir.to_owned() })
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let mut random = [0; 16];
                getrandom::fill(&mut random).map_err(|_| IdentityError::Io {
                    operation: "read random bytes for",
                    path: path.clone(),
                    source: io::ErrorKind::Other.into(),
                })?;
                let cluster_id = random.iter().map(|byte| format!("{byte:02x}")).collect();
                let identity = Self { cluster_id, node, incarnation: 1, joined: false };
                identity.write(dir)?;
                Ok(identity)
            }
            Err(error) => Err(io_error("read", &path)(error)),
        }
    }

    /// Reads the identity of a folder. `None`: it has none, or [`Identity::load_or_create`] will report an error.
    pub fn read(dir: &Path) -> Option<Self> {
        Self::parse(&fs::read_to_string(dir.join(IDENTITY_FILE)).ok()?)
    }

    /// Whether a folder has an identity file.
    pub fn exists(dir: &Path) -> bool {
        dir.join(IDENTITY_FILE).exists()
    }

    pub fn path(dir: &Path) -> PathBuf {
        dir.join(IDENTITY_FILE)
    }

    /// Whether a start has got as far as creating the databases of a folder.
    pub fn is_created(dir: &Path) -> bool {
        Self::exists(dir) && !dir.join(CREATION_FILE).exists()
    }

    /// Call this before the identity of a new node is written, which also makes it durable.
    pub fn begin_creation(dir: &Path) -> Result<(), IdentityError> {
        let path = dir.join(CREATION_FILE);
        File::create(&path).map(drop).map_err(io_error("create", &path))
    }

    /// Call this when both databases are open.
    pub fn finish_creation(dir: &Path) -> Result<(), IdentityError> {
        let path = dir.join(CREATION_FILE);
        if path.exists() { fs::remove_file(&path).map_err(io_error("remove", &path)) } else { Ok(()) }
    }

    /// Writes the identity of a node that has joined an existing cluster.
    ///
    /// # Errors
    /// [`IdentityError::Io`].
    pub fn create_joined(dir: &Path, node: NodeId, cluster_id: &str) -> Result<Self, IdentityError> {
        let identity = Self { cluster_id: cluster_id.to_owned(), node, incarnation: 1, joined: true };
        identity.write(dir)?;
        Ok(identity)
    }

    fn write(&self, dir: &Path) -> Result<(), IdentityError> {
        let path = dir.join(IDENTITY_FILE);
        file::replace(&path, MODE_DEFAULT, self.to_text()).map_err(io_error("write", &path))
    }

    /// Contents of the identity file.
    pub fn to_text(&self) -> String {
        let header = if self.joined { JOINED_HEADER } else { HEADER };
        format!("{header}\ncluster {}\nnode {}\nincarnation {}\n", self.cluster_id, self.node, self.incarnation)
    }

    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let joined = match lines.next()? {
            HEADER => false,
            JOINED_HEADER => true,
            _ => return None,
        };
        let cluster_id = lines.next()?.strip_prefix("cluster ")?.to_owned();
        let node = NodeId(lines.next()?.strip_prefix("node ")?.parse().ok()?);
        let incarnation = lines.next()?.strip_prefix("incarnation ")?.parse().ok()?;
        let is_valid_id = cluster_id.len() == 32 && cluster_id.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_valid_id.then_some(Self { cluster_id, node, incarnation, joined })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_persists_and_foreign_folders_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let first = Identity::load_or_create(dir.path(), NodeId(7), false).unwrap();
        assert_eq!(Identity::load_or_create(dir.path(), NodeId(7), true).unwrap(), first);
        let error = Identity::load_or_create(dir.path(), NodeId(8), true).unwrap_err();
        assert!(matches!(error, IdentityError::WrongNode { found: NodeId(7), expected: NodeId(8), .. }));
        let joined = Identity::create_joined(dir.path(), NodeId(7), &first.cluster_id).unwrap();
        assert_eq!(Identity::load_or_create(dir.path(), NodeId(7), true).unwrap(), joined);
        assert_ne!(joined, first);
        fs::write(dir.path().join(IDENTITY_FILE), "x").unwrap();
        assert!(matches!(Identity::load_or_create(dir.path(), NodeId(7), true), Err(IdentityError::Damaged { .. })));
        fs::remove_file(dir.path().join(IDENTITY_FILE)).unwrap();
        assert!(matches!(Identity::load_or_create(dir.path(), NodeId(7), true), Err(IdentityError::Missing { .. })));
    }

    #[test]
    fn lock_error_names_the_holder_pid() {
        let dir = tempfile::tempdir().unwrap();
        let lock = DataLock::acquire(dir.path()).unwrap();
        let error = DataLock::acquire(dir.path()).unwrap_err();
        assert!(error.to_string().contains(&std::process::id().to_string()), "{error}");
        drop(lock);
        DataLock::acquire(dir.path()).unwrap();
    }
}
