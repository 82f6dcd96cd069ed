//! Log subscriber: text or JSON lines on standard error, with a filter that can be changed while the process runs.

use std::fmt;
use std::io::{self, IsTerminal};

use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, reload};

/// Form of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogFormat {
    /// `time level target: message field=value`; coloured on a terminal.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

impl LogFormat {
    /// The format that `WK_LOG_FORMAT` names: `json` is [`LogFormat::Json`], anything else is text.
    pub fn from_name(name: Option<&str>) -> Self {
        if name.is_some_and(|n| n.eq_ignore_ascii_case("json")) { Self::Json } else { Self::Text }
    }
}

/// The subscriber could not be installed.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// The filter text is not valid.
    #[error("log filter")]
    Filter(#[from] FilterError),
    /// The process has a subscriber already.
    #[error("log subscriber was installed before")]
    AlreadyInstalled,
}

/// The filter does not parse, or the subscriber is gone.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct FilterError(String);

/// Handle to the log filter of the process. Cheap to clone.
#[derive(Clone)]
pub struct LogHandle {
    filter: reload::Handle<Targets, Registry>,
    initial_filter: Targets,
}

impl fmt::Debug for LogHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogHandle").finish_non_exhaustive()
    }
}

impl LogHandle {
    /// Replaces the filter by `directives`: levels for all targets and for single ones, as in `info,wk_gateway=debug`.
    ///
    /// # Errors
    /// [`FilterError`] when the text does not parse. The old filter stays.
    pub fn set_filter(&self, directives: &str) -> Result<(), FilterError> {
        let filter = parse(directives)?;
        self.filter.reload(filter).map_err(|e| FilterError(e.to_string()))
    }

    /// Restores the filter that was set at the start.
    pub fn reset_filter(&self) {
        // The error is ignored: it means that the subscriber is gone, and then nothing is logged.
        self.filter.reload(self.initial_filter.clone()).ok();
    }
}

/// Installs the log subscriber of this process. It writes to standard error, with `directives` as the first filter.
///
/// # Errors
/// [`InitError`] when the filter does not parse or a subscriber exists.
pub fn init_logging(directives: &str, format: LogFormat) -> Result<LogHandle, InitError> {
    let initial_filter = parse(directives)?;
    let (filter, handle) = reload::Layer::new(initial_filter.clone());
    let registry = tracing_subscriber::registry().with(filter);
    let installed = match format {
        LogFormat::Text => {
            let layer = tracing_subscriber::fmt::layer().with_writer(io::stderr).with_ansi(io::stderr().is_terminal());
            registry.with(layer).try_init()
        }
        LogFormat::Json => {
            let layer = tracing_subscriber::fmt::layer().json().flatten_event(true).with_writer(io::stderr);
            registry.with(layer).try_init()
        }
    };
    installed.map_err(|_| InitError::AlreadyInstalled)?;
    crate::damaged::log_early_report();
    Ok(LogHandle { filter: handle, initial_filter })
}

/// Parses levels by target. Regular expressions are not supported, because their library would make up a tenth of the
/// supervisor's binary.
fn parse(directives: &str) -> Result<Targets, FilterError> {
    directives.parse().map(with_moved_modules).map_err(|e| FilterError(e.to_string()))
}

/// Crates of the api besides `wk_api`, without their prefix.
const API_CRATES: [&str; 4] = ["backends", "business", "import", "manager"];

/// Earlier paths of modules in `wk_cluster`, and where their code is now.
const CLUSTER_MODULES: &[(&str, &[&str])] = &[
    ("append", &["wk_cluster::groups::append"]),
    ("browse", &["wk_cluster_state::query"]),
    ("channel", &["wk_cluster_state::messages"]),
    ("engine", &["wk_cluster::startup::engine"]),
    ("error", &["wk_cluster_state::error"]),
    ("ids", &["wk_cluster::groups::ids"]),
    ("node", &["wk_cluster::control", "wk_cluster::groups", "wk_cluster::startup", "wk_cluster_state::cluster"]),
    ("peer", &["wk_cluster_peer", "wk_cluster_peer::links"]),
    ("rpc", &["wk_cluster::dispatch"]),
    ("serving_node", &["wk_cluster::control::node_lease"]),
    ("shard", &["wk_cluster_state::metadata"]),
    ("table_host", &["wk_cluster_table_host"]),
];

/// COMPAT: filters may use the paths that modules of `wk_api` and `wk_cluster` had in earlier releases.
fn with_moved_modules(filter: Targets) -> Targets {
    let mut explicit: Vec<(String, LevelFilter)> =
        filter.iter().map(|(target, level)| (target.to_owned(), level)).collect();
    // If two entries have the same target, the last one wins. So put the more specific targets last.
    explicit.sort_by_key(|(target, _)| target.len());
    let added: Vec<_> = explicit
        .iter()
        .flat_map(|(target, level)| {
            map_api_target(target).into_iter().chain(map_cluster_target(target)).map(|name| (name, *level))
        })
        .collect();
    filter.with_targets(added).with_targets(explicit)
}

/// Maps an old target in `wk_api` to the current ones: `wk_api::backends::webhook` becomes `wk_backends::webhook`.
fn map_api_target(target: &str) -> Vec<String> {
    match target.strip_prefix("wk_api").map(|rest| rest.strip_prefix("::").unwrap_or(rest)) {
        None => Vec::new(),
        Some("") => API_CRATES.iter().map(|name| format!("wk_{name}")).collect(),
        Some(module) if API_CRATES.iter().any(|name| module.split("::").next() == Some(name)) => {
            vec![format!("wk_{module}")]
        }
        Some(module) => vec![format!("wk_business::{module}")],
    }
}

/// Maps an old target in `wk_cluster` to the current ones. `wk_cluster` itself is a prefix of all of them.
fn map_cluster_target(target: &str) -> impl Iterator<Item = String> {
    let moved = CLUSTER_MODULES
        .iter()
        .filter_map(|(old, new)| Some((new, target.strip_prefix("wk_cluster::")?.strip_prefix(old)?)));
    moved.flat_map(|(new, rest)| new.iter().map(move |module| format!("{module}{rest}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_reloads_and_survives_invalid_input() {
        let handle = init_logging("info", LogFormat::Text).unwrap();
        assert!(!tracing::enabled!(tracing::Level::DEBUG));
        handle.set_filter("debug").unwrap();
        assert!(tracing::enabled!(tracing::Level::DEBUG));
        assert!(handle.set_filter("wk=notalevel").is_err());
        assert!(tracing::enabled!(tracing::Level::DEBUG));
        handle.set_filter("warn,wk_other=trace").unwrap();
        assert!(tracing::enabled!(target: "wk_other::deep", tracing::Level::TRACE));
        assert!(!tracing::enabled!(tracing::Level::INFO));
        handle.reset_filter();
        assert!(tracing::enabled!(tracing::Level::INFO));
        assert!(!tracing::enabled!(target: "wk_other::deep", tracing::Level::TRACE));
        assert!(matches!(init_logging("info", LogFormat::Json), Err(InitError::AlreadyInstalled)));
    }

    #[test]
    fn wk_api_filter_covers_all_api_crates() {
        let level = |filter: &str, target: &str| {
            let targets = parse(filter).unwrap();
            [tracing::Level::DEBUG, tracing::Level::INFO, tracing::Level::WARN]
                .map(|level| targets.would_enable(target, &level))
        };
        let debug = [true; 3];
        let info = [false, true, true];
        let warn = [false, false, true];
        for target in ["wk_api::service", "wk_manager::alerts", "wk_business", "wk_import::run"] {
            assert_eq!(level("warn,wk_api=info", target), info, "{target}");
        }
        assert_eq!(level("warn,wk_api=info", "wk_gateway"), warn);
        let mixed = "warn,wk_api=info,wk_api::backends::hooks=debug,wk_api::node=debug,wk_import=warn";
        for (target, expected) in [
            ("wk_backends::hooks::breaker", debug),
            ("wk_backends::webhook", info),
            ("wk_business::node::owners", debug),
            ("wk_business::sending", info),
            ("wk_import::run", warn),
        ] {
            assert_eq!(level(mixed, target), expected, "{target}");
        }
    }

    #[test]
    fn parses_format_names() {
        assert_eq!(LogFormat::from_name(Some("JSON")), LogFormat::Json);
        assert_eq!(LogFormat::from_name(None), LogFormat::Text);
    }

    #[test]
    fn wk_cluster_filter_covers_moved_modules() {
        for (filter, target, is_enabled) in [
            ("wk_cluster", "wk_cluster_state::messages", true),
            ("wk_cluster::peer::dialer", "wk_cluster_peer::links::dialer", true),
            ("wk_cluster::node::failover", "wk_cluster::control::failover::leaders", true),
            ("wk_cluster::node::failover", "wk_cluster::control::placement", false),
        ] {
            let targets = parse(&format!("info,{filter}=debug")).unwrap();
            assert_eq!(targets.would_enable(target, &tracing::Level::DEBUG), is_enabled, "{filter}: {target}");
        }
    }
}
