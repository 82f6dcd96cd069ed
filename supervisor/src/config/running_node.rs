//! Adapts a newly loaded configuration to daemons that already run.

use std::path::Path;
use std::sync::Arc;

use wk_config::{Env, LoadedConfig};
use wk_ctl::config_loading::is_usable_base;
use wk_os::error::error_chain;

use super::{Config, ConfigSource, LoadError};
use crate::config_diff::{apply_pinned, fingerprints, pinned_values};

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

    /// Replaces the values, and keeps the sources and warnings.
    fn with_values(self, json: &str) -> Result<Self, LoadError> {
        let values = LoadedConfig {
            config: wk_config::Config::from_json(json)?,
            warnings: self.warnings,
            sources: self.key_sources,
            overridden: self.overridden,
            ..LoadedConfig::default()
        };
        let config = Self::build(&self.source, &self.env, values, rustix::process::geteuid().as_raw(), is_usable_base)?;
        let Self { protection_settings, refusal_reason, shared_settings_hash, .. } = self;
        Ok(Self { protection_settings, refusal_reason, shared_settings_hash, json: json.to_owned(), ..config })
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
        json.clone_into(&mut fallback.json);
        fallback.record_refusal(&error_chain(error));
        Ok(fallback)
    }
}
