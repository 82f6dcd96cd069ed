//! `wkctl import`: starts the import of data from an original server, and shows its progress. The api does the work, and goes on if this
//! command ends.

use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::time::Duration;

use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;
use wk_config::Env;
use wk_proto::api::v1::import_client::ImportClient;
use wk_proto::api::v1::{self as pb, ImportPhase, ImportState};
use wk_rpc::clock::unix_ms;
use wk_types::{Daemon, Exit};

use crate::cli::{ImportArgs, Output};
use crate::failure::Failure;
use crate::report::{plain_table, render};
use crate::text::{age, thousands};
use crate::webhooks::answer;
use crate::{daemon, json};

/// Variable with the token of the old server. On the command line, other users could see it.
const TOKEN: &str = "WK_IMPORT_TOKEN";
/// Pause between two progress queries.
const ASK_EVERY: Duration = Duration::from_millis(250);
/// Pause between two progress lines if the output is not a terminal.
const LINE_EVERY: Duration = Duration::from_secs(10);
/// Time after the beginning of a phase before its rate is shown, because the first moments are not typical.
const RATE_AFTER_MS: u64 = 3_000;
/// Longest time without an answer. The api may be restarting.
const AWAY_MAX: Duration = Duration::from_secs(60);

type Api = ImportClient<Channel>;

async fn dial(runtime: Option<&Path>, node: Option<u16>, env: &Env) -> Result<Api, Failure> {
    Ok(ImportClient::new(daemon::dial(Daemon::Api, runtime, node, env).await?))
}

/// Starts, stops or follows an import.
pub(crate) async fn run(args: &ImportArgs, runtime: Option<&Path>, node: Option<u16>, output: Output, env: &Env) -> Result<Exit, Failure> {
    let mut api = dial(runtime, node, env).await?;
    if args.stop {
        let state = answer(api.stop(pb::StopImportRequest {})).await?;
        let text = if state.run == 0 {
            "no import goes on; all channels are open for writing"
        } else {
            "the import has ended; all channels are open for writing, and what was taken stays"
        };
        return json::done(output, text);
    }
    if let Some(address) = &args.address {
        let token = args.token.clone().or_else(|| env.get(TOKEN).map(str::to_owned)).unwrap_or_default();
        let address = address.clone();
        let dry_run = args.dry_run;
        let hold = args.hold;
        let parallel = args.parallel;
        let reply = answer(api.start(pb::StartImportRequest { address, token, dry_run, hold, parallel })).await?;
        if let Some(pb::ImportEnd { code, text }) = reply.refused {
            return Err(Failure::told(code, text));
        }
    }
    let mut interrupt = signal(SignalKind::interrupt())?;
    // Both branches are cancel-safe, because the import goes on without this command.
    let state = tokio::select! {
        state = follow(api, output, || dial(runtime, node, env)) => state?,
        _ = interrupt.recv() => {
            writeln!(io::stderr(), "\nthe import goes on: `wkctl import` follows it, `wkctl import --stop` ends it")?;
            return Ok(Exit::TimedOut);
        }
    };
    finish(&state, output)
}

/// Shows the progress until the import has ended.
async fn follow<F>(mut api: Api, output: Output, dial: impl Fn() -> F) -> Result<ImportState, Failure>
where
    F: Future<Output = Result<Api, Failure>>,
{
    let mut shown = Shown { output, terminal: io::stdout().is_terminal(), last: ImportState::default(), at: None };
    let mut heard = Instant::now();
    loop {
        match answer(api.look(pb::LookImportRequest {})).await {
            // A restarted api may not have read the state of the import yet.
            Ok(state) if state.run == 0 && shown.last.run != 0 && heard.elapsed() <= AWAY_MAX => {}
            Ok(state) if state.run == 0 => {
                let text = "no import goes on: wkctl import http://old-server:5001 begins one. If channels refuse messages because of an import, \
                            as after a restore, wkctl import --stop opens them";
                return Err(Failure::new(Exit::Usage, text));
            }
            Ok(state) => {
                heard = Instant::now();
                shown.show(&state)?;
                if state.end.is_some() {
                    return Ok(state);
                }
            }
            Err(failure) if heard.elapsed() > AWAY_MAX => return Err(failure),
            // A restarted api has another socket.
            Err(_) => api = dial().await.unwrap_or(api),
        }
        sleep(ASK_EVERY).await;
    }
}

/// Progress that was shown last.
struct Shown {
    output: Output,
    terminal: bool,
    last: ImportState,
    at: Option<Instant>,
}

impl Shown {
    fn show(&mut self, state: &ImportState) -> io::Result<()> {
        let mut out = io::stdout().lock();
        let due = self.at.is_none_or(|at| at.elapsed() >= LINE_EVERY) || state.phase != self.last.phase;
        match self.output {
            Output::Table if self.terminal => {
                write!(out, "\r\x1b[2K{}", line(state, now_ms()))?;
                out.flush()?;
            }
            _ if state.end.is_some() || !due => return Ok(()),
            Output::Table => writeln!(out, "{}", line(state, now_ms()))?,
            Output::Json | Output::Yaml => writeln!(out, "{}", json::of_stream(&value(state), self.output))?,
            Output::Name => {}
        }
        (self.last, self.at) = (state.clone(), Some(Instant::now()));
        Ok(())
    }
}

fn name(phase: ImportPhase) -> &'static str {
    match phase {
        ImportPhase::Unspecified | ImportPhase::Look => "look",
        ImportPhase::Claim => "claim",
        ImportPhase::People => "users",
        ImportPhase::Channels => "channels",
        ImportPhase::Messages => "messages",
        ImportPhase::Check => "check",
    }
}

fn value(state: &ImportState) -> serde_json::Value {
    json::with(state, json!({ "phase": name(state.phase()) }))
}

/// Progress in one line: phase, done, left, rate and remaining time, or the reason why the import has stopped.
fn line(state: &ImportState, now_ms: u64) -> String {
    let phase = match state.phase() {
        ImportPhase::Unspecified | ImportPhase::Look => "looking",
        ImportPhase::Claim if state.dry_run => "counting channels",
        ImportPhase::Claim => "closing channels that lack messages",
        ImportPhase::People => "users",
        ImportPhase::Channels => "channels",
        ImportPhase::Messages => "messages",
        ImportPhase::Check => "comparing",
    };
    let took_ms = now_ms.saturating_sub(state.phase_since_ms).max(1);
    let rate = if took_ms < RATE_AFTER_MS { 0 } else { state.done * 1000 / took_ms };
    let mut text = format!("{phase}: {}", thousands(state.done));
    if state.all > 0 {
        text += &format!(" of {}", thousands(state.all.max(state.done)));
    }
    if rate > 0 {
        text += &format!(", {} a second", thousands(rate));
        if state.all > state.done {
            text += &format!(", {} left", age((state.all - state.done) * 1000 / rate));
        }
    }
    if state.trouble.is_empty() { text } else { format!("{text}; waits: {}", state.trouble) }
}

/// Table of results.
fn table(state: &ImportState) -> String {
    let mut table = plain_table(&["", "THERE", "TAKEN", "REPLACED HERE"], 1);
    for row in state.rows.iter().filter(|row| row.there + row.taken > 0) {
        let count = |count: u64| if count == 0 { "-".to_owned() } else { thousands(count) };
        table.add_row(vec![row.what.clone(), thousands(row.there), count(row.taken), count(row.replaced)]);
    }
    let mut text = render(&table);
    for left in &state.left {
        let more = if left.count > left.examples.len() as u64 { ", …" } else { "" };
        text += &format!("\nleft out: {} ({}): {}{more}", left.why, thousands(left.count), left.examples.join(", "));
    }
    for warning in &state.warnings {
        text += &format!("\nwarning: {warning}");
    }
    text
}

fn finish(state: &ImportState, output: Output) -> Result<Exit, Failure> {
    let end = state.end.clone().unwrap_or_default();
    let mut out = io::stdout().lock();
    match output {
        Output::Table => {
            let line = if out.is_terminal() { "\r\x1b[2K" } else { "" };
            writeln!(out, "{line}{}", table(state))?;
            if end.code == 0 {
                let next = if state.dry_run { "nothing was changed" } else { "run the same command again to import newer data" };
                writeln!(out, "{}", if end.text.is_empty() { next.to_owned() } else { format!("{}; {next}", end.text) })?;
            }
        }
        Output::Json | Output::Yaml => writeln!(out, "{}", json::of_stream(&value(state), output))?,
        Output::Name => {}
    }
    match end.code {
        0 => Ok(Exit::Done),
        code => Err(Failure::told(code, if end.text.is_empty() { "something differs: see the table".to_owned() } else { end.text })),
    }
}

fn now_ms() -> u64 {
    u64::try_from(unix_ms()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state() -> ImportState {
        let row = |what: &str, there, taken| pb::ImportRow { what: what.to_owned(), there, taken, replaced: 0 };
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
    fn a_line_says_how_long_it_takes() {
        assert_eq!(line(&state(), 11_000), "messages: 40,000 of 100,000, 4,000 a second, 15s left");
        let waits = ImportState { trouble: "no answer".to_owned(), done: 0, all: 0, ..state() };
        assert_eq!(line(&waits, 11_000), "messages: 0; waits: no answer");
        assert_eq!(line(&state(), 1_500), "messages: 40,000 of 100,000", "too early to say");
    }

    #[test]
    fn the_table_names_what_was_left_out() {
        let text = table(&state());
        assert!(text.contains("1,200") && !text.contains("streams") && text.ends_with("left out: too long (7): g1, …"), "{text}");
    }

    #[test]
    fn programs_read_the_name_of_the_phase() {
        assert_eq!((&value(&state())["phase"], &value(&state())["done"]), (&json!("messages"), &json!(40_000)));
    }
}
