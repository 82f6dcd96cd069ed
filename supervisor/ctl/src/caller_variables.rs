//! Warns about `WK_*` variables of the caller that a command does not pass on. A running node keeps its own.

use crate::cli::{Command, OutputFormat};
use crate::discovery::{NodeSelector, NodeState};
use crate::installation::{self, ENV_FILE_PATH};
use crate::json;
use crate::saved_config::{ConfigOrigin, SavedConfig};

/// Warns if the command starts daemons or reads their configuration, and the node lacks a variable of the caller.
pub(crate) fn warn_if_ignored(command: &Command, node: NodeSelector<'_>, state: &NodeState, output: OutputFormat) {
    let uses_settings = matches!(
        command,
        Command::Start { .. }
            | Command::Restart { .. }
            | Command::Roll { .. }
            | Command::Scale { .. }
            | Command::Reexec
            | Command::Config { .. }
            | Command::Check(_)
            // The unit calls a reload with `--pid`, and with the new variables of the node.
            | Command::Reload { pid: None, .. }
    );
    if !uses_settings || node.env.key_variables().next().is_none() {
        return;
    }
    let origin = match state {
        NodeState::Supervised { dir } => SavedConfig::read(dir).map(|saved| saved.origin),
        NodeState::Inaccessible { .. } => return,
        _ if node.is_for_installation() => {
            installation::load().ok().map(|loaded| ConfigOrigin::new(&loaded.source, &loaded.env))
        }
        // A new supervisor gets the variables of the caller.
        _ => return,
    };
    let difference = match origin {
        Some(_) => "the node has another value, or none",
        None => "the node has its own variables",
    };
    let advice = if node.is_for_installation() {
        format!("Set it in {ENV_FILE_PATH}")
    } else {
        "To apply it, run `wkctl stop --supervisor`, and start the node with --config or --data".to_owned()
    };
    for (name, value) in node.env.key_variables() {
        if !origin.as_ref().is_some_and(|origin| origin.has_variable(name, value)) {
            json::print_warning(output, &format!("{name} of this shell is ignored: {difference}. {advice}"));
        }
    }
}
