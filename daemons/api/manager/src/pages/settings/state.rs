//! Describes the state of the configuration, from the answers of the supervisor. Does no I/O.

use std::collections::BTreeSet;

use wk_proto::supervisor::v1 as pb;

use crate::pages::lang::{Lang, texts};

texts! {
    settings_fine = "All settings are in force", "所有设置均已生效";
    settings_overruled(keys) = "Some settings of the file are not in force: {keys}", "文件中的部分设置未生效：{keys}";
    settings_overruled_advice = "Flags override the environment, and the environment overrides the file. See where the values come from.", "命令行参数优先于环境变量，环境变量优先于文件。请查看各值的来源。";
    settings_though(source, said) = "{source}, although {said}", "{source}（但 {said}）";
    settings_refused = "The configuration is refused", "配置被拒绝";
    settings_refused_advice = "The previous settings stay in force. Correct this, then read the file again:", "之前的配置继续有效。请修正以下内容后重新读取：";
    settings_differ = "The file has changes that are not in force yet", "文件中有尚未生效的更改";
    settings_differ_advice = "They were made after the file was read. Read it again to use them.", "这些更改是在读取配置之后做出的，重新读取后生效。";
    settings_behind(names) = "Old settings are still in use by {names}", "{names} 仍在使用旧设置";
    settings_behind_advice = "A restart gives it the new ones: see Processes.", "重启后即可使用新设置。";
    settings_wait = "Some settings wait for the next start of the supervisor", "部分设置在 supervisor 下次启动后生效";
    settings_wait_advice = "They are marked below. Clients notice nothing until then.", "已在下方标出，在此之前客户端不受影响。";
    settings_unknown = "The settings are not known now", "目前无法获知设置";
    settings_unknown_advice = "They come from the supervisor, which does not answer. The node goes on.", "设置由 supervisor 提供，而它没有响应。节点继续运行。";
}

/// A heading with advice.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Said {
    pub(super) head: String,
    pub(super) advice: &'static str,
    /// Lines that say what is wrong.
    pub(super) why: Vec<String>,
}

/// Answers of the supervisor.
pub(super) struct SettingsAnswers<'a> {
    pub(super) settings: Result<&'a pb::SettingsReply, &'a String>,
    pub(super) status: Option<&'a pb::Snapshot>,
    /// Result of a dry run of a reload.
    pub(super) dry_run: Option<&'a pb::ReloadReply>,
}

impl SettingsAnswers<'_> {
    /// Describes the most important fact.
    pub(super) fn sentence(&self, t: Lang) -> Said {
        let said = |head: String, advice| Said { head, advice, why: Vec::new() };
        if let Some(refused) = self.dry_run.filter(|reply| reply.code != 0) {
            return Said { why: problems(&refused.message), ..said(t.settings_refused().to_owned(), t.settings_refused_advice()) };
        }
        if let Err(why) = self.settings {
            return Said { why: vec![why.clone()], ..said(t.settings_unknown().to_owned(), t.settings_unknown_advice()) };
        }
        let waiting = self.status.map_or(&[][..], |status| &status.waiting_keys);
        let is_new = |change: &pb::ConfigChange| !waiting.contains(&change.key);
        if self.dry_run.is_some_and(|reply| reply.changes.iter().any(is_new)) {
            return said(t.settings_differ().to_owned(), t.settings_differ_advice());
        }
        let behind = self.status.map_or(&[][..], |status| &status.instances).iter().filter(|one| is_behind(one));
        let behind = behind.map(|one| one.name.as_str()).collect::<Vec<_>>().join(", ");
        if !behind.is_empty() {
            return said(t.settings_behind(behind), t.settings_behind_advice());
        }
        if !waiting.is_empty() {
            return said(t.settings_wait().to_owned(), t.settings_wait_advice());
        }
        let overruled = self.settings.iter().flat_map(|reply| &reply.settings).filter(|one| !one.overruled.is_empty());
        match overruled.map(|one| one.key.as_str()).collect::<Vec<_>>().join(", ") {
            keys if keys.is_empty() => said(t.settings_fine().to_owned(), ""),
            keys => said(t.settings_overruled(keys), t.settings_overruled_advice()),
        }
    }
}

/// Returns the problems of a refused configuration, one for each line.
fn problems(message: &str) -> Vec<String> {
    let lines = message.lines().map(|line| line.trim().trim_end_matches("; the old configuration holds"));
    let all: Vec<String> = lines.filter(|line| !line.is_empty()).map(str::to_owned).collect();
    // The first line only says that there are problems.
    if all.len() > 1 { all.into_iter().skip(1).collect() } else { all }
}

/// Describes the source of a value.
pub(super) fn from(t: Lang, one: &pb::Setting) -> String {
    if !one.overruled.is_empty() {
        t.settings_though(&one.source, &one.overruled)
    } else if !one.source.is_empty() {
        one.source.clone()
    } else if one.value == one.default {
        t.settings_default_holds().to_owned()
    } else {
        t.settings_derived().to_owned()
    }
}

/// Returns whether the table shows a setting. With a search text, the table shows the matching settings. Without one, it shows those that are set or
/// wait for a restart, or every setting if `all` is true.
pub(super) fn is_shown(one: &pb::Setting, search: &str, all: bool) -> bool {
    if search.is_empty() {
        return all || one.waits || !one.source.is_empty();
    }
    let search = search.to_lowercase();
    [&one.key, &one.value, &one.source].iter().any(|text| text.to_lowercase().contains(&search))
}

/// A key that a reload would change.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) key: String,
    pub(super) when: String,
}

/// Returns whether the process runs with an outdated configuration.
fn is_behind(one: &pb::InstanceStatus) -> bool {
    one.pending_restart.iter().any(|what| what == "configuration")
}

/// Describes the changes that a reload would make.
pub(super) fn changes(t: Lang, changes: &[pb::ConfigChange]) -> Vec<Change> {
    let when = |change: &pb::ConfigChange| match change.effect.as_str() {
        "live" => t.settings_read_live().to_owned(),
        "supervisor" => t.settings_read_supervisor().to_owned(),
        _ => t.settings_read_restart(change.daemons.join(", ")),
    };
    changes.iter().map(|change| Change { key: change.key.clone(), when: when(change) }).collect()
}

/// Returns the daemons that a reload with restart would restart. Includes those that an earlier reload has left running with the old configuration.
pub(super) fn restarts(changes: &[pb::ConfigChange], status: Option<&pb::Snapshot>) -> BTreeSet<String> {
    let behind = status.into_iter().flat_map(|status| &status.instances).filter(|one| is_behind(one));
    let behind = behind.filter_map(|one| one.name.split('@').next()).map(str::to_owned);
    changes.iter().filter(|change| change.effect == "restart").flat_map(|change| change.daemons.clone()).chain(behind).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(key: &str, effect: &str, daemons: &[&str]) -> pb::ConfigChange {
        pb::ConfigChange { key: key.into(), effect: effect.into(), daemons: daemons.iter().map(|name| (*name).to_owned()).collect() }
    }

    #[test]
    fn the_heading_says_what_does_not_hold() {
        let (settings, t) = (pb::SettingsReply::default(), Lang::English);
        let head = |status: &pb::Snapshot, dry_run: &pb::ReloadReply| {
            SettingsAnswers { settings: Ok(&settings), status: Some(status), dry_run: Some(dry_run) }.sentence(t)
        };
        let (mut status, mut dry_run) = (pb::Snapshot::default(), pb::ReloadReply::default());
        assert_eq!(head(&status, &dry_run).head, "All settings are in force");
        status.waiting_keys = vec!["dataDir".into()];
        dry_run.changes = vec![change("dataDir", "supervisor", &[])];
        assert!(head(&status, &dry_run).head.starts_with("Some settings wait for the next start"));
        let behind = pb::InstanceStatus { name: "api@0".into(), pending_restart: vec!["configuration".into()], ..Default::default() };
        status.instances = vec![behind];
        assert_eq!(head(&status, &dry_run).head, "Old settings are still in use by api@0");
        dry_run.changes.push(change("mode", "restart", &["api"]));
        assert_eq!(head(&status, &dry_run).head, "The file has changes that are not in force yet");
        (dry_run.code, dry_run.message) = (
            78,
            "configuration refused\n  gateway: connIdleTime = \"x\" is refused: expected 1s to 24h (w.yaml:3); the old configuration holds"
                .into(),
        );
        assert_eq!(head(&status, &dry_run).why, ["gateway: connIdleTime = \"x\" is refused: expected 1s to 24h (w.yaml:3)"]);
        let root =
            pb::Setting { key: "rootDir".into(), source: "flag --data".into(), overruled: "w.yaml:1 says /d".into(), ..Default::default() };
        assert_eq!(from(t, &root), "flag --data, although w.yaml:1 says /d");
        let settings = pb::SettingsReply { settings: vec![root], ..Default::default() };
        let overruled = SettingsAnswers { settings: Ok(&settings), status: None, dry_run: None }.sentence(t);
        assert_eq!(overruled.head, "Some settings of the file are not in force: rootDir");
        let why = "away".to_owned();
        let away = SettingsAnswers { settings: Err(&why), status: None, dry_run: None }.sentence(t);
        assert_eq!((away.head.as_str(), away.why), ("The settings are not known now", vec![why]));
    }

    #[test]
    fn what_was_set_comes_first_and_a_search_finds_all() {
        let one = |value: &str, source: &str| pb::Setting {
            key: "connIdleTime".into(),
            value: value.into(),
            default: "3m".into(),
            source: source.into(),
            ..pb::Setting::default()
        };
        let (set, unset) = (one("2m", "w.yaml:3"), one("3m", ""));
        assert!(is_shown(&set, "", false) && !is_shown(&unset, "", false) && is_shown(&unset, "", true));
        assert!(is_shown(&unset, "IDLE", false) && is_shown(&set, "yaml", false) && !is_shown(&unset, "x", true));
        let from = |one| from(Lang::English, &one);
        assert_eq!([from(set), from(unset), from(one("4m", ""))], ["w.yaml:3", "default", "follows from others"]);
    }

    #[test]
    fn a_reload_names_whom_it_restarts_once() {
        let all = [change("a", "restart", &["api", "gateway"]), change("b", "restart", &["api"]), change("c", "live", &[])];
        let changes = changes(Lang::English, &all);
        assert_eq!((changes[0].when.as_str(), changes[2].when.as_str()), ("after a restart of api, gateway", "at once"));
        assert_eq!(restarts(&all, None).into_iter().collect::<Vec<_>>(), ["api", "gateway"]);
        let old = pb::InstanceStatus { name: "gateway@0".into(), pending_restart: vec!["configuration".into()], ..Default::default() };
        let status = pb::Snapshot { instances: vec![old], ..Default::default() };
        assert_eq!(restarts(&all[1..], Some(&status)).into_iter().collect::<Vec<_>>(), ["api", "gateway"]);
    }
}
