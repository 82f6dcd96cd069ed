//! Commands that change something. Shows the plan, or follows the operation to its end.

use std::cell::Cell;
use std::io::{self, IsTerminal, Write};

use serde_json::json;
use tonic::{Response, Streaming};
use wk_proto::supervisor::v1 as pb;
use wk_proto::supervisor::v1::op_event::End;
use wk_types::Exit;

use crate::cli::{OpOptions, OutputFormat};
use crate::client::Client;
use crate::failure::Failure;
use crate::report;
use crate::{interrupt, json, plan};

/// An operation to start or to follow.
#[derive(Debug, Clone)]
pub(crate) enum Operation {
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

impl Operation {
    pub(crate) fn into_plan_request(self) -> pb::PlanRequest {
        let (kind, op, scale) = match self {
            Self::Start(request) => ("start", Some(request), None),
            Self::Stop(request) => ("stop", Some(request), None),
            Self::Restart { request, .. } => ("restart", Some(request), None),
            Self::Roll(request) => ("roll", Some(request), None),
            Self::Scale(request) => ("scale", None, Some(request)),
            Self::Wait(_) => ("", None, None),
        };
        pb::PlanRequest { kind: kind.into(), op, scale }
    }
}

/// Runs the operation, prints its events, and returns its exit code.
pub(crate) async fn run(
    mut client: Client,
    operation: Operation,
    op_options: &OpOptions,
    output: OutputFormat,
) -> Result<Exit, Failure> {
    if op_options.dry_run {
        let reply = client.plan(operation.into_plan_request()).await?.into_inner();
        return plan::print(&reply, output);
    }
    let op_id = Cell::new(0);
    let follow = follow_operation(client, operation, output, &op_id);
    let follow = interrupt::with_note(follow, output, || interrupt_note(op_id.get(), op_options.cancel_on_disconnect));
    match op_options.timeout {
        None => follow.await,
        Some(timeout) => match tokio::time::timeout(timeout, follow).await {
            Ok(result) => result,
            Err(_) => {
                let timeout = humantime::format_duration(timeout);
                let text = match op_id.get() {
                    0 => format!("no answer after {timeout}; `wkctl op ls` shows whether the operation has begun"),
                    op_id => format!("not done after {timeout}; it continues: wkctl op wait {op_id}"),
                };
                Err(Failure::new(Exit::TimedOut, text))
            }
        },
    }
}

/// Says what becomes of an operation after Ctrl-C. `op_id` is 0 until the supervisor has responded.
fn interrupt_note(op_id: u64, cancel_on_disconnect: bool) -> String {
    match op_id {
        0 => "interrupted; `wkctl op ls` shows whether the operation has begun".to_owned(),
        _ if cancel_on_disconnect => {
            format!("operation {op_id} is being cancelled\n  follow it: wkctl op wait {op_id}")
        }
        _ => format!(
            "operation {op_id} continues\n  follow it: wkctl op wait {op_id}\n  cancel it: wkctl op cancel {op_id}"
        ),
    }
}

async fn follow_operation(
    mut client: Client,
    operation: Operation,
    output: OutputFormat,
    op_id: &Cell<u64>,
) -> Result<Exit, Failure> {
    let restarts_all = output == OutputFormat::Table
        && matches!(&operation, Operation::Restart { request, .. } if request.names.is_empty());
    // A restart of the whole node has many steps. They are only printed if it fails.
    let is_brief = restarts_all && matches!(operation, Operation::Restart { verbose: false, .. });
    let mut steps = Vec::new();
    if output == OutputFormat::Table && matches!(operation, Operation::Restart { .. } | Operation::Roll(_)) {
        let plan = client.plan(operation.clone().into_plan_request()).await?.into_inner();
        // A program has failed its trial. The roll would only repeat that, which may take seconds.
        if plan.code == u32::from(Exit::RollStopped.code()) {
            return Err(Failure::with_code(plan.code, plan.message));
        }
        if let Some(text) = report::disconnect_warning(&plan) {
            let tip = if restarts_all {
                "\n`wkctl roll` restarts the daemons one by one, and clients stay connected"
            } else {
                ""
            };
            writeln!(io::stdout(), "{text}{tip}")?;
        }
    }
    let events: Result<Response<Streaming<pb::OpEvent>>, tonic::Status> = match operation {
        Operation::Start(request) => client.start(request).await,
        Operation::Stop(request) => client.stop(request).await,
        Operation::Restart { request, .. } => client.restart(request).await,
        Operation::Roll(request) => client.roll(request).await,
        Operation::Scale(request) => client.scale(request).await,
        Operation::Wait(op_id) => client.wait_op(pb::OpId { op: op_id }).await,
    };
    let hint = "`wkctl op ls` shows whether the operation began";
    let mut events = events.map_err(|status| {
        let failure = Failure::from(status);
        if failure.is_unresponsive {
            Failure { message: format!("{} ({hint})", failure.message), ..failure }
        } else {
            failure
        }
    })?;
    let events = events.get_mut();
    let mut progress = ProgressLine::new(output);
    while let Some(event) = events.message().await? {
        op_id.set(event.op.max(op_id.get()));
        if output != OutputFormat::Table {
            if output == OutputFormat::Json {
                writeln!(io::stdout(), "{}", event_json(&event))?;
            }
            if let Some(End::Done(end)) = event.end {
                return print_result(&end, output);
            }
            continue;
        }
        match event.end {
            None if !event.held_up_by.is_empty() => progress.show_blockers(event.at_us, &event.held_up_by)?,
            None if event.text.is_empty() => {}
            None if is_brief => steps.push(format_step(&event)),
            None => progress.print_line(&format_step(&event))?,
            Some(End::Done(end)) if is_brief && end.code == 0 => {
                // Of each table, print only the line with the totals.
                report::op_end_details(&end)
                    .split("\n\n")
                    .filter_map(|table| table.lines().last())
                    .try_for_each(|line| progress.print_line(line))?;
                return json::print_success(output, &end.message);
            }
            Some(End::Done(end)) => {
                steps.iter().try_for_each(|step| progress.print_line(step))?;
                progress.clear()?;
                return print_result(&end, output);
            }
        }
    }
    progress.clear()?;
    Err(Failure::new(Exit::Unreachable, "the supervisor ended before the operation did"))
}

fn format_step(event: &pb::OpEvent) -> String {
    format!("{:>10} ms  {:<18} {}", report::format_us_as_ms(event.at_us), event.instance, event.text)
}

/// Progress line that says which instances the operation waits for. On a terminal it stays at the bottom; otherwise a
/// line is printed for each change.
struct ProgressLine {
    is_terminal: bool,
    is_visible: bool,
    last_blockers: String,
}

impl ProgressLine {
    fn new(output: OutputFormat) -> Self {
        Self {
            is_terminal: io::stdout().is_terminal() && output == OutputFormat::Table,
            is_visible: false,
            last_blockers: String::new(),
        }
    }

    fn clear(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.is_visible) {
            write!(io::stdout(), "\r\x1b[2K")?;
        }
        io::stdout().flush()
    }

    fn print_line(&mut self, text: &str) -> io::Result<()> {
        self.clear()?;
        writeln!(io::stdout(), "{text}")
    }

    fn show_blockers(&mut self, at_us: u64, blockers: &[String]) -> io::Result<()> {
        let blocker_names =
            blockers.iter().map(|blocker| blocker.split(':').next().unwrap_or(blocker)).collect::<Vec<_>>().join(", ");
        if self.is_terminal {
            self.clear()?;
            let line = format!("{:>10} ms  waiting for {}", report::format_us_as_ms(at_us), blockers.join(" · "));
            let width = crate::screen::width().unwrap_or(80);
            write!(io::stdout(), "{}", line.chars().take(width.saturating_sub(1)).collect::<String>())?;
            self.is_visible = true;
            io::stdout().flush()
        } else if blocker_names != self.last_blockers {
            self.last_blockers = blocker_names;
            writeln!(io::stdout(), "{:>10} ms  waiting for {}", report::format_us_as_ms(at_us), blockers.join(" · "))
        } else {
            Ok(())
        }
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        // After an interrupt or timeout, further output must begin on a new line.
        // The error is ignored: it means that standard output is closed.
        self.clear().ok();
    }
}

fn event_json(event: &pb::OpEvent) -> serde_json::Value {
    json::merge(event, json!({ "end": event.end.as_ref().map(|End::Done(end)| end) }))
}

fn print_result(end: &pb::OpEnd, output: OutputFormat) -> Result<Exit, Failure> {
    let mut out = io::stdout().lock();
    let text = report::op_end_details(end);
    if !text.is_empty() && output == OutputFormat::Table {
        writeln!(out, "\n{text}\n")?;
    }
    if output == OutputFormat::Yaml {
        writeln!(out, "{}", json::to_yaml(&json::to_value(end)))?;
    }
    if end.code == 0 {
        if output == OutputFormat::Table {
            writeln!(out, "{}", end.message)?;
        }
        Ok(Exit::Success)
    } else {
        out.flush()?;
        Err(Failure::with_code(end.code, end.message.clone()))
    }
}

/// `wkctl op ls`.
pub(crate) async fn list(mut client: Client, output: OutputFormat) -> Result<Exit, Failure> {
    let ops = client.ops(pb::OpsRequest {}).await?.into_inner().ops;
    let ids: Vec<String> = ops.iter().map(|op| op.op.to_string()).collect();
    json::print(output, &json::to_value(&ops), ids.iter().map(String::as_str).collect(), || render_table(&ops))
}

fn render_table(ops: &[pb::OpSummary]) -> String {
    if ops.is_empty() {
        return "no operation yet".into();
    }
    let mut table = report::plain_table(&["ID", "WHAT", "STATE", "AGE", "TOOK", "CODE", "BY", "TEXT"], 8);
    for op in ops {
        let names = if op.names.is_empty() { "everything".to_owned() } else { op.names.join(" ") };
        let is_done = op.state == "done";
        let or_dash = |text: String| if is_done { text } else { "–".to_owned() };
        table.add_row(vec![
            op.op.to_string(),
            format!("{} {names}", op.kind),
            op.state.clone(),
            crate::humanize::format_duration(op.age_ms),
            or_dash(crate::humanize::format_duration(op.took_ms)),
            or_dash(op.code.to_string()),
            op.actor.clone(),
            if is_done { op.message.clone() } else { op.held_up_by.join(" · ") },
        ]);
    }
    report::table_to_string(&table)
}
