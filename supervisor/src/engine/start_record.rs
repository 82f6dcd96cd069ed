//! Records the start of the node for `wkctl`: at first as an attempt, and as the last start once it has succeeded.

use wk_config::Source;
use wk_ctl::installation::is_container;
use wk_ctl::start_record::{RecordDir, StartRecord};

use crate::config::Config;
use crate::console::Console;

/// A start that has not succeeded yet.
#[derive(Debug)]
pub(super) struct StartAttempt {
    dir: RecordDir,
    record: StartRecord,
}

impl StartAttempt {
    /// `None`: `wkctl start` must not repeat this start.
    pub(super) fn begin(config: &Config) -> Option<Self> {
        let Config { source, env, settings, key_sources, runtime_dir, pending_keys, .. } = config;
        // A systemd unit or a container starts its node itself.
        if env.get("NOTIFY_SOCKET").is_some() || is_container(env) {
            return None;
        }
        // The node runs with settings of an earlier start, whose record stays.
        if config.refusal_reason.is_some() {
            return None;
        }
        let dir = RecordDir::of_user(env)?;
        let record = StartRecord::new(source, env, settings, key_sources, runtime_dir);
        // Adopted daemons keep some keys. If options or variables have changed those, this start meant another node.
        let is_variable = |key: &String| matches!(key_sources.get(&key.to_ascii_lowercase()), Some(Source::Env(_)));
        if !pending_keys.is_empty() && (pending_keys.iter().any(is_variable) || !dir.has_same_options(&record)) {
            return None;
        }
        if let Err(err) = dir.record_attempt(&record) {
            tracing::debug!(%err, "attempt to start not recorded");
        }
        Some(Self { dir, record })
    }

    pub(super) fn succeed(self, console: &mut Console) {
        if let Err(err) = self.dir.record_success(&self.record) {
            let path = self.dir.starts_path();
            console.print_line(&format!("warning: `wkctl start` cannot repeat this start: {}: {err}", path.display()));
        }
    }
}
