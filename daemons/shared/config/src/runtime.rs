//! Folder for the sockets of a node (`docs/protocol/configuration.md` §5).

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::env::Env;
use crate::schema::Config;

/// Maximum length of the base folder, because socket paths are limited to 107 bytes. Unit: bytes.
pub const RUNTIME_BASE_BYTES_MAX: usize = 60;

/// There is no usable runtime folder.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RuntimeError {
    /// The base folder is too long for socket paths.
    #[error("runtime folder {} is longer than {RUNTIME_BASE_BYTES_MAX} bytes: set supervisor.runtimeDir", .0.display())]
    TooLong(PathBuf),
}

/// Returns the possible base folders in order of preference. If `supervisor.runtimeDir` is set, it is the only one. Otherwise: `/run/wukongim`,
/// `$XDG_RUNTIME_DIR/wukongim`, `<tmp>/wukongim-<uid>`.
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

/// Returns the runtime folder of the node: `<base>/<nodeId>`. `usable` returns true if a base folder exists or can be created, and this process can
/// write to it. If none is usable, the last one is returned. The caller must create the folder with mode 0700 and check its owner.
///
/// A base folder that systemd removes when the user logs out ([`goes_at_logout`]) is used only if the node's folder already exists in it.
///
/// # Errors
/// [`RuntimeError::TooLong`] when the base is longer than [`RUNTIME_BASE_BYTES_MAX`].
pub fn runtime_dir(config: &Config, env: &Env, uid: u32, usable: impl Fn(&Path) -> bool) -> Result<PathBuf, RuntimeError> {
    let bases = runtime_bases(config, env, uid);
    let node = config.cluster.node_id.to_string();
    let stays = |base: &Path| !goes_at_logout(base, env, Path::new("/var/lib/systemd/linger")) || base.join(&node).exists();
    let base = bases.iter().find(|b| usable(b) && stays(b)).or(bases.last()).cloned().unwrap_or_default();
    if base.as_os_str().len() > RUNTIME_BASE_BYTES_MAX {
        return Err(RuntimeError::TooLong(base));
    }
    Ok(base.join(node))
}

/// True when no other user can have created this base folder. In `/tmp`, every user can create a folder with any name and put sockets there.
pub fn is_trusted_base(base: &Path, uid: u32) -> bool {
    let is_ours = |of: &Metadata| of.uid() == 0 || of.uid() == uid;
    let Ok(there) = base.metadata() else { return true };
    // Another owner is also trusted if only root or this user can create folders in the parent, as for `/run/wukongim`.
    let is_given = || base.parent().and_then(|parent| parent.metadata().ok()).is_some_and(|of| is_ours(&of) && of.mode() & 0o002 == 0);
    is_ours(&there) || is_given()
}

/// True when systemd removes the folder at the end of the user's last session. It does not if lingering is enabled for the user, which is shown by a
/// file with the user's name in the folder `lingering`. Source: pam_systemd(8), loginctl(1).
fn goes_at_logout(base: &Path, env: &Env, lingering: &Path) -> bool {
    let user = env.get("USER").or(env.get("LOGNAME")).filter(|user| !user.is_empty() && !user.contains('/'));
    base.starts_with("/run/user") && !user.is_some_and(|user| lingering.join(user).exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bases_in_order() {
        let mut config = Config::default();
        let env = Env::from_pairs([("XDG_RUNTIME_DIR", "/dev/shm"), ("TMPDIR", "/t")]);
        let dir = |c: &Config, usable: &str| runtime_dir(c, &env, 7, |p| p == Path::new(usable));
        assert_eq!(dir(&config, "/run/wukongim"), Ok("/run/wukongim/1001".into()));
        assert_eq!(dir(&config, "/dev/shm/wukongim"), Ok("/dev/shm/wukongim/1001".into()));
        assert_eq!(dir(&config, "none"), Ok("/t/wukongim-7/1001".into()));
        config.supervisor.runtime_dir = "/x".into();
        assert_eq!(dir(&config, "none"), Ok("/x/1001".into()));
        config.supervisor.runtime_dir = "/".repeat(61);
        assert!(dir(&config, "none").is_err());
    }

    #[test]
    fn a_folder_that_another_user_could_make_is_not_trusted() {
        use std::os::unix::fs::PermissionsExt as _;
        let shared = tempfile::tempdir().unwrap();
        let base = shared.path().join("wukongim-7");
        assert!(is_trusted_base(&base, 7), "it is not there yet");
        std::fs::create_dir(&base).unwrap();
        // As root, the test must change the owner, so that the folder belongs to another user.
        std::os::unix::fs::chown(&base, (base.metadata().unwrap().uid() == 0).then_some(8), None).unwrap();
        let maker = base.metadata().unwrap().uid();
        std::fs::set_permissions(shared.path(), std::fs::Permissions::from_mode(0o1777)).unwrap();
        assert!(is_trusted_base(&base, maker) && !is_trusted_base(&base, maker + 1));
    }

    #[test]
    fn a_folder_that_goes_at_logout_is_left_alone() {
        let lingering = tempfile::tempdir().unwrap();
        std::fs::write(lingering.path().join("im"), "").unwrap();
        let goes = |base: &str, user: &str| goes_at_logout(Path::new(base), &Env::from_pairs([("USER", user)]), lingering.path());
        assert!(goes("/run/user/7/wukongim", "ann") && goes("/run/user/7/wukongim", ""));
        assert!(!goes("/run/user/7/wukongim", "im") && !goes("/dev/shm/wukongim", "ann"));
        let env = Env::from_pairs([("XDG_RUNTIME_DIR", "/run/user/7"), ("TMPDIR", "/t")]);
        let taken = runtime_dir(&Config::default(), &env, 7, |base| !base.starts_with("/run/wukongim"));
        assert_eq!(taken, Ok("/t/wukongim-7/1001".into()));
    }
}
