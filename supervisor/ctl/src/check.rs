//! `wkctl check`: runs the check of `wksupervisor` on the configuration of the node.

use std::io::{self, Write as _};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde_json::json;
use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use crate::cli::{CheckArgs, Command, OutputFormat};
use crate::discovery::{NodeSelector, NodeState};
use crate::failure::Failure;
use crate::installation::CONFIG_PATH;
use crate::{client, json, launch};

/// Timeout of a check in the supervisor. It reads the descriptors of all processes.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// The supervisor has the variables and the rights with which it would reload.
pub(crate) async fn run_in_supervisor(dir: &Path, args: CheckArgs, output: OutputFormat) -> Result<Exit, Failure> {
    client::ensure_responsive(dir).await?;
    let request = pb::CheckRequest { strict: args.strict, production: args.production };
    let reply = client::dial(dir, CHECK_TIMEOUT).await?.check(request).await?.into_inner();
    print(&reply.report, reply.code == 0, output)
}

/// Checks what the next `wkctl start` would read.
pub(crate) async fn run_without_supervisor(
    command: &Command,
    node: NodeSelector<'_>,
    state: &NodeState,
    output: OutputFormat,
) -> Result<Exit, Failure> {
    let Command::Check(args) = command else { return Err(Failure::misrouted()) };
    let mut check = launch::supervisor_command("check")?;
    if node.is_for_installation() {
        if std::fs::File::open(CONFIG_PATH).is_err_and(|err| err.kind() == io::ErrorKind::PermissionDenied) {
            return Err(Failure::new(Exit::Denied, format!("{CONFIG_PATH}: permission denied; run this as root")));
        }
        check.args(["--config", CONFIG_PATH]);
        if matches!(state, NodeState::Units { .. }) {
            check.arg("--units");
        }
    } else if let Some(mut record) = launch::record_of(node, state) {
        if let Some(reason) = launch::refusal_of(&record, state, node.env) {
            json::print_warning(output, &format!("`wkctl start` needs --config or --data, because {reason}"));
        }
        // This caller may have another default than the one that has started the daemons.
        if let NodeState::Unsupervised { dir, .. } = state {
            record.paths.runtime = dir.parent().map(Path::to_owned);
        }
        launch::apply_record(&mut check, &record, node.env);
    } else {
        let text = "no start of this node is recorded; `wksupervisor check --config FILE` checks a file";
        return Err(Failure::new(Exit::Unreachable, text));
    }
    for (flag, is_given) in [("--strict", args.strict), ("--production", args.production)] {
        if is_given {
            check.arg(flag);
        }
    }
    let result = check.stderr(Stdio::inherit()).stdout(Stdio::piped()).spawn().map_err(launch::spawn_failure)?;
    let result = result.wait_with_output().await?;
    if !result.status.success() && result.status.code() != Some(Exit::BadConfig.code().into()) {
        return Err(Failure::new(Exit::Bug, format!("`wksupervisor check` has failed ({})", result.status)));
    }
    print(&String::from_utf8_lossy(&result.stdout), result.status.success(), output)
}

fn print(report: &str, has_passed: bool, output: OutputFormat) -> Result<Exit, Failure> {
    let exit = if has_passed { Exit::Success } else { Exit::BadConfig };
    let report = report.trim_end();
    let value = json!({ "code": exit.code(), "report": report });
    writeln!(io::stdout(), "{}", json::render_line(output, &value, report, report))?;
    Ok(exit)
}
