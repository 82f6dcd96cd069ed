//! `/web/ledger`: the audit log. Shows all changes by operators and backends, and the `wkctl` commands of the last
//! week.

use std::borrow::Cow;
use std::fmt::Write as _;

use askama::Template;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use wk_business::audit_actions::Action;
use wk_business::audit_log::Entry;
use wk_business::infra::text::rfc3339;
use wk_os::clock::unix_ms;
use wk_proto::supervisor::v1::Event;

use super::commands::{self, Author};
use super::context::{PageContext, datetime_html};
use super::route::Route;
use super::{Pages, action_text};
use crate::lang::{Lang, texts};

/// Rows of a page.
const PAGE_ROWS: usize = 50;
/// Rows of a downloaded file.
const CSV_ROWS_MAX: usize = 100_000;
/// The heading counts the changes of this period. Unit: ms.
const DAY_MS: i64 = 86_400_000;

texts! {
    audit_log = "Audit log", "操作记录";
    audit_no_changes = "No changes in the last 24 hours", "过去 24 小时没有更改";
    audit_one = "1 change in the last 24 hours", "过去 24 小时有 1 项更改";
    audit_many(count) = "{count} changes in the last 24 hours", "过去 24 小时有 {count} 项更改";
    audit_matches = "Matching changes", "包含该文本的更改";
    audit_lead = "Actions of operators and backends: bans, deletions, viewed message texts, settings, sign-ins.",
        "操作员与业务后端：封禁、删除、查看内容、设置、登录。";
    audit_search = "Operator, user or channel", "操作者、用户、频道或更改";
    audit_find = "Find", "查找";
    audit_empty = "No entries", "没有记录";
    audit_time = "Time", "时间";
    audit_actor = "Actor", "操作者";
    audit_action = "Action", "操作";
    audit_result = "Result", "结果";
    audit_save_csv = "Save as CSV", "保存为 CSV";
    audit_older = "Older", "更早";
}

pub(super) fn routes() -> Vec<Route> {
    vec![Route::view("/web/ledger", get(show)), Route::view("/web/ledger.csv", get(download_csv))]
}

#[derive(Template)]
#[template(path = "audit_log.html")]
struct AuditLogPage<'a> {
    ctx: &'a PageContext,
    t: Lang,
    heading: String,
    search: String,
    rows: Vec<AuditRow>,
    /// Start of the next page. `None`: this is the last one.
    next: Option<Cursor>,
}

/// A row of the table.
struct AuditRow {
    time: String,
    actor: String,
    /// HTML: names are links to their pages.
    action_html: String,
    result: String,
}

impl AuditRow {
    fn new(t: Lang, entry: Entry) -> Self {
        let plain = Action::Plain { text: (&*entry.what).into() };
        let action_html = action_text::action_html(entry.action.as_ref().unwrap_or(&plain), t);
        Self {
            time: datetime_html(entry.at_ms),
            actor: entry.who,
            action_html,
            result: t.reason_or(&entry.reason, &entry.result),
        }
    }
}

/// Start of a page. The page begins at the time `at_ms`, and skips the first `skip` entries of that millisecond, which
/// earlier pages have shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Cursor {
    at_ms: i64,
    skip: usize,
}

impl Cursor {
    const NEWEST: Self = Self { at_ms: i64::MAX, skip: 0 };

    /// Parses the position in a URL. URLs from earlier releases contain only a time; the page then shows the entries
    /// older than that time.
    fn parse(text: &str) -> Self {
        let cursor = match text.split_once('.') {
            Some((at_ms, skip)) => at_ms.parse().ok().zip(skip.parse().ok()),
            None => text.parse().ok().map(|at_ms: i64| (at_ms.saturating_sub(1), 0)),
        };
        cursor.map_or(Self::NEWEST, |(at_ms, skip)| Self { at_ms, skip })
    }

    /// Returns at most `limit` entries from this cursor on, newest first, without those already shown.
    fn take_page(self, mut entries: Vec<Entry>, limit: usize) -> Vec<Entry> {
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.at_ms));
        let skip = entries.iter().take(self.skip).take_while(|entry| entry.at_ms == self.at_ms).count();
        entries.drain(..skip);
        entries.truncate(limit);
        entries
    }

    /// Returns the cursor after these entries.
    fn next_after(self, entries: &[Entry]) -> Option<Self> {
        let at_ms = entries.last()?.at_ms;
        let skip = entries.iter().rev().take_while(|entry| entry.at_ms == at_ms).count();
        Some(Self { at_ms, skip: if at_ms == self.at_ms { self.skip.saturating_add(skip) } else { skip } })
    }
}

impl std::fmt::Display for Cursor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.at_ms, self.skip)
    }
}

async fn show(State(pages): State<Pages>, ctx: PageContext) -> Response {
    let t = ctx.t;
    let search = ctx.query_param("q");
    let cursor = Cursor::parse(&ctx.query_param("before"));
    let mut entries = read_entries(&pages, &ctx, cursor, PAGE_ROWS + 1).await;
    let has_more = entries.len() > PAGE_ROWS;
    entries.truncate(PAGE_ROWS);
    let next = if has_more { cursor.next_after(&entries) } else { None };
    let heading = if !search.is_empty() || cursor != Cursor::NEWEST {
        t.audit_matches().to_owned()
    } else {
        let since_ms = unix_ms() - DAY_MS;
        match entries.iter().filter(|entry| entry.at_ms > since_ms).count() {
            0 => t.audit_no_changes().to_owned(),
            1 => t.audit_one().to_owned(),
            PAGE_ROWS if has_more => t.audit_many(format!("{PAGE_ROWS}+")),
            count => t.audit_many(count),
        }
    };
    let rows = entries.into_iter().map(|entry| AuditRow::new(t, entry)).collect();
    let page = AuditLogPage { ctx: &ctx, t, heading, search, rows, next };
    ctx.render(&page, &[])
}

/// Reads the audit log entries and the `wkctl` commands, newest first.
async fn read_entries(pages: &Pages, ctx: &PageContext, cursor: Cursor, limit: usize) -> Vec<Entry> {
    let audit_log = pages.authenticator.audit_log.clone();
    let t = ctx.t;
    let can_read_messages = ctx.can_read_messages();
    let search = ctx.query_param("q").to_lowercase();
    let state = pages.node_state(ctx).await;
    let before_ms = cursor.at_ms.saturating_add(1);
    let read_limit = limit.saturating_add(cursor.skip);
    let commands = state
        .sample
        .events
        .iter()
        .filter_map(|event| entry_from_command(t, event))
        .filter(|entry| entry.at_ms < before_ms && entry_matches(t, entry, &search));
    let mut entries: Vec<Entry> = commands.collect();
    entries.extend(
        tokio::task::spawn_blocking(move || {
            // Filter what the reader sees. Otherwise the filter could be used to guess hidden words.
            let matches = |entry: &Entry| entry_matches(t, &for_reader(entry, can_read_messages), &search);
            let found = audit_log.read(matches, before_ms, read_limit);
            found.into_iter().map(|entry| for_reader(&entry, can_read_messages).into_owned()).collect::<Vec<_>>()
        })
        .await
        .unwrap_or_default(),
    );
    cursor.take_page(entries, limit)
}

/// Returns an entry as this reader sees it. Only operators who may read message texts see the words of a search.
fn for_reader(entry: &Entry, can_read_messages: bool) -> Cow<'_, Entry> {
    let Some(action @ Action::SearchTexts { .. }) = &entry.action else { return Cow::Borrowed(entry) };
    Cow::Owned(if can_read_messages {
        Entry { what: action_text::in_english(action), ..entry.clone() }
    } else {
        Entry { action: action.without_search_words(), ..entry.clone() }
    })
}

/// Describes the change in this language, or in English if the action is not known.
fn describe_entry(t: Lang, entry: &Entry) -> String {
    entry.action.as_ref().map_or_else(|| entry.what.clone(), |action| action_text::describe_action(action, t))
}

/// Returns whether an entry contains `search`, either as stored or as shown. `search` must be in lower case.
fn entry_matches(t: Lang, entry: &Entry, search: &str) -> bool {
    entry.contains_text(search) || describe_entry(t, entry).to_lowercase().contains(search)
}

/// Creates an entry for a `wkctl` command that the supervisor has recorded. Returns `None` for other events, including
/// commands sent from the manager's pages: those are already in the audit log.
fn entry_from_command(t: Lang, event: &Event) -> Option<Entry> {
    if event.kind == "state" {
        return None;
    }
    let Some(Author::Program(actor)) = Author::from_event(event) else {
        return None;
    };
    let (action, result) = commands::action_from_event(t, event);
    Some(Entry {
        at_ms: event.wall_ms,
        who: actor,
        what: action_text::in_english(&action),
        result,
        reason: None,
        action: Some(action),
    })
}

async fn download_csv(State(pages): State<Pages>, ctx: PageContext) -> Response {
    let entries = read_entries(&pages, &ctx, Cursor::NEWEST, CSV_ROWS_MAX).await;
    let disposition = format!("attachment; filename=\"wukongim-{}-changes.csv\"", ctx.serving_node);
    (
        [(header::CONTENT_TYPE, "text/csv; charset=utf-8".to_owned()), (header::CONTENT_DISPOSITION, disposition)],
        to_csv(&entries),
    )
        .into_response()
}

/// Creates a CSV file. It begins with a byte order mark, because spreadsheets guess the encoding without one.
fn to_csv(entries: &[Entry]) -> String {
    let mut csv = String::from("\u{feff}time,who,what,result\r\n");
    for Entry { at_ms, who, what, result, .. } in entries {
        writeln!(csv, "{},{},{},{}\r", rfc3339(*at_ms), csv_cell(who), csv_cell(what), csv_cell(result))
            .expect("writing to a string cannot fail");
    }
    csv
}

/// Quotes a CSV cell. Puts `'` before a text that a spreadsheet would run as a formula, because names come from
/// untrusted users.
fn csv_cell(text: &str) -> String {
    let prefix = if text.starts_with(['=', '+', '-', '@', '\t', '\r']) { "'" } else { "" };
    format!("\"{prefix}{}\"", text.replace('"', "\"\""))
}

#[cfg(test)]
mod tests {
    use wk_business::audit_actions::RestrictionTerms;

    use super::*;

    #[test]
    fn paging_keeps_entries_of_the_same_millisecond() {
        let entry =
            |n: i64| Entry { at_ms: if (3..20).contains(&n) { 3 } else { n }, what: n.to_string(), ..Entry::default() };
        let all: Vec<Entry> = (0..25).rev().map(entry).collect();
        let mut cursor = Cursor::NEWEST;
        let mut listed = Vec::new();
        loop {
            let remaining = all.iter().filter(|entry| entry.at_ms <= cursor.at_ms).cloned().collect();
            let page = cursor.take_page(remaining, 4);
            let Some(next) = cursor.next_after(&page) else { break };
            listed.extend(page.into_iter().map(|entry| entry.what));
            cursor = Cursor::parse(&next.to_string());
        }
        assert_eq!(listed, all.iter().map(|entry| entry.what.clone()).collect::<Vec<_>>());
        assert_eq!(
            [Cursor::parse("7"), Cursor::parse(""), Cursor::parse("x.1")],
            [Cursor { at_ms: 6, skip: 0 }, Cursor::NEWEST, Cursor::NEWEST]
        );
    }

    #[test]
    fn search_matches_the_translated_text() {
        let action = Action::Ban {
            user: "Eve".into(),
            term: RestrictionTerms { seconds: 86_400, ..RestrictionTerms::default() },
        };
        let entry = Entry {
            who: "ann".into(),
            what: action_text::in_english(&action),
            action: Some(action),
            ..Entry::default()
        };
        let found = |t, text| entry_matches(t, &entry, text);
        assert!(["封禁", "封禁 eve", "24 小时", "banned eve", "ann", ""].iter().all(|text| found(Lang::Chinese, text)));
        // An entry written by another release, whose action is unknown here.
        assert_eq!(
            describe_entry(Lang::Chinese, &Entry { what: "praised eve".into(), ..Entry::default() }),
            "praised eve"
        );
        assert!(!found(Lang::Chinese, "禁言"));
        assert!(!found(Lang::English, "封禁"));
        assert!(found(Lang::English, "banned eve"));
    }

    #[test]
    fn csv_quotes_cells_and_defuses_formulas() {
        let entry = Entry { at_ms: 1_500, who: "ann".into(), what: "=1+1 \"x\", y".into(), ..Entry::default() };
        assert_eq!(
            to_csv(&[entry]),
            "\u{feff}time,who,what,result\r\n1970-01-01T00:00:01.5Z,\"ann\",\"'=1+1 \"\"x\"\", y\",\"\"\r\n"
        );
    }

    #[test]
    fn wkctl_commands_are_listed_with_their_user() {
        use wk_proto::supervisor::v1::{Caller, EventDetails};
        let event = |operator: &str, kind: &str| {
            let caller = Some(Caller { uid: 0, program: "wkctl".into(), operator: operator.into() });
            let details = Some(EventDetails { caller, names: vec!["api".into()], ..EventDetails::default() });
            Event { kind: kind.into(), cause: "restart".into(), details, ..Event::default() }
        };
        let restart = event("", "operation");
        let entry = entry_from_command(Lang::Chinese, &restart).unwrap();
        assert_eq!((entry.who.as_str(), describe_entry(Lang::Chinese, &entry).as_str()), ("uid 0, wkctl", "重启 api"));
        let is_none = |operator, kind| entry_from_command(Lang::English, &event(operator, kind)).is_none();
        assert!(is_none("", "state"));
        assert!(is_none("ann", "operation"), "the audit log has it already");
    }

    #[test]
    fn results_are_translated() {
        let entry = || Entry {
            at_ms: 1,
            who: "ann".into(),
            what: String::new(),
            result: "5 dead letters".into(),
            reason: Some(wk_proto::reasons::dead_letters_removed(5)),
            action: None,
        };
        assert_eq!(AuditRow::new(Lang::Chinese, entry()).result, "5 条死信");
        assert_eq!(AuditRow::new(Lang::English, entry()).result, "5 dead letters");
    }
}
