//! Reintroduces a bug that was fixed, so that tests can prove that they detect it. Works only when the configuration's mode is `test`.

use wk_config::{Config, Env, Mode};

/// Environment variable that selects a [`Bug`] by its name.
const BUG_ENV: &str = "WK_FAULT_BUG";

/// A bug that was fixed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// `early-notice`: a notice for backends is acknowledged to the worker as soon as the api receives it, before it is sent or stored.
    EarlyNotice,
}

impl Bug {
    /// Returns the bug that this process should have.
    pub fn wanted(config: &Config) -> Option<Self> {
        Env::process().get(BUG_ENV).filter(|_| config.mode == Mode::Test).and_then(Self::parse)
    }

    fn parse(value: &str) -> Option<Self> {
        (value == "early-notice").then_some(Self::EarlyNotice)
    }
}
