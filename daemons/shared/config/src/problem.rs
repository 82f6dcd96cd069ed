//! Problems of a configuration, with advice for operators.

use std::fmt;

/// Where a value comes from.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// The key is not set.
    #[default]
    Default,
    /// The environment variable with this name.
    Env(String),
    /// A flag, such as `--data`.
    Flag(String),
    /// The file, usually with the line: `wukongim.yaml:12`.
    File(String),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::Env(name) => write!(f, "environment {name}"),
            Self::Flag(flag) => write!(f, "flag {flag}"),
            Self::File(location) => f.write_str(location),
        }
    }
}

/// One mistake. It never has the value or a line of the file, because a slip can put a secret anywhere.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// Component that needs the key: `cluster`, `gateway`, `api`, ...; `config` for the file itself.
    pub component: &'static str,
    /// Key as documented, `cluster.addr`; empty for the file itself.
    pub key: String,
    /// Allowed values, or a description of the problem.
    pub allowed: String,
    /// Source of the value.
    pub source: Source,
}

impl Problem {
    pub(crate) fn new(key: &str, allowed: impl Into<String>, source: Source) -> Self {
        Self { component: component_for_key(key), key: key.to_owned(), allowed: allowed.into(), source }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.key.is_empty() {
            return write!(f, "{}: {} ({})", self.component, self.allowed, self.source);
        }
        write!(f, "{}: {} is refused: expected {} ({})", self.component, self.key, self.allowed, self.source)
    }
}

/// All problems of a configuration.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ConfigError {
    /// The problems, at least one.
    pub problems: Vec<Problem>,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("configuration refused")?;
        for problem in &self.problems {
            write!(f, "\n  {problem}")?;
        }
        Ok(())
    }
}

impl std::error::Error for ConfigError {}

/// Returns the component that uses a key.
fn component_for_key(key: &str) -> &'static str {
    let section = key.split('.').next().unwrap_or_default().to_ascii_lowercase();
    match section.as_str() {
        "cluster" | "raft" | "storage" | "db" => "cluster",
        "addr" | "wsaddr" | "wssaddr" | "tlsaddr" | "tls" | "wssconfig" | "gateway" | "proxyprotocol" | "limits"
        | "connidletime" => "gateway",
        "clients" | "httpaddr" | "httpsaddr" | "manager" | "managertoken" | "demo" | "auth" | "jwt" | "webhook"
        | "hooks" | "datasource" | "conversation" | "trace" | "external" | "intranet" | "alerts" => "api",
        "channelruntime" | "channel" | "tag" | "agent" => "worker.channel",
        "messageretry" => "worker.push",
        "tokenauthon" | "customerservice" => "worker.user",
        "plugin" => "plugin-host",
        "supervisor" | "workers" => "supervisor",
        _ => "config",
    }
}
