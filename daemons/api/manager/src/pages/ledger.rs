//! `/web/ledger`: the audit log. Shows all changes by operators and backends, and the `wkctl` commands of the last week.

use std::fmt::Write as _;

use askama::Template;
use axum::Router;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use wk_business::actions::Action;
use wk_business::ledger::Entry;
use wk_business::text::{rfc3339, unix_ms};
use wk_proto::supervisor::v1::Event;

use super::commands::{self, Author};
use super::lang::{Lang, texts};
use super::visit::{Visit, moment};
use super::{Pages, sentences};

/// Rows of a page.
const LINES: usize = 50;
/// Rows of a downloaded file.
const SAVED: usize = 100_000;
/// The heading counts the changes of this period. Unit: ms.
const DAY_MS: i64 = 86_400_000;

texts! {
    ledger = "Who did what", "操作记录";
    ledger_quiet = "Nobody has changed anything in the last 24 hours", "过去 24 小时没有更改";
    ledger_one = "1 change in the last 24 hours", "过去 24 小时有 1 项更改";
    ledger_many(count) = "{count} changes in the last 24 hours", "过去 24 小时有 {count} 项更改";
    ledger_found = "Changes with this text", "包含该文本的更改";
    ledger_text = "Operators and backends: bans, deletions, texts that were shown, settings, sign-ins.", "操作员与业务后端：封禁、删除、查看内容、设置、登录。";
    ledger_search = "Person, user or channel", "操作者、用户、频道或更改";
    ledger_find = "Find", "查找";
    ledger_none = "There is nothing here", "没有记录";
    ledger_when = "When", "时间";
    ledger_who = "Who", "操作者";
    ledger_what = "What", "操作";
    ledger_result = "Result", "结果";
    ledger_save = "Save as CSV", "保存为 CSV";
    ledger_older = "Older", "更早";
}

pub(super) fn routes() -> Router<Pages> {
    Router::new().route("/web/ledger", get(show)).route("/web/ledger.csv", get(save))
}

#[derive(Template)]
#[template(path = "ledger.html")]
struct LedgerPage<'a> {
    v: &'a Visit,
    t: Lang,
    heading: String,
    search: String,
    lines: Vec<LedgerRow>,
    /// Start of the next page. `None`: this is the last one.
    next: Option<PageStart>,
}

/// A row of the table.
struct LedgerRow {
    time: String,
    who: String,
    /// HTML: names are links to their pages.
    what: String,
    result: String,
}

impl LedgerRow {
    fn of(t: Lang, entry: Entry) -> Self {
        let plain = Action::Plain { text: (&*entry.what).into() };
        let what = sentences::html(entry.action.as_ref().unwrap_or(&plain), t);
        Self { time: moment(entry.at_ms), who: entry.who, what, result: t.quoted(&entry.result) }
    }
}

/// Start of a page. The page begins at the time `ms`, and skips the first `shown` entries of that millisecond, which earlier pages have shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PageStart {
    ms: i64,
    shown: usize,
}

impl PageStart {
    const NEWEST: Self = Self { ms: i64::MAX, shown: 0 };

    /// Parses the position in a URL. URLs from earlier releases contain only a time; the page then shows the entries older than that time.
    fn read(text: &str) -> Self {
        let place = match text.split_once('.') {
            Some((ms, shown)) => ms.parse().ok().zip(shown.parse().ok()),
            None => text.parse().ok().map(|ms: i64| (ms.saturating_sub(1), 0)),
        };
        place.map_or(Self::NEWEST, |(ms, shown)| Self { ms, shown })
    }

    /// Returns at most `most` entries from this place on, newest first, without those already shown.
    fn page(self, mut entries: Vec<Entry>, most: usize) -> Vec<Entry> {
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.at_ms));
        let shown = entries.iter().take(self.shown).take_while(|entry| entry.at_ms == self.ms).count();
        entries.drain(..shown);
        entries.truncate(most);
        entries
    }

    /// Returns the place after these entries.
    fn next(self, entries: &[Entry]) -> Option<Self> {
        let ms = entries.last()?.at_ms;
        let shown = entries.iter().rev().take_while(|entry| entry.at_ms == ms).count();
        Some(Self { ms, shown: if ms == self.ms { self.shown.saturating_add(shown) } else { shown } })
    }
}

impl std::fmt::Display for PageStart {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.ms, self.shown)
    }
}

async fn show(State(pages): State<Pages>, v: Visit) -> Response {
    let (t, search) = (v.t, v.asked("q"));
    let place = PageStart::read(&v.asked("before"));
    let mut entries = read(&pages, &v, place, LINES + 1).await;
    let is_more = entries.len() > LINES;
    entries.truncate(LINES);
    let next = if is_more { place.next(&entries) } else { None };
    let heading = if !search.is_empty() || place != PageStart::NEWEST {
        t.ledger_found().to_owned()
    } else {
        let since_ms = unix_ms() - DAY_MS;
        match entries.iter().filter(|entry| entry.at_ms > since_ms).count() {
            0 => t.ledger_quiet().to_owned(),
            1 => t.ledger_one().to_owned(),
            LINES if is_more => t.ledger_many(format!("{LINES}+")),
            count => t.ledger_many(count),
        }
    };
    let lines = entries.into_iter().map(|entry| LedgerRow::of(t, entry)).collect();
    let page = LedgerPage { v: &v, t, heading, search, lines, next };
    v.show(&page, &[])
}

/// Reads the ledger entries and the `wkctl` commands, newest first.
async fn read(pages: &Pages, v: &Visit, place: PageStart, most: usize) -> Vec<Entry> {
    let ledger = pages.sign_in.ledger.clone();
    let t = v.t;
    let text = v.asked("q").to_lowercase();
    let seen = pages.seen.look(pages, v).await;
    let (before_ms, all) = (place.ms.saturating_add(1), most.saturating_add(place.shown));
    let orders =
        seen.sample.events.iter().filter_map(|event| by_command(t, event)).filter(|entry| entry.at_ms < before_ms && has(t, entry, &text));
    let mut entries: Vec<Entry> = orders.collect();
    entries
        .extend(tokio::task::spawn_blocking(move || ledger.read(|entry| has(t, entry, &text), before_ms, all)).await.unwrap_or_default());
    place.page(entries, most)
}

/// Describes the change in this language, or in English if the action is not known.
fn told(t: Lang, entry: &Entry) -> String {
    entry.action.as_ref().map_or_else(|| entry.what.clone(), |action| sentences::told(action, t))
}

/// Returns whether an entry contains `text`, either as stored or as shown. `text` must be in lower case.
fn has(t: Lang, entry: &Entry, text: &str) -> bool {
    entry.has(text) || told(t, entry).to_lowercase().contains(text)
}

/// Creates an entry for a `wkctl` command that the supervisor has recorded. Returns `None` for other events, including commands sent from the
/// manager's pages: those are already in the ledger.
fn by_command(t: Lang, event: &Event) -> Option<Entry> {
    let Some(Author::Program(who)) = Author::of(&event.actor).filter(|_| event.kind != "state") else { return None };
    let (action, result) = commands::action(t, event);
    Some(Entry { at_ms: event.wall_ms, who, what: sentences::in_english(&action), result, action: Some(action) })
}

async fn save(State(pages): State<Pages>, v: Visit) -> Response {
    let entries = read(&pages, &v, PageStart::NEWEST, SAVED).await;
    let name = format!("attachment; filename=\"wukongim-{}-changes.csv\"", v.node);
    ([(header::CONTENT_TYPE, "text/csv; charset=utf-8".to_owned()), (header::CONTENT_DISPOSITION, name)], table(&entries)).into_response()
}

/// Creates a CSV file. It begins with a byte order mark, because spreadsheets guess the encoding without one.
fn table(entries: &[Entry]) -> String {
    let mut csv = String::from("\u{feff}time,who,what,result\r\n");
    for Entry { at_ms, who, what, result, .. } in entries {
        writeln!(csv, "{},{},{},{}\r", rfc3339(*at_ms), cell(who), cell(what), cell(result)).expect("writing to a string cannot fail");
    }
    csv
}

/// Quotes a CSV cell. Puts `'` before a text that a spreadsheet would run as a formula, because names come from untrusted users.
fn cell(text: &str) -> String {
    let quote = if text.starts_with(['=', '+', '-', '@', '\t', '\r']) { "'" } else { "" };
    format!("\"{quote}{}\"", text.replace('"', "\"\""))
}

#[cfg(test)]
mod tests {
    use wk_business::actions::Term;

    use super::*;

    #[test]
    fn every_entry_is_on_one_page_also_those_of_the_same_millisecond() {
        let entry = |n: i64| Entry { at_ms: if (3..20).contains(&n) { 3 } else { n }, what: n.to_string(), ..Entry::default() };
        let all: Vec<Entry> = (0..25).rev().map(entry).collect();
        let (mut place, mut told) = (PageStart::NEWEST, Vec::new());
        loop {
            let here = all.iter().filter(|entry| entry.at_ms <= place.ms).cloned().collect();
            let page = place.page(here, 4);
            let Some(next) = place.next(&page) else { break };
            told.extend(page.into_iter().map(|entry| entry.what));
            place = PageStart::read(&next.to_string());
        }
        assert_eq!(told, all.iter().map(|entry| entry.what.clone()).collect::<Vec<_>>());
        assert_eq!(
            [PageStart::read("7"), PageStart::read(""), PageStart::read("x.1")],
            [PageStart { ms: 6, shown: 0 }, PageStart::NEWEST, PageStart::NEWEST]
        );
    }

    #[test]
    fn a_deed_is_found_in_the_words_that_are_shown() {
        let action = Action::Ban { user: "Eve".into(), term: Term { seconds: 86_400, ..Term::default() } };
        let entry = Entry { who: "ann".into(), what: sentences::in_english(&action), action: Some(action), ..Entry::default() };
        let found = |t, text| has(t, &entry, text);
        assert!(["封禁", "封禁 eve", "24 小时", "banned eve", "ann", ""].iter().all(|text| found(Lang::Chinese, text)));
        // An entry written by another release, whose action is unknown here.
        assert_eq!(told(Lang::Chinese, &Entry { what: "praised eve".into(), ..Entry::default() }), "praised eve");
        assert!(!found(Lang::Chinese, "禁言") && !found(Lang::English, "封禁") && found(Lang::English, "banned eve"));
    }

    #[test]
    fn a_table_keeps_texts_apart_and_runs_nothing() {
        let entry = Entry { at_ms: 1_500, who: "ann".into(), what: "=1+1 \"x\", y".into(), ..Entry::default() };
        assert_eq!(table(&[entry]), "\u{feff}time,who,what,result\r\n1970-01-01T00:00:01.5Z,\"ann\",\"'=1+1 \"\"x\"\", y\",\"\"\r\n");
    }

    #[test]
    fn commands_are_told_with_their_user() {
        let event =
            |actor: &str, kind: &str| Event { actor: actor.into(), kind: kind.into(), text: "restart api".into(), ..Event::default() };
        let restart =
            Event { cause: "restart".into(), text: "operation 4: restart api".into(), ..event("uid 0 pid 27 wkctl", "operation") };
        let entry = by_command(Lang::Chinese, &restart).unwrap();
        assert_eq!((entry.who.as_str(), told(Lang::Chinese, &entry).as_str()), ("uid 0, wkctl", "重启 api"));
        let is_none = |actor, kind| by_command(Lang::English, &event(actor, kind)).is_none();
        assert!(is_none("uid 0 pid 27 wkctl", "state"));
        assert!(is_none("ann, uid 0 pid 31 wk-api", "operation"), "the ledger has it already");
    }

    #[test]
    fn results_are_shown_in_the_language_of_the_reader() {
        let entry = || Entry { at_ms: 1, who: "ann".into(), what: String::new(), result: "5 dead letters".into(), action: None };
        assert_eq!(LedgerRow::of(Lang::Chinese, entry()).result, "5 条死信");
        assert_eq!(LedgerRow::of(Lang::English, entry()).result, "5 dead letters");
    }
}
