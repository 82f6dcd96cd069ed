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
    let mut findings = Vec::new();
    for source in config.key_sources.values() {
        if let Source::Env(variable) = source
            && variable.ends_with("_FILE")
            && let Some(file) = config.env.get(variable)
        {
            findings.extend(check_readable(variable, &working_dir.join(file.trim()), run_as));
        }
    }
    findings
}

fn check_readable(variable: &str, file: &Path, run_as: &RunAs) -> Option<Finding> {
    let name = &run_as.account.name;
    let path = file.display();
    if run_as.is_hidden(file) {
        let text = format!("{variable}: {path} is hidden by ProtectHome= of the unit");
        return Some(error(SUBJECT, text, "put it into /etc/wukongim"));
    }
    if !file.exists() || run_as.account.can_access(file, Permission::Read) {
        return None;
    }
    let advice = format!("chgrp {name} {path} && chmod g+r {path}, and g+x on its folders");
    Some(error(SUBJECT, format!("{variable}: {path} cannot be read by {name}"), advice))
}
