//! `wkctl verify`: lets the cluster daemon read all files of its databases, and prints the damaged ones.

use std::io::{self, Write};

use serde_json::json;
use tonic::{Code, Status};
use wk_proto::cluster::v1::admin_client::AdminClient;
use wk_proto::cluster::v1::{DamagedFile, VerifyProgress, VerifyRequest, VerifyResult};
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_types::{Daemon, Exit};

use crate::backup::progress::ProgressPrinter;
use crate::cli::{OutputFormat, VerifyArgs};
use crate::discovery::NodeSelector;
use crate::failure::Failure;
use crate::humanize::format_bytes;
use crate::{daemon_client, json};

pub(crate) async fn run(args: &VerifyArgs, node: NodeSelector<'_>, output: OutputFormat) -> Result<Exit, Failure> {
    let mut cluster = AdminClient::new(daemon_client::dial(Daemon::Cluster, node).await?)
        .max_decoding_message_size(MESSAGE_BYTES_MAX);
    let request = VerifyRequest { bytes_per_s: args.limit.unwrap_or(0) };
    let mut updates = cluster.verify(request).await.map_err(status_failure)?.into_inner();
    let mut printer = None;
    while let Some(VerifyProgress { done_bytes, total_bytes, result }) =
        updates.message().await.map_err(status_failure)?
    {
        if let Some(result) = result {
            drop(printer);
            writeln!(io::stdout(), "{}", render(&result, total_bytes, output))?;
            return Ok(if result.damaged.is_empty() { Exit::Success } else { Exit::Incomplete });
        }
        // With `-o json`, standard output has only the result.
        let to_stderr = output != OutputFormat::Table;
        printer.get_or_insert_with(|| ProgressPrinter::new(output, to_stderr, total_bytes)).update(done_bytes);
    }
    Err(status_failure(Status::unavailable("the verification ended without a result")))
}

fn render(VerifyResult { files, damaged, remedy }: &VerifyResult, bytes: u64, output: OutputFormat) -> String {
    let summary = format!("{files} files with {} were read", format_bytes(bytes));
    let text = if damaged.is_empty() {
        format!("{summary}: all are intact")
    } else {
        let lines = damaged.iter().map(|DamagedFile { path, cause }| format!("\n  {path}: {cause}"));
        format!("{summary}. Damaged:{}\n{remedy}.", lines.collect::<String>())
    };
    let list: Vec<_> = damaged.iter().map(|file| json!({ "file": file.path, "cause": file.cause })).collect();
    let value =
        json!({ "intact": damaged.is_empty(), "files": files, "bytes": bytes, "damaged": list, "remedy": remedy });
    let names: Vec<&str> = damaged.iter().map(|file| file.path.as_str()).collect();
    json::render_line(output, &value, &text, &names.join("\n"))
}

fn status_failure(status: Status) -> Failure {
    let message = status.message();
    match status.code() {
        Code::ResourceExhausted => Failure::new(Exit::Temporary, message),
        Code::PermissionDenied => Failure::new(Exit::Denied, message),
        Code::Aborted => Failure::new(Exit::Failed, format!("not all files were read: {message}")),
        Code::Unimplemented => {
            Failure::new(Exit::Bug, "the running cluster daemon is older than this wkctl: run `wkctl roll cluster`")
        }
        _ => Failure::new(
            Exit::Unreachable,
            format!("the cluster daemon does not answer ({message}): look at `wkctl why cluster`"),
        ),
    }
}
