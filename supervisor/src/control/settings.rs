//! Shows the configuration and the source of each value, and changes the log levels of daemons.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;
use wk_ctl::names;
use wk_proto::lifecycle::v1::SetLogFilterRequest;
use wk_proto::lifecycle::v1::admin_client::AdminClient;
use wk_proto::supervisor::v1 as pb;
use wk_types::{Exit, InstanceName};

use super::Shared;
use crate::config::Config;
use crate::control::roles::Actor;
use crate::limits::METRICS_TIMEOUT;
use crate::observe::events::Cause;
use crate::table::Refusal;

/// Longest time for which a log level can be changed.
const LEVEL_FOR_MAX: Duration = Duration::from_secs(3_600);

/// All keys of the configuration.
pub(super) fn of(config: &Config) -> pb::SettingsReply {
    let mut defaults: BTreeMap<_, _> = wk_config::Config::default().entries().into_iter().collect();
    let setting = |(key, value): (String, String)| pb::Setting {
        value: without_secrets(&value),
        default: defaults.remove(&key).filter(|default| default != "***").unwrap_or_default(),
        source: config.sources.get(&key.to_ascii_lowercase()).cloned().unwrap_or_default(),
        waits: config.waiting.contains(&key),
        overruled: config.overruled.get(&key.to_ascii_lowercase()).map(|said| without_secrets(said)).unwrap_or_default(),
        key,
    };
    let settings = config.settings.entries().into_iter().map(setting).collect();
    pb::SettingsReply { settings, file: config.source.file.as_ref().map(|file| file.display().to_string()).unwrap_or_default() }
}

/// Hides user, password and query in addresses, because they may be secret. A value may be a list.
fn without_secrets(value: &str) -> String {
    let part = |part: &str| {
        let Some((scheme, rest)) = part.split_once("://") else { return part.to_owned() };
        let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let host = authority.rsplit_once('@').map_or_else(|| authority.to_owned(), |(_, host)| format!("***@{host}"));
        let path = path.split_once('?').map_or_else(|| path.to_owned(), |(path, _)| format!("{path}?***"));
        format!("{scheme}://{host}{path}")
    };
    value.split(' ').map(part).collect::<Vec<_>>().join(" ")
}

/// Log filter for a level. It suppresses the verbose output of third-party libraries.
fn filter(level: &str) -> Option<String> {
    match level {
        "trace" | "debug" => Some(format!("{level},h2=info,hyper=info,hyper_util=info,tower=info,tonic=info,openraft=error")),
        "info" => Some("info,openraft=error".to_owned()),
        "warn" | "error" => Some(level.to_owned()),
        _ => None,
    }
}

impl Shared {
    /// Changes the log level of daemons. Each daemon restores its old level by itself after the given time.
    pub(super) async fn log_level(&self, request: pb::LogLevelRequest, actor: &Actor) -> Result<String, Refusal> {
        let pb::LogLevelRequest { names, level, for_ms } = request;
        let filter = filter(&level).ok_or_else(|| Refusal::new(Exit::Usage, "the level is none of trace, debug, info, warn, error"))?;
        let time = Duration::from_millis(for_ms).clamp(Duration::from_secs(1), LEVEL_FOR_MAX);
        let for_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let running: Vec<(InstanceName, u64)> = {
            let snapshot = self.snapshot.borrow();
            let is_meant = |name: InstanceName| names.is_empty() || names.iter().any(|wanted| names::means(wanted, &name.to_string()));
            snapshot.instances.iter().filter(|v| v.pid != 0 && is_meant(v.name)).map(|v| (v.name, v.generation)).collect()
        };
        if running.is_empty() {
            return Err(Refusal::new(Exit::Unknown, format!("{} does not run", names.join(", "))));
        }
        let asked = running.iter().map(|(name, generation)| {
            let (health, _) = self.config.sockets(*name, *generation);
            let request = SetLogFilterRequest { filter: filter.clone(), for_ms };
            async move {
                let mut client = AdminClient::new(wk_rpc::dial_lazy(health));
                let done = matches!(timeout(METRICS_TIMEOUT, client.set_log_filter(request)).await, Ok(Ok(_)));
                (name.to_string(), done)
            }
        });
        let (done, silent): (Vec<_>, Vec<_>) = join_all(asked).await.into_iter().partition(|(_, done)| *done);
        let list = |of: Vec<(String, bool)>| of.into_iter().map(|(name, _)| name).collect::<Vec<_>>().join(", ");
        if done.is_empty() {
            return Err(Refusal::new(Exit::Temporary, format!("no answer from {}", list(silent))));
        }
        let mut text = format!("log level {level} for {} s: {}", time.as_secs(), list(done));
        if !silent.is_empty() {
            text.push_str(&format!("; no answer from {}", list(silent)));
        }
        self.events.push(pb::Event {
            wall_ms: wk_rpc::clock::unix_ms(),
            actor: actor.to_string(),
            kind: "command".into(),
            cause: Cause::Command.name().into(),
            text: text.clone(),
            ..Default::default()
        });
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    use wk_config::Env;

    use super::*;
    use crate::config::Source;

    #[test]
    fn each_key_says_where_it_comes_from_and_no_secret() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("wukongim.yaml");
        let text = "mode: release\nconnIdleTime: 5m\nmanagerToken: s3cret\nwebhook:\n  httpAddr: http://u:s3cret@b/hook?token=s3cret\n";
        std::fs::write(&file, text).unwrap();
        let env = Env::from_pairs([("WK_CONNIDLETIME", "2m")]);
        let source = Source { file: Some(file), data: Some(dir.path().to_owned()), ..Source::default() };
        let config = Config::of(&source, &env, 0, |_| true, &[]).unwrap();
        let reply = of(&config);
        let find = |key: &str| {
            let one = reply.settings.iter().find(|one| one.key == key).unwrap();
            (one.value.as_str(), one.default.as_str(), one.source.as_str())
        };
        assert_eq!(find("mode"), ("release", "debug", "wukongim.yaml:1"));
        assert_eq!(find("managerToken"), ("***", "", "wukongim.yaml:3"));
        assert_eq!(find("webhook.httpAddr"), ("http://***@b/hook?***", "", "wukongim.yaml:5"));
        assert_eq!(find("connIdleTime").2, "environment WK_CONNIDLETIME");
        assert_eq!((find("dataDir").2, find("stress")), ("flag --data", ("false", "false", "")));
        let overruled: Vec<_> = reply.settings.iter().filter(|one| !one.overruled.is_empty()).collect();
        assert_eq!((overruled.len(), overruled[0].overruled.as_str()), (1, "wukongim.yaml:2 says 5m"));
        assert!(!format!("{reply:?}").contains("s3cret"));
    }

    #[test]
    fn values_that_are_no_addresses_stay() {
        for text in ["", "a b", "0.0.0.0:5100", "tcp://0.0.0.0:5100", "https://h/p#x http://b"] {
            assert_eq!(without_secrets(text), text);
        }
        assert_eq!(without_secrets("a http://u:p@h?x=/@"), "a http://***@h?***");
    }
}
