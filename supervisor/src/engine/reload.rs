//! Applies a changed configuration while the node runs.

use std::collections::BTreeSet;
use std::sync::Arc;

use wk_proto::supervisor::v1 as pb;
use wk_types::{Daemon, Exit, InstanceName};

use super::{Engine, Msg};
use crate::config::Config;
use crate::control::roles::Actor;
use crate::engine::blocking::blocking;
use crate::observe::events::Cause;
use crate::reload::{Change, Effect, diff, own, values};
use crate::table::{Kind, Refusal, Request};

/// End of the message about a refused configuration.
const OLD_HOLDS: &str = "; the old configuration holds";

impl Engine {
    /// The present configuration.
    pub(crate) fn config(&self) -> Arc<Config> {
        self.config.clone()
    }

    /// Reads the configuration again on a separate thread. The result comes as a message.
    pub(super) fn reload_by_signal(&mut self) {
        self.notifier.reloading();
        let config = self.config.clone();
        self.tasks
            .run(async move { Msg::Loaded(blocking(move || config.again().map(Box::new)).await.map_err(|e| crate::failure::chain(&e))) });
    }

    /// Applies the configuration that [`Self::reload_by_signal`] has read.
    pub(super) fn loaded(&mut self, loaded: Result<Box<Config>, String>) {
        match self.reload(loaded.map(|config| *config), false, false, None) {
            Ok(done) => {
                self.console.line(&format!("reload: {}", done.message));
                done.warnings.iter().for_each(|warning| self.console.line(&format!("warning: {warning}")));
            }
            Err(refusal) => {
                self.console.line(&format!("reload refused, the old configuration holds: {}", refusal.message.trim_end_matches(OLD_HOLDS)))
            }
        }
        // systemd waits for the end of the reload, whatever the result is.
        self.notifier.reloaded();
    }

    /// Compares the configurations and applies the new one. If it is refused, the old one stays in use and the status says why.
    /// `loaded`: the new configuration, or the reason why it could not be loaded.
    pub(crate) fn reload(
        &mut self,
        loaded: Result<Config, String>,
        apply: bool,
        dry_run: bool,
        actor: Option<&Actor>,
    ) -> Result<pb::ReloadReply, Refusal> {
        if !dry_run && actor.is_some() {
            self.notifier.reloading();
        }
        let mut done = loaded.map_err(|why| Refusal::new(Exit::BadConfig, why)).and_then(|new| self.follow(new, apply, dry_run, actor));
        if let Some(refusal) = done.as_mut().err().filter(|refusal| refusal.exit == Exit::BadConfig) {
            if !dry_run {
                Arc::make_mut(&mut self.config).note_refusal(&refusal.message);
                self.event(actor, "command", Cause::Reload, None, format!("configuration refused, the old one holds: {}", refusal.message));
            }
            refusal.message += OLD_HOLDS;
        }
        if actor.is_some() {
            self.notifier.reloaded();
            // Publish first, so that a caller that asks for the status after the answer sees the change.
            self.publish();
        }
        done
    }

    fn follow(&mut self, new: Config, apply: bool, dry_run: bool, actor: Option<&Actor>) -> Result<pb::ReloadReply, Refusal> {
        let changes = diff(&self.config.json, &new.json);
        let new = new.holding(&own(&self.config.json)).map_err(|e| Refusal::new(Exit::BadConfig, crate::failure::chain(&e)))?;
        new.spec.check().map_err(|e| Refusal::new(Exit::BadConfig, e.to_string()))?;
        let warnings = new.warnings.clone();
        let mut behind = self.behind(&new);
        let roll = |behind: &[InstanceName]| Request::new(Kind::Roll, daemons(behind));
        let why = self.table.disconnects(&roll(&behind), &values(&new.json)).filter(|_| !behind.is_empty());
        let disconnects = why.map(|why| format!("; clients will have to connect again: {why}")).unwrap_or_default();
        if dry_run {
            let message = format!("{}{disconnects}; nothing was changed", summary(&changes, &behind));
            return Ok(pb::ReloadReply {
                message,
                changes: changes.iter().map(Change::to_proto).collect(),
                warnings,
                ..Default::default()
            });
        }
        let followed = self.ports.follow(&self.config.public, &new.public, &mut self.notifier);
        followed.map_err(|e| Refusal::new(Exit::BadConfig, e.to_string()))?;
        // Keep the present runtime folder, even if another base would be chosen now.
        let new = Config { runtime_dir: self.config.runtime_dir.clone(), ..new };
        self.table.reconfigure(new.spec.clone(), new.slots.clone());
        self.children.set_liveness(new.spec.liveness());
        self.config = new.into();
        self.save_config();
        let mut message = summary(&changes, &behind);
        if self.reread() {
            message += "; the certificate is read again";
        }
        self.event(actor, "command", Cause::Reload, None, message.clone());
        let mut op = 0;
        let starting = if apply { self.table.begin_anew(self.now(), &behind) } else { Vec::new() };
        if !starting.is_empty() {
            message = format!("{message}; {} were still starting and restart with it", daemons(&starting).join(", "));
        }
        behind.retain(|name| !starting.contains(name));
        if apply && !behind.is_empty() {
            op = self.begin(roll(&behind))?;
            message = format!("{message}; operation {op} rolls {}{disconnects}", daemons(&behind).join(", "));
        }
        Ok(pb::ReloadReply { code: 0, message, changes: changes.iter().map(Change::to_proto).collect(), op, warnings })
    }

    /// Makes the daemons with TLS read their certificate again. False: there are none.
    fn reread(&mut self) -> bool {
        let sealed: BTreeSet<Daemon> = self.config.public.iter().filter(|addr| addr.has_tls()).map(|addr| addr.daemon).collect();
        self.children.reread(&sealed);
        !sealed.is_empty()
    }

    /// Instances whose process runs with an outdated configuration and needs a restart. Includes processes of an earlier supervisor.
    pub(super) fn behind(&self, config: &Config) -> Vec<InstanceName> {
        let read = self.table.instances().filter_map(|i| Some((i.name, i.run.as_ref()?.reads?)));
        read.filter(|(name, reads)| config.fingerprints.get(&name.daemon) != Some(reads)).map(|(name, _)| name).collect()
    }
}

/// Names of the daemons of these instances, each once.
fn daemons(instances: &[InstanceName]) -> Vec<String> {
    let daemons: BTreeSet<Daemon> = instances.iter().map(|name| name.daemon).collect();
    daemons.iter().map(|daemon| daemon.name().to_owned()).collect()
}

fn summary(changes: &[Change], behind: &[InstanceName]) -> String {
    if changes.is_empty() && behind.is_empty() {
        return "no key differs".into();
    }
    let count = |effect: Effect| changes.iter().filter(|c| c.effect == effect).count();
    let mut parts = Vec::new();
    match count(Effect::Live) {
        0 => {}
        1 => parts.push("1 key holds at once".to_owned()),
        n => parts.push(format!("{n} keys hold at once")),
    }
    if !behind.is_empty() {
        parts.push(format!("pending restart: {}", daemons(behind).join(", ")));
    }
    if count(Effect::Supervisor) > 0 {
        let keys: Vec<&str> = changes.iter().filter(|c| c.effect == Effect::Supervisor).map(|c| c.key.as_str()).collect();
        parts.push(format!("with the next start of the supervisor: {}", keys.join(", ")));
    }
    parts.join("; ")
}
