//! Reads the configuration. If some keys are invalid, the others are used, so that the other checks can still run.

use std::path::Path;

use wk_config::Env;
use wk_ctl::config_loading::EnvFileProblem;
use wk_os::error::error_chain;

use super::finding::{Finding, error, existing_ancestor, passed, warning};
use super::run_as::{Permission, RunAs};
use crate::config::{Config, ConfigSource, LoadError, PublicAddr};

/// Returns the findings, the configuration, and whether a node would run with it. An invalid configuration is read
/// again without the invalid keys. If the file is missing or is not YAML, no configuration is returned.
pub(super) fn load_and_check(
    config_source: &ConfigSource,
    env: &Env,
    run_as: &RunAs,
) -> (Vec<Finding>, Option<(Config, bool)>) {
    let systemd_dirs = run_as.systemd_dirs();
    let is_usable = |base: &Path| {
        systemd_dirs.iter().any(|dir| base.starts_with(dir))
            || run_as.account.can_access(existing_ancestor(base), Permission::CreateFiles)
    };
    let load =
        |skipped_keys: &[String]| Config::load_as_user(config_source, env, run_as.account.uid, is_usable, skipped_keys);
    let first_error = match load(&[]) {
        Ok(config) => {
            let text = format!("valid (node {}, hash {})", config.settings.cluster.node_id, config.hash);
            let mut findings = vec![passed("configuration", text)];
            findings.extend(warning_findings(&config));
            return (findings, Some((config, true)));
        }
        Err(err) => err,
    };
    let mut findings = error_findings(&first_error);
    let mut skipped_keys = invalid_keys(&first_error);
    let partial_config = loop {
        match load(&skipped_keys) {
            Ok(config) => break config,
            Err(err) => {
                let new_keys: Vec<String> =
                    invalid_keys(&err).into_iter().filter(|key| !skipped_keys.contains(key)).collect();
                if new_keys.is_empty() {
                    findings.push(warning(
                        "configuration",
                        "binaries, folders and ports were not checked",
                        "correct it first, then check again",
                    ));
                    return (findings, None);
                }
                // Report only missing groups, because they are checked last. Any other new problem is a result of
                // leaving out keys.
                if matches!(err, LoadError::UnknownGroup { .. }) {
                    findings.extend(error_findings(&err));
                }
                skipped_keys.extend(new_keys);
            }
        }
    };
    findings.extend(warning_findings(&partial_config));
    (findings, Some((without_ports_of(partial_config, &skipped_keys), false)))
}

/// Reports the warnings of a start.
fn warning_findings(config: &Config) -> Vec<Finding> {
    let others = config.warnings.iter().map(|text| warning("configuration", text, "see the key in wukongim.yaml"));
    let variables = config.env_file_problems.iter().map(|problem| {
        let advice = match problem {
            EnvFileProblem::Unreadable { .. } => "a reload misses changes in it; `wksupervisor check` as root reads it",
            EnvFileProblem::InvalidName { .. } => "correct it, then check again",
        };
        warning("variables", problem.to_string(), advice)
    });
    others.chain(variables).collect()
}

/// Leaves out the ports of refused keys, because their addresses are now only defaults.
fn without_ports_of(mut config: Config, skipped_keys: &[String]) -> Config {
    let is_valid = |addr: &PublicAddr| !skipped_keys.iter().any(|key| key.eq_ignore_ascii_case(addr.key));
    config.public_addrs.retain(is_valid);
    config.peer_addr = config.peer_addr.filter(is_valid);
    config
}

/// Creates one finding for each problem in the file.
fn error_findings(err: &LoadError) -> Vec<Finding> {
    match err {
        LoadError::Config(config_error) => config_error
            .problems
            .iter()
            .map(|p| error("configuration", p.to_string(), "correct it there, then check again"))
            .collect(),
        LoadError::UnknownGroup { key, .. } => {
            vec![error("configuration", err.to_string(), format!("create the group with groupadd, or correct {key}"))]
        }
        other => vec![error("configuration", error_chain(other), "see the message")],
    }
}

/// Keys that caused a problem.
fn invalid_keys(err: &LoadError) -> Vec<String> {
    match err {
        LoadError::Config(config_error) => {
            config_error.problems.iter().map(|p| p.key.clone()).filter(|key| !key.is_empty()).collect()
        }
        LoadError::UnknownGroup { key, .. } => vec![(*key).to_owned()],
        _ => Vec::new(),
    }
}
