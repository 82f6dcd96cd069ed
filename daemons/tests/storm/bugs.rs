//! Enables fixed bugs again, one at a time. The checker must find each of them, because otherwise a clean run of the other scenarios would prove
//! nothing.

use anyhow::{Context as _, ensure};

use crate::faults::{Fault, strike};
use crate::plan::{Dice, Plan};
use crate::report;
use crate::scenarios::Run;
use crate::storm::Storm;

/// A bug, the fault that shows it, and the expected violation.
struct PutBack {
    /// Name of the bug in the worker.
    bug: &'static str,
    /// Delay of each synced write. Unit: ms.
    write_delay_ms: &'static str,
    fault: Fault,
    /// Number of faults.
    times: usize,
    kind: &'static str,
}

/// One bug of each kind.
fn bugs() -> [PutBack; 3] {
    [
        // The gateway hangs. Messages that the push worker has prepared for it are already settled, and are lost with the push worker.
        PutBack {
            bug: "early-settlement",
            write_delay_ms: "0",
            fault: Fault::Behind("gateway@0", "worker.push@0"),
            times: 2,
            kind: "not delivered",
        },
        // Appends of the first process are still being written when the second one reads the journal. The delay makes this likely.
        PutBack { bug: "no-fence", write_delay_ms: "500", fault: Fault::Kill("worker.channel@0"), times: 3, kind: "not delivered" },
        // Only the journal has the messages that were stored while no push worker ran.
        PutBack {
            bug: "no-cursor",
            write_delay_ms: "0",
            fault: Fault::Both("worker.push@0", "worker.channel@0"),
            times: 2,
            kind: "not delivered",
        },
    ]
}

/// Runs one storm with the first bug, which shows that the checker finds bugs. With several rounds there is a storm for each bug. Then each
/// storm is repeated without its bug, and must be clean.
pub(crate) async fn run(run: &Run) -> anyhow::Result<()> {
    let storms = if run.rounds > 1 { bugs().len() } else { 1 };
    for put_back in bugs().into_iter().take(storms) {
        let kinds = storm(run, &put_back, put_back.bug).await?;
        ensure!(kinds.contains(&put_back.kind), "bug {} was put back and not seen as \"{}\": {kinds:?}", put_back.bug, put_back.kind);
    }
    for put_back in bugs().into_iter().filter(|_| run.rounds > 1) {
        let kinds = storm(run, &put_back, "").await?;
        ensure!(kinds.is_empty(), "without bug {} the checker says {kinds:?}", put_back.bug);
    }
    Ok(())
}

/// Returns the kinds of violations that the checker finds.
async fn storm(run: &Run, put_back: &PutBack, bug: &str) -> anyhow::Result<Vec<&'static str>> {
    let mut dice = Dice::new(run.seed);
    let env = [("WK_FAULT_BUG", bug), ("WK_FAULT_WRITE_DELAY_MS", put_back.write_delay_ms)];
    let storm = Storm::start_with_env(Plan::new(run.seed), run.seed, "mode: test", &env).await?;
    for _ in 0..put_back.times {
        strike(&storm, put_back.fault.clone(), &mut dice).await.with_context(|| format!("bug {}", put_back.bug))?;
    }
    let outcome = if bug.is_empty() { storm.finish().await? } else { storm.finish_broken().await? };
    let kinds = outcome.findings.kinds();
    report::say(&format!("storm bugs: {} put back: {}: {kinds:?}", put_back.bug, !bug.is_empty()));
    Ok(kinds.into_iter().map(|(kind, _)| kind).collect())
}
