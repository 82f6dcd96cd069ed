//! Text and JSON of a message to a receiver (`docs/reference/webhook-protocol.md` §10). Does no I/O.

use serde_json::{Value, json};
use wk_business::config::Config;
use wk_business::infra::text::format_minute;

use super::tracker::{Incident, PendingAlerts};
use crate::lang::Lang;
use crate::limits::ALERT_TEXT_BYTES_MAX;

/// Maximum length of a quoted text, such as an error text of the supervisor. Unit: characters.
const QUOTE_CHARS_MAX: usize = 300;

/// The node that sends the message, and the language.
#[derive(Debug, Clone)]
pub(super) struct AlertContext {
    pub(super) t: Lang,
    node: u16,
    /// Base URL of the pages. Empty: the manager is off.
    base_url: String,
}

/// One message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AlertMessage {
    pub(super) title: String,
    /// Includes the title.
    pub(super) text: String,
    pub(super) json: Value,
}

impl AlertContext {
    pub(super) fn new(t: Lang, config: &Config) -> Self {
        let addr = config.monitoring.manager_addr.trim_end_matches('/');
        let base_url = match addr {
            _ if !config.monitoring.manager_on => String::new(),
            url if url.contains("://") => url.to_owned(),
            addr => format!("http://{addr}"),
        };
        Self { t, node: config.node.0, base_url }
    }

    /// Returns the node that sends the message.
    pub(super) fn node(&self) -> u16 {
        self.node
    }

    /// Returns the URL of a page.
    fn url(&self, href: &str) -> String {
        if self.base_url.is_empty() { String::new() } else { format!("{}{href}", self.base_url) }
    }

    fn compose(&self, summary: &str, paragraphs: &[String], mut json: Value) -> AlertMessage {
        let title = self.t.alert_title(self.node, summary);
        let mut text = title.clone();
        for (index, paragraph) in paragraphs.iter().enumerate() {
            if text.len() + paragraph.len() > ALERT_TEXT_BYTES_MAX {
                text += &format!("\n\n{} {}", self.t.alert_more(paragraphs.len() - index), self.url("/web/"));
                break;
            }
            text += if paragraphs.len() == 1 { "\n" } else { "\n\n" };
            text += paragraph;
        }
        (json["node"], json["title"], json["text"]) = (self.node.into(), title.clone().into(), text.clone().into());
        AlertMessage { title, text, json }
    }
}

/// Writes one message about all pending alerts. The title names the worst problem.
pub(super) fn build_alert(context: &AlertContext, pending: &PendingAlerts) -> AlertMessage {
    let t = context.t;
    let PendingAlerts { began, ended } = pending;
    let (worst, others) = match (began.as_slice(), ended.as_slice()) {
        ([worst, others @ ..], _) => (worst.problem.title.clone(), others.len()),
        ([], [first, others @ ..]) => (resolved_title(context, first), others.len()),
        ([], []) => (String::new(), 0),
    };
    let summary = if others == 0 { worst } else { t.alert_and_more(worst, others) };
    // With a single problem, the title of the message already names it.
    let is_single = began.len() + ended.len() == 1;
    let paragraph = |title: String, text: String| if is_single { text } else { format!("{title}\n{text}") };
    let began_paragraphs = began.iter().map(|incident| {
        let reason: String = incident.problem.text.chars().take(QUOTE_CHARS_MAX).collect();
        let details = format!("{} {reason}", t.alert_since(format_minute(incident.began_ms())));
        let text = format!("{}\n{}", details.trim_end(), context.url(&incident.problem.href));
        paragraph(incident.problem.title.clone(), text.trim_end().to_owned())
    });
    let ended_paragraphs = ended.iter().map(|incident| {
        paragraph(
            resolved_title(context, incident),
            t.alert_from_to(format_minute(incident.began_ms()), format_minute(incident.last_seen_ms)),
        )
    });
    let paragraphs: Vec<String> = began_paragraphs.chain(ended_paragraphs).collect();
    let began: Vec<_> = began.iter().map(|incident| began_json(context, incident)).collect();
    let ended: Vec<_> = ended.iter().map(|incident| ended_json(context, incident)).collect();
    let json = json!({ "began": began, "ended": ended });
    context.compose(&summary, &paragraphs, json)
}

fn began_json(context: &AlertContext, incident: &Incident) -> serde_json::Value {
    let problem = &incident.problem;
    let url = context.url(&incident.problem.href);
    let node = if problem.node == 0 { context.node } else { problem.node };
    json!({ "key": problem.key, "node": node, "title": problem.title, "text": problem.text,
            "since_ms": incident.began_ms(), "url": url })
}

fn ended_json(context: &AlertContext, incident: &Incident) -> serde_json::Value {
    let mut json = began_json(context, incident);
    json["until_ms"] = incident.last_seen_ms.into();
    json
}

fn resolved_title(context: &AlertContext, incident: &Incident) -> String {
    let t = context.t;
    let lasted_ms = (incident.last_seen_ms - incident.began_ms()).unsigned_abs();
    t.alert_resolved(t.alert_lasted(t.resolved_text(&incident.problem, context.node), t.duration(lasted_ms)))
}

/// Writes a test message.
pub(super) fn build_test_alert(context: &AlertContext, now_ms: i64) -> AlertMessage {
    let json = json!({ "began": [], "ended": [], "test": true });
    context.compose(context.t.alert_test(), &[context.t.alert_test_text(format_minute(now_ms))], json)
}

#[cfg(test)]
mod tests {
    use super::super::problems::Problem;
    use super::*;

    const NOON_MS: i64 = 1_797_854_400_000;

    fn context(t: Lang) -> AlertContext {
        let mut config = Config { node: wk_types::NodeId(1001), ..Config::default() };
        (config.monitoring.manager_on, config.monitoring.manager_addr) = (true, "https://im.example.com/".into());
        AlertContext::new(t, &config)
    }

    fn incident(name: &str, text: &str) -> Incident {
        let problem = Problem {
            key: format!("process {name}"),
            node: 1001,
            title: format!("{name} is not running"),
            text: text.into(),
            href: "/web/processes/a".into(),
            ..Problem::default()
        };
        Incident::new(problem, NOON_MS, NOON_MS + 600_000)
    }

    #[test]
    fn single_alert_has_time_effect_and_link() {
        let pending = PendingAlerts { began: vec![incident("api@0", "API requests are delayed.")], ended: Vec::new() };
        let alert = build_alert(&context(Lang::English), &pending);
        assert_eq!(
            alert.text,
            "WuKongIM node 1001: api@0 is not running\nSince 2026-12-21 12:00 UTC. API requests are delayed.\n\
             https://im.example.com/web/processes/a"
        );
        assert_eq!(
            (alert.json["node"].as_u64(), alert.json["began"][0]["since_ms"].as_i64()),
            (Some(1001), Some(NOON_MS))
        );
        let pending = PendingAlerts { began: Vec::new(), ended: pending.began };
        assert_eq!(
            build_alert(&context(Lang::Chinese), &pending).text,
            "WuKongIM 节点 1001：已解决：api@0 已恢复正常，持续 10 分钟\n2026-12-21 12:00 至 2026-12-21 12:10 UTC。"
        );
    }

    #[test]
    fn many_problems_fit_the_chat_size_limit() {
        let began: Vec<Incident> = (0..50).map(|n| incident(&format!("worker@{n}"), &"why ".repeat(200))).collect();
        let alert = build_alert(&context(Lang::English), &PendingAlerts { began, ended: vec![incident("api@0", "")] });
        assert!(alert.title.ends_with(": worker@0 is not running, and 49 more"), "{}", alert.text);
        assert!(alert.text.len() < 2_048, "{}", alert.text);
        assert!(alert.text.ends_with(" more. https://im.example.com/web/"));
        assert_eq!(alert.json["began"].as_array().unwrap().len(), 50);
    }

    #[test]
    fn resolved_title_does_not_repeat_the_alarm() {
        let ended_title = |incidents: Vec<Incident>| {
            build_alert(&context(Lang::English), &PendingAlerts { began: Vec::new(), ended: incidents }).title
        };
        let api = incident("api@0", "");
        assert_eq!(ended_title(vec![api.clone()]), "WuKongIM node 1001: Resolved: api@0 has recovered, 10 min");
        let node_down =
            Problem { key: "node".into(), node: 3, title: "Node 3 is unreachable".into(), ..Problem::default() };
        let node_down = Incident::new(node_down, NOON_MS, NOON_MS + 300_000);
        assert_eq!(
            ended_title(vec![node_down, api]),
            "WuKongIM node 1001: Resolved: node 3 is back, 5 min, and 1 more"
        );
    }

    #[test]
    fn backlog_alert_uses_the_problems_own_start() {
        let mut backlog = incident("api@0", "");
        backlog.problem.since_ms = NOON_MS - 3_600_000;
        let alert = build_alert(&context(Lang::English), &PendingAlerts { began: vec![backlog], ended: Vec::new() });
        assert!(alert.text.contains("Since 2026-12-21 11:00 UTC"), "{}", alert.text);
        assert_eq!(alert.json["began"][0]["since_ms"].as_i64(), Some(NOON_MS - 3_600_000));
    }

    #[test]
    fn alert_has_no_links_when_manager_is_off() {
        let context = AlertContext::new(Lang::English, &Config::default());
        assert!(
            !build_alert(&context, &PendingAlerts { began: vec![incident("a", "")], ended: Vec::new() })
                .text
                .contains("http")
        );
        assert!(build_test_alert(&context, NOON_MS).text.contains("2026-12-21 12:00"));
    }
}
