//! Requests for a reexec, and the checks that run before a request is passed to the daemon.

use std::convert::Infallible;
use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use tokio::sync::{mpsc, oneshot};
use wk_config::Config;
use wk_proto::lifecycle::v1 as pb;
use wk_types::Daemon;

use super::{ReexecStep, exec_with_state, trial};
use crate::context::Context;

/// Configuration keys of the client addresses.
const ADDRESS_KEYS: [&str; 4] = ["addr", "wsAddr", "wssAddr", "tlsAddr"];
/// Keys in the policy of a daemon that apply to its process.
const LIMIT_KEYS: [&str; 5] = ["memoryMax", "pidsMax", "cpuWeight", "filesMax", "orphans"];

/// Request to reexec into another program, which has passed its trial run.
#[derive(Debug)]
pub struct ReexecCommand {
    program: PathBuf,
    config: String,
    reexec_number: u64,
    state_format: u32,
    reply_tx: oneshot::Sender<pb::ReexecReply>,
}

impl ReexecCommand {
    /// Newest state format that both programs support.
    pub fn state_format(&self) -> u32 {
        self.state_format
    }

    /// Replaces this program by the new one, which gets `state`. The caller must keep the descriptors in `state` open
    /// across the exec. Returns only on failure.
    ///
    /// # Errors
    /// Always: the reason why this program continues.
    pub fn execute(&self, context: &Context, state: &[u8]) -> io::Result<Infallible> {
        context.fail_point(ReexecStep::Execute).map_err(|failure| io::Error::other(failure.error_chain()))?;
        let mut named_fds = context.inner.reexec_state.named_fds.lock();
        let named_fds = named_fds.as_mut().ok_or_else(|| io::Error::other("the descriptors of the launch are gone"))?;
        exec_with_state(&self.program, named_fds, &self.config, state, self.reexec_number)
    }

    /// Refuses the reexec. Nothing has changed, and a new process should be started instead.
    pub fn fall_back_to_restart(self, reason: &str) {
        // The caller may be gone.
        drop(self.reply_tx.send(restart_reply(reason)));
    }

    /// Refuses the reexec for a reason that would also make a new process fail, so that none is started.
    pub fn fail(self, reason: &str) {
        drop(self.reply_tx.send(pb::ReexecReply { why: reason.to_owned(), restart: false }));
    }
}

/// Reply that asks for a new process instead.
pub(super) fn restart_reply(reason: impl Into<String>) -> pb::ReexecReply {
    pb::ReexecReply { why: reason.into(), restart: true }
}

impl Context {
    /// Returns the requests for a reexec, one at a time. `formats` are the state formats that this program can write.
    #[must_use]
    pub fn on_reexec(&self, formats: RangeInclusive<u32>) -> mpsc::Receiver<ReexecCommand> {
        let (sender, commands) = mpsc::channel(1);
        *self.inner.reexec_commands.lock() = Some((formats, sender));
        commands
    }

    /// Asks the daemon for a reexec. Returns only when it does not take place.
    pub(crate) async fn reexec(&self, request: pb::ReexecRequest) -> pb::ReexecReply {
        let pb::ReexecRequest { program, config, number: reexec_number } = request;
        let command_tx = self.inner.reexec_commands.lock().clone();
        let (formats, command_tx) = match command_tx {
            Some(commands) if self.inner.reexec_state.named_fds.lock().is_some() => commands,
            _ => return restart_reply("it does not support reexec"),
        };
        if let Some(changed_settings) = changed_fixed_settings(self.config(), &config, self.instance().daemon) {
            return restart_reply(format!("only a new process gets {changed_settings}"));
        }
        let program = PathBuf::from(program);
        let state_format = match trial::run(&program, &config, &formats).await {
            Ok(state_format) => state_format,
            Err(reply) => return reply,
        };
        let (reply_tx, reply_rx) = oneshot::channel();
        let command = ReexecCommand { program, config, reexec_number, state_format, reply_tx };
        if command_tx.try_send(command).is_err() {
            return restart_reply("it is already in a reexec, or stopping");
        }
        reply_rx.await.unwrap_or_else(|_| restart_reply("it is stopping"))
    }
}

/// True when a process gets the value of this key at its start, so that a reexec cannot change it.
fn is_fixed_at_spawn(key: &str, daemon: Daemon) -> bool {
    ADDRESS_KEYS.contains(&key) || policy_key(key, daemon).is_some_and(|limit| LIMIT_KEYS.contains(&limit))
}

/// Returns the part of a key after `supervisor.daemons.<daemon>.`.
fn policy_key(key: &str, daemon: Daemon) -> Option<&str> {
    key.strip_prefix("supervisor.daemons.")?.strip_prefix(daemon.name())?.strip_prefix('.')
}

/// Returns all values that a reexec cannot change, as `key=value`.
pub(crate) fn fixed_settings(config: &Config, daemon: Daemon) -> Vec<String> {
    config
        .to_map()
        .into_iter()
        .filter(|(key, _)| is_fixed_at_spawn(key, daemon))
        .map(|(key, value)| format!("{key}={value}"))
        .collect()
}

/// If `new` changes a value that a reexec cannot change, returns a description of it. Unreadable JSON is left for the
/// new program to report.
fn changed_fixed_settings(old: &Config, new: &str, daemon: Daemon) -> Option<&'static str> {
    let (new, invalid_keys) = Config::from_json_lenient(new).ok()?;
    let old = old.to_map();
    let new = new.to_map();
    for (key, old_value) in &old {
        if is_fixed_at_spawn(key, daemon) && (new.get(key) != Some(old_value) || invalid_keys.contains(key)) {
            return Some(if ADDRESS_KEYS.contains(&key.as_str()) { "other addresses" } else { "other limits" });
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_limits_need_a_new_process() {
        let old = Config::default();
        let differs = |change: fn(&mut Config)| {
            let mut new = old.clone();
            change(&mut new);
            changed_fixed_settings(&old, &new.to_json(), Daemon::Gateway)
        };
        assert_eq!(differs(|_| {}), None);
        assert_eq!(differs(|c| c.disable_json_rpc = true), None);
        assert_eq!(differs(|c| c.tls_addr = Some(c.addr)), Some("other addresses"));
        assert_eq!(differs(|c| c.supervisor.daemons.gateway.files_max = Some(4_096)), Some("other limits"));
        assert_eq!(differs(|c| c.supervisor.daemons.api.files_max = Some(4_096)), None);
        // Configuration as a later release may write it.
        let from_newer_release =
            |key: &str| changed_fixed_settings(&old, &format!(r#"{{"mode": "quiet", "{key}": "?"}}"#), Daemon::Gateway);
        assert_eq!([from_newer_release("addr"), from_newer_release("tlsAddr")], [Some("other addresses"); 2]);
        assert_eq!(
            [
                from_newer_release("supervisor.daemons.gateway.pidsMax"),
                from_newer_release("supervisor.daemons.api.pidsMax")
            ],
            [Some("other limits"), None]
        );
        let new_addr = r#"{"mode": "quiet", "addr": "0.0.0.0:7100"}"#;
        assert_eq!(
            changed_fixed_settings(&old, new_addr, Daemon::Gateway),
            Some("other addresses"),
            "an unknown value does not hide the change"
        );
        let settings = fixed_settings(&old, Daemon::Gateway);
        assert_eq!(settings.len(), ADDRESS_KEYS.len() + LIMIT_KEYS.len(), "{settings:?}");
        assert!(settings.contains(&"addr=0.0.0.0:5100".to_owned()), "{settings:?}");
    }
}
