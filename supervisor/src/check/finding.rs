//! Result of a check.

use std::path::Path;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Everything is in order.
    Ok,
    /// The node works, but not as well as it could.
    Warning,
    /// The node would not start, or clients would refuse its certificate.
    Error,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub level: Level,
    /// Subject of the check.
    pub subject: &'static str,
    /// Result, as text.
    pub text: String,
    /// Next step for the operator. Empty if everything is in order.
    pub advice: String,
}

impl Finding {
    /// Returns the text and the advice as one message.
    pub(super) fn to_refusal(&self) -> String {
        if self.advice.is_empty() { self.text.clone() } else { format!("{}: {}", self.text, self.advice) }
    }
}

pub(super) fn passed(subject: &'static str, text: impl Into<String>) -> Finding {
    Finding { level: Level::Ok, subject, text: text.into(), advice: String::new() }
}

pub(super) fn warning(subject: &'static str, text: impl Into<String>, advice: impl Into<String>) -> Finding {
    Finding { level: Level::Warning, subject, text: text.into(), advice: advice.into() }
}

pub(super) fn error(subject: &'static str, text: impl Into<String>, advice: impl Into<String>) -> Finding {
    Finding { level: Level::Error, subject, text: text.into(), advice: advice.into() }
}

/// The path itself, or its nearest parent folder that exists.
pub(super) fn existing_ancestor(path: &Path) -> &Path {
    path.ancestors().find(|p| p.exists()).unwrap_or(Path::new("/"))
}
