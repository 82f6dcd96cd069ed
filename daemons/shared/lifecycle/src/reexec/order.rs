//! Requests for a handover, and the checks that run before a request is passed to the daemon.

use std::convert::Infallible;
use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use tokio::sync::{mpsc, oneshot};
use wk_config::Config;
use wk_proto::lifecycle::v1 as pb;
use wk_types::Daemon;

use super::{Step, execute, trial};
use crate::context::Context;

/// Configuration keys of the client addresses.
const ADDRESSES: [&str; 4] = ["addr", "wsAddr", "wssAddr", "tlsAddr"];
/// Keys in the policy of a daemon that apply to its process.
const LIMITS: [&str; 5] = ["memoryMax", "pidsMax", "cpuWeight", "filesMax", "orphans"];

/// Request to hand over to another program, which has passed its trial run.
#[derive(Debug)]
pub struct Order {
    program: PathBuf,
    config: String,
    number: u64,
    format: u32,
    tell: oneshot::Sender<pb::ReexecReply>,
}

impl Order {
    /// Newest state format that both programs support.
    pub fn format(&self) -> u32 {
        self.format
    }

    /// Replaces this program by the new one, which gets `state`. The caller must keep the descriptors in `state` open across the exec.
    /// Returns only on failure.
    ///
    /// # Errors
    /// Always: the reason why this program continues.
    pub fn execute(&self, context: &Context, state: &[u8]) -> io::Result<Infallible> {
        context.may_fail_at(Step::Execute).map_err(|failure| io::Error::other(failure.chain()))?;
        let mut named = context.inner.passage.named.lock();
        let named = named.as_mut().ok_or_else(|| io::Error::other("the descriptors of the launch are gone"))?;
        execute(&self.program, named, &self.config, state, self.number)
    }

    /// Refuses the handover. Nothing has changed, and a new process should be started instead.
    pub fn refuse(self, why: &str) {
        // The caller may be gone.
        drop(self.tell.send(restart(why)));
    }

    /// Refuses the handover for a reason that would also make a new process fail, so that none is started.
    pub fn fail(self, why: &str) {
        drop(self.tell.send(pb::ReexecReply { why: why.to_owned(), restart: false }));
    }
}

/// Reply that asks for a new process instead.
pub(super) fn restart(why: impl Into<String>) -> pb::ReexecReply {
    pb::ReexecReply { why: why.into(), restart: true }
}

impl Context {
    /// Returns the requests for a handover, one at a time. `formats` are the state formats that this program can write.
    #[must_use]
    pub fn on_reexec(&self, formats: RangeInclusive<u32>) -> mpsc::Receiver<Order> {
        let (sender, orders) = mpsc::channel(1);
        *self.inner.orders.lock() = Some((formats, sender));
        orders
    }

    /// Asks the daemon for a handover. Returns only when it does not take place.
    pub(crate) async fn reexec(&self, request: pb::ReexecRequest) -> pb::ReexecReply {
        let pb::ReexecRequest { program, config, number } = request;
        let orders = self.inner.orders.lock().clone();
        let Some((formats, orders)) = orders.filter(|_| self.inner.passage.named.lock().is_some()) else {
            return restart("it cannot hand its work over");
        };
        if let Some(what) = only_new(self.config(), &config, self.instance().daemon) {
            return restart(format!("only a new process gets {what}"));
        }
        let program = PathBuf::from(program);
        let format = match trial::run(&program, &config, &formats).await {
            Ok(format) => format,
            Err(refused) => return refused,
        };
        let (tell, told) = oneshot::channel();
        let order = Order { program, config, number, format, tell };
        if orders.try_send(order).is_err() {
            return restart("it is handing over already, or stopping");
        }
        told.await.unwrap_or_else(|_| restart("it is stopping"))
    }
}

/// True when a process gets the value of this key at its start, so that a handover cannot change it.
fn lasts(key: &str, daemon: Daemon) -> bool {
    let limit = || key.strip_prefix("supervisor.daemons.")?.strip_prefix(daemon.name())?.strip_prefix('.');
    ADDRESSES.contains(&key) || limit().is_some_and(|limit| LIMITS.contains(&limit))
}

/// Returns all values that a handover cannot change, as `key=value`.
pub(crate) fn lasting(config: &Config, daemon: Daemon) -> Vec<String> {
    config.texts().into_iter().filter(|(key, _)| lasts(key, daemon)).map(|(key, value)| format!("{key}={value}")).collect()
}

/// If `new` changes a value that a handover cannot change, returns a description of it. Unreadable JSON is left for the new program to report.
fn only_new(old: &Config, new: &str, daemon: Daemon) -> Option<&'static str> {
    let (new, unknown) = Config::known_of_json(new).ok()?;
    let (old, new) = (old.texts(), new.texts());
    let differs = |key: &&String| lasts(key, daemon) && (old.get(*key) != new.get(*key) || unknown.contains(key));
    let key = old.keys().find(differs)?;
    Some(if ADDRESSES.contains(&key.as_str()) { "other addresses" } else { "other limits" })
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
            only_new(&old, &new.to_json(), Daemon::Gateway)
        };
        assert_eq!(differs(|_| {}), None);
        assert_eq!(differs(|c| c.disable_json_rpc = true), None);
        assert_eq!(differs(|c| c.tls_addr = Some(c.addr)), Some("other addresses"));
        assert_eq!(differs(|c| c.supervisor.daemons.gateway.files_max = Some(4_096)), Some("other limits"));
        assert_eq!(differs(|c| c.supervisor.daemons.api.files_max = Some(4_096)), None);
        // Configuration as a later release may write it.
        let later = |key: &str| only_new(&old, &format!(r#"{{"mode": "quiet", "{key}": "?"}}"#), Daemon::Gateway);
        assert_eq!([later("addr"), later("tlsAddr")], [Some("other addresses"); 2]);
        assert_eq!([later("supervisor.daemons.gateway.pidsMax"), later("supervisor.daemons.api.pidsMax")], [Some("other limits"), None]);
        let moved = r#"{"mode": "quiet", "addr": "0.0.0.0:7100"}"#;
        assert_eq!(only_new(&old, moved, Daemon::Gateway), Some("other addresses"), "beside a value that is not known here");
        let lasting = lasting(&old, Daemon::Gateway);
        assert!(lasting.len() == ADDRESSES.len() + LIMITS.len() && lasting.contains(&"addr=0.0.0.0:5100".to_owned()), "{lasting:?}");
    }
}
