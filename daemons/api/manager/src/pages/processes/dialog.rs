//! Confirmation dialogs for commands such as restart and upgrade. Each dialog explains what clients will notice.

use wk_business::operators::rights::RESOURCE_NODE;
use wk_proto::supervisor::v1::{OpRequest, PlanRequest, PoolRange, Snapshot};
use wk_types::{Daemon, InstanceName, Pool};

use crate::lang::Lang;
use crate::pages::Pages;
use crate::pages::context::PageContext;
use crate::supervisor_client::{Supervisor, call_with_timeout, call_with_trial, describe_error};

/// A pool in the dialog that scales.
#[derive(Debug)]
pub(super) struct PoolSize {
    pub(super) name: &'static str,
    pub(super) workers: u32,
    /// Set if the configuration has a range.
    pub(super) range: Option<PoolRange>,
    /// Whether a command has set the size.
    pub(super) is_overridden: bool,
}

/// The open dialog.
#[derive(Debug, Default)]
pub(super) enum Dialog {
    /// No dialog is open.
    #[default]
    Closed,
    Restart {
        name: String,
        impact: String,
    },
    Kill {
        name: String,
    },
    Scale {
        pools: Vec<PoolSize>,
        cores: usize,
    },
    Upgrade(UpgradePlan),
}

/// Plan of an upgrade.
#[derive(Debug, Default)]
pub(super) struct UpgradePlan {
    /// Time and process of each step.
    pub(crate) steps: Vec<(String, String)>,
    pub duration: String,
    /// Reason why the upgrade is not possible now. Empty if it is possible.
    pub refusal: String,
    /// Number of clients that replacing an outdated gateway would disconnect.
    pub gateway_clients: Option<String>,
}

/// Returns the dialog that `?ask=WHAT` selects, if the operator has the right to run the command.
pub(super) async fn from_query(pages: &Pages, ctx: &PageContext, status: &Snapshot, name: &str) -> Dialog {
    let t = ctx.t;
    let supervisor = pages.supervisor.client_for(&ctx.operator);
    if !ctx.can_change(RESOURCE_NODE) {
        return Dialog::Closed;
    }
    let name = name.to_owned();
    match ctx.query_param("ask").as_str() {
        "restart" => {
            let Ok(instance) = name.parse::<InstanceName>() else { return Dialog::Closed };
            if instance.daemon == Daemon::Gateway && keeps_connections(supervisor, vec![name.clone()]).await {
                return Dialog::Restart { impact: t.impact_gateway_reexec().to_owned(), name };
            }
            let clients = if instance.daemon == Daemon::Gateway {
                super::read_client_counters(pages, status).await.online
            } else {
                0
            };
            Dialog::Restart { impact: restart_impact(t, instance.daemon, status, clients), name }
        }
        "kill" if super::can_kill(pages, &name) => Dialog::Kill { name },
        "scale" => {
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            Dialog::Scale { pools: Pool::ALL.iter().map(|pool| pool_size(status, *pool)).collect(), cores }
        }
        "upgrade" => Dialog::Upgrade(plan_upgrade(pages, t, supervisor, status).await),
        _ => Dialog::Closed,
    }
}

fn pool_size(status: &Snapshot, pool: Pool) -> PoolSize {
    let daemon = Daemon::Worker(pool).name();
    let current = status.instances.iter().filter(|entry| entry.wanted && entry.name.split('@').next() == Some(daemon));
    PoolSize {
        name: daemon,
        workers: u32::try_from(current.count()).unwrap_or(1),
        range: status.ranges.iter().find(|range| range.daemon == daemon).cloned(),
        is_overridden: status.overrides.iter().any(|entry| entry.daemon == daemon),
    }
}

async fn plan_upgrade(pages: &Pages, t: Lang, mut supervisor: Supervisor, status: &Snapshot) -> UpgradePlan {
    let stays_connected = keeps_connections(supervisor.clone(), outdated_processes(status, true)).await;
    let would_disconnect = !stays_connected && outdated_processes(status, true).iter().any(|name| is_gateway(name));
    let gateway_clients =
        if would_disconnect { Some(t.count(super::read_client_counters(pages, status).await.online)) } else { None };
    let names = outdated_processes(status, stays_connected);
    if names.is_empty() {
        return UpgradePlan { gateway_clients, ..UpgradePlan::default() };
    }
    let op = Some(OpRequest { names, ..OpRequest::default() });
    let plan = match call_with_trial(supervisor.plan(PlanRequest { kind: "roll".into(), op, scale: None })).await {
        Ok(plan) => plan,
        Err(status) => return UpgradePlan { refusal: describe_error(t, &status), ..UpgradePlan::default() },
    };
    let refusal = if plan.code == 0 { String::new() } else { plan.message };
    let format_us = |us: Option<u64>| us.map_or_else(String::new, |us| t.duration(us / 1000));
    let steps = plan
        .steps
        .into_iter()
        .map(|step| (format_us(step.at_us), if step.instances.is_empty() { step.action } else { step.instances }))
        .collect();
    UpgradePlan { steps, duration: format_us(plan.total_us), refusal, gateway_clients }
}

/// Returns whether clients stay connected when these processes are replaced. That is the same for a roll and a restart,
/// and the plan of a restart tries no programs.
pub(super) async fn keeps_connections(mut supervisor: Supervisor, names: Vec<String>) -> bool {
    let op = Some(OpRequest { names, ..OpRequest::default() });
    let plan = call_with_timeout(supervisor.plan(PlanRequest { kind: "restart".into(), op, scale: None })).await;
    plan.is_ok_and(|plan| plan.code == 0 && plan.disconnects.as_deref() == Some(""))
}

/// Returns the processes with an outdated program or configuration. Includes gateways only with `include_gateway`.
pub(super) fn outdated_processes(status: &Snapshot, include_gateway: bool) -> Vec<String> {
    let outdated =
        status.instances.iter().filter(|entry| entry.wanted && !entry.held && !entry.pending_restart.is_empty());
    outdated.map(|entry| entry.name.clone()).filter(|name| include_gateway || !is_gateway(name)).collect()
}

fn is_gateway(name: &str) -> bool {
    name.starts_with("gateway@")
}

/// Says what clients notice of a restart. The expected pause is the duration of the daemon's last start.
fn restart_impact(t: Lang, daemon: Daemon, status: &Snapshot, clients: u64) -> String {
    let rows = status.timing.iter().flat_map(|timing| &timing.rows);
    let startup_us = rows.filter(|row| row.name.split('@').next() == Some(daemon.name())).map(|row| row.own_us).max();
    let time = t.duration(startup_us.unwrap_or(500_000).max(10_000) / 1000);
    match daemon {
        Daemon::Cluster => t.impact_cluster(time),
        Daemon::Gateway => t.impact_gateway(t.count(clients)),
        Daemon::Api => t.impact_api(time),
        Daemon::Worker(Pool::User) => t.impact_user(time),
        Daemon::Worker(Pool::Channel) => t.impact_channel(time),
        Daemon::Worker(Pool::Push) => t.impact_push(time),
        Daemon::PluginHost => t.impact_plugins(time),
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::supervisor::v1::{InstanceStatus, Timing, TimingRow};

    use super::*;

    #[test]
    fn gateway_is_upgraded_only_on_request() {
        let entry = |name: &str, pending: &[&str]| InstanceStatus {
            name: name.into(),
            wanted: true,
            pending_restart: pending.iter().map(ToString::to_string).collect(),
            ..InstanceStatus::default()
        };
        let instances =
            vec![entry("gateway@0", &["binary"]), entry("api@0", &["configuration"]), entry("cluster@0", &[])];
        let status = Snapshot { instances, ..Snapshot::default() };
        assert_eq!(outdated_processes(&status, false), ["api@0"]);
        assert_eq!(outdated_processes(&status, true), ["gateway@0", "api@0"]);
    }

    #[test]
    fn restart_dialog_describes_client_impact() {
        let row = TimingRow { name: "worker.push@0".into(), own_us: 340_000, ..TimingRow::default() };
        let status = Snapshot { timing: Some(Timing { rows: vec![row], ..Timing::default() }), ..Snapshot::default() };
        let t = Lang::English;
        assert!(
            restart_impact(t, Daemon::Worker(Pool::Push), &status, 0)
                .contains("wait for about 0.34 s. Clients stay connected")
        );
        assert!(restart_impact(t, Daemon::Gateway, &status, 12_480).starts_with("12,480 clients are disconnected"));
    }
}
