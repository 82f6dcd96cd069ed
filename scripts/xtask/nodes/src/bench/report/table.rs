//! Figures of a benchmark, and the Markdown tables that show them. A missing figure is NaN, and so is everything
//! that is calculated from it.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::Value;

const MISSING: &str = "?";

/// The last JSON line of each series of a benchmark, which has the medians.
#[derive(Debug, Clone, Default)]
pub(super) struct Figures(BTreeMap<String, Value>);

#[derive(Debug)]
pub(super) struct Table {
    pub(super) title: &'static str,
    /// The first row is the head.
    rows: Vec<Vec<String>>,
}

impl Figures {
    pub(super) fn add(&mut self, line: Value) {
        self.0.insert(line["bench"].as_str().unwrap_or_default().to_owned(), line);
    }

    /// `path`: name of a field, with `/` before that of an inner field.
    pub(super) fn get(&self, series: &str, path: &str) -> f64 {
        self.field(series, path).and_then(Value::as_f64).unwrap_or(f64::NAN)
    }

    pub(super) fn field(&self, series: &str, path: &str) -> Option<&Value> {
        self.0.get(series)?.pointer(&format!("/{path}"))
    }
}

impl Table {
    pub(super) fn new(title: &'static str, head: &[&str]) -> Self {
        Self { title, rows: vec![head.iter().map(|cell| (*cell).to_owned()).collect()] }
    }

    pub(super) fn row(&mut self, label: &str, cells: impl IntoIterator<Item = String>) {
        self.rows.push([label.to_owned()].into_iter().chain(cells).collect());
    }

    pub(super) fn is_complete(&self) -> bool {
        !self.rows.iter().flatten().any(|cell| cell.contains(MISSING))
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "## {}\n", self.title)?;
        for (index, row) in self.rows.iter().enumerate() {
            writeln!(f, "| {} |", row.join(" | "))?;
            if index == 0 {
                writeln!(f, "|{}", "---|".repeat(row.len()))?;
            }
        }
        Ok(())
    }
}

/// Formats a measured value with two significant digits, and with three from 100 on.
pub(super) fn number(value: f64) -> String {
    match value {
        _ if !value.is_finite() => MISSING.to_owned(),
        ..=0.0 => "0".to_owned(),
        ..0.1 => format!("{value:.3}"),
        ..1.0 => format!("{value:.2}"),
        ..10.0 => format!("{value:.1}"),
        _ => {
            let unit = 10_f64.powf(value.log10().floor() - 2.0).max(1.0);
            count((value / unit).round() * unit)
        }
    }
}

/// Formats a whole number with all its digits.
pub(super) fn count(value: f64) -> String {
    if !value.is_finite() {
        return MISSING.to_owned();
    }
    let mut text = format!("{value:.0}");
    for position in (1..text.len().saturating_sub(2)).rev().step_by(3) {
        text.insert(position, ',');
    }
    text
}

pub(super) fn percent(share: f64) -> String {
    if share.is_finite() { format!("{:.1} %", share * 100.0).replace(".0", "") } else { MISSING.to_owned() }
}

pub(super) fn multiple(factor: f64) -> String {
    format!("{}×", number(factor))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn numbers_are_rounded_and_grouped() {
        let values = [0.0, 0.0141, 0.456, 5.54, 26.4, 157.2, 4_784.0, 26_249.0, 1_234_567.0];
        assert_eq!(values.map(number), ["0", "0.014", "0.46", "5.5", "26", "157", "4,780", "26,200", "1,230,000"]);
        assert_eq!([0.0, 999.0, 2_421.0, 100_000.0].map(count), ["0", "999", "2,421", "100,000"]);
        assert_eq!([1.0, 0.997].map(percent), ["100 %", "99.7 %"]);
    }

    #[test]
    fn table_shows_the_last_line_and_marks_missing_figures() {
        let mut figures = Figures::default();
        figures.add(json!({"bench": "send", "cpu": {"api": 1}}));
        figures.add(json!({"bench": "send", "cpu": {"api": 2}}));
        let mut table = Table::new("Costs", &["Daemon", "CPU"]);
        table.row("api", [number(figures.get("send", "cpu/api"))]);
        assert!(table.is_complete());
        table.row("gateway", [number(2.0 * figures.get("send", "cpu/gateway"))]);
        assert!(!table.is_complete());
        assert_eq!(table.to_string(), "## Costs\n\n| Daemon | CPU |\n|---|---|\n| api | 2.0 |\n| gateway | ? |\n");
    }
}
