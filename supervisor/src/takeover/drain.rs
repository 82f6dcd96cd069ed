//! Stops a node whose supervisor is dead, in the same steps as a supervisor: it finishes the accepted work, and then
//! ends the daemons in reverse order. `wkctl stop` runs this as `wksupervisor drain`.

use std::cell::Cell;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::unistd::{setgid, setgroups, setuid};
use wk_ctl::limits::{CLOSE_DEADLINE, QUIESCE_DEADLINE};
use wk_ctl::marker::MarkedProcess;
use wk_ctl::quiesce;
use wk_ctl::saved_config::SavedConfig;
use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use crate::config::{node_spec, socket_paths};
use crate::error::ServiceError;
use crate::node_dirs::NodeDirs;
use crate::observe::events::{EventHub, new_event};
use crate::process_table::event_cause::EventCause;
use crate::takeover::adopt;
use crate::takeover::stray_processes::{StopSpeed, WaitPolicy, terminate_all};

/// Command line of `wksupervisor drain`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Runtime folder of the node
    dir: PathBuf,
    #[arg(long, value_enum, default_value = "normal")]
    speed: StopSpeed,
    /// User of the daemons, if root stops those of another user
    #[arg(long, requires = "gid")]
    uid: Option<u32>,
    #[arg(long, requires = "uid")]
    gid: Option<u32>,
}

/// Stops the daemons of a runtime folder. Needs neither their configuration file nor their variables.
///
/// # Errors
/// A supervisor runs there, or the folder cannot be used.
pub fn run(options: Options) -> Result<Exit, ServiceError> {
    let Options { ref dir, speed, uid, gid } = options;
    // With the rights of the daemons, their files cannot make it signal or change anything of another user. Without an
    // exec after the switch, that user cannot trace it, and so cannot reach the terminal of root.
    if let Some(uid) = uid
        && let Some(gid) = gid
    {
        let switched = setgroups(&[]).and_then(|()| setgid(gid.into())).and_then(|()| setuid(uid.into()));
        switched.map_err(|err| ServiceError::Io { context: format!("switch to user {uid}"), source: err.into() })?;
    }
    let _lock = NodeDirs::lock_runtime_dir(dir)?;
    let settings = SavedConfig::read(dir).and_then(|saved| saved.settings());
    let hard_timeouts = node_spec(&settings.clone().unwrap_or_default()).hard_stop_timeouts();
    let logs_dir = settings.map(|settings| settings.logs_path());
    stop_node(dir, logs_dir.as_deref(), &WaitPolicy { hard_timeouts, speed, on_progress: &|| {} })?;
    Ok(Exit::Success)
}

/// The caller has locked the runtime folder. Returns the ended processes as text.
pub(super) fn stop_node(
    dir: &Path,
    logs_dir: Option<&Path>,
    wait_policy: &WaitPolicy<'_>,
) -> Result<Vec<String>, ServiceError> {
    let processes = adopt::find_processes(dir);
    let daemons: Vec<&MarkedProcess> = processes.iter().map(|(s, _)| s).filter(|s| s.is_session_leader).collect();
    let mut lost = "unknown".to_owned();
    if !daemons.is_empty() && wait_policy.speed != StopSpeed::Now {
        print_line("finishing the accepted work");
        if let Some(count) = finish_work(dir, &daemons, wait_policy.speed) {
            lost = count.to_string();
        }
        print_line(&format!("lost {lost}; stopping the daemons in reverse order"));
    }
    let terminated = terminate_all(processes, wait_policy);
    if let Some(logs_dir) = logs_dir
        && !terminated.is_empty()
    {
        let text = format!("stopped the daemons that had no supervisor; lost {lost}");
        let details = pb::EventDetails { code: Some(0), ..Default::default() };
        let event = new_event(None, "supervisor", EventCause::Stop, text, details);
        EventHub::open(logs_dir, Arc::default()).push(pb::Event { wall_ms: wk_os::clock::unix_ms(), ..event });
    }
    NodeDirs::clear_runtime_dir(dir)?;
    Ok(terminated)
}

/// Returns the number of accepted items that were not finished. `None`: the daemons have not answered in time.
fn finish_work(dir: &Path, daemons: &[&MarkedProcess], speed: StopSpeed) -> Option<u64> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    let unsettled = Cell::new(None);
    runtime.block_on(async {
        let mut channels = Vec::new();
        for MarkedProcess { marker, .. } in daemons {
            let (health_socket, _) = socket_paths(dir, marker.name, marker.generation);
            channels.push((marker.name, wk_rpc::dial_lazy(health_socket)));
        }
        let work = quiesce::run(channels, speed.shorten(QUIESCE_DEADLINE), |counts, is_done| {
            unsettled.set(is_done.then_some(counts.unsettled));
            std::future::ready(())
        });
        tokio::time::timeout(speed.shorten(QUIESCE_DEADLINE + CLOSE_DEADLINE), work).await.ok()
    });
    unsettled.get()
}

fn print_line(text: &str) {
    // The error is ignored: it means that the caller has left.
    writeln!(io::stdout(), "{text}").ok();
}
