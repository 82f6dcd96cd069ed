//! Checks that the user of the node can read the files that variables `WK_<KEY>_FILE` name.

use std::path::Path;

use wk_config::Source;

use super::finding::{Finding, error};
use super::run_as::{Permission, RunAs};
use crate::config::Config;

const SUBJECT: &str = "secret";

/// The caller has read these files, so their paths are no secrets that were set by mistake, and may be shown.
pub(super) fn check(config: &Config, run_as: &RunAs) -> Vec<Finding> {
    let working_dir = config.env.working_dir().unwrap_or(Path::new(""));
    let check_source = |source: &Source| match source {
        Source::Env(variable) if variable.ends_with("_FILE") => {
            check_readable(variable, &working_dir.join(config.env.get(variable)?.trim()), run_as)
        }
        _ => None,
    };
    config.key_sources.values().filter_map(check_source).collect()
}

fn check_readable(variable: &str, file: &Path, run_as: &RunAs) -> Option<Finding> {
    let name = &run_as.account.name;
    let path = file.display();
    if run_as.is_hidden(file) {
        let text = format!("{variable}: {path} is hidden by ProtectHome= of the unit");
        return Some(error(SUBJECT, text, "put it into /etc/wukongim"));
    }
    let is_unreadable = file.exists() && !run_as.account.can_access(file, Permission::Read);
    let advice = format!("chgrp {name} {path} && chmod g+r {path}, and g+x on its folders");
    is_unreadable.then(|| error(SUBJECT, format!("{variable}: {path} cannot be read by {name}"), advice))
}
