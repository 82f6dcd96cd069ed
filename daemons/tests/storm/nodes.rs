//! Runs three whole nodes while one of them dies, hangs or loses its network. Clients and backends behave like apps: they ask any known node for an
//! address, repeat messages that were not acknowledged, and read missed ones. Clients of the other nodes stay connected.

mod faults;
mod lab;
mod original;
mod still;

use std::time::{Duration, Instant};

use anyhow::ensure;
use wk_config::Env;
use wk_testkit::network::Network;

use crate::check::Violation;
use crate::faults::Repair;
use crate::field::Field;
use crate::load::{Load, listen, told};
use crate::nodes::faults::Fault;
use crate::nodes::lab::{Lab, NODES, Settings, id, number};
use crate::nodes::still::Still;
use crate::plan::Plan;
use crate::report::{self, pause, say};
use crate::scenarios::Run;
use crate::storm::SILENCE;

/// Faults in their order. The first ones, one of each kind, are part of every run.
const FAULTS: [Fault; 22] = [
    Fault::Kill,
    Fault::Hang,
    Fault::Cut(8),
    Fault::OldDisk,
    Fault::Move,
    Fault::Drain,
    Fault::Cut(4),
    Fault::Cut(40),
    Fault::Mute(4),
    Fault::Mute(8),
    Fault::Mute(40),
    Fault::CutCopy(8),
    Fault::CutCopy(40),
    Fault::KillCopy,
    Fault::KillCopies,
    Fault::KillCluster,
    Fault::HangCluster,
    Fault::KillCopyCluster,
    Fault::Restart,
    Fault::PowerCut,
    Fault::PowerCutOfAll,
    Fault::Scale,
];
/// Faults for the run with the settings of the original server. Kills are enough here, because tests with a single node cover the rest.
const DEATHS: [Fault; NODES] = [Fault::KillNode(0), Fault::KillNode(1), Fault::KillNode(2)];
/// Longest time without an acknowledgement, unless `WK_STORM_LIMIT_MS` is set. Unit: ms.
const LIMIT_MS: u64 = 5_000;
/// The limit for the development profile. Three such nodes can use two cores completely, so it only checks that another node takes over.
const LIMIT_DEV_MS: u64 = 30_000;
/// Every source must get an acknowledgement within this time after a fault.
const FLOW_WITHIN: Duration = Duration::from_secs(90);
/// Time for which a backend and a client repeat a request.
const PATIENCE: Duration = Duration::from_secs(90);
/// If the test machine itself stalls for longer than this, a long pause of the server proves nothing.
const STILL_MAX: Duration = Duration::from_millis(300);
/// Maximum number of attempts of a fault when the machine stalls.
const AGAIN_MAX: usize = 3;

pub(crate) async fn run(run: &Run) -> anyhow::Result<()> {
    strikes(run, Settings::Own, &FAULTS).await
}

/// Kills each node once under load.
pub(crate) async fn original(run: &Run) -> anyhow::Result<()> {
    strikes(run, Settings::Original, &DEATHS).await
}

async fn strikes(run: &Run, settings: Settings, faults: &[Fault]) -> anyhow::Result<()> {
    if !nix::unistd::geteuid().is_root() {
        wk_testkit::skip("simulating three machines needs root");
        return Ok(());
    }
    let network = Network::new(number(NODES - 1))?;
    let field = Field::new(Plan { patience: PATIENCE, ..Plan::small(run.seed) });
    let sink = listen(&field, network.here()).await?;
    let wanted = Env::process().get("WK_STORM_FAULT").unwrap_or_default().to_owned();
    let faults = faults.iter().copied().filter(|fault| fault.name().contains(&wanted)).collect::<Vec<_>>();
    let faults: Vec<Fault> = faults.into_iter().cycle().take(run.rounds).collect();
    let mut lab = Lab::start(network, settings, faults.iter().any(|fault| fault.needs_disks()), &told(&sink)).await?;
    let load = Load::begin(&field, lab.backend()?, &lab.doors()?, run.seed).await;
    let mut load = load.map_err(|err| err.context(lab.story()))?;
    let limit = Duration::from_millis(crate::number("WK_STORM_LIMIT_MS", if Run::released() { LIMIT_MS } else { LIMIT_DEV_MS })?);
    let mut repairs = Vec::new();
    let mut broken = None;
    let still = Still::watch();
    lab.sync()?;
    for fault in faults {
        match fair(&mut lab, &field, fault, limit, &still).await {
            Ok(repair) => repairs.push(repair),
            Err(err) => {
                broken = Some(err.context(fault.name()));
                lab.mend()?;
                break;
            }
        }
    }
    let judged = judge(&lab, &field, &mut load, &repairs).await;
    let problems: Vec<String> = broken.into_iter().chain(judged.err()).map(|err| format!("{err:#}")).collect();
    let problems = problems.join("\n");
    ensure!(problems.is_empty(), "{problems}\nrepeat with: {}\nthe nodes' story:{}\n{problems}", run.command(), lab.story());
    Ok(())
}

/// Runs a fault, and checks that the pause of the server is within `limit`. If it is longer, but the machine itself has stalled, repeats the fault.
async fn fair(lab: &mut Lab, field: &Field, fault: Fault, limit: Duration, still: &Still) -> anyhow::Result<Repair> {
    for again in 1.. {
        still.longest();
        let repair = round(lab, field, fault).await?;
        let stood = still.longest();
        let gap = Duration::from_secs_f64(pause(&repair, &field.records().0).gap_ms / 1000.0);
        say(&format!("{}: no acknowledgement for {gap:.1?}; the machine stood still for {stood:.0?}", fault.name()));
        if gap <= limit || !fault.leaves_a_majority() {
            return Ok(repair);
        }
        ensure!(stood > STILL_MAX && again < AGAIN_MAX, "no acknowledgement for {gap:.1?}, at most {limit:?} is allowed");
    }
    unreachable!("the loop ends by itself")
}

/// Runs one fault. Before and after it, three nodes have complete copies.
async fn round(lab: &mut Lab, field: &Field, fault: Fault) -> anyhow::Result<Repair> {
    let home = lab.whole().await?;
    let struck_us = field.now_us();
    let struck = Instant::now();
    let before = field.stands_at();
    lab.strike(fault, home, field).await?;
    let serves = if fault.moves(home) { lab.served_by_another(home).await? } else { home };
    let ready_us = field.now_us();
    let flows = async { (field.flowing(ready_us, FLOW_WITHIN).await, field.now_us()) };
    let ((flows, flowing_us), healed) = tokio::join!(flows, lab.heal(fault, home, struck));
    healed?;
    if let Err(sources) = flows {
        let stand: Vec<String> = sources.iter().map(|source| field.stands(*source)).collect();
        anyhow::bail!("{:.1?} after the fault: {}", struck.elapsed(), stand.join("\n"));
    }
    lab.undo(fault, home, struck).await?;
    let now = lab.whole().await?;
    if !lab.shares_a_gateway() {
        for node in (0..NODES).filter(|node| fault.disconnects(*node, home)) {
            lab.takes_clients(node).await?;
        }
    }
    ensure!(!fault.moves(home) || now == serves, "node {} serves, and node {} did before the other one came back", id(now), id(serves));
    ensure!(
        fault.moves(home) || fault.disconnects(home, home) || now == home,
        "node {} serves now, although the fault did not affect the node that served before",
        id(now)
    );
    let returned = before.iter().zip(field.stands_at()).filter(|((node, times), (_, now))| now > times && !fault.disconnects(*node, home));
    let returned: Vec<usize> = returned.map(|((node, _), _)| *node).collect();
    ensure!(
        returned.is_empty() || lab.shares_a_gateway(),
        "clients of nodes {returned:?} were disconnected, although the fault did not affect these nodes; node {} served",
        id(home)
    );
    Ok(Repair { fault: fault.name(), struck_us, ready_us, flowing_us })
}

/// Checks that the data of clients, backends and nodes agree.
async fn judge(lab: &Lab, field: &Field, load: &mut Load, repairs: &[Repair]) -> anyhow::Result<()> {
    let mut findings = load.end(SILENCE).await?;
    let rebuilt = async {
        let home = lab.whole().await?;
        lab.nodes[home].must_wkctl(&["conversations", "rebuild"]).await.map(drop)
    };
    if let Err(err) = load.end_circles(rebuilt).await {
        findings.violations.push(Violation::Conversations { why: format!("{err:#}") });
    }
    say(&format!("storm nodes: {:?}\n{}", findings.counts, report::pauses(repairs, &field.records().0)));
    let equal = lab.equal(&field.plan).await;
    say(&equal.as_ref().map_or_else(|err| format!("{err:#}"), |messages| format!("{messages} messages are the same on all nodes")));
    let violations = report::violations(&findings);
    ensure!(violations.is_empty(), "{violations}");
    equal.map(drop)
}
