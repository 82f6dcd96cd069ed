//! Folder for the sockets of a node (`docs/reference/configuration.md` §3).

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::env::Env;
use crate::schema::Config;

/// Maximum length of the base folder, because socket paths are limited to 107 bytes. Unit: bytes.
pub const RUNTIME_BASE_BYTES_MAX: usize = 60;

/// File in the runtime folder in which the cluster daemon publishes an id that the cluster has assigned.
const NODE_ID_FILE: &str = "node-id";

/// There is no usable runtime folder.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RuntimeError {
    /// The base folder is too long for socket paths.
    #[error("runtime folder {} is longer than {RUNTIME_BASE_BYTES_MAX} bytes: set supervisor.runtimeDir", .0.display())]
    TooLong(PathBuf),
}

/// Returns the possible base folders in order of preference. If `supervisor.runtimeDir` is set, it is the only one.
/// Otherwise: `/run/wukongim`, `$XDG_RUNTIME_DIR/wukongim`, `<tmp>/wukongim-<uid>`.
#[must_use]
pub fn runtime_bases(config: &Config, env: &Env, uid: u32) -> Vec<PathBuf> {
    if !config.supervisor.runtime_dir.is_empty() {
        return vec![PathBuf::from(&config.supervisor.runtime_dir)];
    }
    let mut bases = vec![PathBuf::from("/run/wukongim")];
    bases.extend(env.get("XDG_RUNTIME_DIR").filter(|d| d.starts_with('/')).map(|d| Path::new(d).join("wukongim")));
    let tmp = env.get("TMPDIR").filter(|d| d.starts_with('/')).unwrap_or("/tmp");
    bases.push(Path::new(tmp).join(format!("wukongim-{uid}")));
    bases
}

/// Returns the runtime folder of the node: `<base>/<nodeId>`, also if that is `auto`. `is_usable` returns true if a
/// base folder exists or can be created, and this process can write to it. If none is usable, the last one is returned.
/// The caller must create the folder with mode 0700 and check its owner.
///
/// A base folder that systemd removes when the user logs out ([`is_removed_at_logout`]) is used only if the node's
/// folder already exists in it.
///
/// # Errors
/// [`RuntimeError::TooLong`] when the base is longer than [`RUNTIME_BASE_BYTES_MAX`].
pub fn runtime_dir(
    config: &Config,
    env: &Env,
    uid: u32,
    is_usable: impl Fn(&Path) -> bool,
) -> Result<PathBuf, RuntimeError> {
    let bases = runtime_bases(config, env, uid);
    let node = config.cluster.node_id.to_string();
    let is_persistent = |base: &Path| {
        !is_removed_at_logout(base, env, Path::new("/var/lib/systemd/linger")) || base.join(&node).exists()
    };
    let base = bases.iter().find(|b| is_usable(b) && is_persistent(b)).or(bases.last()).cloned().unwrap_or_default();
    if base.as_os_str().len() > RUNTIME_BASE_BYTES_MAX {
        return Err(RuntimeError::TooLong(base));
    }
    Ok(base.join(node))
}

/// Publishes the id of a node with `cluster.nodeId: auto` for its other processes.
///
/// # Errors
/// The file cannot be written.
pub fn publish_node_id(runtime_dir: &Path, id: u16) -> io::Result<()> {
    let temp_path = runtime_dir.join(NODE_ID_FILE).with_extension("new");
    fs::write(&temp_path, id.to_string())?;
    fs::rename(temp_path, runtime_dir.join(NODE_ID_FILE))
}

/// Id that [`publish_node_id`] has written. `None`: the node has none yet, or its id is fixed.
pub fn assigned_node_id(runtime_dir: &Path) -> Option<u16> {
    fs::read_to_string(runtime_dir.join(NODE_ID_FILE)).ok()?.parse().ok()
}

impl Config {
    /// Id of the node that runs in this runtime folder. `None`: the cluster has not assigned it yet.
    pub fn current_node_id(&self, runtime_dir: &Path) -> Option<u16> {
        self.cluster.node_id.configured().or_else(|| assigned_node_id(runtime_dir))
    }

    /// Takes over the assigned id, if there is one. A process that starts together with the cluster daemon finds it in
    /// the identity file (`docs/internals/storage.md`).
    pub fn resolve_node_id(&mut self, runtime_dir: &Path) {
        self.cluster.node_id.id =
            self.current_node_id(runtime_dir).or_else(|| self.stored_node_id()).unwrap_or(self.cluster.node_id.id);
    }

    fn stored_node_id(&self) -> Option<u16> {
        let identity = fs::read_to_string(self.data_path().join("cluster/identity")).ok()?;
        identity.lines().find_map(|line| line.strip_prefix("node ")?.parse().ok())
    }
}

/// True when no other user can have created this base folder. In `/tmp`, every user can create a folder with any name
/// and put sockets there.
pub fn is_trusted_base(base: &Path, uid: u32) -> bool {
    let is_ours = |metadata: &Metadata| metadata.uid() == 0 || metadata.uid() == uid;
    let Ok(base_metadata) = base.metadata() else { return true };
    // Another owner is also trusted if only root or this user can create folders in the parent, as for `/run/wukongim`.
    is_ours(&base_metadata)
        || base
            .parent()
            .and_then(|parent| parent.metadata().ok())
            .is_some_and(|metadata| is_ours(&metadata) && metadata.mode() & 0o002 == 0)
}

/// True when systemd removes the folder at the end of the user's last session. It does not if lingering is enabled for
/// the user, which is shown by a file with the user's name in the folder `linger_dir`. Source: pam_systemd(8),
/// loginctl(1).
fn is_removed_at_logout(base: &Path, env: &Env, linger_dir: &Path) -> bool {
    let user = env.get("USER").or(env.get("LOGNAME")).filter(|user| !user.is_empty() && !user.contains('/'));
    base.starts_with("/run/user") && !user.is_some_and(|user| linger_dir.join(user).exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn picks_first_usable_base() {
        let mut config = Config::default();
        let env = Env::from_pairs([("XDG_RUNTIME_DIR", "/dev/shm"), ("TMPDIR", "/t")]);
        let dir = |c: &Config, usable_base: &str| runtime_dir(c, &env, 7, |p| p == Path::new(usable_base));
        assert_eq!(dir(&config, "/run/wukongim"), Ok("/run/wukongim/1001".into()));
        assert_eq!(dir(&config, "/dev/shm/wukongim"), Ok("/dev/shm/wukongim/1001".into()));
        assert_eq!(dir(&config, "none"), Ok("/t/wukongim-7/1001".into()));
        config.supervisor.runtime_dir = "/x".into();
        assert_eq!(dir(&config, "none"), Ok("/x/1001".into()));
        config.supervisor.runtime_dir = "/".repeat(61);
        assert!(dir(&config, "none").is_err());
    }

    #[test]
    fn distrusts_base_of_another_user() {
        use std::os::unix::fs::PermissionsExt as _;
        let shared = tempfile::tempdir().unwrap();
        let base = shared.path().join("wukongim-7");
        assert!(is_trusted_base(&base, 7), "it is not there yet");
        std::fs::create_dir(&base).unwrap();
        // As root, the test must change the owner, so that the folder belongs to another user.
        std::os::unix::fs::chown(&base, (base.metadata().unwrap().uid() == 0).then_some(8), None).unwrap();
        let owner = base.metadata().unwrap().uid();
        std::fs::set_permissions(shared.path(), std::fs::Permissions::from_mode(0o1777)).unwrap();
        assert!(is_trusted_base(&base, owner));
        assert!(!is_trusted_base(&base, owner + 1));
    }

    #[test]
    fn skips_base_removed_at_logout() {
        let linger_dir = tempfile::tempdir().unwrap();
        std::fs::write(linger_dir.path().join("im"), "").unwrap();
        let is_removed = |base: &str, user: &str| {
            is_removed_at_logout(Path::new(base), &Env::from_pairs([("USER", user)]), linger_dir.path())
        };
        assert!(is_removed("/run/user/7/wukongim", "ann"));
        assert!(is_removed("/run/user/7/wukongim", ""));
        assert!(!is_removed("/run/user/7/wukongim", "im"));
        assert!(!is_removed("/dev/shm/wukongim", "ann"));
        let env = Env::from_pairs([("XDG_RUNTIME_DIR", "/run/user/7"), ("TMPDIR", "/t")]);
        let chosen = runtime_dir(&Config::default(), &env, 7, |base| !base.starts_with("/run/wukongim"));
        assert_eq!(chosen, Ok("/t/wukongim-7/1001".into()));
    }
}
