//! Reads the configuration. If some keys are invalid, the others are used, so that the other checks can still run.

use std::path::Path;

use wk_config::{ConfigError, Env};

use super::finding::{Finding, error, fine, nearest, warning};
use super::run_as::{RunAs, Want};
use crate::config::{Config, LoadError, Source};
use crate::failure::chain;

/// Returns the findings, the configuration, and whether a node would run with it. An invalid configuration is read again without the
/// invalid keys. If the file is missing or is not YAML, no configuration is returned.
pub(super) fn configuration(source: &Source, env: &Env, run_as: &RunAs) -> (Vec<Finding>, Option<(Config, bool)>) {
    let made = run_as.made();
    let usable = |base: &Path| made.iter().any(|dir| base.starts_with(dir)) || run_as.judge.may(nearest(base), Want::Fill);
    let load = |without: &[String]| Config::of(source, env, run_as.judge.uid, usable, without);
    let refused = match load(&[]) {
        Ok(mut config) => {
            let left_out = std::mem::take(&mut config.left_out);
            let valid = left_out.is_empty();
            let mut found = match valid {
                true => vec![fine("configuration", format!("valid (node {}, hash {})", config.node_id, config.hash))],
                false => findings(&ConfigError { problems: left_out }.into()),
            };
            found.extend(warnings(&config));
            return (found, Some((config, valid)));
        }
        Err(err) => err,
    };
    let (mut found, mut without) = (findings(&refused), keys(&refused));
    let rest = loop {
        match load(&without) {
            Ok(config) => break config,
            Err(err) => {
                let more: Vec<String> = keys(&err).into_iter().filter(|key| !without.contains(key)).collect();
                if more.is_empty() {
                    found.push(warning(
                        "configuration",
                        "binaries, folders and ports were not looked at",
                        "correct it first, then check again",
                    ));
                    return (found, None);
                }
                // Report only missing groups, because they are checked last. Any other new problem is a result of leaving out keys.
                if matches!(err, LoadError::Group { .. }) {
                    found.extend(findings(&err));
                }
                without.extend(more);
            }
        }
    };
    found.extend(warnings(&rest));
    (found, Some((without_ports_of(rest, &without), false)))
}

fn warnings(config: &Config) -> impl Iterator<Item = Finding> {
    config.warnings.iter().map(|text| warning("configuration", text, "see the key in wukongim.yaml"))
}

/// Leaves out the ports of refused keys, because their addresses are now only defaults.
fn without_ports_of(mut config: Config, refused: &[String]) -> Config {
    config.public.retain(|addr| !refused.iter().any(|key| key.eq_ignore_ascii_case(addr.key)));
    config
}

/// Creates one finding for each problem in the file.
fn findings(err: &LoadError) -> Vec<Finding> {
    match err {
        LoadError::Config(all) => {
            all.problems.iter().map(|p| error("configuration", p.to_string(), "correct it there, then check again")).collect()
        }
        LoadError::Group { key, .. } => {
            vec![error("configuration", err.to_string(), format!("create the group with groupadd, or correct {key}"))]
        }
        other => vec![error("configuration", chain(other), "see the message")],
    }
}

/// Keys that caused a problem.
fn keys(err: &LoadError) -> Vec<String> {
    match err {
        LoadError::Config(all) => all.problems.iter().map(|p| p.key.clone()).filter(|key| !key.is_empty()).collect(),
        LoadError::Group { key, .. } => vec![(*key).to_owned()],
        _ => Vec::new(),
    }
}
