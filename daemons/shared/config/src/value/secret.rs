//! Passwords, tokens and keys.

use std::any::Any;
use std::fmt;

use super::{ListItem, RawValue, SecretKind, Value};

/// Text that `Debug` never shows.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Secret(String);

impl Secret {
    /// Creates a secret from a text.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }
    /// Returns the text.
    pub fn expose(&self) -> &str {
        &self.0
    }
    /// True when the text is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "Secret(empty)" } else { "Secret(***)" })
    }
}

impl Value for Secret {
    fn set(&mut self, raw: &RawValue) -> Result<bool, String> {
        let text = raw.text()?;
        if text.is_empty() {
            return Ok(false);
        }
        self.0 = text.to_owned();
        Ok(true)
    }
    fn show(&self) -> String {
        self.0.clone()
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

impl ListItem for Secret {
    const ALLOWED: &'static str = "a list of words";
    const SECRET: bool = true;
    fn parse(text: &str) -> Option<Self> {
        Some(Self(text.to_owned()))
    }
    fn show(&self) -> String {
        self.0.clone()
    }
}
