//! `wkctl conversations rebuild`: makes the channel workers create missing conversations.

use std::collections::HashMap;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep, timeout};
use wk_proto::cluster::v1::Code;
use wk_proto::worker::v1::channel_admin_client::ChannelAdminClient;
use wk_proto::worker::v1::{RebuildConversationsReply as Progress, RebuildConversationsRequest};
use wk_rpc::status::{code_from_status, is_retryable};
use wk_types::{Daemon, Exit, Incarnation, Pool};

use crate::cli::OutputFormat;
use crate::daemon_client::Daemons;
use crate::discovery::NodeSelector;
use crate::failure::Failure;
use crate::json;

/// The command gives up when a channel worker has not answered for this long. The job continues on the workers.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const CHANNEL_WORKER: Daemon = Daemon::Worker(Pool::Channel);

/// Starts the job on the channel workers of all nodes and shows its progress until the end.
pub(crate) async fn rebuild(node: NodeSelector<'_>, output: OutputFormat) -> Result<Exit, Failure> {
    let daemons = Daemons::find(node)?;
    let mut baselines = HashMap::new();
    let mut last_response_at = Instant::now();
    let mut last_printed = None;
    loop {
        match poll_workers(&daemons, &mut baselines).await? {
            Some(progress) => {
                last_response_at = Instant::now();
                if last_printed.replace(progress) != Some(progress) {
                    print_progress(progress, output)?;
                }
                if progress.buckets_left == 0 {
                    return print_result(progress, output);
                }
            }
            None if last_response_at.elapsed() > UNRESPONSIVE_TIMEOUT => {
                let text = "some channel workers do not answer; the others continue the job: check `wkctl status`, \
                 then run this command again";
                return Err(Failure::new(Exit::Unreachable, text));
            }
            None => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Total progress of all channel workers. Starts the job once on each process. `None`: one of them does not answer,
/// or buckets are moving. Counts from before this command began are subtracted.
async fn poll_workers(
    daemons: &Daemons,
    baselines: &mut HashMap<Incarnation, Progress>,
) -> Result<Option<Progress>, Failure> {
    let workers = match daemons.locate(CHANNEL_WORKER).await {
        Ok(workers) if !workers.is_empty() => workers,
        Err(failure) if failure.code != Exit::Unreachable.code() => return Err(failure),
        _ => return Ok(None),
    };
    let mut total = Progress::default();
    for instance in workers {
        let request = RebuildConversationsRequest { start: !baselines.contains_key(&instance.incarnation) };
        let mut worker = ChannelAdminClient::new(daemons.connect(&instance));
        let progress = match timeout(CALL_TIMEOUT, worker.rebuild_conversations(request)).await {
            Ok(Ok(progress)) => progress.into_inner(),
            Ok(Err(status)) if status.code() == tonic::Code::PermissionDenied => return Err(status.into()),
            Ok(Err(status)) if code_from_status(&status) == Some(Code::Rejected) => {
                return Err(Failure::new(Exit::Usage, status.message()));
            }
            Ok(Err(status)) if code_from_status(&status) == Some(Code::NotReady) => {
                return Err(Failure::new(Exit::Temporary, status.message()));
            }
            Ok(Err(status)) if !is_retryable(&status) => {
                return Err(Failure::new(Exit::Bug, format!("{}: {}", instance.instance, status.message())));
            }
            Ok(Err(_)) | Err(_) => return Ok(None),
        };
        let baseline = baselines.entry(instance.incarnation).or_insert(progress);
        total.buckets_left += progress.buckets_left;
        total.channels += progress.channels.saturating_sub(baseline.channels);
        total.rows += progress.rows.saturating_sub(baseline.rows);
    }
    Ok(Some(total))
}

fn progress_json(progress: Progress) -> serde_json::Value {
    json!({ "buckets_left": progress.buckets_left, "channels": progress.channels, "conversations": progress.rows })
}

/// Shows the progress: for people as a line that is overwritten on a terminal, for programs as lines of JSON.
fn print_progress(progress: Progress, output: OutputFormat) -> io::Result<()> {
    let mut out = io::stdout().lock();
    match output {
        OutputFormat::Json => writeln!(out, "{}", progress_json(progress)),
        OutputFormat::Table if out.is_terminal() => {
            write!(out, "\r\x1b[2K{} channels checked, {} parts left", progress.channels, progress.buckets_left)?;
            out.flush()
        }
        OutputFormat::Table | OutputFormat::Yaml | OutputFormat::Name => Ok(()),
    }
}

fn print_result(progress: Progress, output: OutputFormat) -> Result<Exit, Failure> {
    let mut out = io::stdout().lock();
    match output {
        OutputFormat::Table => {
            let clear_line = if out.is_terminal() { "\r\x1b[2K" } else { "" };
            writeln!(
                out,
                "{clear_line}{} missing conversations were created; {} channels checked",
                progress.rows, progress.channels
            )?;
        }
        OutputFormat::Yaml => writeln!(out, "{}", json::to_yaml(&progress_json(progress)))?,
        OutputFormat::Json | OutputFormat::Name => {}
    }
    Ok(Exit::Success)
}
