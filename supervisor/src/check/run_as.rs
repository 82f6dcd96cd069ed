//! User and environment for the checks: those of the caller, or of the installed unit that will run this configuration.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::unistd::{Gid, Group, User};
use rustix::fs::Access;
use wk_config::Env;
use wk_ctl::config_loading::EnvFiles;
use wk_ctl::installation::Unit;
use wk_os::memory;

use crate::config::ConfigSource;

/// A user with its groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Account {
    pub(super) uid: u32,
    gids: Vec<u32>,
    pub(super) name: String,
}

/// Access to a file or folder, as bits of its mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Permission {
    /// Execute a program.
    Execute = 1,
    /// Create files in a folder.
    CreateFiles = 3,
    /// Read a file.
    Read = 4,
}

impl Account {
    pub(super) fn caller() -> Self {
        let uid = rustix::process::geteuid().as_raw();
        let name = User::from_uid(uid.into()).ok().flatten().map_or_else(|| uid.to_string(), |u| u.name);
        Self { uid, gids: Vec::new(), name }
    }

    /// User of a unit: `User=`, `Group=`, `SupplementaryGroups=` and the groups that the user is a member of.
    fn for_unit(unit: &Unit) -> Result<Self, String> {
        let name = unit.value("User").unwrap_or("root");
        let user = User::from_name(name)
            .ok()
            .flatten()
            .ok_or_else(|| format!("User={name} of {} does not exist", unit.path.display()))?;
        let primary = match unit.value("Group") {
            Some(name) => {
                group_id(name).ok_or_else(|| format!("Group={name} of {} does not exist", unit.path.display()))?
            }
            None => user.gid,
        };
        let member_of = std::ffi::CString::new(name)
            .ok()
            .and_then(|n| nix::unistd::getgrouplist(&n, primary).ok())
            .unwrap_or_default();
        let supplementary = unit.values("SupplementaryGroups").into_iter().filter_map(|name| group_id(&name));
        let gids = std::iter::once(primary).chain(member_of).chain(supplementary).map(Gid::as_raw).collect();
        Ok(Self { uid: user.uid.as_raw(), gids, name: name.to_owned() })
    }

    pub(super) fn is_in_group(&self, gid: u32) -> bool {
        self.gids.contains(&gid)
    }

    /// Checks the modes of the path and of all folders above it. Access control lists are only considered if the user
    /// is the caller.
    pub(super) fn can_access(&self, path: &Path, permission: Permission) -> bool {
        if self.uid == rustix::process::geteuid().as_raw() {
            return rustix::fs::accessat(
                rustix::fs::CWD,
                path,
                Access::from_bits_retain(permission as u32),
                rustix::fs::AtFlags::EACCESS,
            )
            .is_ok();
        }
        // The mode of a link's target counts, not that of the link.
        let Ok(canonical) = fs::canonicalize(path) else { return false };
        let allows = |path: &Path, bits: u32| fs::metadata(path).is_ok_and(|m| self.mode_allows(&m, bits));
        canonical.ancestors().skip(1).all(|dir| allows(dir, Permission::Execute as u32))
            && allows(&canonical, permission as u32)
    }

    fn mode_allows(&self, meta: &fs::Metadata, bits: u32) -> bool {
        let mode = meta.permissions().mode();
        let executable = mode & 0o111 != 0 || meta.is_dir();
        let granted = match () {
            () if self.uid == 0 => 6 | u32::from(executable),
            () if meta.uid() == self.uid => mode >> 6,
            () if self.gids.contains(&meta.gid()) => mode >> 3,
            () => mode,
        };
        granted & bits == bits
    }
}

fn group_id(name: &str) -> Option<Gid> {
    Group::from_name(name).ok().flatten().map(|group| group.gid)
}

/// User and unit with which the supervisor will run.
#[derive(Debug)]
pub(super) struct RunAs {
    pub(super) account: Account,
    /// Unit that will run this configuration.
    pub(super) unit: Option<Unit>,
}

impl RunAs {
    /// Chooses the unit's user if the unit runs this configuration, and otherwise the caller. If the unit's user does
    /// not exist, chooses the caller and also returns an error text.
    pub(super) fn resolve(config_source: &ConfigSource, unit: Option<&Unit>) -> (Self, Option<String>) {
        let unit = unit.filter(|unit| unit.runs(config_source)).cloned();
        let (account, user_error) = match unit.as_ref().map(Account::for_unit) {
            Some(Ok(account)) => (account, None),
            Some(Err(text)) => (Account::caller(), Some(text)),
            None => (Account::caller(), None),
        };
        (Self { account, unit }, user_error)
    }

    /// Environment that the supervisor will have, and the files of variables of its unit.
    pub(super) fn environment(&self, caller_env: &Env) -> (Env, EnvFiles) {
        let Some(unit) = &self.unit else { return (caller_env.clone(), EnvFiles::default()) };
        let (mut env, env_files) = unit.environment();
        // The daemons are beside the program of the unit, which may not be this one.
        if env.get("WK_BIN_DIR").is_none()
            && let Some(program) = unit.values("ExecStart").first()
            && let Some(dir) = Path::new(program.trim_start_matches(['-', '@', ':', '+', '!'])).parent()
        {
            env.set("WK_BIN_DIR", &dir.to_string_lossy());
        }
        (env, env_files)
    }

    /// Folders that systemd creates for the user before the program starts.
    pub(super) fn systemd_dirs(&self) -> Vec<PathBuf> {
        let Some(unit) = &self.unit else { return Vec::new() };
        let kinds = [
            ("RuntimeDirectory", "/run"),
            ("StateDirectory", "/var/lib"),
            ("LogsDirectory", "/var/log"),
            ("CacheDirectory", "/var/cache"),
        ];
        kinds
            .into_iter()
            .flat_map(|(key, base)| unit.values(key).into_iter().map(move |name| Path::new(base).join(name)))
            .collect()
    }

    /// Reason why the sandbox of the unit forbids writing below a path, and what to add to the unit.
    pub(super) fn write_restriction(&self, path: &Path) -> Option<(String, String)> {
        let unit = self.unit.as_ref()?;
        let writable: Vec<PathBuf> = unit
            .values("ReadWritePaths")
            .iter()
            .map(|p| p.trim_start_matches(['-', '+']).into())
            .chain(self.systemd_dirs())
            .collect();
        if self.is_hidden(path) {
            return Some((
                "is hidden by ProtectHome= of the unit".into(),
                format!("a folder below {}", join_paths(&self.systemd_dirs())),
            ));
        }
        let strict = unit.value("ProtectSystem") == Some("strict");
        let is_writable = is_within(path, &writable)
            || is_within(path, &["/dev", "/proc", "/sys"])
            || (unit.value("PrivateTmp") == Some("yes") && is_within(path, &["/tmp", "/var/tmp"]));
        if !strict || is_writable {
            return None;
        }
        let advice = format!(
            "ReadWritePaths={} in a drop-in (systemctl edit {}), or a folder below {}",
            path.display(),
            unit_name(unit),
            join_paths(&self.systemd_dirs())
        );
        Some(("is read-only by ProtectSystem=strict of the unit".into(), advice))
    }

    /// Whether the sandbox of the unit hides this path because it is in a home folder.
    pub(super) fn is_hidden(&self, path: &Path) -> bool {
        let protect_home = self.unit.as_ref().and_then(|unit| unit.value("ProtectHome"));
        protect_home.is_some_and(|v| !["no", "false", "off", "0", "read-only"].contains(&v))
            && ["/home", "/root", "/run/user"].iter().any(|home| path.starts_with(home))
    }

    /// Limit of open files set by the unit. `None`: there is no unit, or it sets none.
    pub(super) fn nofile_limit(&self) -> Option<u64> {
        let value = self.unit.as_ref()?.value("LimitNOFILE")?;
        let hard = value.rsplit(':').next().unwrap_or(value);
        if hard == "infinity" { Some(u64::MAX) } else { hard.parse().ok() }
    }

    /// Limit of locked memory for processes of the unit, or `default` if the unit sets none. `None`: there is no unit,
    /// so the caller's limit counts. Unit: bytes.
    pub(super) fn memlock_limit(&self, default: u64) -> Option<u64> {
        let Some(value) = self.unit.as_ref()?.value("LimitMEMLOCK") else { return Some(default) };
        parse_size(value.split(':').next().unwrap_or(value))
    }

    /// Memory that the node may use: the limit of the unit, or of the caller's control groups if there is no unit, and
    /// at most that of the machine. Unit: bytes.
    pub(super) fn usable_memory(&self) -> Option<u64> {
        let Some(unit) = &self.unit else { return memory::usable_bytes() };
        let limits = ["MemoryMax", "MemoryHigh"].into_iter().filter_map(|key| unit.value(key).and_then(parse_size));
        limits.chain(memory::machine_bytes()).min()
    }

    /// Controllers that the unit delegates. `None`: it delegates nothing.
    pub(super) fn delegated_controllers(&self) -> Option<Vec<String>> {
        let words = self.unit.as_ref()?.values("Delegate");
        match words.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
            [] | ["no" | "false" | "off" | "0"] => None,
            ["yes" | "true" | "on" | "1"] => Some(["memory", "pids", "cpu", "io"].map(str::to_owned).to_vec()),
            list => Some(list.iter().map(|w| (*w).to_owned()).collect()),
        }
    }

    /// Whether the node may bind this port. A privileged port needs a capability that the unit must grant.
    pub(super) fn can_bind(&self, port: u16) -> bool {
        let Some(unit) = &self.unit else { return true };
        let first_unprivileged = fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start")
            .ok()
            .and_then(|t| t.trim().parse().ok())
            .unwrap_or(1024u16);
        let ambient = unit.values("AmbientCapabilities").iter().any(|name| name == "CAP_NET_BIND_SERVICE");
        port == 0
            || port >= first_unprivileged
            || ambient
            || (self.account.uid == 0 && unit.value("CapabilityBoundingSet").is_none())
    }
}

fn is_within(path: &Path, dirs: &[impl AsRef<Path>]) -> bool {
    dirs.iter().any(|dir| path.starts_with(dir))
}

fn join_paths(list: &[PathBuf]) -> String {
    list.iter().map(|p| p.display().to_string()).collect::<Vec<_>>().join(", ")
}

fn unit_name(unit: &Unit) -> String {
    unit.path.file_name().map_or_else(String::new, |n| n.to_string_lossy().into_owned())
}

/// Parses a size of systemd. Unit: bytes.
fn parse_size(text: &str) -> Option<u64> {
    if text == "infinity" {
        return Some(u64::MAX);
    }
    let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
    let shift = match text.get(digits.len()..)? {
        "" | "B" => 0,
        "K" => 10,
        "M" => 20,
        "G" => 30,
        "T" => 40,
        _ => return None,
    };
    digits.parse::<u64>().ok().map(|n| n.saturating_mul(1 << shift))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    fn unit(text: &str) -> Unit {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("x.service"), format!("[Service]\n{text}")).unwrap();
        Unit::find(&[dir.path()], "x.service").unwrap()
    }

    /// A node of user `im` (4711, group 4712) that runs in a unit with these keys.
    pub(in super::super) fn run_as(text: &str) -> RunAs {
        RunAs { account: Account { uid: 4711, gids: vec![4712], name: "im".into() }, unit: Some(unit(text)) }
    }

    #[test]
    fn access_depends_on_modes_of_all_ancestors() {
        let temp = tempfile::tempdir().unwrap();
        let set_mode = |path: &Path, mode: u32| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        let inner = temp.path().join("inner");
        fs::create_dir(&inner).unwrap();
        fs::write(inner.join("file"), "").unwrap();
        let other = Account { uid: 4711, gids: vec![4712], name: "im".into() };
        set_mode(temp.path(), 0o755);
        for (dir, file, can_create, can_read) in
            [(0o755, 0o644, false, true), (0o757, 0o600, true, false), (0o754, 0o644, false, false)]
        {
            set_mode(&inner, dir);
            set_mode(&inner.join("file"), file);
            assert_eq!(
                (
                    other.can_access(&inner, Permission::CreateFiles),
                    other.can_access(&inner.join("file"), Permission::Read)
                ),
                (can_create, can_read),
                "{dir:o} {file:o}"
            );
        }
        set_mode(&inner, 0o757);
        set_mode(temp.path(), 0o700);
        assert!(!other.can_access(&inner, Permission::CreateFiles), "the parent folder denies access");
        assert!(Account::caller().can_access(&inner, Permission::CreateFiles));
        let member = Account { gids: vec![fs::metadata(&inner).unwrap().gid()], ..other };
        set_mode(temp.path(), 0o710);
        set_mode(&inner, 0o070);
        assert!(member.can_access(&inner, Permission::CreateFiles), "by its group");
        set_mode(&inner, 0o700);
        set_mode(temp.path(), 0o755);
        let root = Account { uid: 0, ..member };
        assert!(root.mode_allows(&fs::metadata(&inner).unwrap(), 3));
        assert!(!root.mode_allows(&fs::metadata(inner.join("file")).unwrap(), 1));
    }

    #[test]
    fn sandbox_restriction_comes_with_advice() {
        let run_as = run_as(
            "StateDirectory=im\nRuntimeDirectory=im\nReadWritePaths=-/srv/im\nProtectSystem=strict\nProtectHome=yes\n\
             PrivateTmp=yes\n",
        );
        for writable in ["/var/lib/im/data", "/run/im", "/srv/im/data", "/tmp/x"] {
            assert_eq!(run_as.write_restriction(Path::new(writable)), None, "{writable}");
        }
        let (reason, advice) = run_as.write_restriction(Path::new("/data/im")).unwrap();
        assert!(reason.contains("ProtectSystem=strict"), "{reason} {advice}");
        assert!(advice.contains("ReadWritePaths=/data/im"), "{reason} {advice}");
        assert!(advice.contains("/var/lib/im"), "{reason} {advice}");
        assert!(run_as.write_restriction(Path::new("/home/im")).unwrap().0.contains("ProtectHome"));
        let caller = RunAs { account: Account::caller(), unit: None };
        assert_eq!(caller.write_restriction(Path::new("/data/im")), None);
    }

    #[test]
    fn reads_limits_delegation_and_capabilities_from_unit() {
        let shipped = run_as("LimitNOFILE=1000:2000\nDelegate=cpu memory\nCapabilityBoundingSet=\n");
        assert_eq!(
            (shipped.nofile_limit(), shipped.delegated_controllers()),
            (Some(2000), Some(vec!["cpu".into(), "memory".into()]))
        );
        assert!(!shipped.can_bind(1));
        assert!(shipped.can_bind(5100));
        assert!(shipped.can_bind(0));
        let other = run_as("LimitNOFILE=infinity\nDelegate=no\nAmbientCapabilities=CAP_NET_BIND_SERVICE\n");
        assert_eq!((other.nofile_limit(), other.delegated_controllers()), (Some(u64::MAX), None));
        assert!(other.can_bind(1));
        assert_eq!(run_as("Delegate=yes\n").delegated_controllers().unwrap().len(), 4);
    }

    #[test]
    fn unit_applies_only_to_its_own_config() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("w.yaml");
        fs::write(&file, "").unwrap();
        let unit = unit(&format!(
            "ExecStart=/opt/im/wksupervisor run --config {}\nEnvironment=WK_MODE=\"release\"\n",
            file.display()
        ));
        let uses_unit = |config_source: ConfigSource| RunAs::resolve(&config_source, Some(&unit)).0.unit.is_some();
        let config_source = ConfigSource { file: Some(file.clone()), ..ConfigSource::default() };
        assert!(uses_unit(config_source.clone()));
        assert!(!uses_unit(ConfigSource { data: Some(dir.path().into()), ..config_source.clone() }));
        assert!(!uses_unit(ConfigSource::default()));
        assert!(!uses_unit(ConfigSource { file: Some(dir.path().join("other.yaml")), ..ConfigSource::default() }));
        let (env, _) = RunAs::resolve(&config_source, Some(&unit))
            .0
            .environment(&Env::from_pairs([("WK_MODE", "debug"), ("WK_BIN_DIR", "/ours")]));
        assert_eq!(
            (env.get("WK_MODE"), env.get("WK_BIN_DIR"), env.get("HOME")),
            (Some("release"), Some("/opt/im"), Some("/root"))
        );
        assert_eq!(env.working_dir(), Some(Path::new("/")), "where systemd starts it");
    }
}
