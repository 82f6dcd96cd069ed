//! `wkctl import`: starts the import of data from an original server, and shows its progress. The api does the work,
//! and goes on if this command ends.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};
use tonic::{Response, Status};
use wk_os::clock::unix_ms_u64;
use wk_proto::api::v1::import_client::ImportClient;
use wk_proto::api::v1::{self as pb, ImportPhase, ImportState};
use wk_types::{Daemon, Exit};

use crate::cli::{ImportArgs, OutputFormat};
use crate::daemon_client::DaemonChannel;
use crate::discovery::NodeSelector;
use crate::failure::Failure;
use crate::humanize::{format_duration, format_thousands};
use crate::report::{plain_table, table_to_string};
use crate::webhooks::await_response;
use crate::{daemon_client, json};

/// Variable with the token of the old server. On the command line, other users could see it.
const TOKEN_ENV_VAR: &str = "WK_IMPORT_TOKEN";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between progress lines if the output is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);
/// Time after the beginning of a phase before its rate is shown, because the first moments are not typical.
const RATE_WARMUP_MS: u64 = 3_000;
/// Longest time without a response. The api may be restarting.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(60);

type ApiClient = ImportClient<DaemonChannel>;

async fn dial(node: NodeSelector<'_>) -> Result<ApiClient, Failure> {
    Ok(ImportClient::new(daemon_client::dial(Daemon::Api, node).await?))
}

/// Makes an idempotent call. If the api does not answer, it is repeated, because another node may be taking over.
async fn call_with_retry<T>(
    dial: &impl AsyncFn() -> Result<ApiClient, Failure>,
    call: impl AsyncFn(ApiClient) -> Result<Response<T>, Status>,
) -> Result<T, Failure> {
    let deadline = Instant::now() + UNRESPONSIVE_TIMEOUT;
    let mut is_first = true;
    loop {
        match await_response(call(dial().await?)).await {
            Err(failure) if failure.code == Exit::Unreachable.code() && Instant::now() < deadline => {
                if std::mem::take(&mut is_first) {
                    writeln!(io::stderr(), "the api does not answer: waiting for a restart or a failover")?;
                }
            }
            result => return result,
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Starts, stops or follows an import.
pub(crate) async fn run(args: &ImportArgs, node: NodeSelector<'_>, output: OutputFormat) -> Result<Exit, Failure> {
    let dial = async || dial(node).await;
    if args.stop {
        let state = call_with_retry(&dial, async |mut api| api.stop(pb::StopImportRequest {}).await).await?;
        let text = if state.run == 0 {
            "no import is running; all channels are open for writing"
        } else {
            "the import has ended; all channels are open for writing, and the imported data is kept"
        };
        return json::print_success(output, text);
    }
    if let Some(address) = &args.address {
        let token = args.token.clone().or_else(|| node.env.get(TOKEN_ENV_VAR).map(str::to_owned)).unwrap_or_default();
        let ImportArgs { dry_run, hold, parallel, .. } = *args;
        let request = pb::StartImportRequest { address: address.clone(), token, dry_run, hold, parallel };
        let reply = call_with_retry(&dial, async |mut api| api.start(request.clone()).await).await?;
        if let Some(pb::ImportEnd { code, text }) = reply.refused {
            return Err(Failure::with_code(code, text));
        }
    }
    let mut interrupt = signal(SignalKind::interrupt())?;
    // Both branches are cancel-safe, because the import goes on without this command.
    let state = tokio::select! {
        state = follow_progress(output, &dial) => state?,
        _ = interrupt.recv() => {
            writeln!(io::stderr(), "\nthe import continues: `wkctl import` follows it, `wkctl import --stop` ends it")?;
            return Ok(Exit::TimedOut);
        }
    };
    print_result(&state, output)
}

/// Shows the progress until the import has ended.
async fn follow_progress(
    output: OutputFormat,
    dial: &impl AsyncFn() -> Result<ApiClient, Failure>,
) -> Result<ImportState, Failure> {
    let mut api_client = dial().await?;
    let mut printer = ProgressPrinter {
        output,
        is_terminal: io::stdout().is_terminal(),
        last_state: ImportState::default(),
        printed_at: None,
    };
    let mut last_response_at = Instant::now();
    loop {
        match await_response(api_client.look(pb::ImportStatusRequest {})).await {
            // A restarted api may not have read the state of the import yet.
            Ok(state)
                if state.run == 0
                    && printer.last_state.run != 0
                    && last_response_at.elapsed() <= UNRESPONSIVE_TIMEOUT => {}
            Ok(state) if state.run == 0 => {
                let text = "no import is running: wkctl import http://old-server:5001 begins one. If channels refuse \
                    messages because of an import, as after a restore, wkctl import --stop opens them";
                return Err(Failure::new(Exit::Usage, text));
            }
            Ok(state) => {
                last_response_at = Instant::now();
                printer.print(&state)?;
                if state.end.is_some() {
                    return Ok(state);
                }
            }
            Err(failure) if last_response_at.elapsed() > UNRESPONSIVE_TIMEOUT => return Err(failure),
            // A restarted api has another socket.
            Err(_) => api_client = dial().await.unwrap_or(api_client),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Prints the progress, and remembers what it printed last.
struct ProgressPrinter {
    output: OutputFormat,
    is_terminal: bool,
    last_state: ImportState,
    printed_at: Option<Instant>,
}

impl ProgressPrinter {
    fn print(&mut self, state: &ImportState) -> io::Result<()> {
        let mut out = io::stdout().lock();
        let is_due = self.printed_at.is_none_or(|printed_at| printed_at.elapsed() >= LINE_INTERVAL)
            || state.phase != self.last_state.phase;
        match self.output {
            OutputFormat::Table if self.is_terminal => {
                write!(out, "\r\x1b[2K{}", progress_line(state, unix_ms_u64()))?;
                out.flush()?;
            }
            _ if state.end.is_some() || !is_due => return Ok(()),
            OutputFormat::Table => writeln!(out, "{}", progress_line(state, unix_ms_u64()))?,
            OutputFormat::Json | OutputFormat::Yaml => {
                writeln!(out, "{}", json::stream_item(&state_json(state), self.output))?
            }
            OutputFormat::Name => {}
        }
        (self.last_state, self.printed_at) = (state.clone(), Some(Instant::now()));
        Ok(())
    }
}

fn phase_name(phase: ImportPhase) -> &'static str {
    match phase {
        ImportPhase::Unspecified | ImportPhase::Look => "look",
        ImportPhase::Claim => "claim",
        ImportPhase::People => "users",
        ImportPhase::Channels => "channels",
        ImportPhase::Messages => "messages",
        ImportPhase::Check => "check",
    }
}

fn state_json(state: &ImportState) -> serde_json::Value {
    json::merge(state, json!({ "phase": phase_name(state.phase()) }))
}

/// Progress in one line: phase, done, left, rate and remaining time, or the reason why the import has stopped.
fn progress_line(state: &ImportState, now_ms: u64) -> String {
    let phase = match state.phase() {
        ImportPhase::Unspecified | ImportPhase::Look => "looking",
        ImportPhase::Claim if state.dry_run => "counting channels",
        ImportPhase::Claim => "closing channels that lack messages",
        ImportPhase::People => "users",
        ImportPhase::Channels => "channels",
        ImportPhase::Messages => "messages",
        ImportPhase::Check => "comparing",
    };
    let elapsed_ms = now_ms.saturating_sub(state.phase_since_ms).max(1);
    let rate = if elapsed_ms < RATE_WARMUP_MS { 0 } else { state.done * 1000 / elapsed_ms };
    let mut text = format!("{phase}: {}", format_thousands(state.done));
    if state.all > 0 {
        text += &format!(" of {}", format_thousands(state.all.max(state.done)));
    }
    if rate > 0 {
        text += &format!(", {} a second", format_thousands(rate));
        if state.all > state.done {
            text += &format!(", {} left", format_duration((state.all - state.done) * 1000 / rate));
        }
    }
    if state.trouble.is_empty() { text } else { format!("{text}; waits: {}", state.trouble) }
}

/// Table of results.
fn render_table(state: &ImportState) -> String {
    let mut table = plain_table(&["", "THERE", "TAKEN", "REPLACED HERE"], 1);
    for row in state.rows.iter().filter(|row| row.there + row.taken > 0) {
        table.add_row(vec![
            row.what.clone(),
            format_thousands(row.there),
            format_count(row.taken),
            format_count(row.replaced),
        ]);
    }
    let mut text = table_to_string(&table);
    for skipped in &state.left {
        let ellipsis = if skipped.count > skipped.examples.len() as u64 { ", …" } else { "" };
        text += &format!(
            "\nleft out: {} ({}): {}{ellipsis}",
            skipped.why,
            format_thousands(skipped.count),
            skipped.examples.join(", ")
        );
    }
    for warning in &state.warnings {
        text += &format!("\nwarning: {warning}");
    }
    text
}

fn format_count(count: u64) -> String {
    if count == 0 { "-".to_owned() } else { format_thousands(count) }
}

fn print_result(state: &ImportState, output: OutputFormat) -> Result<Exit, Failure> {
    let end = state.end.clone().unwrap_or_default();
    let mut out = io::stdout().lock();
    match output {
        OutputFormat::Table => {
            let clear_line = if out.is_terminal() { "\r\x1b[2K" } else { "" };
            writeln!(out, "{clear_line}{}", render_table(state))?;
            if end.code == 0 {
                let advice = if state.dry_run {
                    "nothing was changed"
                } else {
                    "run the same command again to import newer data"
                };
                writeln!(
                    out,
                    "{}",
                    if end.text.is_empty() { advice.to_owned() } else { format!("{}; {advice}", end.text) }
                )?;
            }
        }
        OutputFormat::Json | OutputFormat::Yaml => writeln!(out, "{}", json::stream_item(&state_json(state), output))?,
        OutputFormat::Name => {}
    }
    match end.code {
        0 => Ok(Exit::Success),
        code => Err(Failure::with_code(
            code,
            if end.text.is_empty() {
                "the imported data differs from the old server: see the table".to_owned()
            } else {
                end.text
            },
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state() -> ImportState {
        let row = |kind: &str, source_count, imported| pb::ImportRow {
            what: kind.to_owned(),
            there: source_count,
            taken: imported,
            replaced: 0,
        };
        ImportState {
            run: 1,
            phase: ImportPhase::Messages.into(),
            done: 40_000,
            all: 100_000,
            phase_since_ms: 1_000,
            rows: vec![row("users", 1_200, 0), row("messages", 100_000, 40_000), row("streams", 0, 0)],
            left: vec![pb::ImportLeft { why: "too long".to_owned(), count: 7, examples: vec!["g1".to_owned()] }],
            ..ImportState::default()
        }
    }

    #[test]
    fn progress_line_shows_rate_and_remaining_time() {
        assert_eq!(progress_line(&state(), 11_000), "messages: 40,000 of 100,000, 4,000 a second, 15s left");
        let stalled = ImportState { trouble: "no answer".to_owned(), done: 0, all: 0, ..state() };
        assert_eq!(progress_line(&stalled, 11_000), "messages: 0; waits: no answer");
        assert_eq!(progress_line(&state(), 1_500), "messages: 40,000 of 100,000", "too early to estimate a rate");
    }

    #[test]
    fn table_lists_skipped_items() {
        let text = render_table(&state());
        assert!(text.contains("1,200"), "{text}");
        assert!(!text.contains("streams"), "{text}");
        assert!(text.ends_with("left out: too long (7): g1, …"), "{text}");
    }

    #[test]
    fn json_has_phase_name() {
        assert_eq!(
            (&state_json(&state())["phase"], &state_json(&state())["done"]),
            (&json!("messages"), &json!(40_000))
        );
    }
}
