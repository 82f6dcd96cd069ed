//! Shows the configuration and the source of each value, and changes the log levels of daemons.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;
use wk_config::Effect;
use wk_os::clock::millis;
use wk_os::error::error_chain;
use wk_proto::lifecycle::v1::SetLogFilterRequest;
use wk_proto::lifecycle::v1::admin_client::AdminClient;
use wk_proto::reasons;
use wk_proto::supervisor::v1 as pb;
use wk_types::{Exit, InstanceName};

use super::responses::is_selected;
use crate::config::Config;
use crate::config_diff::diff;
use crate::limits::ADMIN_CALL_TIMEOUT;
use crate::observe::events::{EventHub, new_event};
use crate::observe::snapshot::Snapshot;
use crate::process_table::CommandRefusal;
use crate::process_table::event_cause::EventCause;
use crate::roles::Actor;

/// Longest time for which a log level can be changed.
const LOG_LEVEL_DURATION_MAX: Duration = Duration::from_secs(3_600);

/// All keys of the configuration.
pub(super) fn list_settings(config: &Config) -> pb::SettingsReply {
    let mut defaults: BTreeMap<_, _> = wk_config::Config::default().entries().into_iter().collect();
    let mut settings = Vec::new();
    for (key, value) in config.settings.entries() {
        let overridden = config.overridden.get(&key.to_ascii_lowercase());
        settings.push(pb::Setting {
            value,
            default: defaults.remove(&key).unwrap_or_default(),
            source: config.source_of(&key),
            waits: config.pending_keys.contains(&key),
            overruled: overridden.cloned().unwrap_or_default(),
            key,
        });
    }
    pb::SettingsReply { settings, file: config.file_path(), ..Default::default() }
}

/// Reads the sources again. Returns the values that are not in effect everywhere, and why that list may be incomplete.
/// `stale`: instances that run with earlier settings.
pub(super) fn pending_changes(
    config: &Config,
    stale: &[(InstanceName, Option<Arc<wk_config::Config>>)],
) -> (Vec<pb::PendingChange>, Vec<String>) {
    let mut pending = Vec::new();
    let mut warnings = Vec::new();
    let mut readers = BTreeMap::<String, Vec<String>>::new();
    for (name, settings) in stale {
        let Some(settings) = settings else {
            warnings.push(format!("{name} runs with earlier settings until it restarts"));
            continue;
        };
        for change in diff(settings, &config.settings).into_iter().filter(|c| c.daemons.contains(&name.daemon)) {
            readers.entry(change.key).or_default().push(name.to_string());
        }
    }
    for (key, instances) in readers {
        pending.push(pb::PendingChange { instances, ..pending_change(config, key, "restart") });
    }
    match crate::check::reload(config) {
        Ok(new) => {
            for change in diff(&config.settings, &new.settings) {
                let needs = if change.effect == Effect::Supervisor { "supervisor" } else { "reload" };
                pending.push(pending_change(&new, change.key, needs));
            }
            warnings.extend(new.env_file_problems.iter().map(ToString::to_string));
        }
        Err(error) => warnings.push(format!("a reload would fail: {}", error_chain(&error))),
    }
    if config.key_sources.is_empty() && config.refusal_reason.is_some() {
        warnings.push("these are the settings of an earlier supervisor, so their sources are unknown".to_owned());
    }
    (pending, warnings)
}

fn pending_change(config: &Config, key: String, needs: &str) -> pb::PendingChange {
    let value = config.settings.entries().into_iter().find(|(name, _)| *name == key).unwrap_or_default().1;
    pb::PendingChange { value, source: config.source_of(&key), key, needs: needs.into(), instances: Vec::new() }
}

/// Log filter for a level. It suppresses the verbose output of third-party libraries.
fn filter_for_level(level: &str) -> Option<String> {
    match level {
        "trace" | "debug" => {
            Some(format!("{level},h2=info,hyper=info,hyper_util=info,tower=info,tonic=info,openraft=error"))
        }
        "info" => Some("info,openraft=error".to_owned()),
        "warn" | "error" => Some(level.to_owned()),
        _ => None,
    }
}

/// Changes the log level of daemons. Each daemon restores its old level by itself after the given time.
pub(super) async fn set_log_level(
    config: &Config,
    snapshot: &Snapshot,
    events: &EventHub,
    request: pb::LogLevelRequest,
    actor: &Actor,
) -> Result<String, CommandRefusal> {
    let pb::LogLevelRequest { names, level, for_ms } = request;
    let filter = filter_for_level(&level)
        .ok_or_else(|| CommandRefusal::new(Exit::Usage, "the level must be one of trace, debug, info, warn, error"))?;
    let duration = Duration::from_millis(for_ms).clamp(Duration::from_secs(1), LOG_LEVEL_DURATION_MAX);
    let for_ms = millis(duration);
    let running: Vec<(InstanceName, u64)> = snapshot
        .instances
        .iter()
        .filter(|v| v.pid != 0 && is_selected(&names, v.name))
        .map(|v| (v.name, v.generation))
        .collect();
    if running.is_empty() {
        return Err(CommandRefusal::new(Exit::NotFound, format!("{} does not run", names.join(", "))));
    }
    let calls = running.iter().map(|(name, generation)| {
        let (health_socket, _) = config.socket_paths(*name, *generation);
        let request = SetLogFilterRequest { filter: filter.clone(), for_ms };
        async move {
            let mut client = AdminClient::new(wk_rpc::dial_lazy(health_socket));
            let succeeded = matches!(timeout(ADMIN_CALL_TIMEOUT, client.set_log_filter(request)).await, Ok(Ok(_)));
            (name.to_string(), succeeded)
        }
    });
    let mut succeeded = Vec::new();
    let mut failed = Vec::new();
    for (name, has_succeeded) in join_all(calls).await {
        if has_succeeded {
            succeeded.push(name);
        } else {
            failed.push(name);
        }
    }
    if succeeded.is_empty() {
        return Err(CommandRefusal::new(Exit::Temporary, format!("no answer from {}", failed.join(", "))));
    }
    let mut details = pb::EventDetails {
        command: pb::CommandKind::LogLevel.into(),
        level: level.clone(),
        names: succeeded.clone(),
        ..Default::default()
    };
    let mut text = format!("log level {level} for {} s: {}", duration.as_secs(), succeeded.join(", "));
    if !failed.is_empty() {
        let reason = reasons::no_answer_from(failed.join(", "));
        (details.reason, details.result) = (reason.to_field(), reason.text);
        text = format!("{text}; {}", details.result);
    }
    let event = new_event(Some(actor.as_ref()), "command", EventCause::Command, text.clone(), details);
    events.push(pb::Event { wall_ms: wk_os::clock::unix_ms(), ..event });
    Ok(text)
}

#[cfg(test)]
mod tests {
    use wk_config::Env;

    use super::*;
    use crate::config::ConfigSource;

    #[test]
    fn settings_show_their_source_and_redact_secrets() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("wukongim.yaml");
        let text = "mode: release\nconnIdleTime: 5m\nmanagerToken: s3cret\n\
            webhook:\n  httpAddr: http://u:s3cret@b/s3cret?token=s3cret\n";
        std::fs::write(&file, text).unwrap();
        let env = Env::from_pairs([("WK_CONNIDLETIME", "2m")]);
        let source = ConfigSource { file: Some(file), data: Some(dir.path().to_owned()), ..ConfigSource::default() };
        let config = Config::load_as_user(&source, &env, 0, |_| true, &[]).unwrap();
        let reply = list_settings(&config);
        let find = |key: &str| {
            let setting = reply.settings.iter().find(|setting| setting.key == key).unwrap();
            (setting.value.as_str(), setting.default.as_str(), setting.source.as_str())
        };
        assert_eq!(find("mode"), ("release", "debug", "wukongim.yaml:1"));
        assert_eq!(find("managerToken"), ("***", "", "wukongim.yaml:3"));
        assert_eq!(find("webhook.httpAddr"), ("http://b", "", "wukongim.yaml:5"));
        assert_eq!(find("connIdleTime").2, "environment WK_CONNIDLETIME");
        assert_eq!((find("dataDir").2, find("stress")), ("flag --data", ("false", "false", "")));
        let overruled: Vec<_> = reply.settings.iter().filter(|setting| !setting.overruled.is_empty()).collect();
        assert_eq!((overruled.len(), overruled[0].overruled.as_str()), (1, "wukongim.yaml:2 says 5m"));
        assert!(!format!("{reply:?}").contains("s3cret"));
    }
}
