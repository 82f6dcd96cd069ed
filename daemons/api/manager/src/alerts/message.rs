//! Text and JSON of a message to a receiver (`docs/protocol/webhooks.md` §10). Does no I/O.

use serde_json::{Value, json};
use wk_business::config::Config;
use wk_business::text::minute;

use super::board::{News, Trouble};
use crate::limits::ALERT_TEXT_BYTES_MAX;
use crate::pages::lang::Lang;

/// Maximum length of a quoted text, such as an error text of the supervisor. Unit: characters.
const QUOTED_MAX: usize = 300;

/// The node that sends the message, and the language.
#[derive(Debug, Clone)]
pub(super) struct Sender {
    pub(super) t: Lang,
    node: u16,
    /// Base URL of the pages. Empty: the manager is off.
    base: String,
}

/// One message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AlertMessage {
    pub(super) title: String,
    /// Includes the title.
    pub(super) text: String,
    pub(super) json: Value,
}

impl Sender {
    pub(super) fn new(t: Lang, config: &Config) -> Self {
        let addr = config.shown.manager_addr.trim_end_matches('/');
        let base = match addr {
            _ if !config.shown.manager_on => String::new(),
            whole if whole.contains("://") => whole.to_owned(),
            addr => format!("http://{addr}"),
        };
        Self { t, node: config.node.0, base }
    }

    /// Returns the node that sends the message.
    pub(super) fn node(&self) -> u16 {
        self.node
    }

    /// Returns the URL of a page.
    fn url(&self, href: &str) -> String {
        if self.base.is_empty() { String::new() } else { format!("{}{href}", self.base) }
    }

    fn message(&self, what: &str, paragraphs: &[String], mut json: Value) -> AlertMessage {
        let title = self.t.alert_title(self.node, what);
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

/// Writes one message about all news. The title names the worst problem.
pub(super) fn message(sender: &Sender, news: &News) -> AlertMessage {
    let (t, News { began, ended }) = (sender.t, news);
    let solved = |one: &Trouble| {
        let lasted_ms = (one.seen_ms - one.began_ms()).unsigned_abs();
        t.alert_solved(t.alert_lasted(t.solved(&one.found, sender.node), t.span(lasted_ms)))
    };
    let (worst, others) = match (began.as_slice(), ended.as_slice()) {
        ([worst, others @ ..], _) => (worst.found.title.clone(), others.len()),
        ([], [first, others @ ..]) => (solved(first), others.len()),
        ([], []) => (String::new(), 0),
    };
    let what = if others == 0 { worst } else { t.alert_and_more(worst, others) };
    // With a single problem, the title of the message already names it.
    let is_one = began.len() + ended.len() == 1;
    let paragraph = |title: String, text: String| if is_one { text } else { format!("{title}\n{text}") };
    let begins = began.iter().map(|one| {
        let why: String = one.found.text.chars().take(QUOTED_MAX).collect();
        let told = format!("{} {why}", t.alert_since(minute(one.began_ms())));
        let text = format!("{}\n{}", told.trim_end(), sender.url(&one.found.href));
        paragraph(one.found.title.clone(), text.trim_end().to_owned())
    });
    let ends = ended.iter().map(|one| paragraph(solved(one), t.alert_from_to(minute(one.began_ms()), minute(one.seen_ms))));
    let paragraphs: Vec<String> = begins.chain(ends).collect();
    let begun = |one: &Trouble| {
        let (found, url) = (&one.found, sender.url(&one.found.href));
        let node = if found.node == 0 { sender.node } else { found.node };
        json!({ "key": found.key, "node": node, "title": found.title, "text": found.text, "since_ms": one.began_ms(), "url": url })
    };
    let over = |one: &Trouble| {
        let mut json = begun(one);
        json["until_ms"] = one.seen_ms.into();
        json
    };
    let json = json!({ "began": began.iter().map(begun).collect::<Vec<_>>(), "ended": ended.iter().map(over).collect::<Vec<_>>() });
    sender.message(&what, &paragraphs, json)
}

/// Writes a test message.
pub(super) fn test(sender: &Sender, now_ms: i64) -> AlertMessage {
    let json = json!({ "began": [], "ended": [], "test": true });
    sender.message(sender.t.alert_test(), &[sender.t.alert_test_text(minute(now_ms))], json)
}

#[cfg(test)]
mod tests {
    use super::super::found::Problem;
    use super::*;

    const NOON: i64 = 1_797_854_400_000;

    fn sender(t: Lang) -> Sender {
        let mut config = Config { node: wk_types::NodeId(1001), ..Config::default() };
        (config.shown.manager_on, config.shown.manager_addr) = (true, "https://im.example.com/".into());
        Sender::new(t, &config)
    }

    fn trouble(name: &str, text: &str) -> Trouble {
        let found = Problem {
            key: format!("process {name}"),
            node: 1001,
            title: format!("{name} does not run"),
            text: text.into(),
            href: "/web/processes/a".into(),
            ..Problem::default()
        };
        Trouble::of(found, NOON, NOON + 600_000)
    }

    #[test]
    fn one_thing_is_told_with_time_effect_and_page() {
        let news = News { began: vec![trouble("api@0", "Your backend waits.")], ended: Vec::new() };
        let told = message(&sender(Lang::English), &news);
        assert_eq!(
            told.text,
            "WuKongIM node 1001: api@0 does not run\nSince 2026-12-21 12:00 UTC. Your backend waits.\nhttps://im.example.com/web/processes/a"
        );
        assert_eq!((told.json["node"].as_u64(), told.json["began"][0]["since_ms"].as_i64()), (Some(1001), Some(NOON)));
        let news = News { began: Vec::new(), ended: news.began };
        assert_eq!(
            message(&sender(Lang::Chinese), &news).text,
            "WuKongIM 节点 1001：已解决：api@0 已恢复正常，持续 10 分钟\n2026-12-21 12:00 至 2026-12-21 12:10 UTC。"
        );
    }

    #[test]
    fn many_things_fit_into_a_chat() {
        let began: Vec<Trouble> = (0..50).map(|n| trouble(&format!("worker@{n}"), &"why ".repeat(200))).collect();
        let told = message(&sender(Lang::English), &News { began, ended: vec![trouble("api@0", "")] });
        assert!(told.title.ends_with(": worker@0 does not run, and 49 more") && told.text.len() < 2_048, "{}", told.text);
        assert!(told.text.ends_with(" more. https://im.example.com/web/") && told.json["began"].as_array().unwrap().len() == 50);
    }

    #[test]
    fn what_is_over_is_no_new_alarm_on_a_lock_screen() {
        let ended = |news: Vec<Trouble>| message(&sender(Lang::English), &News { began: Vec::new(), ended: news }).title;
        let api = trouble("api@0", "");
        assert_eq!(ended(vec![api.clone()]), "WuKongIM node 1001: Solved: api@0 works again, 10 min");
        let away = Problem { key: "node".into(), node: 3, title: "Node 3 is away".into(), ..Problem::default() };
        let away = Trouble::of(away, NOON, NOON + 300_000);
        assert_eq!(ended(vec![away, api]), "WuKongIM node 1001: Solved: node 3 is back, 5 min, and 1 more");
    }

    #[test]
    fn events_wait_since_their_own_beginning() {
        let mut waits = trouble("api@0", "");
        waits.found.since_ms = NOON - 3_600_000;
        let told = message(&sender(Lang::English), &News { began: vec![waits], ended: Vec::new() });
        assert!(told.text.contains("Since 2026-12-21 11:00 UTC"), "{}", told.text);
        assert_eq!(told.json["began"][0]["since_ms"].as_i64(), Some(NOON - 3_600_000));
    }

    #[test]
    fn without_pages_there_are_no_addresses() {
        let sender = Sender::new(Lang::English, &Config::default());
        assert!(!message(&sender, &News { began: vec![trouble("a", "")], ended: Vec::new() }).text.contains("http"));
        assert!(test(&sender, NOON).text.contains("2026-12-21 12:00"));
    }
}
