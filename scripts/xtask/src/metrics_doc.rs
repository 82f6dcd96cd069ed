//! Tables of all metrics in `metrics.md`, generated from the registrations in the code. `fix` writes them, and
//! `check` compares them.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::{Context, ensure};

use crate::workspace::SourceFile;

const DOC_PATH: &str = "docs/reference/metrics.md";
/// Page that says which metrics to watch. All that it names must exist.
const GUIDE_PATH: &str = "docs/operate/monitoring.md";
/// Last line of the part that is written by hand.
const GENERATED_MARKER: &str = "<!-- Written by `cargo xtask fix`: change the registrations in the code instead. -->\n";
/// Headings, and the files with their metrics.
const SECTIONS: &[(&str, &[&str])] = &[
    ("Gateway", &["daemons/gateway/src/metrics.rs"]),
    ("Workers", &["daemons/worker/src/metrics.rs"]),
    ("Cluster", &["daemons/cluster/src/metrics.rs"]),
    ("API", &["daemons/api/business/src/metrics.rs"]),
    ("Plugin host", &["daemons/plugin-host/src/metrics.rs"]),
    (
        "Supervisor",
        &[
            "daemons/api/business/src/node/diagnostics.rs",
            "supervisor/src/metrics.rs",
            "supervisor/src/control/metrics_page.rs",
        ],
    ),
    (
        "Every process",
        &[
            "daemons/shared/telemetry/src/process.rs",
            "daemons/shared/telemetry/src/damaged.rs",
            "daemons/shared/telemetry/src/invariant.rs",
        ],
    ),
];
/// Identifiers that introduce a registration in the code, each with the kind of the metric and its number of labels.
const REGISTRATION_KEYWORDS: &[(&str, &str, usize)] = &[
    ("counter", "counter", 0),
    ("counters", "counter", 0),
    ("packets", "counter", 0),
    ("counter_vec", "counter", 1),
    ("counter_grid", "counter", 2),
    ("gauge", "gauge", 0),
    ("gauges", "gauge", 0),
    ("gauge_vec", "gauge", 1),
    ("labelled_gauge", "gauge", 1),
    ("histogram", "histogram", 0),
    ("histogram_vec", "histogram", 1),
    ("histogram_grid", "histogram", 2),
];
/// Prefixes of metric names.
const PREFIXES: &[&str] = &["wk_", "app_", "db_", "cluster_", "system_", "process_"];
/// Units in the names of metrics, and at the end of their help texts.
const UNITS: &[(&str, &str)] = &[
    ("_seconds", " Unit: s."),
    ("_milliseconds", " Unit: ms."),
    ("_microseconds", " Unit: us."),
    ("_bytes", " Unit: bytes."),
];

#[derive(Debug, PartialEq, Eq)]
struct Metric<'a> {
    /// There are two names if one help text describes both a count and a size in bytes.
    names: Vec<&'a str>,
    kind: &'static str,
    labels: Vec<&'a str>,
    help: &'a str,
}

impl Metric<'_> {
    /// Renders the row of the metric. It leaves out a unit that the name already has.
    fn table_row(&self) -> String {
        let labels = if self.labels.is_empty() { String::new() } else { format!("{{{}}}", self.labels.join(",")) };
        let names = self.names.iter().map(|name| format!("`{name}{labels}`")).collect::<Vec<_>>().join(", ");
        let help = UNITS.iter().filter(|(word, _)| names.contains(word)).find_map(|(_, s)| self.help.strip_suffix(s));
        format!("| {names} | {} | {} |\n", self.kind, help.unwrap_or(self.help).replace('|', "\\|"))
    }
}

/// Writes the tables.
pub(crate) fn write(root: &Path, sources: &[SourceFile]) -> anyhow::Result<()> {
    let (_, expected) = actual_and_expected(root, sources)?;
    fs::write(root.join(DOC_PATH), expected).with_context(|| format!("write {DOC_PATH}"))
}

/// Compares the tables with the code.
pub(crate) fn check(root: &Path, sources: &[SourceFile]) -> anyhow::Result<()> {
    let (actual, expected) = actual_and_expected(root, sources)?;
    ensure!(actual == expected, "{DOC_PATH} is not what the code registers: run `cargo xtask fix`");
    Ok(())
}

/// The present page, and the page as it should be.
fn actual_and_expected(root: &Path, sources: &[SourceFile]) -> anyhow::Result<(String, String)> {
    let actual = fs::read_to_string(root.join(DOC_PATH)).with_context(|| format!("read {DOC_PATH}"))?;
    let (handwritten, _) = actual
        .split_once(GENERATED_MARKER)
        .with_context(|| format!("{DOC_PATH} has lost the line {GENERATED_MARKER}"))?;
    let mut tables = String::new();
    for (heading, files) in SECTIONS {
        write!(tables, "\n## {heading}\n\n| Metric | Type | Meaning |\n|---|---|---|\n")?;
        for path in *files {
            let source_file = sources
                .iter()
                .find(|source_file| source_file.path == *path)
                .with_context(|| format!("there is no {path}"))?;
            // Replace escaped quotes, because they do not end a string.
            let code = join_continued_lines(&source_file.text.replace("\\\"", "'"));
            let metrics = parse_metrics(&code);
            ensure!(!metrics.is_empty(), "no metric is found in {path}");
            tables.extend(metrics.iter().map(Metric::table_row));
        }
    }
    let guide = fs::read_to_string(root.join(GUIDE_PATH)).with_context(|| format!("read {GUIDE_PATH}"))?;
    let mentioned = guide.split('`').skip(1).step_by(2).filter(|text| text.starts_with("wk_"));
    for name in mentioned.filter_map(|text| text.split(['{', ' ']).next()) {
        let is_registered = ['`', '{'].iter().any(|end| tables.contains(&format!("`{name}{end}")));
        ensure!(is_registered, "{GUIDE_PATH} names {name}, which no code registers");
    }
    let expected = format!("{handwritten}{GENERATED_MARKER}{tables}");
    Ok((actual, expected))
}

/// Puts each string that continues after a backslash on one line.
fn join_continued_lines(code: &str) -> String {
    code.split("\\\n").map(str::trim_start).collect()
}

/// Finds the metrics that a file registers. A registration has a word for the kind, one or several names, the help
/// text, and the labels. A label is a string, or a variable with the same name.
fn parse_metrics(code: &str) -> Vec<Metric<'_>> {
    let code = code.split("#[cfg(test)]").next().unwrap_or_default();
    let tokens: Vec<Token<'_>> =
        code.lines().filter(|line| !line.trim_start().starts_with("//")).flat_map(tokenize).collect();
    let mut found = Vec::new();
    let mut names = Vec::new();
    let mut kind = None;
    for (index, token) in tokens.iter().enumerate() {
        let text = match *token {
            Token::Literal(text) => text,
            Token::Ident(ident) => {
                kind = REGISTRATION_KEYWORDS.iter().find(|(keyword, ..)| *keyword == ident).or(kind);
                continue;
            }
        };
        if PREFIXES.iter().any(|prefix| text.starts_with(prefix))
            && !text.contains(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        {
            names.push(text);
        } else if let Some(entry) = REGISTRATION_KEYWORDS.iter().find(|(keyword, ..)| *keyword == text) {
            kind = Some(entry);
        } else if let Some(&(_, kind, labels)) = kind
            && !names.is_empty()
        {
            let labels = tokens.iter().skip(index + 1).filter_map(Token::label).take(labels).collect();
            found.push(Metric { names: std::mem::take(&mut names), kind, labels, help: text });
        }
    }
    found
}

#[derive(Debug, Clone, Copy)]
enum Token<'a> {
    Literal(&'a str),
    Ident(&'a str),
}

impl<'a> Token<'a> {
    fn label(&self) -> Option<&'a str> {
        let (Self::Literal(word) | Self::Ident(word)) = *self;
        word.starts_with(|c: char| c.is_ascii_lowercase()).then_some(word)
    }
}

/// String literals and other words of a line.
fn tokenize(line: &str) -> impl Iterator<Item = Token<'_>> {
    line.split('"').enumerate().flat_map(|(index, part)| {
        let (text, code) = match index % 2 {
            1 => (Some(Token::Literal(part)), ""),
            _ => (None, part),
        };
        let code = code.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|token| !token.is_empty());
        text.into_iter().chain(code.map(Token::Ident))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_has_the_labels_and_only_a_unit_that_the_name_lacks() {
        let row = |name, labels| Metric { names: vec![name], kind: "gauge", labels, help: "A|B. Unit: s." }.table_row();
        assert_eq!(row("wk_x_seconds", vec!["a", "b"]), "| `wk_x_seconds{a,b}` | gauge | A\\|B. |\n");
        assert_eq!(row("wk_x", Vec::new()), "| `wk_x` | gauge | A\\|B. Unit: s. |\n");
    }

    #[test]
    fn parses_all_registration_forms() {
        let code = r#"
            /// Not "wk_x_comment", "a comment".
            a: m.counter("wk_x_a_total", "A."),
            b: m.gauge_vec("wk_x_b", "B.", "kind", &["tcp", "ws"]),
            c: m.histogram_grid(
                "wk_x_c_seconds",
                "C. \
                 Unit: s.",
                &BUCKETS_S,
                daemon,
                ("phase", &PHASES),
            ),
            packets { d = "app_d_count_total", "app_d_bytes_total", "D."; }
            ("wk_x_e", "gauge", "E.", value)
            #[cfg(test)]
            m.counter("wk_x_test", "Test.")"#;
        let metric = |names: &[&'static str], kind, labels: &[&'static str], help| Metric {
            names: names.to_vec(),
            kind,
            labels: labels.to_vec(),
            help,
        };
        assert_eq!(
            parse_metrics(&join_continued_lines(code)),
            [
                metric(&["wk_x_a_total"], "counter", &[], "A."),
                metric(&["wk_x_b"], "gauge", &["kind"], "B."),
                metric(&["wk_x_c_seconds"], "histogram", &["daemon", "phase"], "C. Unit: s."),
                metric(&["app_d_count_total", "app_d_bytes_total"], "counter", &[], "D."),
                metric(&["wk_x_e"], "gauge", &[], "E."),
            ]
        );
    }
}
