//! Colours for people.

/// Colours for terminals. They only repeat what the text says.
#[derive(Debug, Clone, Copy, Default)]
pub struct Paint {
    /// Whether to write escape sequences.
    pub enabled: bool,
}

impl Paint {
    /// Green.
    pub fn success(self, text: &str) -> String {
        self.with_ansi_code("32", text)
    }

    /// Yellow.
    pub fn warn(self, text: &str) -> String {
        self.with_ansi_code("33", text)
    }

    /// Red.
    pub fn error(self, text: &str) -> String {
        self.with_ansi_code("31", text)
    }

    /// Bold.
    pub fn bold(self, text: &str) -> String {
        self.with_ansi_code("1", text)
    }

    /// `text` in the colour that belongs to a state.
    pub(crate) fn for_state(self, state: &str, text: &str) -> String {
        match state {
            "ready" => self.success(text),
            "failed" | "backoff" | "stuck" | "blocked" => self.error(text),
            _ => self.warn(text),
        }
    }

    fn with_ansi_code(self, code: &str, text: &str) -> String {
        if self.enabled { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
    }
}
