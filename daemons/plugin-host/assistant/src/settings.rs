//! Settings that operators change with `wkctl plugin configure`.

use reqwest::Url;
use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use crate::failure::Failure;
use crate::limits::RUNNING_MAX;

/// Id of the plugin. The erasure of users knows it too.
pub(crate) const PLUGIN_NO: &str = "wk.plugin.assistant";
const CHAT_PATH: &str = "/chat/completions";
/// Part of the addresses at which Azure expects the key in a header of its own.
const AZURE_PATH: &str = "/openai/deployments/";

/// Every value is accepted here and checked later, because the kit drops all stored settings if one is invalid. The
/// type has no `Debug`, which would show the key.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Settings {
    #[serde(deserialize_with = "trimmed")]
    address: String,
    #[serde(deserialize_with = "trimmed")]
    key: String,
    #[serde(deserialize_with = "trimmed")]
    pub(crate) model: String,
    #[serde(deserialize_with = "trimmed")]
    name: String,
    #[serde(deserialize_with = "trimmed")]
    pub(crate) instructions: String,
    /// Questions of one user in a day. 0: no limit.
    #[serde(deserialize_with = "limit")]
    pub(crate) daily: u32,
    /// Questions of all users in a day. 0: no limit.
    #[serde(deserialize_with = "limit")]
    pub(crate) daily_all: u32,
    /// 0: no limit.
    #[serde(deserialize_with = "limit")]
    pub(crate) answer_tokens: u32,
    /// Answers in progress at the same time.
    #[serde(deserialize_with = "limit")]
    concurrency: u32,
    /// Further fields of each request, as a JSON object.
    #[serde(deserialize_with = "trimmed")]
    extra_body: String,
    #[serde(deserialize_with = "trimmed")]
    pub(crate) sorry: String,
    #[serde(deserialize_with = "trimmed")]
    pub(crate) sorry_busy: String,
    #[serde(deserialize_with = "trimmed")]
    pub(crate) sorry_limit: String,
    #[serde(deserialize_with = "trimmed")]
    pub(crate) sorry_long: String,
    #[serde(deserialize_with = "trimmed")]
    pub(crate) sorry_cut: String,
    #[serde(deserialize_with = "trimmed")]
    pub(crate) sorry_media: String,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            address: String::new(),
            key: String::new(),
            model: String::new(),
            name: String::new(),
            instructions: String::new(),
            daily: 50,
            daily_all: 2_000,
            answer_tokens: 16_000,
            concurrency: RUNNING_MAX.try_into().unwrap_or_default(),
            extra_body: String::new(),
            sorry: "Sorry, I cannot answer right now.".into(),
            sorry_busy: "Sorry, I am busy. Please ask again in a minute.".into(),
            sorry_limit: "Sorry, I cannot answer more questions today.".into(),
            sorry_long: "Sorry, this message is too long for me.".into(),
            sorry_cut: "[This answer was cut off.]".into(),
            sorry_media: "Sorry, I can only read text, not pictures, voice messages or files.".into(),
        }
    }
}

impl Settings {
    /// Checks the settings that have a value. Missing ones are accepted, so that they can be set one after the other.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        if !self.name.is_empty() {
            self.uid()?;
        }
        if !self.address.is_empty() {
            self.url()?;
        }
        if self.concurrency as usize != self.running_max() {
            return Err(Failure::Setting("`concurrency` must be from 1 to 32"));
        }
        self.auth_headers()?;
        self.extra_body().map(drop)
    }

    pub(crate) fn running_max(&self) -> usize {
        (self.concurrency as usize).clamp(1, RUNNING_MAX)
    }

    /// Returns the uid of the assistant.
    pub(crate) fn uid(&self) -> Result<&str, Failure> {
        match self.name.trim_start_matches('@') {
            "" => Err(Failure::Setting("`name` is not set")),
            uid if uid.contains(['@', '#', '&', '\0']) => Err(Failure::Setting("`name` may not contain @, # or &")),
            uid => Ok(uid),
        }
    }

    /// Returns the URL for questions. A query in the address is kept.
    pub(crate) fn url(&self) -> Result<Url, Failure> {
        let url = Url::parse(&self.address).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let mut url = url.ok_or(Failure::Setting("`address` must be a URL that begins with https:// or http://"))?;
        let path = format!("{}{CHAT_PATH}", url.path().trim_end_matches('/').trim_end_matches(CHAT_PATH));
        url.set_path(&path);
        Ok(url)
    }

    pub(crate) fn key(&self) -> &str {
        self.key.trim_start_matches("Bearer ").trim_start()
    }

    /// Returns the headers with the key.
    pub(crate) fn auth_headers(&self) -> Result<HeaderMap, Failure> {
        let mut headers = HeaderMap::new();
        if !self.key().is_empty() {
            headers.insert(AUTHORIZATION, self.key_header("Bearer ")?);
            if self.address.contains(AZURE_PATH) {
                headers.insert("api-key", self.key_header("")?);
            }
        }
        Ok(headers)
    }

    fn key_header(&self, prefix: &str) -> Result<HeaderValue, Failure> {
        let value = HeaderValue::try_from(format!("{prefix}{}", self.key()));
        let mut value = value.map_err(|_| Failure::Setting("`key` contains a control character"))?;
        value.set_sensitive(true);
        Ok(value)
    }

    pub(crate) fn extra_body(&self) -> Result<Map<String, Value>, Failure> {
        let fields: Map<_, _> = serde_json::from_str(if self.extra_body.is_empty() { "{}" } else { &self.extra_body })
            .map_err(|_| {
                Failure::Setting(r#"`extraBody` must be a JSON object, such as {"reasoning_effort":"low"}"#)
            })?;
        if fields.contains_key("messages") {
            return Err(Failure::Setting("`extraBody` may not contain `messages`"));
        }
        Ok(fields)
    }

    /// Returns the texts with which the assistant apologizes.
    pub(crate) fn apologies(&self) -> [&str; 6] {
        [&self.sorry, &self.sorry_busy, &self.sorry_limit, &self.sorry_long, &self.sorry_cut, &self.sorry_media]
    }
}

fn trimmed<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Ok(String::deserialize(deserializer)?.trim().to_owned())
}

/// Reads a limit. A negative number means no limit, like 0. The host has converted numbers that were given as text.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
fn limit<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    Ok(f64::deserialize(deserializer)?.ceil() as u32)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn with(key: &str, value: Value) -> Settings {
        let mut values = serde_json::to_value(Settings::default()).unwrap();
        values[key] = value;
        serde_json::from_value(values).unwrap()
    }

    #[test]
    fn accepts_addresses_as_providers_print_them() {
        let url = |address: &str| with("address", json!(address)).url().map(String::from).ok();
        for path in ["/v1", "/v1/ ", "/v1//", "/v1/chat/completions", "/v1/chat/completions/\n"] {
            assert_eq!(url(&format!(" https://a.example{path}")).unwrap(), "https://a.example/v1/chat/completions");
        }
        assert_eq!(url("http://[::1]:8080").unwrap(), "http://[::1]:8080/chat/completions");
        assert_eq!(url("https://a.example/x?version=1").unwrap(), "https://a.example/x/chat/completions?version=1");
        for address in ["", "a.example/v1", "localhost:8080", "file:///v1", "https://"] {
            assert_eq!(url(address), None, "{address}");
        }
    }

    #[test]
    fn cleans_key_and_name() {
        for key in [" k1\r\n", "Bearer  k1"] {
            assert_eq!(with("key", json!(key)).auth_headers().unwrap()[AUTHORIZATION], "Bearer k1");
        }
        assert_eq!(with("key", json!(" ")).auth_headers(), Ok(HeaderMap::new()));
        let azure = Settings { key: "k1".into(), ..with("address", json!("https://a.example/openai/deployments/m")) };
        assert_eq!(azure.auth_headers().unwrap()["api-key"], "k1");
        assert!(with("key", json!("k\n1")).check().is_err());
        assert_eq!(with("name", json!(" @助手 ")).uid(), Ok("助手"));
        assert!(with("name", json!("a@b")).uid().is_err());
        assert!(Settings::default().uid().is_err());
    }

    #[test]
    fn any_number_is_a_limit() {
        for (number, limit) in [(json!(7), 7), (json!(-1), 0), (json!(0.5), 1), (json!(1e30), u32::MAX)] {
            assert_eq!(with("daily", number).daily, limit);
        }
    }
}
