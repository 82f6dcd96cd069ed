//! Runs a supervisor in the background, and shows its output until its first start is over.

use std::io;
use std::os::fd::AsRawFd as _;
use std::process::Stdio;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::process::Child;
use wk_config::Env;
use wk_types::Exit;

use crate::cli::{OpOptions, OutputFormat};
use crate::failure::Failure;
use crate::start_record::StartRecord;
use crate::{interrupt, json};

const STILL_STARTING: &str = "the start continues\n  follow it: wkctl status -w\n  cancel it: wkctl stop --supervisor";

pub(super) async fn start(
    record: &StartRecord,
    env: &Env,
    op_options: &OpOptions,
    output: OutputFormat,
) -> Result<(), Failure> {
    let (mut supervisor, lines) = spawn(record, env)?;
    let pid = supervisor.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
    let follow = Box::pin(follow(&mut supervisor, lines, output));
    let follow = async {
        if op_options.cancel_on_disconnect {
            interrupt::with_cleanup(follow, || cancel(pid)).await
        } else {
            interrupt::with_note(follow, output, || STILL_STARTING.to_owned()).await
        }
    };
    let Some(timeout) = op_options.timeout else { return follow.await };
    if let Ok(result) = tokio::time::timeout(timeout, follow).await {
        return result;
    }
    let outcome = if op_options.cancel_on_disconnect {
        cancel(pid);
        "the start is being cancelled"
    } else {
        STILL_STARTING
    };
    Err(Failure::new(Exit::TimedOut, format!("not ready after {}; {outcome}", humantime::format_duration(timeout))))
}

fn spawn(record: &StartRecord, env: &Env) -> Result<(Child, pipe::Receiver), Failure> {
    let (reader, writer) = io::pipe()?;
    // The supervisor inherits the writing end. No other process is started meanwhile.
    fcntl_setfd(&writer, FdFlags::empty()).map_err(io::Error::from)?;
    let mut command = super::supervisor_command("run")?;
    super::apply_record(&mut command, record, env);
    command.arg(format!("--detach-notify-fd={}", writer.as_raw_fd())).stdout(Stdio::null()).stderr(Stdio::null());
    let supervisor = command.spawn().map_err(super::spawn_failure)?;
    Ok((supervisor, pipe::Receiver::from_owned_fd(reader.into())?))
}

/// Copies lines up to `exit CODE`. The supervisor's own start timeouts limit this wait.
async fn follow(supervisor: &mut Child, lines: pipe::Receiver, output: OutputFormat) -> Result<(), Failure> {
    let mut lines = BufReader::new(lines).split(b'\n');
    let mut last_line = String::new();
    while let Some(line) = lines.next_segment().await? {
        let line = String::from_utf8_lossy(&line).into_owned();
        match line.strip_prefix("exit ").and_then(|code| code.parse::<u8>().ok()) {
            Some(0) => return Ok(()),
            Some(code) if code == Exit::Cancelled.code() => {
                return Err(Failure::new(Exit::Cancelled, "a stop has cancelled the start"));
            }
            Some(code) => {
                // Wait until its locks are released, so that the command can be repeated at once.
                supervisor.wait().await?;
                let code = if code == Exit::StartFailed.code() { Exit::RolledBack.code() } else { code };
                // A person has just read the cause.
                let message = if output == OutputFormat::Table { "the node did not start" } else { &last_line };
                return Err(Failure::with_code(code.into(), message));
            }
            None => json::print_progress(output, &line),
        }
        last_line = line;
    }
    let status = supervisor.wait().await?;
    Err(Failure::new(Exit::Bug, format!("the supervisor ended during the start ({status}); see its supervisor.log")))
}

/// The pid cannot have been reused, because the child has not been reaped.
fn cancel(supervisor: Option<Pid>) {
    if let Some(pid) = supervisor {
        // An error means that it has ended already.
        kill_process(pid, Signal::TERM).ok();
    }
}
