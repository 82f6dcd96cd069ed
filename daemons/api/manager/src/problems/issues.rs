//! Issues for the operator, each with a link to its cause. Does no I/O.

use wk_proto::cluster::v1::NodesReply;
use wk_proto::node::v1::State;
use wk_proto::reasons::DELIVERY_BACKLOG;
use wk_proto::supervisor::v1::{InstanceStatus, Snapshot};

use super::backup;
use super::state_cache::{FailingPlugin, HealthSample, HookFailure};
use crate::lang::Lang;
use crate::names::path;
use crate::problems::key::ProblemKey;
use crate::problems::node_problems::NodeProblem;
use crate::problems::timeline::Timeline;
use crate::problems::{node_problems, root_cause};

/// Events that wait longer than this for a backend that fails are reported. Unit: s.
const WEBHOOK_LAG_S_MAX: i64 = 60;
/// A process is reported if it uses more than this share of its open-file limit. Unit: percent.
const OPEN_FILES_PERCENT_MAX: u64 = 85;
/// A disk with less free space than this is reported. Unit: bytes.
const FREE_BYTES_MIN: u64 = 4 << 30;
/// A disk that will be full within this time is reported. Unit: ms.
const DISK_FULL_WARNING_MS: u64 = 14 * 86_400_000;

/// An issue for the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Issue {
    pub key: ProblemKey,
    /// The node with the problem. 0: this node, or the whole cluster.
    pub node: u32,
    /// True: the issue needs attention now. False: soon.
    pub(crate) is_urgent: bool,
    pub title: String,
    pub text: String,
    pub href: String,
    pub(crate) link_text: &'static str,
}

impl Issue {
    /// Returns whether the text may be sent in an alert. Configuration errors may not, because they quote lines of the
    /// file, which can contain secrets.
    pub(crate) fn is_safe_to_send(&self) -> bool {
        self.key != ProblemKey::ConfigRefused
    }
}

/// Returns the issues that cause alerts, the urgent ones first.
pub fn collect_issues(
    t: Lang,
    status: Option<&Snapshot>,
    sample: &HealthSample,
    nodes: Option<&NodesReply>,
) -> Vec<Issue> {
    let node_problems = nodes.map(|nodes| node_problems::list_problems(t, nodes)).unwrap_or_default();
    let mut issues: Vec<Issue> = node_problems.into_iter().map(|problem| node_issue(t, problem)).collect();
    for entry in status.iter().flat_map(|status| &status.instances) {
        issues.extend(process_issue(t, entry, sample.timelines.get(&entry.name), sample.now_ms));
    }
    issues.extend(status.into_iter().flat_map(|status| config_issues(t, status)));
    if sample.token_auth_disabled {
        issues.push(settings_issue(
            t,
            ProblemKey::TokenAuthDisabled,
            false,
            t.token_auth_disabled().into(),
            t.token_auth_disabled_text().into(),
        ));
    }
    issues.extend(disk_issues(t, sample, nodes.is_some_and(|reply| reply.nodes.len() > 1)));
    issues.extend(backup::backup_issue(t, sample));
    for webhook in &sample.webhooks {
        let lag_cause = webhook.lag_cause.as_ref();
        if webhook.lag_s >= WEBHOOK_LAG_S_MAX || lag_cause.is_some() {
            let waited = t.duration(u64::try_from(webhook.lag_s).unwrap_or(0) * 1000);
            issues.push(extension_issue(
                t,
                ProblemKey::WebhookLag,
                &webhook.name,
                t.webhook_lagging(&webhook.name, waited),
                lag_cause.map_or_else(|| t.webhook_lagging_text().into(), |cause| t.reason(cause)),
            ));
        }
        if webhook.dead_letters > 0 {
            issues.push(extension_issue(
                t,
                ProblemKey::DeadLetters,
                &webhook.name,
                t.has_dead_letters(&webhook.name, t.count(webhook.dead_letters.unsigned_abs())),
                t.has_dead_letters_text().into(),
            ));
        }
    }
    if sample.reports.iter().any(|report| report.has_lost_events) {
        issues.push(Issue {
            key: ProblemKey::EventsLost,
            node: 0,
            is_urgent: false,
            title: t.events_lost().into(),
            text: t.events_lost_text().into(),
            href: path(&["processes"]),
            link_text: t.see_processes(),
        });
    }
    issues.extend(sample.hook_failures.iter().map(|entry| hook_issue(t, *entry)));
    for FailingPlugin { name, error } in &sample.plugins {
        issues.push(extension_issue(t, ProblemKey::Plugin, name, t.plugin_fails(name), t.reason(error)));
    }
    issues.sort_by_key(|issue| !issue.is_urgent);
    issues
}

fn node_issue(t: Lang, NodeProblem { node, key, is_urgent, title, text }: NodeProblem) -> Issue {
    Issue { href: node_issue_href(&key, node), key, node, is_urgent, title, text, link_text: t.see_why() }
}

pub(crate) fn process_issue(
    t: Lang,
    instance: &InstanceStatus,
    timeline: Option<&Timeline>,
    now_ms: i64,
) -> Option<Issue> {
    let key = ProblemKey::Process(instance.name.clone());
    let href = path(&["processes", &instance.name]);
    let issue = |is_urgent, title, text: String| {
        Some(Issue { key, node: 0, is_urgent, title, text, href, link_text: t.see_why() })
    };
    let reason = t.reason_or(&instance.reason, &instance.why);
    let ready = instance.state() == State::Ready;
    if instance.crash_loop {
        let title = match timeline.and_then(Timeline::crash_streak) {
            Some((since_ms, count)) if count > 1 => {
                t.crashed_times(&instance.name, count, t.duration((now_ms - since_ms).unsigned_abs()))
            }
            _ if root_cause::is_crash_looping(instance) => t.is_crash_looping(&instance.name),
            _ => t.has_crashed_often(&instance.name),
        };
        if root_cause::is_crash_looping(instance) {
            issue(true, title, reason)
        } else {
            issue(false, title, t.crash_loop_ended().into())
        }
    } else if instance.held {
        issue(false, t.is_held(&instance.name), t.is_held_text().into())
    } else if instance.state() == State::Stuck {
        issue(true, t.is_not_running(&instance.name), t.is_stuck().into())
    } else if matches!(instance.state(), State::Failed | State::Backoff) {
        issue(true, t.is_not_running(&instance.name), reason)
    } else if instance.state() == State::Degraded && !root_cause::is_missing_dependency(instance) {
        issue(true, t.is_degraded(&instance.name), reason)
    } else if ready && instance.reason.as_ref().is_some_and(|reason| reason.contains_code(DELIVERY_BACKLOG)) {
        issue(true, t.effect_push().to_owned(), reason)
    } else if !instance.fallback.is_empty() {
        issue(false, t.has_fallen_back(&instance.name), t.has_fallen_back_text(reason))
    } else if ready && !instance.why.is_empty() {
        // A certificate expires soon. The text of the process says what to do.
        issue(false, instance.name.clone(), reason)
    } else if instance.fds_max > 0 && u64::from(instance.open_fds) * 100 > instance.fds_max * OPEN_FILES_PERCENT_MAX {
        let text = t.near_file_limit_text(t.count(instance.open_fds.into()), t.count(instance.fds_max));
        issue(false, t.near_file_limit(&instance.name), text)
    } else {
        None
    }
}

pub(crate) fn config_issues(t: Lang, status: &Snapshot) -> Vec<Issue> {
    let mut issues = Vec::new();
    if !status.config_refused.is_empty() {
        let text = status.config_refused.clone();
        issues.push(settings_issue(t, ProblemKey::ConfigRefused, true, t.config_refused().into(), text));
    }
    if !status.waiting_keys.is_empty() {
        let text = status.waiting_keys.join(", ");
        issues.push(settings_issue(t, ProblemKey::PendingSettings, false, t.settings_pending().into(), text));
    }
    issues
}

fn disk_issues(t: Lang, sample: &HealthSample, is_cluster: bool) -> Vec<Issue> {
    let issue = |node, is_urgent, title, free_bytes| {
        let key = ProblemKey::Disk;
        let text = t.disk_left(t.bytes(free_bytes));
        let href = path(&["channels"]);
        Issue { key, node, is_urgent, title, text, href, link_text: t.see_channels() }
    };
    let mut issues = Vec::new();
    for report in &sample.reports {
        if let Some(free_bytes) = report.free_bytes
            && free_bytes < FREE_BYTES_MIN
        {
            let title = if is_cluster {
                t.node_problem(report.node, t.disk_almost_full())
            } else {
                t.disk_almost_full().into()
            };
            issues.push(issue(report.node, free_bytes < FREE_BYTES_MIN / 4, title, free_bytes));
        }
    }
    if issues.is_empty()
        && let Some(full_in_ms) = sample.full_in_ms
        && full_in_ms < DISK_FULL_WARNING_MS
        && let Some(free_bytes) = sample.free_bytes
    {
        issues.push(issue(0, false, t.disk_full_in(t.duration(full_in_ms)), free_bytes));
    }
    issues
}

fn settings_issue(t: Lang, key: ProblemKey, is_urgent: bool, title: String, text: String) -> Issue {
    Issue { key, node: 0, is_urgent, title, text, href: path(&["settings"]), link_text: t.see_settings() }
}

/// Creates an issue that links to the page of a webhook or plugin.
fn extension_issue(t: Lang, kind: fn(String) -> ProblemKey, name: &str, title: String, text: String) -> Issue {
    let key = kind(name.to_owned());
    let href = path(&["extensions", if matches!(key, ProblemKey::Plugin(_)) { "plugins" } else { "webhooks" }, name]);
    Issue { key, node: 0, is_urgent: false, title, text, href, link_text: t.see_why() }
}

/// Creates an issue for a backend that decides about messages or channels, if its last answer could not be used.
fn hook_issue(t: Lang, failure: HookFailure) -> Issue {
    let hook_effect = |refuses| if refuses { t.hook_effect_refuse() } else { t.hook_effect_allow() };
    let (key, title, text) = match failure {
        HookFailure::HookDown { refuses } => (ProblemKey::Hook, t.hook_down(), hook_effect(refuses)),
        HookFailure::HookBadResponse { refuses } => (ProblemKey::Hook, t.hook_bad_response(), hook_effect(refuses)),
        HookFailure::DatasourceDown => (ProblemKey::Datasource, t.datasource_down(), t.datasource_down_text()),
        HookFailure::DatasourceBadResponse => {
            (ProblemKey::Datasource, t.datasource_bad_response(), t.datasource_down_text())
        }
    };
    let title = title.to_owned();
    let text = text.to_owned();
    let href = path(&["extensions"]);
    let is_urgent = key == ProblemKey::Hook;
    Issue { key, node: 0, is_urgent, title, text, href, link_text: t.see_why() }
}

/// Returns an issue if a restart would give processes a new program or configuration.
pub(crate) fn pending_restart_issue(t: Lang, status: Option<&Snapshot>) -> Option<Issue> {
    let status = status?;
    let (title, text, link_text) = if has_pending_restart(status, "binary") {
        (t.new_version(), t.new_version_text(), t.plan_upgrade())
    } else if has_pending_restart(status, "configuration") {
        (t.new_settings(), t.new_settings_text(), t.see_processes())
    } else {
        return None;
    };
    Some(Issue {
        key: ProblemKey::PendingRestart,
        node: 0,
        is_urgent: false,
        title: title.into(),
        text: text.into(),
        href: path(&["processes"]),
        link_text,
    })
}

fn has_pending_restart(status: &Snapshot, kind: &str) -> bool {
    status.instances.iter().any(|instance| instance.pending_restart.iter().any(|entry| entry == kind))
}

/// Returns the page that explains a problem of another node.
pub(crate) fn node_issue_href(key: &ProblemKey, node: u32) -> String {
    match key {
        ProblemKey::Process(name) if name.contains('@') => format!("{}?node={node}", path(&["processes", name])),
        _ => path(&["cluster"]),
    }
}

#[cfg(test)]
mod tests {
    use wk_business::metrics::WebhookBacklog;

    use super::super::state_cache::NodeHealth;
    use super::*;

    const EN: Lang = Lang::English;

    fn instance(name: &str, state: State, reason: &str) -> InstanceStatus {
        let lacks_requirement = Some(state == State::Degraded);
        InstanceStatus {
            name: name.into(),
            state: state.into(),
            why: reason.into(),
            lacks_requirement,
            ..Default::default()
        }
    }

    #[test]
    fn urgent_issues_come_first_and_link_to_their_cause() {
        let looping = InstanceStatus { crash_loop: true, ..instance("worker.push@0", State::Backoff, "out of memory") };
        let expiring_cert = instance("gateway@0", State::Ready, "the certificate ends in 3 days: renew it");
        let dependent = instance("plugin-host@0", State::Degraded, "dependency not ready: worker.push@0 is backoff");
        let status = Snapshot { instances: vec![expiring_cert, dependent, looping], ..Default::default() };
        let webhooks = vec![
            WebhookBacklog { name: "main".into(), lag_s: 7_200, ..WebhookBacklog::default() },
            WebhookBacklog { name: "new".into(), lag_s: 59, ..WebhookBacklog::default() },
        ];
        let found = collect_issues(
            EN,
            Some(&status),
            &HealthSample { webhooks, free_bytes: Some(1 << 40), ..HealthSample::default() },
            None,
        );
        let titles: Vec<_> =
            found.iter().map(|issue| (issue.is_urgent, issue.title.as_str(), issue.href.as_str())).collect();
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
    fn recovered_crash_loop_is_not_urgent() {
        let issue_after = |up_ms| {
            let gateway = InstanceStatus { crash_loop: true, up_ms, ..instance("gateway@0", State::Ready, "") };
            let found = collect_issues(
                EN,
                Some(&Snapshot { instances: vec![gateway], ..Default::default() }),
                &HealthSample::default(),
                None,
            );
            (found[0].is_urgent, found[0].title.clone(), found[0].text.clone())
        };
        assert_eq!(issue_after(2_000).1, "gateway@0 keeps crashing");
        assert_eq!(
            issue_after(22_000),
            (false, "gateway@0 has crashed several times".into(), "It has recovered.".into())
        );
    }

    #[test]
    fn unresponsive_hook_is_an_issue() {
        let hook_failures = vec![HookFailure::HookDown { refuses: false }, HookFailure::DatasourceBadResponse];
        let found = collect_issues(EN, None, &HealthSample { hook_failures, ..HealthSample::default() }, None);
        let summary: Vec<_> =
            found.iter().map(|issue| (issue.is_urgent, issue.title.as_str(), issue.text.as_str())).collect();
        assert_eq!(
            summary[0],
            (true, "The before-send hook is not responding", "For now, messages are sent without a check.")
        );
        assert!(!summary[1].0, "{summary:?}");
        assert!(summary[1].1.contains("invalid"), "{summary:?}");
        assert_eq!(found[1].href, "/web/extensions", "{summary:?}");
    }

    #[test]
    fn healthy_node_has_no_issues_until_disk_fills() {
        let status = Snapshot { instances: vec![instance("api@0", State::Ready, "")], ..Default::default() };
        assert!(collect_issues(EN, Some(&status), &HealthSample::default(), None).is_empty());
        assert!(pending_restart_issue(EN, Some(&status)).is_none());
        let disk_issues = |free_bytes, full_in_ms| {
            let reports = vec![NodeHealth { free_bytes, ..NodeHealth::default() }];
            collect_issues(EN, None, &HealthSample { free_bytes, full_in_ms, reports, ..HealthSample::default() }, None)
        };
        assert!(disk_issues(Some(1 << 29), None)[0].is_urgent);
        assert!(!disk_issues(Some(3 << 30), None)[0].is_urgent);
        assert_eq!(disk_issues(Some(1 << 40), Some(5 * 86_400_000))[0].title, "The disk will be full in 5 d");
        assert!(disk_issues(Some(1 << 40), Some(50 * 86_400_000)).is_empty());
    }
}
