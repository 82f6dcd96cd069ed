//! Formats the tables about a start or stop. They are used by the supervisor's foreground output and `wkctl`.

use std::collections::BTreeMap;

use comfy_table::{CellAlignment, ContentArrangement, Table, presets};
use wk_proto::supervisor::v1 as pb;

use crate::humanize::format_thousands;
use crate::screen::width;

/// Creates a table without borders, like those of `kubectl`.
#[must_use]
pub(crate) fn plain_table(header: &[&str], right_align_from: usize) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    // On a narrow terminal, long cells are wrapped.
    table.set_content_arrangement(if width().is_some() {
        ContentArrangement::Dynamic
    } else {
        ContentArrangement::Disabled
    });
    table.set_header(header.iter().copied());
    for (index, column) in table.column_iter_mut().enumerate() {
        column.set_padding((0, 2));
        if index >= right_align_from {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
}

pub(crate) fn table_to_string(table: &Table) -> String {
    table.lines().map(|l| l.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}

/// Formats microseconds as milliseconds, with one decimal place and thousands separators: `1,062.9`.
pub fn format_us_as_ms(us: u64) -> String {
    let tenths = (us + 50) / 100;
    format!("{}.{}", format_thousands(tenths / 10), tenths % 10)
}

/// Table with the times of a start. Unit of all columns: ms.
pub fn timing_table(timing: &pb::Timing) -> String {
    let text = timing_text(timing, width());
    let overhead =
        timing.overhead_us.map_or(String::new(), |us| format!(" · supervisor overhead {} ms", format_us_as_ms(us)));
    format!(
        "{text}\ntotal ready {} ms{overhead} · SHARE is the part of the total on the critical path",
        format_us_as_ms(timing.total_us)
    )
}

/// Instances on the critical path in the order of their readiness, each with the time at which the one before it was
/// ready. From that time until its own readiness, the start was waiting for this instance. Unit: µs.
pub(crate) fn critical_path(timing: &pb::Timing) -> Vec<(u64, &pb::TimingRow)> {
    let mut rows: Vec<&pb::TimingRow> = timing.rows.iter().filter(|row| row.critical).collect();
    rows.sort_by_key(|row| row.ready_at_us);
    let mut previous_us = 0;
    rows.into_iter().map(|row| (std::mem::replace(&mut previous_us, row.ready_at_us), row)).collect()
}

/// Share of an instance in the total. Both ends of its interval are rounded, not the length, so the shares add up to
/// exactly 100 %.
fn share_of_total(timing: &pb::Timing, name: &str) -> String {
    let permille = |us: u64| (us.saturating_mul(1000) + timing.total_us / 2) / timing.total_us.max(1);
    let on_path = critical_path(timing).into_iter().find(|(_, row)| row.name == name);
    let tenths = on_path.map_or(0, |(from_us, row)| permille(row.ready_at_us) - permille(from_us));
    format!("{}.{}%", tenths / 10, tenths % 10)
}

const TIMING_COLUMNS: [&str; 9] =
    ["COMPONENT", "WAIT", "FORK+EXEC", "INIT", "HANDSHAKE", "READY AT", "OWN", "SHARE", "CRITICAL"];
/// Columns that are left out on a narrow terminal, in this order.
const TIMING_OPTIONAL_COLUMNS: [&str; 4] = ["FORK+EXEC", "SHARE", "INIT", "HANDSHAKE"];

fn timing_text(timing: &pb::Timing, width: Option<usize>) -> String {
    let rows: Vec<TableRow> = timing.rows.iter().map(|row| timing_row(timing, row)).collect();
    fit_columns(&rows, &TIMING_COLUMNS, &TIMING_OPTIONAL_COLUMNS, 1, width.unwrap_or(usize::MAX)).0.join("\n")
}

fn timing_row(timing: &pb::Timing, row: &pb::TimingRow) -> TableRow {
    let critical = if row.critical { "*" } else { "" };
    let times =
        [row.wait_us, row.exec_us, row.init_us, row.handshake_us, row.ready_at_us, row.own_us].map(format_us_as_ms);
    let cells =
        std::iter::once(row.name.clone()).chain(times).chain([share_of_total(timing, &row.name), critical.to_owned()]);
    TIMING_COLUMNS.into_iter().zip(cells).collect()
}

/// Cells of one line, by column title.
pub(crate) type TableRow = BTreeMap<&'static str, String>;

/// Lines of a table with as many of these columns as fit. `optional`: columns that can be left out, in this order.
/// Cells are never wrapped.
pub(crate) fn fit_columns(
    rows: &[TableRow],
    columns: &[&'static str],
    optional: &[&'static str],
    right_align_from: usize,
    width: usize,
) -> (Vec<String>, Vec<&'static str>) {
    let mut visible = columns.to_vec();
    let mut optional = optional.iter();
    loop {
        let mut table = plain_table(&visible, right_align_from);
        table.set_content_arrangement(ContentArrangement::Disabled);
        for row in rows {
            table.add_row(visible.iter().map(|title| row.get(title).map_or("", String::as_str)));
        }
        let lines: Vec<String> = table_to_string(&table).lines().map(str::to_owned).collect();
        let fits = lines.iter().all(|l| l.chars().count() <= width);
        match optional.next() {
            Some(dropped) if !fits => visible.retain(|title| title != dropped),
            _ => return (lines, visible),
        }
    }
}

/// How each process ended, and what happened to the work under way.
pub fn stop_table(end: &pb::OpEnd) -> String {
    let mut table = plain_table(&["COMPONENT", "OUTCOME", "TOOK MS"], 2);
    for row in &end.stops {
        table.add_row(vec![row.name.clone(), row.outcome.clone(), format_us_as_ms(row.took_us)]);
    }
    let count = |outcome: &str| end.stops.iter().filter(|row| row.outcome == outcome).count();
    let outcomes = format!("clean {} · forced {} · gone {}", count("clean"), count("forced"), count("gone"));
    let unfinished = match end.lost {
        Some(lost) => {
            format!(" · lost {lost} · retry entries {} · pending webhooks {}", end.retry_entries, end.pending_webhooks)
        }
        // In a partial stop, there is no work to count.
        None if end.partial => String::new(),
        None => " · work in flight was not counted".to_owned(),
    };
    format!("{}\n{outcomes}{unfinished}", table_to_string(&table))
}

/// Steps of a dry run.
pub fn plan_table(plan: &pb::PlanReply) -> String {
    let mut table = plain_table(&["STEP", "T+ MS", "ACTION", "BECAUSE"], 4);
    for (index, step) in plan.steps.iter().enumerate() {
        table.add_row(vec![
            (index + 1).to_string(),
            format_planned_time(step.at_us),
            step.action.clone(),
            step.because.clone(),
        ]);
    }
    if plan.total_us.is_some() && !plan.steps.is_empty() {
        table.add_row(vec![String::new(), format_planned_time(plan.total_us), "done".to_owned(), String::new()]);
    }
    let steps = if plan.steps.is_empty() { String::new() } else { format!("{}\n", table_to_string(&table)) };
    format!("{steps}{}{}", plan.summary, disconnect_warning(plan).map(|text| format!("\n{text}")).unwrap_or_default())
}

fn format_planned_time(us: Option<u64>) -> String {
    us.map_or_else(|| "?".to_owned(), format_us_as_ms)
}

/// Warning to show if an operation disconnects clients.
pub fn disconnect_warning(plan: &pb::PlanReply) -> Option<String> {
    let reason = plan.disconnects.as_ref().filter(|reason| !reason.is_empty())?;
    Some(format!("clients will have to connect again: {reason}"))
}

/// All details about the end of an operation, except its message.
#[must_use]
pub fn op_end_details(end: &pb::OpEnd) -> String {
    let mut parts = Vec::new();
    if !end.log_tail.is_empty() {
        parts.push(format!(
            "last log lines of the component:\n{}",
            end.log_tail.iter().map(|l| format!("  | {l}")).collect::<Vec<_>>().join("\n")
        ));
    }
    if !end.stops.is_empty() {
        parts.push(stop_table(end));
    }
    if let Some(timing) = end.timing.as_ref().filter(|t| !t.rows.is_empty()) {
        parts.push(timing_table(timing));
    }
    parts.join("\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_ms_with_thousands_separators() {
        assert_eq!(
            [
                format_us_as_ms(0),
                format_us_as_ms(949),
                format_us_as_ms(950),
                format_us_as_ms(1_062_900),
                format_us_as_ms(12_345_678_900)
            ],
            ["0.0", "0.9", "1.0", "1,062.9", "12,345,678.9"]
        );
    }

    #[test]
    fn shares_divide_the_total_along_the_critical_path() {
        let row = |name: &str, ready_at_us, critical| {
            // All processes initialise at the same time, so their own times overlap.
            pb::TimingRow { name: name.into(), own_us: 90_000, ready_at_us, critical, ..Default::default() }
        };
        let rows = vec![
            row("cluster@0", 100_000, true),
            row("api@0", 200_000, true),
            row("worker.user@0", 250_000, false),
            row("worker.push@0", 300_000, true),
            row("plugin-host@0", 400_000, false),
        ];
        let text = timing_table(&pb::Timing { rows, total_us: 300_000, sum_us: 450_000, overhead_us: Some(4_100) });
        let shares: Vec<&str> = text.split_whitespace().filter(|word| word.ends_with('%')).collect();
        assert_eq!(shares, ["33.3%", "33.4%", "0.0%", "33.3%", "0.0%"], "{text}");
        assert!(text.contains("\ntotal ready 300.0 ms · supervisor overhead 4.1 ms"), "{text}");
        assert_eq!(text.lines().filter(|l| l.ends_with('*')).count(), 3, "{text}");
        assert!(text.lines().all(|l| l == l.trim_end()), "{text:?}");
    }

    #[test]
    fn narrow_timing_table_drops_columns_without_wrapping() {
        let row = pb::TimingRow { name: "worker.channel@0".into(), own_us: 1_234_567, ..Default::default() };
        let timing = pb::Timing { rows: vec![row], total_us: 2_000_000, sum_us: 0, overhead_us: None };
        let titles = |width| timing_text(&timing, width).lines().next().unwrap_or_default().to_owned();
        assert!(titles(None).contains("FORK+EXEC"));
        assert!(titles(Some(75)).contains("SHARE"));
        assert!(!titles(Some(75)).contains("FORK+EXEC"));
        let text = timing_text(&timing, Some(60));
        assert!(text.lines().all(|l| l.chars().count() <= 60), "{text}");
        assert!(text.contains("1,234.6"), "{text}");
    }

    #[test]
    fn stop_table_counts_outcomes() {
        let stop =
            |name: &str, outcome: &str| pb::StopRow { name: name.into(), outcome: outcome.into(), took_us: 1000 };
        let end = pb::OpEnd {
            stops: vec![stop("a", "clean"), stop("b", "forced"), stop("c", "clean")],
            lost: Some(3),
            ..Default::default()
        };
        assert!(
            stop_table(&end).ends_with("clean 2 · forced 1 · gone 0 · lost 3 · retry entries 0 · pending webhooks 0")
        );
        assert!(stop_table(&pb::OpEnd { lost: None, ..end }).ends_with("gone 0 · work in flight was not counted"));
    }
}
