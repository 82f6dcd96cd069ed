//! Confirmation dialogs for commands such as restart and upgrade. Each dialog explains what clients will notice.

use wk_business::operators::rights::NODE;
use wk_proto::supervisor::v1::{OpRequest, PlanRequest, Snapshot};
use wk_types::{Daemon, InstanceName, Pool};

use crate::pages::Pages;
use crate::pages::control::{Supervisor, answer, why_not};
use crate::pages::lang::Lang;
use crate::pages::visit::Visit;

/// The open dialog.
#[derive(Debug, Default)]
pub(super) enum Ask {
    /// No dialog is open.
    #[default]
    Nothing,
    Restart {
        name: String,
        pause: String,
    },
    Kill {
        name: String,
    },
    Scale {
        pools: Vec<(&'static str, u32)>,
        cores: usize,
    },
    Upgrade(Upgrade),
}

/// Plan of an upgrade.
#[derive(Debug, Default)]
pub(super) struct Upgrade {
    /// Time and process of each step.
    pub(crate) steps: Vec<(String, String)>,
    pub takes: String,
    /// Reason why the upgrade is not possible now. Empty if it is possible.
    pub refused: String,
    /// Number of clients that replacing an outdated gateway would disconnect.
    pub gateway: Option<String>,
}

/// Returns the dialog that `?ask=WHAT` selects, if the operator has the right to run the command.
pub(super) async fn of(pages: &Pages, visit: &Visit, status: &Snapshot, name: &str) -> Ask {
    let (t, control) = (visit.t, pages.control.of(&visit.operator));
    if !visit.may(NODE) {
        return Ask::Nothing;
    }
    let name = name.to_owned();
    match visit.asked("ask").as_str() {
        "restart" => {
            let Ok(instance) = name.parse::<InstanceName>() else { return Ask::Nothing };
            if instance.daemon == Daemon::Gateway && stay(control, "restart", vec![name.clone()]).await {
                return Ask::Restart { pause: t.pause_all().to_owned(), name };
            }
            let clients = if instance.daemon == Daemon::Gateway { super::clients(pages, status).await.online } else { 0 };
            Ask::Restart { pause: pause(t, instance.daemon, status, clients), name }
        }
        "kill" if super::may_kill(pages, &name) => Ask::Kill { name },
        "scale" => {
            let slots = |pool: &Pool| {
                let daemon = Daemon::Worker(*pool).name();
                let now = status.instances.iter().filter(|one| one.wanted && one.name.split('@').next() == Some(daemon));
                (daemon, u32::try_from(now.count()).unwrap_or(1))
            };
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            Ask::Scale { pools: Pool::ALL.iter().map(slots).collect(), cores }
        }
        "upgrade" => Ask::Upgrade(upgrade(pages, t, control, status).await),
        _ => Ask::Nothing,
    }
}

async fn upgrade(pages: &Pages, t: Lang, mut control: Supervisor, status: &Snapshot) -> Upgrade {
    let stays = stay(control.clone(), "roll", old(status, true)).await;
    let gateway = !stays && old(status, true).iter().any(|name| is_gateway(name));
    let gateway = if gateway { Some(t.count(super::clients(pages, status).await.online)) } else { None };
    let names = old(status, stays);
    if names.is_empty() {
        return Upgrade { gateway, ..Upgrade::default() };
    }
    let op = Some(OpRequest { names, ..OpRequest::default() });
    let plan = match answer(control.plan(PlanRequest { kind: "roll".into(), op, scale: None })).await {
        Ok(plan) => plan,
        Err(status) => return Upgrade { refused: why_not(t, &status), ..Upgrade::default() },
    };
    let refused = if plan.code == 0 { String::new() } else { plan.message };
    let at = |us: Option<u64>| us.map_or_else(String::new, |us| t.span(us / 1000));
    let steps = plan.steps.into_iter().map(|step| (at(step.at_us), step.action.trim_start_matches("replace ").to_owned())).collect();
    Upgrade { steps, takes: at(plan.total_us), refused, gateway }
}

/// Returns whether clients stay connected when these processes are replaced.
pub(super) async fn stay(mut control: Supervisor, kind: &str, names: Vec<String>) -> bool {
    let op = Some(OpRequest { names, ..OpRequest::default() });
    let plan = answer(control.plan(PlanRequest { kind: kind.into(), op, scale: None })).await;
    plan.is_ok_and(|plan| plan.code == 0 && plan.disconnects.as_deref() == Some(""))
}

/// Returns the processes with an outdated program or configuration. Includes gateways only with `gateway_too`.
pub(super) fn old(status: &Snapshot, gateway_too: bool) -> Vec<String> {
    let old = status.instances.iter().filter(|one| one.wanted && !one.held && !one.pending_restart.is_empty());
    old.map(|one| one.name.clone()).filter(|name| gateway_too || !is_gateway(name)).collect()
}

fn is_gateway(name: &str) -> bool {
    name.starts_with("gateway@")
}

/// Says what clients notice of a restart. The expected pause is the duration of the daemon's last start.
fn pause(t: Lang, daemon: Daemon, status: &Snapshot, clients: u64) -> String {
    let rows = status.timing.iter().flat_map(|timing| &timing.rows);
    let own_us = rows.filter(|row| row.name.split('@').next() == Some(daemon.name())).map(|row| row.own_us).max();
    let time = t.span(own_us.unwrap_or(500_000).max(10_000) / 1000);
    match daemon {
        Daemon::Cluster => t.pause_cluster(time),
        Daemon::Gateway => t.pause_gateway(t.count(clients)),
        Daemon::Api => t.pause_api(time),
        Daemon::Worker(Pool::User) => t.pause_user(time),
        Daemon::Worker(Pool::Channel) => t.pause_channel(time),
        Daemon::Worker(Pool::Push) => t.pause_push(time),
        Daemon::PluginHost => t.pause_plugins(time),
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::supervisor::v1::{InstanceStatus, Timing, TimingRow};

    use super::*;

    #[test]
    fn a_gateway_is_replaced_only_when_it_is_asked_for() {
        let one = |name: &str, pending: &[&str]| InstanceStatus {
            name: name.into(),
            wanted: true,
            pending_restart: pending.iter().map(ToString::to_string).collect(),
            ..InstanceStatus::default()
        };
        let all = vec![one("gateway@0", &["binary"]), one("api@0", &["configuration"]), one("cluster@0", &[])];
        let status = Snapshot { instances: all, ..Snapshot::default() };
        assert_eq!(old(&status, false), ["api@0"]);
        assert_eq!(old(&status, true), ["gateway@0", "api@0"]);
    }

    #[test]
    fn a_question_names_what_clients_notice() {
        let row = TimingRow { name: "worker.push@0".into(), own_us: 340_000, ..TimingRow::default() };
        let status = Snapshot { timing: Some(Timing { rows: vec![row], ..Timing::default() }), ..Snapshot::default() };
        let t = Lang::English;
        assert!(pause(t, Daemon::Worker(Pool::Push), &status, 0).contains("wait for about 0.34 s. Clients stay connected"));
        assert!(pause(t, Daemon::Gateway, &status, 12_480).starts_with("12,480 clients are disconnected"));
    }
}
