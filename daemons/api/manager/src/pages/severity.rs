//! Severity of headings, problems and events. Pages show it as a colour and as a word.

use crate::lang::{Lang, texts};

texts! {
    severity_normal = "OK", "正常";
    severity_info = "info", "提示";
    severity_warning = "warning", "警告";
    severity_critical = "critical", "严重";
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum Severity {
    #[default]
    Normal,
    /// A transitional state, or one that an operator has requested.
    Info,
    /// Needs attention soon.
    Warning,
    /// Needs attention now.
    Critical,
}

impl Severity {
    /// Returns the CSS class that is added to the class `state`.
    pub(super) fn class(self) -> &'static str {
        match self {
            Self::Normal => "",
            Self::Info => "stop",
            Self::Warning => "warn",
            Self::Critical => "bad",
        }
    }

    pub(super) fn of_problem(is_urgent: bool) -> Self {
        if is_urgent { Self::Critical } else { Self::Warning }
    }
}

impl Lang {
    /// Returns the word for a severity, with its colour and symbol.
    pub(super) fn severity_html(self, severity: impl std::borrow::Borrow<Severity>) -> String {
        let word = match severity.borrow() {
            Severity::Normal => self.severity_normal(),
            Severity::Info => self.severity_info(),
            Severity::Warning => self.severity_warning(),
            Severity::Critical => self.severity_critical(),
        };
        format!("<span class=\"severity state {}\">{word}</span>", severity.borrow().class())
    }
}
