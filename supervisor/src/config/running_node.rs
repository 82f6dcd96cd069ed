//! Adapts a newly loaded configuration to daemons that already run.

use std::path::Path;
use std::sync::Arc;

use wk_config::{Env, LoadedConfig};
use wk_ctl::config_loading::is_usable_base;
use wk_os::error::error_chain;
use wk_types::Daemon;

use super::{Config, ConfigSource, LoadError, PublicAddr, opened_addrs};
use crate::config_diff::{apply_pinned, fingerprints, parse_values, pinned_values};

impl Config {
    /// Adapts this configuration to daemons that run with `running_json`. They keep the values of the keys
    /// that only change at the next start, and their `runtime_dir` if it is known.
    pub fn for_running_node(mut self, running_json: &str, runtime_dir: Option<&Path>) -> Result<Self, LoadError> {
        let (json, pending_keys) = apply_pinned(&self.json, &pinned_values(running_json));
        if !pending_keys.is_empty() {
            self = Self { pending_keys, ..self.with_values(&json)? };
        }
        let running = Arc::new(wk_config::Config::from_json_lenient(running_json)?.0);
        let earlier_settings = fingerprints(&running).into_iter().map(|key| (key, running.clone())).collect();
        let runtime_dir = runtime_dir.unwrap_or(&self.runtime_dir).to_owned();
        Ok(Self { runtime_dir, earlier_settings, ..self })
    }

    /// Adapts this configuration to the daemons of an earlier supervisor. They also keep each address for clients that
    /// would be open to more machines. A restarted gateway could otherwise open it before the workers check tokens.
    pub fn for_takeover(mut self, running_json: &str, runtime_dir: Option<&Path>) -> Result<Self, LoadError> {
        let (running, _) = wk_config::Config::from_json_lenient(running_json)?;
        let mut opened = opened_addrs(&running, &self.settings);
        opened.retain(|addr| addr.daemon == Daemon::Gateway);
        if self.settings.token_auth_on && !opened.is_empty() {
            let running_values = running.to_map();
            let mut values = parse_values(&self.json);
            for PublicAddr { key, addr, .. } in opened {
                values.insert(key.to_owned(), running_values.get(key).cloned().unwrap_or_default());
                self.warnings.push(format!("{key} = {addr} opens with `wkctl reload --apply`"));
            }
            // Serializing a map of strings cannot fail.
            self = self.with_values(&serde_json::to_string(&values).unwrap_or_default())?;
        }
        self.for_running_node(running_json, runtime_dir)
    }

    /// Replaces the values, and keeps the sources and warnings.
    fn with_values(self, json: &str) -> Result<Self, LoadError> {
        let values = LoadedConfig {
            config: wk_config::Config::from_json(json)?,
            warnings: self.warnings,
            sources: self.key_sources,
            ignored_values: self.ignored_problems,
            overridden: self.overridden,
            ..LoadedConfig::default()
        };
        Self::build(&self.source, &self.env, values, rustix::process::geteuid().as_raw(), is_usable_base)
    }

    /// Builds the configuration that was in use before the file was refused.
    ///
    /// # Errors
    /// `json` is not a configuration.
    pub fn from_saved(source: &ConfigSource, env: &Env, json: &str, error: &LoadError) -> Result<Self, LoadError> {
        let config = wk_config::Config::from_json(json)?;
        let uid = rustix::process::geteuid().as_raw();
        let mut fallback =
            Self::build(source, env, LoadedConfig { config, ..LoadedConfig::default() }, uid, is_usable_base)?;
        fallback.record_refusal(&error_chain(error));
        Ok(fallback)
    }
}
