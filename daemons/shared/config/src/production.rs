//! Settings with which a node starts, but which are unsafe in production. No I/O.

use std::fmt;
use std::time::Duration;

use wk_proto::{Reason, reasons};

use crate::env::env_var_name;
use crate::schema::{Config, Mode};
use crate::secret_file::VAR_SUFFIX;
use crate::value::{ListenAddr, Secret, format_human};

mod placeholder;

/// Retention limits never delete messages that are younger than this. Source: `docs/operate/retention.md` §2.
const RETENTION_MIN: Duration = Duration::from_secs(3600);

/// A setting that is unsafe in production. It never contains the value of a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProductionRisk {
    /// A secret is an unexpanded variable, a placeholder, or an example from the documentation.
    PlaceholderSecret {
        /// Key, such as `managerToken`.
        key: String,
        /// Variable that names a file with the secret, such as `WK_MANAGERTOKEN_FILE`.
        file_variable: String,
    },
    /// Other machines can reach the chat demo.
    OpenDemo {
        /// `demo.addr`.
        addr: ListenAddr,
    },
    /// Messages are deleted after an hour, probably because `m` was meant as months.
    ShortRetention {
        /// Key, such as `retention.maxAge`.
        key: String,
        /// Configured age, such as `6m`.
        max_age: String,
        /// The age that was probably meant, such as `180d`. `None`: the age is not a number of minutes.
        suggestion: Option<String>,
    },
}

impl fmt::Display for ProductionRisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PlaceholderSecret { key, file_variable } => write!(
                f,
                "{key} is a placeholder or a published example, and is used literally: set your own secret, or name a \
                 file that contains it in {file_variable}"
            ),
            Self::OpenDemo { addr } => write!(
                f,
                "whoever reaches {addr} can use the chat demo, which creates users and gives out tokens: set \
                 demo.on: false"
            ),
            Self::ShortRetention { key, max_age, suggestion } => {
                write!(f, "{key} is {max_age}, so messages are deleted after one hour: ")?;
                if let Some(days) = suggestion {
                    write!(f, "m means minutes; write {days} if you mean months, or ")?;
                }
                f.write_str("write 1h if this is intended")
            }
        }
    }
}

impl From<ProductionRisk> for Reason {
    fn from(risk: ProductionRisk) -> Self {
        match &risk {
            ProductionRisk::PlaceholderSecret { key, file_variable } => {
                reasons::placeholder_secret(&risk, key, file_variable)
            }
            ProductionRisk::OpenDemo { addr } => reasons::open_demo(&risk, addr.to_string()),
            ProductionRisk::ShortRetention { key, max_age, suggestion: None } => {
                reasons::short_retention(&risk, key, max_age)
            }
            ProductionRisk::ShortRetention { key, max_age, suggestion: Some(days) } => {
                reasons::retention_in_minutes(&risk, key, max_age, days)
            }
        }
    }
}

impl Config {
    /// Returns the settings that are unsafe in production. An open demo counts only with `mode: release`.
    pub fn production_risks(&self) -> Vec<ProductionRisk> {
        let open_demo = if self.mode == Mode::Release { self.open_demo_risk() } else { None };
        placeholder_secrets(self).into_iter().chain(open_demo).chain(short_retentions(self)).collect()
    }

    /// Returns [`ProductionRisk::OpenDemo`] if other machines can reach the demo, in any mode.
    pub fn open_demo_risk(&self) -> Option<ProductionRisk> {
        let addr = self.demo.addr;
        if self.demo.on && !addr.0.ip().is_loopback() { Some(ProductionRisk::OpenDemo { addr }) } else { None }
    }
}

fn placeholder_secrets(config: &Config) -> Vec<ProductionRisk> {
    use std::slice::from_ref;

    let mut risks = Vec::new();
    let mut check = |key: &str, secrets: &[Secret]| {
        if secrets.iter().any(|secret| placeholder::is_placeholder(secret.expose())) {
            let file_variable = env_var_name(key) + VAR_SUFFIX;
            risks.push(ProductionRisk::PlaceholderSecret { key: key.to_owned(), file_variable });
        }
    };
    let passwords = config.auth.users.iter().filter_map(|user| user.expose().split(':').nth(1));
    check("managerToken", from_ref(&config.manager_token));
    check("manager.password", from_ref(&config.manager.password));
    check("auth.users", &passwords.map(Secret::new).collect::<Vec<_>>());
    check("jwt.secret", from_ref(&config.jwt.secret));
    check("clients.secret", &config.clients.secret);
    check("cluster.token", config.cluster.token.all());
    check("hooks.beforeSend.secret", &config.hooks.before_send.secret);
    check("plugin.env", &config.plugin.env.iter().map(|var| var.value.clone()).collect::<Vec<_>>());
    for (number, endpoint) in (1..).zip(&config.webhook.endpoints) {
        check(&format!("webhook.endpoints.{number}.secret"), &endpoint.secret);
    }
    for (number, receiver) in (1..).zip(&config.alerts.receivers) {
        check(&format!("alerts.receivers.{number}.url"), from_ref(&receiver.url));
        check(&format!("alerts.receivers.{number}.secret"), &receiver.secret);
    }
    risks
}

fn short_retentions(config: &Config) -> impl Iterator<Item = ProductionRisk> {
    let by_type = config.retention.types.iter().map(|(kind, limits)| (Some(kind), limits.max_age));
    std::iter::once((None, config.retention.max_age)).chain(by_type).filter_map(|(kind, age)| {
        let age = age.filter(|age| !age.0.is_zero() && age.0 < RETENTION_MIN)?.0;
        let max_age = format_human(&age);
        Some(ProductionRisk::ShortRetention {
            key: kind.map_or_else(|| "retention.maxAge".to_owned(), |kind| format!("retention.types.{kind}.maxAge")),
            suggestion: max_age.ends_with('m').then(|| format!("{}d", age.as_secs() / 60 * 30)),
            max_age,
        })
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{Inputs, load};

    /// Texts of the risks. Each must also be a warning of the start.
    fn risks(text: &str) -> Vec<String> {
        let loaded = load(&Inputs { file: Some(("w.yaml", text)), ..Inputs::default() }).unwrap();
        let risks: Vec<String> = loaded.config.production_risks().iter().map(ToString::to_string).collect();
        assert!(risks.iter().all(|risk| loaded.warnings.contains(risk)), "{:?}", loaded.warnings);
        risks
    }

    #[test]
    fn placeholder_names_the_file_variable_but_not_the_value() {
        let text = risks("managerToken: ${MY_VALUE}").concat();
        assert!(text.contains("WK_MANAGERTOKEN_FILE"), "{text}");
        assert!(!text.contains("MY_VALUE"), "{text}");
    }

    #[test]
    fn every_secret_key_is_checked() {
        let has_effect = |key: &String| key != "benchApi.token";
        for key in Config::all_keys().filter(|key| crate::load::is_secret_key(key)).filter(has_effect) {
            let json = serde_json::to_string(&BTreeMap::from([(&key, "a=b:${VALUE}:*")])).unwrap();
            let risks = Config::from_json(&json).unwrap().production_risks();
            assert!(matches!(&risks[..], [risk] if risk.to_string().starts_with(&key)), "{key}: {risks:?}");
        }
    }

    #[test]
    fn open_demo_is_a_risk_in_release_mode_despite_demo_kill() {
        let demo = "demo: {on: true, kill: false}\n";
        assert!(risks(&format!("{demo}managerToken: t\nmode: release")).concat().contains("0.0.0.0:5172"));
        assert_eq!(risks(&format!("{demo}managerToken: t")), [""; 0]);
        assert_eq!(risks(&format!("{demo}mode: release")), [""; 0], "only this machine reaches it");
    }

    #[test]
    fn retention_in_minutes_suggests_days() {
        assert_eq!(
            risks("retention: {maxAge: 6m, types: {1: {maxAge: 1h}, 2: {maxAge: 90s}, 3: {maxAge: 0}}}"),
            [
                "retention.maxAge is 6m, so messages are deleted after one hour: m means minutes; write 180d if you \
                 mean months, or write 1h if this is intended",
                "retention.types.2.maxAge is 90s, so messages are deleted after one hour: write 1h if this is intended"
            ]
        );
    }
}
