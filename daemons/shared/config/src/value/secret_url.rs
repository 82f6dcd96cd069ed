//! URLs, which may have a secret in their user, password, path or query.

use std::any::Any;
use std::fmt;

use url::{Position, Url};

use super::{HIDDEN, ListItem, RawValue, SecretKind, Value};

/// URL of which `Display` and `Debug` show only scheme, host and port. It keeps the text as written, which may be empty
/// or invalid.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct SecretUrl(String);

impl SecretUrl {
    /// Returns the whole text.
    pub fn expose(&self) -> &str {
        &self.0
    }
    /// True when the text is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
    /// Makes the text empty.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

impl From<&str> for SecretUrl {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl From<String> for SecretUrl {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Display for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return Ok(());
        }
        match Url::parse(&self.0) {
            // A password with an unescaped `/`, `?` or `#` ends early, and is then taken for the host or the port.
            Ok(url) if url.has_host() && !url[Position::AfterPort..].contains('@') => {
                write!(f, "{}://{}", url.scheme(), &url[Position::BeforeHost..Position::AfterPort])
            }
            _ => f.write_str(HIDDEN),
        }
    }
}

impl fmt::Debug for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretUrl({self})")
    }
}

impl Value for SecretUrl {
    fn set(&mut self, raw: &RawValue) -> Result<bool, String> {
        let text = raw.text()?;
        if text.is_empty() {
            return Ok(false);
        }
        text.clone_into(&mut self.0);
        Ok(true)
    }
    fn show(&self) -> String {
        self.0.clone()
    }
    fn redacted(&self) -> Option<String> {
        Some(self.to_string())
    }
    fn secret_kind(&self) -> Option<SecretKind> {
        Some(SecretKind::Single)
    }
    fn blank(&self) -> Box<dyn Value> {
        Box::<Self>::default()
    }
    fn as_any(&self) -> &dyn Any {
        self
    }
}

impl ListItem for SecretUrl {
    const ALLOWED: &'static str = "a list of URLs";
    const SECRET: bool = true;
    fn parse(text: &str) -> Option<Self> {
        Some(text.into())
    }
    fn show(&self) -> String {
        self.0.clone()
    }
    fn redacted(items: &[Self]) -> String {
        items.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_only_scheme_host_and_port() {
        for (text, shown) in [
            ("https://ann:SECRET@b:8443/SECRET?key=SECRET#SECRET", "https://b:8443"),
            ("smtps://ops@example.com:SECRET@[::1]:465", "smtps://[::1]:465"),
            ("grpc://b:1", "grpc://b:1"),
            ("http://ann:SECRET#1@b/", "***"),
            ("http://ann:4711#SECRET@b/", "***"),
            ("https://SECRET/1@b/", "***"),
            ("ann:SECRET@b:80", "***"),
            ("SECRET", "***"),
            ("", ""),
        ] {
            let url = SecretUrl::from(text);
            assert_eq!(url.to_string(), shown);
            assert_eq!(format!("{url:?}"), format!("SecretUrl({shown})"));
            assert_eq!(url.expose(), text);
        }
    }
}
