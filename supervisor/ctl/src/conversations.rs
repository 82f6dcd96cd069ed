//! `wkctl conversations rebuild`: makes the channel workers create missing conversations.

use std::collections::HashMap;
use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep, timeout};
use wk_config::Env;
use wk_proto::cluster::v1::Code;
use wk_proto::worker::v1::channel_admin_client::ChannelAdminClient;
use wk_proto::worker::v1::{RebuildConversationsReply as Progress, RebuildConversationsRequest};
use wk_rpc::status::{code_of, retryable};
use wk_rpc::{Row, TableWatch, dial_lazy};
use wk_types::{Daemon, Exit, Incarnation, Pool};

use crate::cli::Output;
use crate::failure::Failure;
use crate::{json, systemd};

/// The command gives up when a channel worker has not answered for this long. The job continues on the workers.
const SILENT_MAX: Duration = Duration::from_secs(30);
/// Timeout for one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);
/// Pause between two progress queries.
const ASK_EVERY: Duration = Duration::from_millis(250);

/// Starts the job on every channel worker and shows its progress until the end.
pub(crate) async fn rebuild(runtime: Option<&Path>, node: Option<u16>, output: Output, env: &Env) -> Result<Exit, Failure> {
    let table = wk_rpc::table::watch(systemd::node_socket(runtime, node, env)?, "wkctl", 0);
    let mut started = HashMap::new();
    let mut heard = Instant::now();
    let mut shown = None;
    loop {
        match ask_all(&table, &mut started).await? {
            Some(progress) => {
                heard = Instant::now();
                if shown.replace(progress) != Some(progress) {
                    show(progress, output)?;
                }
                if progress.buckets_left == 0 {
                    return finish(progress, output);
                }
            }
            None if heard.elapsed() > SILENT_MAX => {
                let text = "not every channel worker answers; those that have begun continue: look at `wkctl status`, then call this again";
                return Err(Failure::new(Exit::Unreachable, text));
            }
            None => {}
        }
        sleep(ASK_EVERY).await;
    }
}

/// Total progress of all channel workers. Starts the job once on each process. `None`: one of them does not answer. Counts from before this
/// command began are subtracted.
async fn ask_all(table: &TableWatch, started: &mut HashMap<Incarnation, Progress>) -> Result<Option<Progress>, Failure> {
    let table = table.get();
    let workers: Vec<&Row> = table.instances_of(Daemon::Worker(Pool::Channel)).collect();
    if workers.is_empty() || !workers.iter().all(|row| row.dialable()) {
        return Ok(None);
    }
    let mut sum = Progress::default();
    for row in workers {
        let request = RebuildConversationsRequest { start: !started.contains_key(&row.incarnation) };
        let mut worker = ChannelAdminClient::new(dial_lazy(&row.link_socket));
        let progress = match timeout(CALL_TIMEOUT, worker.rebuild_conversations(request)).await {
            Ok(Ok(progress)) => progress.into_inner(),
            Ok(Err(status)) if code_of(&status) == Some(Code::Rejected) => return Err(Failure::new(Exit::Usage, status.message())),
            Ok(Err(status)) if code_of(&status) == Some(Code::NotReady) => return Err(Failure::new(Exit::Temporary, status.message())),
            Ok(Err(status)) if !retryable(&status) => {
                return Err(Failure::new(Exit::Bug, format!("{}: {}", row.name, status.message())));
            }
            Ok(Err(_)) | Err(_) => return Ok(None),
        };
        let before = started.entry(row.incarnation).or_insert(progress);
        sum.buckets_left += progress.buckets_left;
        sum.channels += progress.channels.saturating_sub(before.channels);
        sum.rows += progress.rows.saturating_sub(before.rows);
    }
    Ok(Some(sum))
}

fn value(progress: Progress) -> serde_json::Value {
    json!({ "buckets_left": progress.buckets_left, "channels": progress.channels, "conversations": progress.rows })
}

/// Shows the progress: for people as a line that is overwritten on a terminal, for programs as lines of JSON.
fn show(progress: Progress, output: Output) -> io::Result<()> {
    let mut out = io::stdout().lock();
    match output {
        Output::Json => writeln!(out, "{}", value(progress)),
        Output::Table if out.is_terminal() => {
            write!(out, "\r\x1b[2K{} channels looked at, {} parts left", progress.channels, progress.buckets_left)?;
            out.flush()
        }
        Output::Table | Output::Yaml | Output::Name => Ok(()),
    }
}

fn finish(progress: Progress, output: Output) -> Result<Exit, Failure> {
    let mut out = io::stdout().lock();
    match output {
        Output::Table => {
            let line = if out.is_terminal() { "\r\x1b[2K" } else { "" };
            writeln!(out, "{line}{} conversations were missing and are made; {} channels looked at", progress.rows, progress.channels)?;
        }
        Output::Yaml => writeln!(out, "{}", json::yaml(&value(progress)))?,
        Output::Json | Output::Name => {}
    }
    Ok(Exit::Done)
}
