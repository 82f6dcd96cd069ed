//! `wkctl analyze`: shows where the time of the last start went.

use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use crate::cli::{AnalyzeView, OutputFormat};
use crate::client::Client;
use crate::failure::Failure;
use crate::json;
use crate::report::{self, format_us_as_ms};

/// Width of the bars. Unit: columns.
const BAR_COLUMNS: u64 = 60;
/// Width of the bars on a narrow terminal.
const BAR_COLUMNS_MIN: u64 = 10;

pub(crate) async fn run(mut client: Client, view: AnalyzeView, output: OutputFormat) -> Result<Exit, Failure> {
    let starts = client.analyze(pb::AnalyzeRequest {}).await?.into_inner().starts;
    let Some(last) = starts.first() else { return Err(Failure::new(Exit::NotRunning, "no start has completed yet")) };
    let names = last.rows.iter().map(|row| row.name.as_str()).collect();
    json::print(output, &json::to_value(&starts), names, || match view {
        AnalyzeView::Table => render_table(last, &starts),
        AnalyzeView::Blame => render_blame(last),
        AnalyzeView::CriticalChain => render_critical_chain(last),
        AnalyzeView::Plot => render_plot(last, crate::screen::width()),
    })
}

fn render_table(last: &pb::Timing, starts: &[pb::Timing]) -> String {
    let earlier_totals: Vec<String> =
        starts.iter().skip(1).map(|s| format!("{} ms", format_us_as_ms(s.total_us))).collect();
    let table = report::timing_table(last);
    if earlier_totals.is_empty() {
        return table;
    }
    format!("{table}\nstarts before it: {}", earlier_totals.join(", "))
}

fn render_blame(timing: &pb::Timing) -> String {
    let mut rows: Vec<&pb::TimingRow> = timing.rows.iter().collect();
    rows.sort_by_key(|row| std::cmp::Reverse(row.own_us));
    rows.iter()
        .map(|row| format!("{:>10} ms  {}", format_us_as_ms(row.own_us), row.name))
        .collect::<Vec<_>>()
        .join("\n")
}

fn render_critical_chain(timing: &pb::Timing) -> String {
    let mut lines = Vec::new();
    for (depth, (from_us, row)) in report::critical_path(timing).into_iter().rev().enumerate() {
        let indent = if depth == 0 { String::new() } else { format!("{}└─", "  ".repeat(depth - 1)) };
        lines.push(format!(
            "{indent}{} @{} ms +{} ms",
            row.name,
            format_us_as_ms(row.ready_at_us),
            format_us_as_ms(row.ready_at_us - from_us)
        ));
    }
    format!(
        "ready @{} ms; @ shows when a component was ready, + shows the time that it added to the total\n{}",
        format_us_as_ms(timing.total_us),
        lines.join("\n")
    )
}

/// Draws a bar for each instance: `-` is waiting, `=` is working.
fn render_plot(timing: &pb::Timing, width: Option<usize>) -> String {
    let name_width = timing.rows.iter().map(|row| row.name.len()).max().unwrap_or(0);
    // Space that remains beside name, frame, time and mark.
    let columns = width.map_or(BAR_COLUMNS, |w| {
        u64::try_from(w.saturating_sub(name_width + 20)).unwrap_or(BAR_COLUMNS).clamp(BAR_COLUMNS_MIN, BAR_COLUMNS)
    });
    let total_us = timing.rows.iter().map(|row| row.ready_at_us).max().unwrap_or(0).max(1);
    let to_columns = |us: u64| usize::try_from(us * columns / total_us).unwrap_or(0);
    let mut rows: Vec<&pb::TimingRow> = timing.rows.iter().collect();
    rows.sort_by_key(|row| row.ready_at_us);
    let mut lines = Vec::new();
    for row in rows {
        // Exec and initialisation come first, then the wait for requirements, and the handshake last.
        let startup = to_columns(row.exec_us + row.init_us);
        let handshake = to_columns(row.handshake_us).max(1);
        let end = to_columns(row.ready_at_us).max(1);
        let wait = end.saturating_sub(startup + handshake);
        let bar = format!("{}{}{}", "=".repeat(startup), "-".repeat(wait), "=".repeat(handshake));
        let mark = if row.critical { " *" } else { "" };
        lines.push(format!(
            "{:<name_width$}  |{bar:<width$}| {:>9} ms{mark}",
            row.name,
            format_us_as_ms(row.ready_at_us),
            width = usize::try_from(columns).unwrap_or(60) + 1
        ));
    }
    format!(
        "{}\n= works, - waits for others, * decided the total of {} ms",
        lines.join("\n"),
        format_us_as_ms(timing.total_us)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timing() -> pb::Timing {
        let row = |name: &str, init_us, handshake_us, ready_at_us, critical| pb::TimingRow {
            name: name.into(),
            init_us,
            handshake_us,
            ready_at_us,
            own_us: init_us + handshake_us,
            critical,
            ..Default::default()
        };
        let rows = vec![row("cluster@0", 300_000, 1000, 301_000, true), row("api@0", 100_000, 99_000, 400_000, true)];
        pb::Timing { rows, total_us: 400_000, sum_us: 500_000, overhead_us: None }
    }

    #[test]
    fn renders_blame_chain_and_plot() {
        assert!(render_blame(&timing()).starts_with("     301.0 ms  cluster@0"), "{}", render_blame(&timing()));
        assert!(
            render_critical_chain(&timing()).contains("api@0 @400.0 ms +99.0 ms\n└─cluster@0 @301.0 ms"),
            "{}",
            render_critical_chain(&timing())
        );
        let narrow = render_plot(&timing(), Some(60));
        assert!(narrow.lines().take(2).all(|l| l.chars().count() <= 60), "{narrow}");
        let plot = render_plot(&timing(), None);
        let api = plot.lines().nth(1).unwrap();
        assert!(api.contains("===---"), "{plot}");
        assert!(api.ends_with("400.0 ms *"), "{plot}");
    }
}
