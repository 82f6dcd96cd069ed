//! `wkctl check`: runs the check of `wksupervisor` on the configuration of the node.

use std::io::{self, Write as _};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde_json::json;
use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use crate::cli::{CheckArgs, Command, OutputFormat};
use crate::config_loading::ConfigSource;
use crate::discovery::{NodeSelector, NodeState};
use crate::failure::Failure;
use crate::installation::{self, CONFIG_PATH, SUPERVISOR_UNIT};
use crate::{client, json, launch};

/// Timeout of a check in the supervisor. It reads the descriptors of all processes.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// The supervisor has the variables and the rights with which it would reload.
pub(crate) async fn run_in_supervisor(dir: &Path, args: CheckArgs, output: OutputFormat) -> Result<Exit, Failure> {
    client::ensure_responsive(dir).await?;
    let request = pb::CheckRequest { strict: args.strict };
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
    let record = launch::record_of(node, state);
    if node.is_for_installation() {
        let file = installation::unit(SUPERVISOR_UNIT).config_path().unwrap_or_else(|| CONFIG_PATH.into());
        if std::fs::File::open(&file).is_err_and(|err| err.kind() == io::ErrorKind::PermissionDenied) {
            return Err(Failure::new(Exit::Denied, format!("{}: permission denied; run this as root", file.display())));
        }
        check.arg("--config").arg(file);
        if matches!(state, NodeState::Units { .. }) {
            check.arg("--units");
        }
    } else if !matches!(state, NodeState::Unsupervised { .. })
        && let Some(file) = launch::new_file(record.as_ref(), node)?
    {
        check.args(ConfigSource::new(Some(&file), None, node.runtime).to_args());
    } else if let Some(mut record) = record {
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
    if args.strict {
        check.arg("--strict");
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
