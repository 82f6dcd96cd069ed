//! Applies a changed configuration while the node runs.

use std::collections::BTreeSet;
use std::sync::Arc;

use wk_base::error::error_chain;
use wk_config::Effect;
use wk_proto::supervisor::v1 as pb;
use wk_proto::{Reason, reasons};
use wk_types::{Daemon, Exit, InstanceName, Pool};

use super::{Engine, Msg};
use crate::config::{Config, opened_addrs};
use crate::config_diff::{Change, diff, parse_values};
use crate::observe::events::new_event;
use crate::os::blocking::run_blocking;
use crate::process_table::event_cause::EventCause;
use crate::process_table::{OpKind, Refusal, Request};
use crate::roles::Actor;

const NO_FILE_WARNING: &str = "this node was started without a configuration file, so none was read. To use one, stop \
    the node and start it with --config FILE";

impl Engine {
    /// The present configuration.
    pub(crate) fn config(&self) -> Arc<Config> {
        self.config.clone()
    }

    /// Reads the configuration again on a separate thread. The result comes as a message.
    pub(super) fn reload_by_signal(&mut self) {
        self.notifier.notify_reloading();
        let config = self.config.clone();
        self.tasks.spawn(async move {
            Msg::ConfigLoaded(run_blocking(move || config.reload().map(Box::new)).await.map_err(|e| error_chain(&e)))
        });
    }

    /// Applies the configuration that [`Self::reload_by_signal`] has read.
    pub(super) fn on_config_loaded(&mut self, loaded: Result<Box<Config>, String>) {
        match self.reload(loaded.map(|config| *config), false, false, None) {
            Ok(reply) => {
                self.console.print_line(&format!("reload: {}", reply.message));
                for warning in &reply.warnings {
                    self.console.print_line(&format!("warning: {warning}"));
                }
            }
            Err(refusal) => self
                .console
                .print_line(&format!("reload refused, the old configuration stays in use: {}", refusal.message)),
        }
        // systemd waits for the end of the reload, whatever the result is.
        self.notifier.notify_reloaded();
    }

    /// Compares the configurations and applies the new one. If it is refused, the old one stays in use and the status
    /// says why. `loaded`: the new configuration, or the reason why it could not be loaded.
    pub(crate) fn reload(
        &mut self,
        loaded: Result<Config, String>,
        apply: bool,
        dry_run: bool,
        actor: Option<&Actor>,
    ) -> Result<pb::ReloadReply, Refusal> {
        if !dry_run && actor.is_some() {
            self.notifier.notify_reloading();
        }
        let mut result = loaded
            .map_err(|reason| Refusal::new(Exit::BadConfig, reason))
            .and_then(|new| self.apply_config(new, apply, dry_run, actor));
        if let Some(refusal) = result.as_mut().err().filter(|refusal| refusal.exit == Exit::BadConfig) {
            if !dry_run {
                Arc::make_mut(&mut self.config).record_refusal(&refusal.message);
                self.record_reload(actor, reasons::config_refused(&refusal.message));
            }
            // After a signal, the line on the console says this already.
            if actor.is_some() {
                refusal.message += "; the old configuration stays in use";
            }
        }
        if actor.is_some() {
            self.notifier.notify_reloaded();
            // Publish first, so that a caller that asks for the status after the response sees the change.
            self.publish();
        }
        result
    }

    fn record_reload(&self, actor: Option<&Actor>, outcome: Reason) {
        let details = pb::EventDetails { reason: outcome.to_field(), ..Default::default() };
        self.send_event(new_event(actor.map(Arc::as_ref), "command", EventCause::Reload, outcome.text, details));
    }

    fn apply_config(
        &mut self,
        new: Config,
        apply: bool,
        dry_run: bool,
        actor: Option<&Actor>,
    ) -> Result<pb::ReloadReply, Refusal> {
        let changes = diff(&self.config.settings, &new.settings);
        let mut new = new
            .for_running_node(&self.config.json, Some(&self.config.runtime_dir))
            .map_err(|e| Refusal::new(Exit::BadConfig, error_chain(&e)))?;
        new.earlier_settings.extend(self.config.earlier_settings.clone());
        let in_use: Vec<(Daemon, u64)> = self.fingerprints().map(|(name, value)| (name.daemon, value)).collect();
        new.earlier_settings.retain(|key, _| in_use.contains(key));
        self.check_opened_ports(&new, apply || dry_run)?;
        new.spec.validate().map_err(|e| Refusal::new(Exit::BadConfig, e.to_string()))?;
        let mut warnings = new.warnings.clone();
        if new.source.file.is_none() {
            warnings.push(NO_FILE_WARNING.to_owned());
        }
        let mut stale = self.stale_instances(&new);
        let disconnects = match self.process_table.disconnect_reason(&roll_request(&stale), &parse_values(&new.json)) {
            Some(reason) if !stale.is_empty() => format!("; clients will have to connect again: {reason}"),
            _ => String::new(),
        };
        if dry_run {
            let message = format!("{}{disconnects}; nothing was changed", summary(&changes, &stale));
            return Ok(pb::ReloadReply {
                message,
                changes: changes.iter().map(Change::to_proto).collect(),
                warnings,
                ..Default::default()
            });
        }
        let result = self.ports.reconfigure(&self.config.public_addrs, &new.public_addrs, &mut self.notifier);
        result.map_err(|e| Refusal::new(Exit::BadConfig, e.to_string()))?;
        self.process_table.reconfigure(new.spec.clone(), new.slots.clone());
        self.children.set_liveness(new.spec.liveness());
        self.config = new.into();
        self.save_config();
        let mut outcome = summary(&changes, &stale);
        if self.reload_certificates() {
            outcome = reasons::both(outcome, reasons::certificate_reloaded());
        }
        let mut message = outcome.to_string();
        self.record_reload(actor, outcome);
        let mut op = 0;
        let starting = if apply { self.process_table.restart_starting(self.now(), &stale) } else { Vec::new() };
        if !starting.is_empty() {
            message = format!(
                "{message}; {} were still starting and restart with the new configuration",
                daemon_names(&starting).join(", ")
            );
        }
        stale.retain(|name| !starting.contains(name));
        if apply && !stale.is_empty() {
            op = self.begin_op(roll_request(&stale))?;
            message = format!("{message}; operation {op} rolls {}{disconnects}", daemon_names(&stale).join(", "));
        }
        let changes = changes.iter().map(Change::to_proto).collect();
        Ok(pb::ReloadReply { message, changes, op, warnings, ..Default::default() })
    }

    /// Refuses to open a port for clients unless a roll first replaces the workers that check no tokens.
    fn check_opened_ports(&self, new: &Config, will_roll: bool) -> Result<(), Refusal> {
        let opened = opened_addrs(&self.config.settings, &new.settings);
        let Some(addr) = opened.iter().find(|addr| addr.daemon == Daemon::Gateway) else { return Ok(()) };
        let is_held = self.process_table.instances_on_hold().any(|name| name.daemon == Daemon::Worker(Pool::User));
        if !self.awaits_token_check(new) || will_roll && !is_held {
            return Ok(());
        }
        let advice = if is_held { "run `wkctl unhold worker.user` first" } else { "use `wkctl reload --apply`" };
        let text = format!("{} = {} must not open before worker.user checks tokens: {advice}", addr.key, addr.addr);
        Err(Refusal::new(Exit::BadConfig, text))
    }

    /// Makes the daemons with TLS read their certificate again. False: there are none.
    fn reload_certificates(&mut self) -> bool {
        let tls_daemons: BTreeSet<Daemon> =
            self.config.public_addrs.iter().filter(|addr| addr.has_tls()).map(|addr| addr.daemon).collect();
        self.children.reload_certificates(&tls_daemons);
        !tls_daemons.is_empty()
    }

    /// Instances whose process runs with an outdated configuration and needs a restart. Includes processes of an
    /// earlier supervisor.
    pub(super) fn stale_instances(&self, config: &Config) -> Vec<InstanceName> {
        let is_stale = |(name, value): &(InstanceName, u64)| config.fingerprints.get(&name.daemon) != Some(value);
        self.fingerprints().filter(is_stale).map(|(name, _)| name).collect()
    }

    /// The stale instances, each with the settings of its process if they are known.
    pub(crate) fn stale_settings(&self, config: &Config) -> Vec<(InstanceName, Option<Arc<wk_config::Config>>)> {
        let stale = self.stale_instances(config);
        let fingerprints = self.fingerprints().filter(|(name, _)| stale.contains(name));
        fingerprints.map(|(name, value)| (name, config.earlier_settings.get(&(name.daemon, value)).cloned())).collect()
    }

    /// Whether the configuration requires tokens, and a user worker may still accept logins without them.
    pub(super) fn awaits_token_check(&self, config: &Config) -> bool {
        config.settings.requires_tokens()
            && self.stale_settings(config).iter().any(|(name, settings)| {
                name.daemon == Daemon::Worker(Pool::User) && settings.as_ref().is_none_or(|s| !s.requires_tokens())
            })
    }

    /// Fingerprint of the configuration of each process.
    fn fingerprints(&self) -> impl Iterator<Item = (InstanceName, u64)> {
        self.process_table.instances().filter_map(|i| Some((i.name, i.process.as_ref()?.config_fingerprint?)))
    }

    /// Says at a takeover which parts of the configuration the adopted daemons do not have.
    pub(super) fn warn_of_pending_changes(&mut self) {
        if !self.config.pending_keys.is_empty() {
            let keys = self.config.pending_keys.join(", ");
            self.console
                .print_line(&format!("warning: the running daemons keep their {keys} until the node is stopped"));
        }
        let stale = daemon_names(&self.stale_instances(&self.config)).join(", ");
        if !stale.is_empty() {
            let text = format!("earlier settings stay in {stale} until they restart; `wkctl reload --apply` does that");
            self.console.print_line(&format!("warning: {text}"));
        }
    }
}

/// Names of the daemons of these instances, each once.
fn daemon_names(instances: &[InstanceName]) -> Vec<String> {
    let daemons: BTreeSet<Daemon> = instances.iter().map(|name| name.daemon).collect();
    daemons.iter().map(|daemon| daemon.name().to_owned()).collect()
}

fn roll_request(stale: &[InstanceName]) -> Request {
    Request::new(OpKind::Roll, daemon_names(stale))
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
