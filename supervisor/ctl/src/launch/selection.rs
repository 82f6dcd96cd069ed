//! Selects the node that `wkctl start` launches: the one that its options name, the last one, or a new one.

use std::path::Path;

use wk_config::Env;
use wk_types::Exit;

use crate::config_loading::{ConfigSource, is_usable_base, short_hash};
use crate::failure::Failure;
use crate::installation::{CONFIG_PATH, is_container};
use crate::saved_config::SavedConfig;
use crate::start_record::{Difference, StartRecord};

const ADVICE: &str = "Name the node with --config or --data. `--config /dev/null` means no configuration file.";

/// A node with a valid configuration.
#[derive(Debug)]
pub(super) struct Selection {
    pub(super) record: StartRecord,
    /// The hash that a supervisor with this configuration has in its status.
    pub(super) config_hash: String,
    /// Lines that tell the user how this start relates to the last one.
    pub(super) notes: Vec<String>,
}

impl Selection {
    /// Uses exactly these options and the variables of the caller.
    pub(super) fn from_options(
        mut paths: ConfigSource,
        last: Option<&StartRecord>,
        env: &Env,
    ) -> Result<Self, Failure> {
        let mut selection = Self::load(&paths, env)?;
        // `wkctl` also takes the runtime folder itself, but the supervisor needs the folder above it.
        let node_dir = selection.record.runtime_dir.file_name();
        if let Some(runtime) = paths.runtime.as_mut().filter(|runtime| runtime.file_name() == node_dir) {
            runtime.pop();
            selection = Self::load(&paths, env)?;
        }
        let differences = last.map(|last| selection.record.differences_from(last)).unwrap_or_default();
        selection.notes.extend(differences.iter().map(warning));
        Ok(selection)
    }

    /// Repeats the last start. Refuses if anything but the settings in its file would differ. `is_adoption`: its
    /// daemons still run, and keep their folders whatever the file says.
    pub(super) fn from_last_start(last: &StartRecord, is_adoption: bool, env: &Env) -> Result<Self, Failure> {
        let command = last.command_line("wksupervisor run");
        let refuse = |reason: &str| {
            let text = format!("the last start cannot be repeated: {reason}\nIt was: {command}");
            Failure::new(Exit::BadConfig, format!("{text}\nDo you want another node, or other settings? {ADVICE}"))
        };
        let env = last.env(env);
        // The supervisor would find a file that has appeared in the folder of that start.
        let paths = last.paths.for_start(&env).map_err(|err| refuse(&err.to_string()))?;
        let mut selection = Self::load(&paths, &env).map_err(|failure| refuse(&failure.message))?;
        if is_adoption {
            selection.record.data_dir.clone_from(&last.data_dir);
            selection.record.runtime_dir.clone_from(&last.runtime_dir);
        }
        let differences = selection.record.differences_from(last);
        if differences.iter().any(|difference| *difference != Difference::FileEdited) {
            return Err(refuse(&differences.iter().map(Difference::text).collect::<Vec<_>>().join("; ")));
        }
        // The disk may not be mounted.
        if !is_adoption && !has_data(&last.data_dir) {
            return Err(refuse(&format!("its data folder {} is missing or empty", last.data_dir.display())));
        }
        selection.notes.push(format!("repeating the last start: {command}"));
        selection.notes.extend(differences.iter().map(warning));
        Ok(selection)
    }

    /// Uses the defaults. Refuses if there are signs of a node whose start is not recorded.
    /// `failed`: the last start of this user, which has not succeeded.
    pub(super) fn for_new_node(failed: Option<&StartRecord>, env: &Env) -> Result<Self, Failure> {
        let mut selection = Self::load(&ConfigSource::default(), env)?;
        let StartRecord { data_dir, runtime_dir, .. } = &selection.record;
        let is_retry = failed.is_some_and(|failed| selection.record.differences_from(failed).is_empty());
        if !is_retry && let Some(failed) = failed {
            let command = failed.command_line("wkctl start");
            // The defaults would open the ports without the tokens of that file.
            if failed.paths.file.as_ref().is_some_and(|file| file.is_file()) {
                return Err(unknown_last_start(&format!("none has succeeded; this one has failed: {command}")));
            }
            selection.notes.push(format!("warning: this start has failed, so it is not repeated: {command}"));
        }
        let reason = if !is_retry && has_data(data_dir) {
            format!("{} has data of a node", data_dir.display())
        } else if failed.is_none() && SavedConfig::read(runtime_dir).is_some() {
            format!("a node has run in {}", runtime_dir.display())
        } else if Path::new(CONFIG_PATH).try_exists().unwrap_or(true) {
            format!("{CONFIG_PATH} exists")
        } else if is_container(env) {
            "this is the container of a node".to_owned()
        } else {
            selection
                .notes
                .push("no earlier start is recorded: starting a new node without a configuration file".into());
            return Ok(selection);
        };
        Err(unknown_last_start(&reason))
    }

    fn load(paths: &ConfigSource, env: &Env) -> Result<Self, Failure> {
        let loaded = paths.load(env, &[])?.values;
        let uid = rustix::process::geteuid().as_raw();
        let runtime_dir = wk_config::runtime_dir(&loaded.config, env, uid, is_usable_base)
            .map_err(|err| Failure::new(Exit::BadConfig, err.to_string()))?;
        Ok(Self {
            record: StartRecord::new(paths, env, &loaded.config, &loaded.sources, &runtime_dir),
            config_hash: short_hash(&loaded.config.to_json()),
            notes: Vec::new(),
        })
    }
}

pub(super) fn unknown_last_start(reason: &str) -> Failure {
    let text = format!("no supervisor runs, and the settings of the last start are unknown ({reason}).\n{ADVICE}");
    Failure::new(Exit::Unreachable, text)
}

/// Says which nodes with other data than `data_dir` this user has run, and how to start them.
pub(super) fn describe_other_nodes(starts: &[StartRecord], data_dir: &Path) -> Vec<String> {
    let mut notes = Vec::new();
    let own_command = starts.iter().find(|start| start.data_dir == data_dir).map(|s| s.command_line("wkctl start"));
    for start in starts.iter().filter(|start| start.data_dir != data_dir && has_data(&start.data_dir)) {
        let mut command = start.command_line("wkctl start");
        // It is the same node, whose file names another folder by now.
        if own_command.as_ref() == Some(&command) {
            continue;
        }
        if start.paths.file.is_none() && start.paths.data.is_none() {
            command += " --config /dev/null";
        }
        if let Some(dir) = &start.working_dir {
            command = format!("cd {} && {command}", shlex::try_quote(&dir.to_string_lossy()).unwrap_or_default());
        }
        notes.push(format!(
            "this is the node of {}, but another one has run too, with the data in {}\n  to start that instead: wkctl \
             stop --supervisor; {command}",
            data_dir.display(),
            start.data_dir.display()
        ));
    }
    notes
}

fn warning(difference: &Difference) -> String {
    format!("warning: this start differs from the last one: {}", difference.text())
}

/// A start that fails before its first daemon leaves only the supervisor's folder.
fn has_data(dir: &Path) -> bool {
    dir.read_dir().into_iter().flatten().flatten().any(|entry| entry.file_name() != "supervisor")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_refused_for_data_with_unknown_settings() {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(home.path().join("wukongim/data/cluster")).unwrap();
        let failure =
            Selection::for_new_node(None, &Env::from_pairs([("HOME", home.path().to_str().unwrap())])).unwrap_err();
        assert_eq!(failure.code, Exit::Unreachable.code());
        assert!(failure.message.contains("wukongim/data has data of a node"), "{failure}");
    }

    #[test]
    fn runtime_option_may_name_the_node_or_its_base() {
        for runtime in ["/srv/run", "/srv/run/1001/"] {
            let paths = ConfigSource::new(None, Some(Path::new("/srv/my data/")), Some(Path::new(runtime)));
            let record = Selection::from_options(paths, None, &Env::default()).unwrap().record;
            assert_eq!(
                record.command_line("wksupervisor run"),
                "wksupervisor run --data '/srv/my data' --runtime /srv/run"
            );
        }
    }
}
