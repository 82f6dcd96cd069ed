//! Selects the node that `wkctl start` launches: the one that its options name, the last one, or a new one.

use std::path::Path;

use wk_config::{Env, Inputs};
use wk_types::Exit;

use crate::config_loading::{folder_flags, is_usable_base, short_hash};
use crate::failure::Failure;
use crate::installation::{CONFIG_PATH, SAVED_CONFIG_FILE, is_container};
use crate::start_record::{Difference, NodePaths, StartRecord};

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
    pub(super) fn from_options(mut paths: NodePaths, last: Option<&StartRecord>, env: &Env) -> Result<Self, Failure> {
        let mut selection = Self::load(&paths, env)?;
        // `wkctl` also takes the runtime folder itself, but the supervisor needs the folder above it.
        let node_folder = selection.record.runtime_dir.file_name();
        if let Some(runtime) = paths.runtime.as_mut().filter(|runtime| runtime.file_name() == node_folder) {
            runtime.pop();
            selection = Self::load(&paths, env)?;
        }
        let differences = last.map(|last| selection.record.differences_from(last)).unwrap_or_default();
        selection.notes.extend(differences.iter().map(warning));
        Ok(selection)
    }

    /// Repeats the last start. Refuses if anything but the settings in its file would differ.
    pub(super) fn from_last_start(last: &StartRecord, env: &Env) -> Result<Self, Failure> {
        let mut last_env = Env::from_pairs(last.stored_variables().chain(env.iter()));
        if let Some(dir) = last.working_dir.as_deref().filter(|dir| dir.is_dir()).or(env.working_dir()) {
            last_env = last_env.with_working_dir(dir);
        }
        let command = command_line(last);
        let refuse = |reason: &str| {
            let text = format!("the last start cannot be repeated: {reason}\nIt was: {command}");
            Failure::new(Exit::BadConfig, format!("{text}\nDo you want another node, or other settings? {ADVICE}"))
        };
        let mut selection = Self::load(&last.paths, &last_env).map_err(|failure| refuse(&failure.message))?;
        let differences = selection.record.differences_from(last);
        if differences.iter().any(|difference| *difference != Difference::FileEdited) {
            return Err(refuse(&differences.iter().map(Difference::text).collect::<Vec<_>>().join("; ")));
        }
        // The disk may not be mounted.
        if !has_entries(&last.data_dir) {
            return Err(refuse(&format!("its data folder {} is missing or empty", last.data_dir.display())));
        }
        selection.notes.push(format!("repeating the last start: {command}"));
        selection.notes.extend(differences.iter().map(warning));
        Ok(selection)
    }

    /// Uses the defaults. Refuses if there are signs of a node whose start is not recorded, such as one of 0.5.
    pub(super) fn for_new_node(env: &Env) -> Result<Self, Failure> {
        let mut selection = Self::load(&NodePaths::default(), env)?;
        let StartRecord { data_dir, runtime_dir, .. } = &selection.record;
        let reason = if has_entries(data_dir) {
            format!("{} has data of a node", data_dir.display())
        } else if runtime_dir.join(SAVED_CONFIG_FILE).exists() {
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

    fn load(paths: &NodePaths, env: &Env) -> Result<Self, Failure> {
        let flags = folder_flags(paths.data.as_deref(), paths.runtime.as_deref());
        let inputs = Inputs { env: env.clone(), flags: &flags, ..Inputs::default() };
        let loaded = wk_config::load_file(paths.config.as_deref(), false, &inputs)
            .map_err(|err| Failure::new(Exit::BadConfig, err.to_string()))?;
        let uid = rustix::process::geteuid().as_raw();
        let runtime_dir = wk_config::runtime_dir(&loaded.config, env, uid, is_usable_base)
            .map_err(|err| Failure::new(Exit::BadConfig, err.to_string()))?;
        Ok(Self {
            record: StartRecord::new(paths.clone(), env, &loaded.config, &loaded.sources, &runtime_dir),
            config_hash: short_hash(&loaded.config.to_json()),
            notes: Vec::new(),
        })
    }
}

pub(super) fn unknown_last_start(reason: &str) -> Failure {
    let text = format!("no supervisor runs, and the settings of the last start are unknown ({reason}).\n{ADVICE}");
    Failure::new(Exit::Unreachable, text)
}

/// The start as a shell command, without its secrets.
pub(super) fn command_line(record: &StartRecord) -> String {
    let quote = |word: &str| shlex::try_quote(word).unwrap_or_default().into_owned();
    let variables = record.stored_variables().map(|(name, value)| format!("{name}={}", quote(value)));
    let args = record.paths.to_args().into_iter().map(|arg| quote(&arg));
    variables.chain(["wksupervisor run".to_owned()]).chain(args).collect::<Vec<_>>().join(" ")
}

fn warning(difference: &Difference) -> String {
    format!("warning: this start differs from the last one: {}", difference.text())
}

fn has_entries(dir: &Path) -> bool {
    dir.read_dir().is_ok_and(|mut entries| entries.next().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_refused_for_data_with_unknown_settings() {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(home.path().join("wukongim/data/cluster")).unwrap();
        let failure = Selection::for_new_node(&Env::from_pairs([("HOME", home.path().to_str().unwrap())])).unwrap_err();
        assert_eq!(failure.code, Exit::Unreachable.code());
        assert!(failure.message.contains("wukongim/data has data of a node"), "{failure}");
    }

    #[test]
    fn runtime_option_may_name_the_node_or_its_base() {
        for runtime in ["/srv/run", "/srv/run/1001/"] {
            let paths = NodePaths::new(None, Some(Path::new("/srv/my data/")), Some(Path::new(runtime)));
            let record = Selection::from_options(paths, None, &Env::default()).unwrap().record;
            assert_eq!(command_line(&record), "wksupervisor run --data '/srv/my data' --runtime /srv/run");
        }
    }
}
