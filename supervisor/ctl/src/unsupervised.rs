//! Commands for daemons whose supervisor is dead: `status` and `why` list them, and `stop` drains them.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use wk_config::Env;
use wk_types::Exit;

use crate::cli::{Command, OpOptions, OutputFormat};
use crate::discovery::{self, Evidence, UnsupervisedDaemon, describe_daemons};
use crate::failure::Failure;
use crate::humanize::format_bytes;
use crate::limits::IN_FLIGHT_POLL_INTERVAL;
use crate::report::{plain_table, table_to_string};
use crate::resource_usage::read_usage;
use crate::{interrupt, json, launch, log_dir, names};

/// State of the node and its daemons in `-o json`.
const STATE: &str = "unsupervised";
/// Longest wait for a stop that is in progress. With the default timeouts, a stop takes less.
const OTHER_STOP_TIMEOUT: Duration = Duration::from_secs(120);

/// `dir`: runtime folder of the node.
pub(crate) async fn run(
    command: Command,
    dir: &Path,
    daemons: &[UnsupervisedDaemon],
    output: OutputFormat,
    env: &Env,
) -> Result<Exit, Failure> {
    let summary = describe_daemons(dir, daemons);
    match command {
        Command::Status { .. } => {
            print_daemons(dir, daemons, "", output)?;
            Err(Failure::new(Exit::Unreachable, summary))
        }
        Command::Why { name } => {
            names::validate(name.as_slice()).map_err(|text| Failure::new(Exit::NotFound, text))?;
            let runs = |name: &String| daemons.iter().any(|d| names::matches_instance(name, &d.name.to_string()));
            let missing = name.filter(|name| !runs(name)).map(|name| format!("{name} does not run, because "));
            print_daemons(dir, daemons, &(missing.unwrap_or_default() + &summary), output)
        }
        Command::Stop { fast, now, op_options, .. } => {
            let speed = match (now, fast) {
                (true, _) => "now",
                (false, true) => "fast",
                (false, false) => "normal",
            };
            stop(dir, daemons, speed, &op_options, output).await
        }
        command => match discovery::logs_dir_of(dir) {
            Some(logs_dir) => log_dir::run(command, &logs_dir, output, env).await,
            None => Err(Failure::new(Exit::Unreachable, summary)),
        },
    }
}

fn print_daemons(
    dir: &Path,
    daemons: &[UnsupervisedDaemon],
    message: &str,
    output: OutputFormat,
) -> Result<Exit, Failure> {
    let names: Vec<String> = daemons.iter().map(|daemon| daemon.name.to_string()).collect();
    let mut table = plain_table(&["NAME", "STATE", "PID", "MEM"], 2);
    let mut instances = Vec::new();
    for (name, daemon) in names.iter().zip(daemons) {
        let pid = daemon.process.map_or(0, |process| process.pid);
        let memory_bytes = read_usage(pid).memory_bytes;
        instances.push(json!({ "name": name, "state": STATE, "pid": pid, "memory_bytes": memory_bytes }));
        let usage =
            if pid == 0 { ["-", "-"].map(str::to_owned) } else { [pid.to_string(), format_bytes(memory_bytes)] };
        table.add_row([name.clone(), STATE.to_owned()].into_iter().chain(usage));
    }
    let mut value =
        json!({ "schema": 1, "overall": STATE, "supervisor_pid": 0, "runtime_dir": dir, "instances": instances });
    let mut text = table_to_string(&table);
    if !message.is_empty() {
        value["message"] = Value::from(message);
        text = format!("{message}\n\n{text}");
    }
    json::print(output, &value, names.iter().map(String::as_str).collect(), || text)
}

async fn stop(
    dir: &Path,
    daemons: &[UnsupervisedDaemon],
    speed: &str,
    op_options: &OpOptions,
    output: OutputFormat,
) -> Result<Exit, Failure> {
    let Some(owner) = daemons.iter().find_map(|daemon| daemon.process) else {
        let user = discovery::owner_name(dir);
        let text = format!("permission denied; without a supervisor, only root and {user} can stop the daemons");
        return Err(Failure::new(Exit::Denied, text));
    };
    if op_options.dry_run {
        let names: Vec<String> = daemons.iter().rev().map(|daemon| daemon.name.to_string()).collect();
        return json::print_success(output, &format!("would drain and stop, in this order: {}", names.join(", ")));
    }
    let mut drain = launch::supervisor_command("drain")?;
    // The drain continues after Ctrl-C, like an operation of a supervisor.
    drain.arg(dir).args(["--speed", speed]).current_dir("/").process_group(0);
    if rustix::process::geteuid().as_raw() != owner.uid {
        drain.args([format!("--uid={}", owner.uid), format!("--gid={}", owner.gid)]);
    }
    let note = "the stop continues; `wkctl status` shows what still runs";
    let work = Box::pin(interrupt::with_note(follow(drain, dir, output), output, || note.to_owned()));
    match op_options.timeout {
        Some(limit) => tokio::time::timeout(limit, work).await.map_err(|_| Failure::new(Exit::TimedOut, note))??,
        None => work.await?,
    }
    let left: Vec<String> = Evidence::default().daemons(dir).iter().map(|daemon| daemon.name.to_string()).collect();
    if !left.is_empty() {
        return Err(Failure::new(Exit::Bug, format!("still running after the stop: {}", left.join(", "))));
    }
    json::print_success(output, &format!("stopped {} daemons that had no supervisor", daemons.len()))
}

/// Runs `wksupervisor drain`, and shows its lines. If a stop is in progress, that one goes first.
async fn follow(mut drain: tokio::process::Command, dir: &Path, output: OutputFormat) -> Result<(), Failure> {
    if let Some(pid) = discovery::lock_holder(dir) {
        json::print_progress(output, &format!("waiting for the stop that is in progress (pid {pid})"));
        let deadline = Instant::now() + OTHER_STOP_TIMEOUT;
        // After that, the drain fails and names the holder of the lock.
        while discovery::lock_holder(dir) == Some(pid) && !discovery::runs_a_node(pid) && Instant::now() < deadline {
            tokio::time::sleep(IN_FLIGHT_POLL_INTERVAL).await;
        }
    }
    let mut child = drain.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(launch::spawn_failure)?;
    if let Some(stdout) = child.stdout.take() {
        let mut lines = BufReader::new(stdout).lines();
        while let Some(line) = lines.next_line().await? {
            json::print_progress(output, &line);
        }
    }
    let result = child.wait_with_output().await?;
    if result.status.success() {
        return Ok(());
    }
    let code = result.status.code().map_or(Exit::Bug.code().into(), i32::unsigned_abs);
    Err(Failure::with_code(code, String::from_utf8_lossy(&result.stderr).trim().trim_start_matches("wksupervisor: ")))
}
