//! Commands that change something. Shows the plan, or follows the operation to its end.

use std::io::{self, IsTerminal, Write};

use serde_json::json;
use tonic::{Response, Streaming};
use wk_proto::supervisor::v1 as pb;
use wk_proto::supervisor::v1::op_event::End;
use wk_types::Exit;

use crate::cli::{Output, Waiting};
use crate::failure::Failure;
use crate::patient::Client;
use crate::report;
use crate::{json, plan};

/// An operation to start or to follow.
#[derive(Debug, Clone)]
pub(crate) enum Ask {
    Start(pb::OpRequest),
    Stop(pb::OpRequest),
    Restart {
        request: pb::OpRequest,
        /// Whether a restart of the whole node shows each step and its time.
        verbose: bool,
    },
    Roll(pb::OpRequest),
    Scale(pb::ScaleRequest),
    /// Follow an operation that is already running.
    Wait(u64),
}

impl Ask {
    fn into_plan(self) -> pb::PlanRequest {
        let (kind, op, scale) = match self {
            Self::Start(r) => ("start", Some(r), None),
            Self::Stop(r) => ("stop", Some(r), None),
            Self::Restart { request, .. } => ("restart", Some(request), None),
            Self::Roll(r) => ("roll", Some(r), None),
            Self::Scale(r) => ("scale", None, Some(r)),
            Self::Wait(_) => ("", None, None),
        };
        pb::PlanRequest { kind: kind.into(), op, scale }
    }
}

/// Runs the operation, prints its events, and returns its exit code.
pub(crate) async fn run(mut client: Client, ask: Ask, waiting: &Waiting, output: Output) -> Result<Exit, Failure> {
    if waiting.dry_run {
        let reply = client.plan(ask.into_plan()).await?.into_inner();
        return plan::print(&reply, output);
    }
    let mut op = 0;
    let follow = follow(client, ask, output, &mut op);
    match waiting.timeout {
        None => follow.await,
        Some(within) => match tokio::time::timeout(within, follow).await {
            Ok(code) => code,
            Err(_) => {
                let within = humantime::format_duration(within);
                let text = match op {
                    0 => format!("no answer after {within}; `wkctl op ls` tells whether it has begun"),
                    op => format!("not done after {within}; it goes on: wkctl op wait {op}"),
                };
                Err(Failure::new(Exit::TimedOut, text))
            }
        },
    }
}

async fn follow(mut client: Client, ask: Ask, output: Output, op: &mut u64) -> Result<Exit, Failure> {
    let restarts_all = output == Output::Table && matches!(&ask, Ask::Restart { request, .. } if request.names.is_empty());
    // A restart of the whole node has many steps. They are only printed if it fails.
    let is_brief = restarts_all && matches!(ask, Ask::Restart { verbose: false, .. });
    let mut steps = Vec::new();
    if output == Output::Table && matches!(ask, Ask::Restart { .. } | Ask::Roll(_)) {
        let plan = client.plan(ask.clone().into_plan()).await?.into_inner();
        if let Some(text) = report::disconnects(&plan) {
            let tip = if restarts_all { "\n`wkctl roll` restarts the daemons one by one, and clients stay connected" } else { "" };
            writeln!(io::stdout(), "{text}{tip}")?;
        }
    }
    let events: Result<Response<Streaming<pb::OpEvent>>, tonic::Status> = match ask {
        Ask::Start(request) => client.start(request).await,
        Ask::Stop(request) => client.stop(request).await,
        Ask::Restart { request, .. } => client.restart(request).await,
        Ask::Roll(request) => client.roll(request).await,
        Ask::Scale(request) => client.scale(request).await,
        Ask::Wait(op) => client.wait_op(pb::OpId { op }).await,
    };
    let later = "`wkctl op ls` shows whether the operation began";
    let mut events = events.map_err(|status| {
        let failure = Failure::from(status);
        if failure.silent { Failure { message: format!("{} ({later})", failure.message), ..failure } } else { failure }
    })?;
    let events = events.get_mut();
    let mut progress = Progress::new(output);
    while let Some(event) = events.message().await? {
        *op = event.op.max(*op);
        if output != Output::Table {
            if output == Output::Json {
                writeln!(io::stdout(), "{}", to_json(&event))?;
            }
            if let Some(End::Done(end)) = event.end {
                return finish(&end, output);
            }
            continue;
        }
        match event.end {
            None if !event.held_up_by.is_empty() => progress.held_up(event.at_us, &event.held_up_by)?,
            None if event.text.is_empty() => {}
            None if is_brief => steps.push(step(&event)),
            None => progress.line(&step(&event))?,
            Some(End::Done(end)) if is_brief && end.code == 0 => {
                // Of each table, print only the line with the totals.
                report::end_text(&end).split("\n\n").filter_map(|table| table.lines().last()).try_for_each(|line| progress.line(line))?;
                return json::done(output, &end.message);
            }
            Some(End::Done(end)) => {
                steps.iter().try_for_each(|step| progress.line(step))?;
                progress.clear()?;
                return finish(&end, output);
            }
        }
    }
    progress.clear()?;
    Err(Failure::new(Exit::Unreachable, "the supervisor ended before the operation did"))
}

fn step(event: &pb::OpEvent) -> String {
    format!("{:>10} ms  {:<18} {}", report::ms(event.at_us), event.instance, event.text)
}

/// Progress line that says which instances the operation waits for. On a terminal it stays at the bottom; otherwise a line is printed for
/// each change.
struct Progress {
    terminal: bool,
    shown: bool,
    last: String,
}

impl Progress {
    fn new(output: Output) -> Self {
        Self { terminal: io::stdout().is_terminal() && output == Output::Table, shown: false, last: String::new() }
    }

    fn clear(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.shown) {
            write!(io::stdout(), "\r\x1b[2K")?;
        }
        io::stdout().flush()
    }

    fn line(&mut self, text: &str) -> io::Result<()> {
        self.clear()?;
        writeln!(io::stdout(), "{text}")
    }

    fn held_up(&mut self, at_us: u64, by: &[String]) -> io::Result<()> {
        let who = by.iter().map(|b| b.split(':').next().unwrap_or(b)).collect::<Vec<_>>().join(", ");
        if self.terminal {
            self.clear()?;
            let line = format!("{:>10} ms  waiting for {}", report::ms(at_us), by.join(" · "));
            let width = crate::screen::width().unwrap_or(80);
            write!(io::stdout(), "{}", line.chars().take(width.saturating_sub(1)).collect::<String>())?;
            self.shown = true;
            io::stdout().flush()
        } else if who != self.last {
            self.last = who;
            writeln!(io::stdout(), "{:>10} ms  waiting for {}", report::ms(at_us), by.join(" · "))
        } else {
            Ok(())
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        // After an interrupt or timeout, further output must begin on a new line.
        self.clear().unwrap_or_default();
    }
}

fn to_json(event: &pb::OpEvent) -> serde_json::Value {
    json::with(event, json!({ "end": event.end.as_ref().map(|End::Done(end)| end) }))
}

fn finish(end: &pb::OpEnd, output: Output) -> Result<Exit, Failure> {
    let mut out = io::stdout().lock();
    let text = report::end_text(end);
    if !text.is_empty() && output == Output::Table {
        writeln!(out, "\n{text}\n")?;
    }
    if output == Output::Yaml {
        writeln!(out, "{}", json::yaml(&json::of(end)))?;
    }
    if end.code == 0 {
        if output == Output::Table {
            writeln!(out, "{}", end.message)?;
        }
        Ok(Exit::Done)
    } else {
        out.flush()?;
        Err(Failure::told(end.code, end.message.clone()))
    }
}

/// `wkctl op ls`.
pub(crate) async fn list(mut client: Client, output: Output) -> Result<Exit, Failure> {
    let ops = client.ops(pb::OpsRequest {}).await?.into_inner().ops;
    let numbers: Vec<String> = ops.iter().map(|o| o.op.to_string()).collect();
    json::print(output, &json::of(&ops), numbers.iter().map(String::as_str).collect(), || table(&ops))
}

fn table(ops: &[pb::OpSummary]) -> String {
    if ops.is_empty() {
        return "no operation yet".into();
    }
    let mut table = report::plain_table(&["ID", "WHAT", "STATE", "AGE", "TOOK", "CODE", "BY", "TEXT"], 8);
    for o in ops {
        let names = if o.names.is_empty() { "everything".to_owned() } else { o.names.join(" ") };
        let done = o.state == "done";
        let dash = |text: String| if done { text } else { "–".to_owned() };
        table.add_row(vec![
            o.op.to_string(),
            format!("{} {names}", o.kind),
            o.state.clone(),
            crate::text::age(o.age_ms),
            dash(crate::text::age(o.took_ms)),
            dash(o.code.to_string()),
            o.actor.clone(),
            if done { o.message.clone() } else { o.held_up_by.join(" · ") },
        ]);
    }
    report::render(&table)
}
