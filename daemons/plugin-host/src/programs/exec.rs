//! Starts the process of a plugin. The host starts its own program as a helper, which prepares the process and then
//! executes the plugin. So the preparation runs as ordinary code. It would not be safe to run it between `fork` and
//! `exec`.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use landlock::{
    ABI, AccessFs, CompatLevel, Compatible, PathBeneath, PathFd, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError,
};
use rustix::process::{Signal, getppid, nice, set_parent_process_death_signal};
use wk_config::Env;
use wk_types::Exit;

use crate::limits::PLUGIN_NICE_VALUE;

/// Environment variables that a daemon gets from its supervisor or from systemd, and that plugins must not see.
const DAEMON_ENV_VARS: [&str; 7] = [
    "NOTIFY_SOCKET",
    "WATCHDOG_USEC",
    "WATCHDOG_PID",
    "LISTEN_FDS",
    "LISTEN_PID",
    "LISTEN_FDNAMES",
    "CREDENTIALS_DIRECTORY",
];

/// Command line of the helper process that executes a plugin.
#[derive(Debug, Clone, clap::Args)]
pub struct ExecArgs {
    /// Process id of the plugin host. The plugin is killed when the host ends.
    #[arg(long)]
    host: i32,
    /// The only folder that the plugin may write to.
    #[arg(long)]
    writes: Option<PathBuf>,
    /// Program and its arguments.
    #[arg(last = true, required = true)]
    program: Vec<OsString>,
}

impl ExecArgs {
    /// Executes the program of the plugin. Returns only if this fails.
    pub fn run(self) -> ExitCode {
        let reason = self.exec();
        // The error is ignored: the host may be gone.
        writeln!(io::stderr(), "{reason}").ok();
        Exit::Failed.into()
    }

    fn exec(self) -> String {
        if let Err(err) = set_parent_process_death_signal(Some(Signal::KILL)) {
            return format!("the kernel does not end plugins with their host: {err}");
        }
        if getppid().is_none_or(|parent| parent.as_raw_nonzero().get() != self.host) {
            return "the plugin host has ended".to_owned();
        }
        // Lower the priority, so that a busy plugin leaves CPU time for the node.
        nice(PLUGIN_NICE_VALUE).ok();
        if let Some(dir) = &self.writes
            && let Err(err) = restrict_writes(dir)
        {
            return format!("write access cannot be limited to {}: {err}", dir.display());
        }
        let mut args = self.program.into_iter();
        let program = args.next().unwrap_or_default();
        let err = Command::new(&program).args(args).exec();
        format!("{} cannot be executed: {err}", program.display())
    }
}

/// Limits the write access of this process to one folder. If the kernel does not support Landlock, the process can
/// write wherever its user can.
fn restrict_writes(dir: &Path) -> Result<(), RulesetError> {
    let write_access = AccessFs::from_write(ABI::V3);
    let mut ruleset =
        Ruleset::default().set_compatibility(CompatLevel::BestEffort).handle_access(write_access)?.create()?;
    for (path, rights) in [(dir, write_access), (Path::new("/dev/null"), AccessFs::WriteFile.into())] {
        if let Ok(path) = PathFd::new(path) {
            ruleset = ruleset.add_rule(PathBeneath::new(path, rights))?;
        }
    }
    ruleset.restrict_self().map(drop)
}

/// Parameters for the start of a plugin.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SpawnSpec<'a> {
    pub(crate) program: &'a Path,
    /// Address to which the plugin connects.
    pub(crate) socket: &'a str,
    /// Folder for its data.
    pub(crate) data_dir: &'a Path,
    /// The only folder to which the plugin can write. `None`: it can write wherever its user can.
    pub(crate) writable_dir: Option<&'a Path>,
    /// Environment variables that the operator has set, as name and value.
    pub(crate) env: &'a [(String, String)],
}

impl SpawnSpec<'_> {
    /// Returns the command. Spawn it on the main thread, because the kernel kills the plugin when the spawning thread
    /// ends. The plugin runs in its data folder, in its own process group, and without the daemon's own environment
    /// variables.
    pub(crate) fn command(&self, inherited_env: &Env) -> tokio::process::Command {
        // This path also works after an upgrade has replaced the file.
        let mut command = Command::new("/proc/self/exe");
        command.args(["plugin", "--host", &std::process::id().to_string()]);
        if let Some(dir) = self.writable_dir {
            command.arg("--writes").arg(dir);
        }
        command.arg("--").arg(self.program).args(["--socket", self.socket, "--sandbox"]).arg(self.data_dir);
        for (name, _) in
            inherited_env.iter().filter(|(name, _)| name.starts_with("WK_") || DAEMON_ENV_VARS.contains(name))
        {
            command.env_remove(name);
        }
        command.env("TMPDIR", self.data_dir).envs(self.env.iter().map(|(name, value)| (name, value)));
        command.current_dir(self.data_dir).process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.into()
    }
}
