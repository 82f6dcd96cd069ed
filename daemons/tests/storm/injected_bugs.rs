//! Enables fixed bugs again, one at a time. The checker must find each of them, because otherwise a clean run of the
//! other scenarios would prove nothing.

use anyhow::{Context as _, ensure};
use wk_testkit::load::plan::{LoadPlan, Rng};

use crate::faults::{Fault, inject_fault};
use crate::report;
use crate::scenarios::ScenarioRun;
use crate::single_node::Storm;

/// A bug, the fault that shows it, and the expected violation.
struct InjectedBug {
    /// Name of the bug in the worker.
    name: &'static str,
    /// Delay of each synced write. Unit: ms.
    write_delay_ms: &'static str,
    fault: Fault,
    /// Number of faults.
    fault_count: usize,
    expected_violation: &'static str,
}

/// One bug of each kind.
fn injected_bugs() -> [InjectedBug; 3] {
    [
        // The gateway hangs. Messages that the push worker has prepared for it are already settled, and are lost with
        // the push worker.
        InjectedBug {
            name: "early-settlement",
            write_delay_ms: "0",
            fault: Fault::KillWhilePeerFrozen("gateway@0", "worker.push@0"),
            fault_count: 2,
            expected_violation: "not delivered",
        },
        // Appends of the first process are still being written when the second one reads the journal. The delay makes
        // this likely.
        InjectedBug {
            name: "no-fence",
            write_delay_ms: "500",
            fault: Fault::Kill("worker.channel@0"),
            fault_count: 3,
            expected_violation: "not delivered",
        },
        // Only the journal has the messages that were stored while no push worker ran.
        InjectedBug {
            name: "no-cursor",
            write_delay_ms: "0",
            fault: Fault::KillBoth("worker.push@0", "worker.channel@0"),
            fault_count: 2,
            expected_violation: "not delivered",
        },
    ]
}

/// Runs one storm with the first bug, which shows that the checker finds bugs. With several rounds there is a storm for
/// each bug. Then each storm is repeated without its bug, and must be clean.
pub(crate) async fn run(run: &ScenarioRun) -> anyhow::Result<()> {
    let storm_count = if run.rounds > 1 { injected_bugs().len() } else { 1 };
    for bug in injected_bugs().into_iter().take(storm_count) {
        let violation_kinds = run_storm(run, &bug, bug.name).await?;
        ensure!(
            violation_kinds.contains(&bug.expected_violation),
            "bug {} was put back and not seen as \"{}\": {violation_kinds:?}",
            bug.name,
            bug.expected_violation
        );
    }
    for bug in injected_bugs().into_iter().filter(|_| run.rounds > 1) {
        let violation_kinds = run_storm(run, &bug, "").await?;
        ensure!(violation_kinds.is_empty(), "without bug {} the checker says {violation_kinds:?}", bug.name);
    }
    Ok(())
}

/// Returns the kinds of violations that the checker finds.
async fn run_storm(run: &ScenarioRun, bug: &InjectedBug, enabled_bug: &str) -> anyhow::Result<Vec<&'static str>> {
    let mut rng = Rng::new(run.seed);
    let env = [("WK_FAULT_BUG", enabled_bug), ("WK_FAULT_WRITE_DELAY_MS", bug.write_delay_ms)];
    let storm = Storm::start_with_env(LoadPlan::new(run.seed), run.seed, "mode: test", &env).await?;
    for _ in 0..bug.fault_count {
        inject_fault(&storm, bug.fault.clone(), &mut rng).await.with_context(|| format!("bug {}", bug.name))?;
    }
    let outcome = if enabled_bug.is_empty() { storm.finish().await? } else { storm.finish_expecting_loss().await? };
    let violation_kinds = outcome.findings.counts_by_kind();
    report::print_report(&format!(
        "storm bugs: {} put back: {}: {violation_kinds:?}",
        bug.name,
        !enabled_bug.is_empty()
    ));
    Ok(violation_kinds.into_iter().map(|(kind, _)| kind).collect())
}
