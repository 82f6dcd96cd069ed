//! Reintroduces a bug that was fixed, so that tests can prove that they detect it. Works only when the configuration's
//! mode is `test`.

use wk_config::{Config, Env, Mode};

/// Environment variable that selects an [`InjectedBug`] by its name.
const BUG_ENV: &str = "WK_FAULT_BUG";

/// A bug that was fixed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectedBug {
    /// `early-notice`: a notice for backends is acknowledged to the worker as soon as the api receives it, before it is
    /// sent or stored.
    AckNoticeEarly,
}

impl InjectedBug {
    /// Returns the bug that this process should have.
    pub fn from_env(config: &Config) -> Option<Self> {
        if config.mode != Mode::Test {
            return None;
        }
        Env::from_process().get(BUG_ENV).and_then(Self::parse)
    }

    fn parse(value: &str) -> Option<Self> {
        match value {
            "early-notice" => Some(Self::AckNoticeEarly),
            _ => None,
        }
    }
}
