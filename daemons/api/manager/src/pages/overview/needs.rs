//! Tasks for the operator, each with a link to its cause. Does no I/O.

use wk_proto::cluster::v1::NodesReply;
use wk_proto::node::v1::State;
use wk_proto::supervisor::v1::{InstanceStatus, Snapshot};

use super::backup;
use super::seen::{Plugin, Sample, Undecided};
use crate::pages::lang::Lang;
use crate::pages::lives::Life;
use crate::pages::nodes::{self, Ill};
use crate::pages::{cause, path, reasons};

/// Events that wait longer than this are reported. Unit: s.
const LAG_S: i64 = 60;
/// A process is reported if it uses more than this share of its open-file limit. Unit: percent.
const FILES_PERCENT: u64 = 85;
/// A disk with less free space than this is reported. Unit: bytes.
const FREE_BYTES: u64 = 4 << 30;
/// A disk that will be full within this time is reported. Unit: ms.
const FULL_WITHIN_MS: u64 = 14 * 86_400_000;

/// A task for the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Need {
    /// Identifies the task while it lasts: `process api@0`, `disk`.
    pub key: String,
    /// The node with the problem. 0: this node, or the whole cluster.
    pub node: u32,
    /// True: the task needs attention now. False: soon.
    pub(super) now: bool,
    pub title: String,
    pub text: String,
    pub href: String,
    pub(super) link: &'static str,
}

impl Need {
    /// Returns whether the text may be sent in an alert. Configuration errors may not, because they quote lines of the file, which can contain
    /// secrets.
    pub(crate) fn is_ours(&self) -> bool {
        self.key != "configuration"
    }
}

/// Returns the key for the problems of a process.
pub(crate) fn key_of_process(name: &str) -> String {
    format!("process {name}")
}

/// Returns all tasks, the urgent ones first.
pub fn needs(t: Lang, status: Option<&Snapshot>, sample: &Sample, nodes: Option<&NodesReply>) -> Vec<Need> {
    let ills = nodes.map(|nodes| nodes::ills(t, nodes)).unwrap_or_default();
    let of_node = |Ill { node, key, now, title, text }| Need { key, node, now, title, text, href: path(&["cluster"]), link: t.see_why() };
    let mut needs: Vec<Need> = ills.into_iter().map(of_node).collect();
    for one in status.iter().flat_map(|status| &status.instances) {
        needs.extend(of_process(t, one, sample.lives.get(&one.name), sample.now_ms));
    }
    needs.extend(status.into_iter().flat_map(|status| of_settings(t, status)));
    if sample.open_logins {
        needs.push(settings(t, "logins", false, t.open_logins().into(), t.open_logins_text().into()));
    }
    needs.extend(of_disk(t, sample));
    needs.extend(backup::needed(t, sample));
    for hook in &sample.webhooks {
        if hook.lag_s >= LAG_S {
            let waited = t.span(u64::try_from(hook.lag_s).unwrap_or(0) * 1000);
            needs.push(extension(t, "webhook", &hook.name, t.backend_waits(&hook.name, waited), t.backend_waits_text().into()));
        }
        if hook.dead > 0 {
            needs.push(extension(
                t,
                "dead letters",
                &hook.name,
                t.backend_never_took(&hook.name, t.count(hook.dead.unsigned_abs())),
                t.backend_never_took_text().into(),
            ));
        }
    }
    needs.extend(sample.undecided.iter().map(|one| backend(t, *one)));
    let fails = |Plugin { name, error }: &Plugin| extension(t, "plugin", name, t.plugin_fails(name), t.quoted(error));
    needs.extend(sample.plugins.iter().map(fails));
    needs.sort_by_key(|need| !need.now);
    needs
}

fn of_process(t: Lang, one: &InstanceStatus, life: Option<&Life>, now_ms: i64) -> Option<Need> {
    let (key, href) = (key_of_process(&one.name), path(&["processes", &one.name]));
    let need = |now, title, text: String| Some(Need { key, node: 0, now, title, text, href, link: t.see_why() });
    let ready = one.state() == State::Ready;
    if one.crash_loop {
        let title = match life.and_then(Life::crashes) {
            Some((since, count)) if count > 1 => t.crashed_times(&one.name, count, t.span((now_ms - since).unsigned_abs())),
            _ if cause::is_looping(one) => t.crashes_again_and_again(&one.name),
            _ => t.has_crashed_often(&one.name),
        };
        if cause::is_looping(one) { need(true, title, reasons::why(t, one, life)) } else { need(false, title, t.it_works_again().into()) }
    } else if one.held {
        need(false, t.is_held(&one.name), t.is_held_text().into())
    } else if one.state() == State::Stuck {
        need(true, t.does_not_work(&one.name), t.is_stuck().into())
    } else if matches!(one.state(), State::Failed | State::Backoff) {
        need(true, t.does_not_work(&one.name), reasons::why(t, one, life))
    } else if one.state() == State::Degraded && !one.why.starts_with("what it needs is away") {
        need(true, t.works_in_part(&one.name), t.quoted(&one.why))
    } else if ready && !one.why.is_empty() {
        // A certificate expires soon. The text of the process says what to do.
        need(false, one.name.clone(), t.quoted(&one.why))
    } else if one.fds_max > 0 && u64::from(one.open_fds) * 100 > one.fds_max * FILES_PERCENT {
        let text = t.files_run_out_text(t.count(one.open_fds.into()), t.count(one.fds_max));
        need(false, t.files_run_out(&one.name), text)
    } else {
        None
    }
}

fn of_settings(t: Lang, status: &Snapshot) -> Vec<Need> {
    let refused = (!status.config_refused.is_empty())
        .then(|| settings(t, "configuration", true, t.config_refused().into(), status.config_refused.clone()));
    let waiting =
        (!status.waiting_keys.is_empty()).then(|| settings(t, "settings", false, t.keys_wait().into(), status.waiting_keys.join(", ")));
    refused.into_iter().chain(waiting).collect()
}

fn of_disk(t: Lang, sample: &Sample) -> Option<Need> {
    let need = |now, title, free| {
        let key = "disk".to_owned();
        let text = t.disk_left(t.bytes(free));
        let href = path(&["channels"]);
        Need { key, node: 0, now, title, text, href, link: t.see_channels() }
    };
    let free = sample.free_bytes?;
    if free < FREE_BYTES {
        return Some(need(free < FREE_BYTES / 4, t.disk_is_filling().into(), free));
    }
    let full_in = sample.full_in_ms.filter(|time| *time < FULL_WITHIN_MS)?;
    Some(need(false, t.disk_full_in(t.span(full_in)), free))
}

fn settings(t: Lang, key: &str, now: bool, title: String, text: String) -> Need {
    Need { key: key.to_owned(), node: 0, now, title, text, href: path(&["settings"]), link: t.see_settings() }
}

/// Creates a task that links to the page of a webhook or plugin.
fn extension(t: Lang, what: &str, name: &str, title: String, text: String) -> Need {
    let href = path(&["extensions", if what == "plugin" { "plugins" } else { "webhooks" }, name]);
    Need { key: format!("{what} {name}"), node: 0, now: false, title, text, href, link: t.see_why() }
}

/// Creates a task for a backend that decides about messages or channels, if its last answer could not be used.
fn backend(t: Lang, undecided: Undecided) -> Need {
    let of_hook = |refuses| if refuses { t.hook_refuses() } else { t.hook_passes() };
    let (key, title, text) = match undecided {
        Undecided::Hook { refuses } => ("hook", t.extensions_hook_away(), of_hook(refuses)),
        Undecided::HookMisread { refuses } => ("hook", t.hook_misread(), of_hook(refuses)),
        Undecided::Source => ("datasource", t.extensions_source_away(), t.source_away_text()),
        Undecided::SourceMisread => ("datasource", t.source_misread(), t.source_away_text()),
    };
    let title = title.to_owned();
    let text = text.to_owned();
    let href = path(&["extensions"]);
    Need { key: key.to_owned(), node: 0, now: key == "hook", title, text, href, link: t.see_why() }
}

/// Returns a task if a restart would give processes a new program or configuration.
pub(super) fn news(t: Lang, status: Option<&Snapshot>) -> Option<Need> {
    let pending = |what: &str| status.is_some_and(|s| s.instances.iter().any(|one| one.pending_restart.iter().any(|word| word == what)));
    let need = |title: &str, text: &str, link| Need {
        key: "news".into(),
        node: 0,
        now: false,
        title: title.into(),
        text: text.into(),
        href: path(&["processes"]),
        link,
    };
    if pending("binary") {
        Some(need(t.new_version(), t.new_version_text(), t.plan_upgrade()))
    } else {
        pending("configuration").then(|| need(t.new_settings(), t.new_settings_text(), t.see_processes()))
    }
}

#[cfg(test)]
mod tests {
    use super::super::seen::Hook;
    use super::*;

    const T: Lang = Lang::English;

    fn one(name: &str, state: State, why: &str) -> InstanceStatus {
        InstanceStatus { name: name.into(), state: state.into(), why: why.into(), ..Default::default() }
    }

    #[test]
    fn what_presses_comes_first_and_leads_to_its_cause() {
        let looping = InstanceStatus { crash_loop: true, ..one("worker.push@0", State::Backoff, "out of memory") };
        let sealed = one("gateway@0", State::Ready, "the certificate ends in 3 days: renew it");
        let waits = one("plugin-host@0", State::Degraded, "what it needs is away: worker.push@0 is backoff");
        let status = Snapshot { instances: vec![sealed, waits, looping], ..Default::default() };
        let webhooks = vec![Hook { name: "main".into(), lag_s: 7_200, dead: 0 }, Hook { name: "new".into(), lag_s: 59, dead: 0 }];
        let found = needs(T, Some(&status), &Sample { webhooks, free_bytes: Some(1 << 40), ..Sample::default() }, None);
        let titles: Vec<_> = found.iter().map(|need| (need.now, need.title.as_str(), need.href.as_str())).collect();
        let push = "/web/processes/worker.push%400";
        assert_eq!(
            titles,
            [
                (true, "worker.push@0 keeps crashing", push),
                (false, "gateway@0", "/web/processes/gateway%400"),
                (false, "Webhook main: events have waited for 2 h", "/web/extensions/webhooks/main"),
            ]
        );
    }

    #[test]
    fn a_process_that_works_again_does_not_keep_crashing() {
        let after = |up_ms| {
            let gateway = InstanceStatus { crash_loop: true, up_ms, ..one("gateway@0", State::Ready, "") };
            let found = needs(T, Some(&Snapshot { instances: vec![gateway], ..Default::default() }), &Sample::default(), None);
            (found[0].now, found[0].title.clone(), found[0].text.clone())
        };
        assert_eq!(after(2_000).1, "gateway@0 keeps crashing");
        assert_eq!(after(22_000), (false, "gateway@0 has crashed several times".into(), "It works again.".into()));
    }

    #[test]
    fn a_hook_that_does_not_answer_is_named() {
        let undecided = vec![Undecided::Hook { refuses: false }, Undecided::SourceMisread];
        let found = needs(T, None, &Sample { undecided, ..Sample::default() }, None);
        let told: Vec<_> = found.iter().map(|need| (need.now, need.title.as_str(), need.text.as_str())).collect();
        assert_eq!(told[0], (true, "Your hook before sending does not answer", "For now, messages are sent without a check."));
        assert!(!told[1].0 && told[1].1.contains("cannot be read") && found[1].href == "/web/extensions", "{told:?}");
    }

    #[test]
    fn a_node_that_is_well_needs_nobody() {
        let status = Snapshot { instances: vec![one("api@0", State::Ready, "")], ..Default::default() };
        assert!(needs(T, Some(&status), &Sample::default(), None).is_empty() && news(T, Some(&status)).is_none());
        let full = |free_bytes, full_in_ms| needs(T, None, &Sample { free_bytes, full_in_ms, ..Sample::default() }, None);
        assert!(full(Some(1 << 29), None)[0].now && !full(Some(3 << 30), None)[0].now);
        assert_eq!(full(Some(1 << 40), Some(5 * 86_400_000))[0].title, "The disk is full in 5 d");
        assert!(full(Some(1 << 40), Some(50 * 86_400_000)).is_empty());
    }
}
