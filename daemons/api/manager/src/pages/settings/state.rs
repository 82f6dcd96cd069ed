//! Describes the state of the configuration, from the answers of the supervisor. Does no I/O.

use std::collections::BTreeSet;

use wk_proto::supervisor::v1 as pb;

use crate::lang::{Lang, texts};

texts! {
    settings_applied_all = "All settings are applied", "所有设置均已生效";
    settings_no_file = "This node has no configuration file. To use one, start it with --config FILE.",
        "本节点没有配置文件。如需使用，请以 --config FILE 启动。";
    settings_overridden(keys) = "Some settings in the file are overridden: {keys}", "文件中的部分设置未生效：{keys}";
    settings_overridden_advice =
        "Flags override the environment, and the environment overrides the file. See where the values come from.",
        "命令行参数优先于环境变量，环境变量优先于文件。请查看各值的来源。";
    settings_source_overrides(source, overridden) = "{source}, although {overridden}", "{source}（但 {overridden}）";
    settings_refused = "The configuration was refused", "配置被拒绝";
    settings_refused_advice = "The previous settings stay in effect. Correct this, then reload the file:",
        "之前的配置继续有效。请修正以下内容后重新读取：";
    settings_file_changed = "The file has changes that are not applied yet", "文件中有尚未生效的更改";
    settings_file_changed_advice = "The file was edited after it was loaded. Reload it to apply the changes.",
        "这些更改是在读取配置之后做出的，重新读取后生效。";
    settings_outdated(names) = "Old settings are still in use by {names}", "{names} 仍在使用旧设置";
    settings_outdated_advice = "A restart applies the new settings: see Processes.", "重启后即可使用新设置。";
    settings_deferred = "Some settings take effect at the next start of the supervisor",
        "部分设置在 supervisor 下次启动后生效";
    settings_deferred_advice = "They are marked below. Clients notice nothing until then.",
        "已在下方标出，在此之前客户端不受影响。";
    settings_unknown = "The settings are unavailable", "目前无法获知设置";
    settings_unknown_advice = "They come from the supervisor, which is not responding. The node keeps running.",
        "设置由 supervisor 提供，而它没有响应。节点继续运行。";
}

/// A heading with advice.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Heading {
    pub(super) title: String,
    pub(super) advice: &'static str,
    /// Lines that say what is wrong.
    pub(super) problems: Vec<String>,
}

/// Answers of the supervisor.
pub(super) struct SupervisorReplies<'a> {
    pub(super) settings: Result<&'a pb::SettingsReply, &'a String>,
    pub(super) status: Option<&'a pb::Snapshot>,
    /// Result of a dry run of a reload.
    pub(super) dry_run: Option<&'a pb::ReloadReply>,
}

impl SupervisorReplies<'_> {
    /// Describes the most important fact.
    pub(super) fn heading(&self, t: Lang) -> Heading {
        let heading = |title: String, advice| Heading { title, advice, problems: Vec::new() };
        if let Some(refused) = self.dry_run.filter(|reply| reply.code != 0) {
            return Heading {
                problems: problem_lines(refused),
                ..heading(t.settings_refused().to_owned(), t.settings_refused_advice())
            };
        }
        if let Err(reason) = self.settings {
            return Heading {
                problems: vec![reason.clone()],
                ..heading(t.settings_unknown().to_owned(), t.settings_unknown_advice())
            };
        }
        let pending_keys = self.status.map_or(&[][..], |status| &status.waiting_keys);
        let is_new = |change: &pb::ConfigChange| !pending_keys.contains(&change.key);
        if self.dry_run.is_some_and(|reply| reply.changes.iter().any(is_new)) {
            return heading(t.settings_file_changed().to_owned(), t.settings_file_changed_advice());
        }
        let outdated =
            self.status.map_or(&[][..], |status| &status.instances).iter().filter(|entry| is_outdated(entry));
        let outdated = outdated.map(|entry| entry.name.as_str()).collect::<Vec<_>>().join(", ");
        if !outdated.is_empty() {
            return heading(t.settings_outdated(outdated), t.settings_outdated_advice());
        }
        if !pending_keys.is_empty() {
            return heading(t.settings_deferred().to_owned(), t.settings_deferred_advice());
        }
        let overridden =
            self.settings.iter().flat_map(|reply| &reply.settings).filter(|entry| !entry.overruled.is_empty());
        let advice = if self.settings.is_ok_and(|reply| reply.file.is_empty()) { t.settings_no_file() } else { "" };
        match overridden.map(|entry| entry.key.as_str()).collect::<Vec<_>>().join(", ") {
            keys if keys.is_empty() => heading(t.settings_applied_all().to_owned(), advice),
            keys => heading(t.settings_overridden(keys), t.settings_overridden_advice()),
        }
    }
}

/// Returns the problems of a refused configuration, one for each line.
fn problem_lines(refused: &pb::ReloadReply) -> Vec<String> {
    let problems =
        if refused.problems.is_empty() { std::slice::from_ref(&refused.message) } else { &refused.problems[..] };
    let lines = problems.iter().flat_map(|problem| problem.lines()).map(str::trim);
    lines.filter(|line| !line.is_empty()).map(str::to_owned).collect()
}

/// Describes the source of a value.
pub(super) fn describe_source(t: Lang, setting: &pb::Setting) -> String {
    if !setting.overruled.is_empty() {
        t.settings_source_overrides(&setting.source, &setting.overruled)
    } else if !setting.source.is_empty() {
        setting.source.clone()
    } else if setting.value == setting.default {
        t.settings_source_default().to_owned()
    } else {
        t.settings_derived().to_owned()
    }
}

/// Returns whether the table shows a setting. With a search text, the table shows the matching settings. Without one,
/// it shows those that are set or wait for a restart, or every setting if `show_all` is true.
pub(super) fn is_visible(setting: &pb::Setting, search: &str, show_all: bool) -> bool {
    if search.is_empty() {
        return show_all || setting.waits || !setting.source.is_empty();
    }
    let search = search.to_lowercase();
    [&setting.key, &setting.value, &setting.source].iter().any(|text| text.to_lowercase().contains(&search))
}

/// A key that a reload would change.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) key: String,
    pub(super) effect: String,
}

/// Returns whether the process runs with an outdated configuration.
fn is_outdated(instance: &pb::InstanceStatus) -> bool {
    instance.pending_restart.iter().any(|reason| reason == "configuration")
}

/// Describes the changes that a reload would make.
pub(super) fn describe_changes(t: Lang, changes: &[pb::ConfigChange]) -> Vec<Change> {
    changes.iter().map(|change| Change { key: change.key.clone(), effect: describe_effect(t, change) }).collect()
}

fn describe_effect(t: Lang, change: &pb::ConfigChange) -> String {
    match change.effect.as_str() {
        "live" => t.settings_reload_live().to_owned(),
        "supervisor" => t.settings_reload_supervisor().to_owned(),
        _ => t.settings_reload_restart(change.daemons.join(", ")),
    }
}

/// Returns the daemons that a reload with restart would restart. Includes those that an earlier reload has left running
/// with the old configuration.
pub(super) fn daemons_to_restart(changes: &[pb::ConfigChange], status: Option<&pb::Snapshot>) -> BTreeSet<String> {
    let outdated = status.into_iter().flat_map(|status| &status.instances).filter(|entry| is_outdated(entry));
    let outdated = outdated.filter_map(|entry| entry.name.split('@').next()).map(str::to_owned);
    changes
        .iter()
        .filter(|change| change.effect == "restart")
        .flat_map(|change| change.daemons.clone())
        .chain(outdated)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(key: &str, effect: &str, daemons: &[&str]) -> pb::ConfigChange {
        pb::ConfigChange {
            key: key.into(),
            effect: effect.into(),
            daemons: daemons.iter().map(|name| (*name).to_owned()).collect(),
        }
    }

    #[test]
    fn heading_names_settings_that_are_not_applied() {
        let settings = pb::SettingsReply::default();
        let t = Lang::English;
        let heading_for = |status: &pb::Snapshot, dry_run: &pb::ReloadReply| {
            SupervisorReplies { settings: Ok(&settings), status: Some(status), dry_run: Some(dry_run) }.heading(t)
        };
        let mut status = pb::Snapshot::default();
        let mut dry_run = pb::ReloadReply::default();
        assert_eq!(heading_for(&status, &dry_run).title, "All settings are applied");
        assert!(heading_for(&status, &dry_run).advice.contains("no configuration file"));
        status.waiting_keys = vec!["dataDir".into()];
        dry_run.changes = vec![change("dataDir", "supervisor", &[])];
        assert!(heading_for(&status, &dry_run).title.starts_with("Some settings take effect at the next start"));
        let outdated = pb::InstanceStatus {
            name: "api@0".into(),
            pending_restart: vec!["configuration".into()],
            ..Default::default()
        };
        status.instances = vec![outdated];
        assert_eq!(heading_for(&status, &dry_run).title, "Old settings are still in use by api@0");
        dry_run.changes.push(change("mode", "restart", &["api"]));
        assert_eq!(heading_for(&status, &dry_run).title, "The file has changes that are not applied yet");
        (dry_run.code, dry_run.message) = (78, "configuration refused".into());
        assert_eq!(heading_for(&status, &dry_run).problems, ["configuration refused"]);
        dry_run.problems = vec!["gateway: connIdleTime is refused: expected 1s to 24h (w.yaml:3)".into()];
        assert_eq!(
            heading_for(&status, &dry_run).problems,
            ["gateway: connIdleTime is refused: expected 1s to 24h (w.yaml:3)"]
        );
        let root = pb::Setting {
            key: "rootDir".into(),
            source: "flag --data".into(),
            overruled: "w.yaml:1 says /d".into(),
            ..Default::default()
        };
        assert_eq!(describe_source(t, &root), "flag --data, although w.yaml:1 says /d");
        let settings = pb::SettingsReply { settings: vec![root], ..Default::default() };
        let overridden = SupervisorReplies { settings: Ok(&settings), status: None, dry_run: None }.heading(t);
        assert_eq!(overridden.title, "Some settings in the file are overridden: rootDir");
        let reason = "away".to_owned();
        let unavailable = SupervisorReplies { settings: Err(&reason), status: None, dry_run: None }.heading(t);
        assert_eq!((unavailable.title.as_str(), unavailable.problems), ("The settings are unavailable", vec![reason]));
    }

    #[test]
    fn table_shows_set_values_and_search_finds_all() {
        let entry = |value: &str, source: &str| pb::Setting {
            key: "connIdleTime".into(),
            value: value.into(),
            default: "3m".into(),
            source: source.into(),
            ..pb::Setting::default()
        };
        let set = entry("2m", "w.yaml:3");
        let unset = entry("3m", "");
        assert!(is_visible(&set, "", false));
        assert!(!is_visible(&unset, "", false));
        assert!(is_visible(&unset, "", true));
        assert!(is_visible(&unset, "IDLE", false));
        assert!(is_visible(&set, "yaml", false));
        assert!(!is_visible(&unset, "x", true));
        let source = |entry| describe_source(Lang::English, &entry);
        assert_eq!([source(set), source(unset), source(entry("4m", ""))], ["w.yaml:3", "default", "derived"]);
    }

    #[test]
    fn reload_lists_each_daemon_to_restart_once() {
        let all =
            [change("a", "restart", &["api", "gateway"]), change("b", "restart", &["api"]), change("c", "live", &[])];
        let changes = describe_changes(Lang::English, &all);
        assert_eq!(
            (changes[0].effect.as_str(), changes[2].effect.as_str()),
            ("after a restart of api, gateway", "immediately")
        );
        assert_eq!(daemons_to_restart(&all, None).into_iter().collect::<Vec<_>>(), ["api", "gateway"]);
        let old = pb::InstanceStatus {
            name: "gateway@0".into(),
            pending_restart: vec!["configuration".into()],
            ..Default::default()
        };
        let status = pb::Snapshot { instances: vec![old], ..Default::default() };
        assert_eq!(daemons_to_restart(&all[1..], Some(&status)).into_iter().collect::<Vec<_>>(), ["api", "gateway"]);
    }
}
