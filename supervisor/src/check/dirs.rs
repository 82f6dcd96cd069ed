//! Checks the folders of a node: owners, modes and free space.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use wk_config::Env;
use wk_os::disk::DiskSpace;

use super::finding::{Finding, Level, error, existing_ancestor, passed, warning};
use super::run_as::{Permission, RunAs};
use crate::config::Config;
use crate::{dirs, store_links};

/// Reports a full disk. A node can start with a full disk, but cannot store anything.
pub(super) fn check_disk_space(config: &Config) -> Option<Finding> {
    let reserve = config.settings.storage.disk_reserve.0;
    let disk_space = [&config.data_dir, &config.raft_dir]
        .into_iter()
        .filter_map(|dir| DiskSpace::for_dir(dir).ok())
        .min_by_key(|disk_space| disk_space.free_bytes)?;
    if disk_space.is_full(reserve, true) {
        return Some(warning("disk", disk_space.full_message(reserve), format!("df -h {}", disk_space.dir.display())));
    }
    Some(passed("disk", format!("{} MB free for {}", disk_space.free_bytes >> 20, disk_space.dir.display())))
}

/// Checks all folders that the supervisor and the daemons write. A folder inside another one is only reported if it has
/// an error of its own.
pub(super) fn check_dirs(config: &Config, run_as: &RunAs) -> Vec<Finding> {
    let runtime_base = config.runtime_dir.parent().unwrap_or(&config.runtime_dir);
    let own_dirs =
        [("data folder", &*config.data_dir), ("log folder", &config.logs_dir), ("runtime folder", runtime_base)];
    let check = |label, path: &Path| check_dir(run_as, &config.env, label, path);
    let mut checked: Vec<(PathBuf, Finding)> =
        own_dirs.into_iter().map(|(label, path)| (path.to_owned(), check(label, path))).collect();
    let stale_link = store_links::stale_raft_link(config);
    let daemon_dirs = config.spec.daemons.keys().flat_map(|daemon| dirs::of_daemon(config, *daemon));
    for (key, path) in daemon_dirs.chain([("dataDir", config.data_dir.join("supervisor"))]) {
        let mut finding = check(key, &path);
        // Plugins run from a read-only folder too. Only their installation fails.
        if key == "plugin.dir" && path.is_dir() {
            finding.level = finding.level.min(Level::Warning);
        }
        let is_covered = checked.iter().any(|(parent, found)| {
            path.starts_with(parent) && (found.level == Level::Error || finding.level < Level::Error)
        });
        if !is_covered && stale_link.as_ref() != Some(&path) {
            checked.push((path, finding));
        }
    }
    let raft_error = store_links::raft_log_elsewhere(config).err();
    let raft_finding = raft_error.map(|err| error("folder", err.to_string(), "correct it, then check again"));
    checked.into_iter().map(|(_, finding)| finding).chain(raft_finding).collect()
}

/// Checks that a folder exists or can be created, and that no other user can replace its content.
pub(super) fn check_dir(run_as: &RunAs, env: &Env, label: &'static str, path: &Path) -> Finding {
    let existing = existing_ancestor(path);
    let display_path = path.display();
    let name = &run_as.account.name;
    if let Some((reason, advice)) = run_as.write_restriction(path) {
        return error("folder", format!("{label} {display_path} {reason}"), advice);
    }
    if let Some(dir) =
        run_as.systemd_dirs().iter().find(|dir| path.starts_with(dir) && dir.starts_with(existing) && *dir != existing)
    {
        return passed("folder", format!("{label} {display_path} (systemd makes {})", dir.display()));
    }
    if let Some(link) = path.ancestors().find(|dir| dir.is_symlink() && matches!(dir.try_exists(), Ok(false))) {
        let text = format!("{label} {display_path}: the target of the link {} does not exist", link.display());
        return error("folder", text, "mount or create the target, or correct the link");
    }
    let Ok(meta) = fs::metadata(existing) else {
        return error("folder", format!("{label} {display_path} cannot be inspected"), "check its parents");
    };
    if !meta.is_dir() {
        let text = format!("{label} {display_path} cannot be created: {} is not a folder", existing.display());
        return error("folder", text, "choose another path");
    }
    // systemd changes the owner of the folders that it creates, even if they belong to another user now.
    let is_created_by_systemd = run_as.systemd_dirs().iter().any(|dir| dir == existing);
    if !(is_created_by_systemd || run_as.account.can_access(existing, Permission::CreateFiles)) {
        let state = if existing == path { "exists" } else { "cannot be made" };
        let advice = format!("mkdir -p {display_path} && chown {name} {display_path}");
        return error(
            "folder",
            format!("{label} {display_path} {state}, {} is not writable by {name}", existing.display()),
            advice,
        );
    }
    let mut dirs = existing.ancestors().filter(|dir| !is_shared_only_with_pod(dir, env));
    match dirs.find_map(|dir| Some((dir, mode_if_writable_by_others(dir)?))) {
        Some((dir, mode)) => {
            let advice = format!("chmod go-w {}", dir.display());
            warning("folder", format!("{label}: others may write to {} ({mode:o})", dir.display()), advice)
        }
        None => passed("folder", format!("{label} {display_path}")),
    }
}

/// Reports a runtime folder that belongs to another user. The node would refuse to start.
pub(super) fn check_runtime_owner(run_as: &RunAs, dir: &Path) -> Option<Finding> {
    let base = dir.parent()?;
    let uid = run_as.account.uid;
    // systemd gives the folders that it creates to the user of the unit.
    if run_as.systemd_dirs().iter().any(|created| base.starts_with(created)) {
        return None;
    }
    let is_foreign = fs::metadata(dir).is_ok_and(|meta| meta.uid() != uid);
    let foreign_dir =
        if is_foreign { dir } else { Some(base).filter(|base| !wk_config::is_trusted_base(base, uid))? };
    let text = format!("runtime folder {} belongs to another user than {}", foreign_dir.display(), run_as.account.name);
    let advice =
        format!("start the node as its owner, or set supervisor.runtimeDir to a folder of {}", run_as.account.name);
    Some(error("folder", text, advice))
}

/// Whether `fsGroup` of Kubernetes has made the folder writable for its group. The folder then has the setgid bit and a
/// group of this process, to which only the containers of this pod belong. Kubernetes restores this mode at each mount.
fn is_shared_only_with_pod(dir: &Path, env: &Env) -> bool {
    env.is_kubernetes()
        && fs::metadata(dir).is_ok_and(|meta| meta.mode() & 0o2002 == 0o2000 && is_own_group(meta.gid()))
}

fn is_own_group(gid: u32) -> bool {
    let groups = rustix::process::getgroups().unwrap_or_default();
    groups.into_iter().chain([rustix::process::getegid()]).any(|own| own.as_raw() == gid)
}

/// Returns the mode of a folder if other users can replace files in it. Folders of root are accepted, because root
/// chose their mode.
fn mode_if_writable_by_others(dir: &Path) -> Option<u32> {
    let meta = fs::metadata(dir).ok()?;
    let mode = meta.permissions().mode() & 0o7777;
    let is_sticky = mode & 0o1000 != 0;
    if mode & 0o022 == 0 || is_sticky || meta.uid() == 0 {
        return None;
    }
    Some(mode)
}
