//! The configuration in use, and what a changed one means for the running processes.

use std::collections::BTreeSet;
use std::sync::Arc;

use wk_config::Effect;
use wk_os::error::error_chain;
use wk_proto::supervisor::v1 as pb;
use wk_proto::{Reason, reasons};
use wk_types::{Daemon, Exit, InstanceName};

use crate::config::Config;
use crate::config_diff::{Change, diff, parse_values};
use crate::console::Console;
use crate::process_table::{CommandRefusal, OpKind, ProcessTable, Request};
use crate::takeover::last_config;

const NO_FILE_WARNING: &str = "this node was started without a configuration file, so none was read. To use one, stop \
    the node and start it with --config FILE";

/// The configuration in use. Each new one is also saved for the next supervisor.
#[derive(Debug)]
pub(super) struct ActiveConfig(Arc<Config>);

/// Effects of a reload, and the response that describes them.
#[derive(Debug)]
pub(super) struct ReloadReport {
    changes: Vec<Change>,
    /// Instances that still need a restart to get the new configuration.
    stale: Vec<InstanceName>,
    warnings: Vec<String>,
    /// End of the message if a roll disconnects clients, otherwise empty.
    disconnects: String,
    message: String,
    /// Operation that rolls the stale instances.
    roll_op: Option<u64>,
}

impl ActiveConfig {
    pub(super) fn new(config: Arc<Config>) -> Self {
        Self(config)
    }

    pub(super) fn get(&self) -> &Arc<Config> {
        &self.0
    }

    /// Adapts a validated configuration to the running node. Changes nothing.
    pub(super) fn prepare_reload(
        &self,
        new: Config,
        table: &ProcessTable,
    ) -> Result<(Config, ReloadReport), CommandRefusal> {
        let current = self.get();
        let changes = diff(&current.settings, &new.settings);
        let mut new = new
            .for_running_node(&current.json, Some(&current.runtime_dir))
            .map_err(|e| CommandRefusal::new(Exit::BadConfig, error_chain(&e)))?;
        new.earlier_settings.extend(current.earlier_settings.clone());
        let in_use: Vec<(Daemon, u64)> = fingerprints(table).map(|(name, value)| (name.daemon, value)).collect();
        new.earlier_settings.retain(|key, _| in_use.contains(key));
        let mut warnings = new.warnings.clone();
        if new.source.file.is_none() {
            warnings.push(NO_FILE_WARNING.to_owned());
        }
        let stale = stale_instances(&new, table);
        let disconnects = match table.disconnect_reason(&roll_request(&stale), &parse_values(&new.json)) {
            Some(reason) if !stale.is_empty() => format!("; clients will have to connect again: {reason}"),
            _ => String::new(),
        };
        Ok((new, ReloadReport { changes, stale, warnings, disconnects, message: String::new(), roll_op: None }))
    }

    pub(super) fn replace(&mut self, new: Config, report: &mut ReloadReport) {
        report.warnings.extend(new.record_protections().err());
        self.0 = Arc::new(new);
        self.save();
    }

    /// Keeps the reason why a new configuration was refused, for the status.
    pub(super) fn record_refusal(&mut self, reason: &str) {
        Arc::make_mut(&mut self.0).record_refusal(reason);
    }

    /// Saves the configuration, so that the next supervisor can use it if the file is invalid by then.
    pub(super) fn save(&self) {
        if let Err(err) = last_config::save(&self.0) {
            tracing::error!(%err, "configuration not saved for a successor");
        }
    }

    /// Says at a takeover which parts of the configuration the adopted daemons do not have.
    pub(super) fn warn_of_pending_changes(&self, table: &ProcessTable, console: &mut Console) {
        if !self.0.pending_keys.is_empty() {
            let keys = self.0.pending_keys.join(", ");
            console.print_line(&format!("warning: the running daemons keep their {keys} until the node is stopped"));
        }
        let stale = daemon_names(&stale_instances(&self.0, table)).join(", ");
        if !stale.is_empty() {
            let text = format!("earlier settings stay in {stale} until they restart; `wkctl reload --apply` does that");
            console.print_line(&format!("warning: {text}"));
        }
    }
}

impl ReloadReport {
    pub(super) fn stale(&self) -> &[InstanceName] {
        &self.stale
    }

    /// Roll of the stale instances. `None`: there are none.
    pub(super) fn roll_request(&self) -> Option<Request> {
        if self.stale.is_empty() { None } else { Some(roll_request(&self.stale)) }
    }

    /// Records that the new configuration is in use. Returns the outcome for the event.
    pub(super) fn record_applied(&mut self, has_reloaded_certificates: bool) -> Reason {
        let mut outcome = summary(&self.changes, &self.stale);
        if has_reloaded_certificates {
            outcome = reasons::both(outcome, reasons::certificate_reloaded());
        }
        self.message = outcome.to_string();
        outcome
    }

    /// Records the instances that were restarted during their start. They need no roll.
    pub(super) fn record_restarted(&mut self, restarted: &[InstanceName]) {
        if !restarted.is_empty() {
            let daemons = daemon_names(restarted).join(", ");
            self.message += &format!("; {daemons} were still starting and restart with the new configuration");
        }
        self.stale.retain(|name| !restarted.contains(name));
    }

    pub(super) fn record_roll(&mut self, op: u64) {
        self.roll_op = Some(op);
        self.message += &format!("; operation {op} rolls {}{}", daemon_names(&self.stale).join(", "), self.disconnects);
    }

    pub(super) fn into_dry_run_reply(mut self) -> pb::ReloadReply {
        self.message = format!("{}{}; nothing was changed", summary(&self.changes, &self.stale), self.disconnects);
        self.into_reply()
    }

    pub(super) fn into_reply(self) -> pb::ReloadReply {
        pb::ReloadReply {
            message: self.message,
            changes: self.changes.iter().map(Change::to_proto).collect(),
            op: self.roll_op.unwrap_or(0),
            warnings: self.warnings,
            ..Default::default()
        }
    }
}

/// Instances whose process runs with an outdated configuration and needs a restart. Includes processes of an
/// earlier supervisor.
pub(super) fn stale_instances(config: &Config, table: &ProcessTable) -> Vec<InstanceName> {
    let is_stale = |(name, value): &(InstanceName, u64)| config.fingerprints.get(&name.daemon) != Some(value);
    fingerprints(table).filter(is_stale).map(|(name, _)| name).collect()
}

/// The stale instances, each with the settings of its process if they are known.
pub(super) fn stale_settings(
    config: &Config,
    table: &ProcessTable,
) -> Vec<(InstanceName, Option<Arc<wk_config::Config>>)> {
    let stale = stale_instances(config, table);
    let fingerprints = fingerprints(table).filter(|(name, _)| stale.contains(name));
    fingerprints.map(|(name, value)| (name, config.earlier_settings.get(&(name.daemon, value)).cloned())).collect()
}

/// Fingerprint of the configuration of each process.
fn fingerprints(table: &ProcessTable) -> impl Iterator<Item = (InstanceName, u64)> {
    table.instances().filter_map(|i| Some((i.name, i.process.as_ref()?.config_fingerprint?)))
}

/// Names of the daemons of these instances, each once.
fn daemon_names(instances: &[InstanceName]) -> Vec<String> {
    let daemons: BTreeSet<Daemon> = instances.iter().map(|name| name.daemon).collect();
    daemons.iter().map(|daemon| daemon.name().to_owned()).collect()
}

fn roll_request(stale: &[InstanceName]) -> Request {
    Request { keeps_fallbacks: true, ..Request::new(OpKind::Roll, daemon_names(stale)) }
}

fn summary(changes: &[Change], stale: &[InstanceName]) -> Reason {
    if changes.is_empty() && stale.is_empty() {
        return reasons::no_key_differs();
    }
    let count = |effect: Effect| changes.iter().filter(|c| c.effect == effect).count();
    let mut parts = Vec::new();
    match count(Effect::Live) {
        0 => {}
        1 => parts.push(reasons::one_key_applied()),
        n => parts.push(reasons::keys_applied(n)),
    }
    if !stale.is_empty() {
        parts.push(reasons::pending_restart(daemon_names(stale).join(", ")));
    }
    if count(Effect::Supervisor) > 0 {
        let keys: Vec<&str> =
            changes.iter().filter(|c| c.effect == Effect::Supervisor).map(|c| c.key.as_str()).collect();
        parts.push(reasons::pending_supervisor(keys.join(", ")));
    }
    parts.into_iter().reduce(reasons::both).unwrap_or_default()
}
