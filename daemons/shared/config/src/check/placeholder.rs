//! Recognizes texts that were meant to be replaced by a secret.

use std::slice::from_ref;

use crate::env::env_var_name;
use crate::schema::Config;
use crate::secret_file::VAR_SUFFIX;
use crate::value::{Secret, SecretUrl};

/// Secrets that the documentation prints.
const PUBLISHED_EXAMPLES: [&str; 2] = ["0f3c8a51b1c24d7e9a60c5b7d2e8f413", "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"];
/// First words of common placeholders, in lower case and without separators.
const PREFIXES: [&str; 10] = [
    "changeme",
    "changethis",
    "placeholder",
    "replaceme",
    "replacethese",
    "replacethis",
    "replacewith",
    "yourpassword",
    "yoursecret",
    "yourtoken",
];
/// Texts that tools write in place of a missing value, in lower case.
const MISSING_VALUES: [&str; 6] = ["\"\"", "''", "nil", "none", "null", "undefined"];
/// Delimiters of shells and templates.
const DELIMITERS: [(&str, &str); 4] = [("${", "}"), ("$(", ")"), ("{{", "}}"), ("<", ">")];
/// Words in the names of plugin variables that hold secrets. Other variables may have any text, such as a prompt.
const SECRET_WORDS: [&str; 4] = ["KEY", "PASS", "SECRET", "TOKEN"];

/// Refuses each secret that is an unexpanded variable, a placeholder, or an example from the documentation.
pub(super) fn check(config: &Config, refuse: &mut dyn FnMut(&str, &str)) {
    let mut check = |key: &str, secrets: &[Secret]| {
        if secrets.iter().any(|secret| is_placeholder(secret.expose())) {
            let allowed = format!(
                "a secret of your own, not a placeholder or a published example; variables are not expanded, but \
                 {}{VAR_SUFFIX} can name a file with the secret",
                env_var_name(key)
            );
            refuse(key, &allowed);
        }
    };
    let passwords = config.auth.users.iter().filter_map(|user| user.expose().split(':').nth(1));
    let is_secret = |name: &str| SECRET_WORDS.iter().any(|word| name.to_ascii_uppercase().contains(word));
    let plugin_secrets = config.plugin.env.iter().filter(|var| is_secret(&var.name)).map(|var| var.value.clone());
    let url = |url: &SecretUrl| [Secret::new(url.expose())];
    check("managerToken", from_ref(&config.manager_token));
    check("manager.password", from_ref(&config.manager.password));
    check("auth.users", &passwords.map(Secret::new).collect::<Vec<_>>());
    check("jwt.secret", from_ref(&config.jwt.secret));
    check("clients.secret", &config.clients.secret);
    check("cluster.token", config.cluster.token.all());
    check("hooks.beforeSend.secret", &config.hooks.before_send.secret);
    check("hooks.beforeSend.url", &url(&config.hooks.before_send.url));
    check("webhook.httpAddr", &url(&config.webhook.http_addr));
    check("agent.webhook.httpAddr", &url(&config.agent.webhook_http_addr));
    check("datasource.addr", &url(&config.datasource.addr));
    check("plugin.env", &plugin_secrets.collect::<Vec<_>>());
    for (number, endpoint) in (1..).zip(&config.webhook.endpoints) {
        check(&format!("webhook.endpoints.{number}.secret"), &endpoint.secret);
        check(&format!("webhook.endpoints.{number}.url"), &url(&endpoint.url));
    }
    for (number, receiver) in (1..).zip(&config.alerts.receivers) {
        check(&format!("alerts.receivers.{number}.url"), &url(&receiver.url));
        check(&format!("alerts.receivers.{number}.secret"), &receiver.secret);
    }
}

fn is_placeholder(text: &str) -> bool {
    let letters = text.to_ascii_lowercase().replace(['-', '_', ' '], "");
    PUBLISHED_EXAMPLES.contains(&text)
        || MISSING_VALUES.contains(&letters.as_str())
        || PREFIXES.iter().any(|prefix| letters.starts_with(prefix))
        || DELIMITERS.iter().any(|(open, close)| text.starts_with(open) && text.ends_with(close))
        || text.ends_with('…')
        || text.ends_with("...")
        || has_variable(text)
}

/// True for `$NAME` and `%NAME%`, and for a text that contains `${NAME}`.
fn has_variable(text: &str) -> bool {
    let embedded = text.split("${").skip(1).filter_map(|rest| Some(rest.split_once('}')?.0));
    let whole = text.strip_prefix('$').or_else(|| text.strip_prefix('%')?.strip_suffix('%'));
    embedded.chain(whole).any(is_variable_name)
}

fn is_variable_name(name: &str) -> bool {
    name.len() > 1 && name.bytes().all(|b| matches!(b, b'A'..=b'Z' | b'0'..=b'9' | b'_'))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{Inputs, load};

    #[test]
    fn refusal_names_the_file_variable_but_not_the_value() {
        let file = Some(("w.yaml", "managerToken: ${MY_VALUE}"));
        let text = load(&Inputs { file, ..Inputs::default() }).unwrap_err().to_string();
        assert!(text.contains("WK_MANAGERTOKEN_FILE"), "{text}");
        assert!(!text.contains("MY_VALUE"), "{text}");
    }

    #[test]
    fn missing_value_of_a_tool_is_no_secret() {
        for value in ["\"\"", "null", "None", "%TOKEN%"] {
            let env = crate::Env::from_pairs([("WK_MANAGERTOKEN", value)]);
            assert!(load(&Inputs { env, ..Inputs::default() }).is_err(), "{value}");
        }
    }

    #[test]
    fn every_secret_key_is_checked() {
        let mut count = 0;
        // These URLs protect nothing, and `plugin.install` has variables of its own.
        let exempt = ["external.apiUrl", "trace.prometheusApiUrl", "plugin.install"];
        for key in Config::all_keys().filter(|key| !exempt.contains(&key.as_str())) {
            let json = serde_json::to_string(&BTreeMap::from([(&key, "KEY=b:${VALUE}:*")])).unwrap();
            let Ok(config) = Config::from_json(&json) else { continue };
            if config.entries().contains(&(key.clone(), "***".into())) {
                let mut refused = Vec::new();
                check(&config, &mut |key, _| refused.push(key.to_owned()));
                assert_eq!(refused, [key]);
                count += 1;
            }
        }
        assert!(count >= 10, "{count}");
    }

    #[test]
    fn plugin_variable_without_a_secret_may_have_any_text() {
        let file = Some(("w.yaml", "plugin: {env: [GREETING=Thinking...]}"));
        load(&Inputs { file, ..Inputs::default() }).unwrap();
    }

    #[test]
    fn tells_placeholders_from_passwords() {
        let placeholders = "${TOKEN}|${token:-x}|$TOKEN|$(cat t)|{{ .token }}|<token>|…|whsec_...|CHANGE_ME|\
                            your-token-here|smtps://a:${PASSWORD}@host";
        for text in placeholders.split('|') {
            assert!(is_placeholder(text), "{text}");
        }
        for text in ["", "$uperS3cret", "a${b", "<7fk2", "9c1f0a7be2d34c58", "yourkshire-7"] {
            assert!(!is_placeholder(text), "{text}");
        }
    }

    #[test]
    fn recognizes_the_secrets_of_the_guides() {
        let docs = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs");
        for page in ["start/app.md", "operate/cluster.md", "operate/tls.md", "build/webhooks.md"] {
            let text = std::fs::read_to_string(docs.join(page)).unwrap();
            let settings = text.lines().filter_map(|line| line.split('#').next()?.trim().split_once(": "));
            let secrets: Vec<_> =
                settings.filter(|(key, _)| ["secret", "token", "managerToken"].contains(key)).collect();
            assert!(!secrets.is_empty(), "{page}: {secrets:?}");
            assert!(secrets.iter().all(|(_, value)| is_placeholder(value)), "{page}: {secrets:?}");
        }
    }
}
