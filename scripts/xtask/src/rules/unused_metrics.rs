//! Finds metrics that are declared but never updated, because a dashboard would show wrong values for them.

use crate::rules::ensure_no_problems;
use crate::workspace::SourceFile;

const METRIC_TYPES: &[&str] =
    &["IntCounter", "IntGauge", "Histogram", "CounterVec", "GaugeVec", "HistogramVec", "CounterGrid", "HistogramGrid"];

pub(crate) fn check(sources: &[SourceFile]) -> anyhow::Result<()> {
    let mut problems = Vec::new();
    for file in sources
        .iter()
        .filter(|source| source.path.ends_with("/src/metrics.rs") && !source.path.starts_with("daemons/shared/"))
    {
        // Search the whole folder of the daemon, such as `daemons/api/`, because it may have several crates.
        let end = file.path.match_indices('/').nth(1);
        let Some(dir) = end.and_then(|(end, _)| file.path.get(..=end)) else { continue };
        for name in file.text.lines().filter_map(declared_metric) {
            let access = format!(".{name}");
            if !sources.iter().any(|source| source.path.starts_with(dir) && source.text.contains(&access)) {
                problems.push(format!("{}: {name} is declared but never used", file.path));
            }
        }
    }
    ensure_no_problems(problems)
}

/// Name of the field, if the line declares one with a metric type.
fn declared_metric(line: &str) -> Option<&str> {
    let (name, kind) = line.trim().trim_end_matches(',').split_once(": ")?;
    let name = name.rsplit(' ').next()?;
    let is_identifier = name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_');
    let is_metric = METRIC_TYPES.contains(&kind.trim_start_matches("wk_telemetry::"));
    if is_identifier && !name.is_empty() && is_metric { Some(name) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_declarations() {
        assert_eq!(declared_metric("    pub(crate) sends: IntCounter,"), Some("sends"));
        assert_eq!(declared_metric("    pub conns: wk_telemetry::IntGauge,"), Some("conns"));
        assert_eq!(declared_metric("    /// text: IntGauge of"), None);
        assert_eq!(declared_metric("    name: String,"), None);
    }
}
