//! Logs of processes, each with its own URL: `/web/processes/api@0?log=1`.

use askama::Template;
use axum::response::Response;
use tokio::time::timeout;
use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_proto::supervisor::v1::LogsRequest;

use crate::names::path;
use crate::pages::Pages;
use crate::pages::context::PageContext;
use crate::supervisor_client::Supervisor;

/// Maximum number of lines.
const LINES_MAX: u32 = 200;

/// A line of a log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct LogRow {
    /// Class for its colour.
    pub class: &'static str,
    /// Time with markup. Empty: the line has none.
    pub time: String,
    /// Module that wrote the line.
    pub module: String,
    /// Text of the line. It begins with the level, except for INFO.
    pub text: String,
}

impl LogRow {
    /// Parses `2026-12-20T20:10:31.090602Z  INFO wk_lifecycle::run: starting`. Lines in another format become only
    /// text.
    pub(super) fn parse(line: &str) -> Self {
        Self::try_parse(line).unwrap_or_else(|| Self { text: line.to_owned(), ..Self::default() })
    }

    fn try_parse(line: &str) -> Option<Self> {
        let (timestamp, rest) = line.split_once("Z ").filter(|(timestamp, _)| {
            timestamp.len() == 26 && timestamp.is_ascii() && timestamp.as_bytes().get(10) == Some(&b'T')
        })?;
        let (level, rest) = rest.trim_start().split_once(' ')?;
        let (module, text) =
            rest.split_once(": ").filter(|(module, _)| module.starts_with("wk_")).unwrap_or(("", rest));
        let class = match level {
            "ERROR" => "bad-text",
            "WARN" => "warn-text",
            _ => "",
        };
        let time = format!(
            "<time datetime=\"{}Z\" data-of=\"log\">{} UTC</time> ",
            timestamp.get(..23)?,
            timestamp.get(11..19)?
        );
        let text = if level == "INFO" { text.to_owned() } else { format!("{level} {text}") };
        Some(Self { class, time, module: module.to_owned(), text })
    }
}

#[derive(Template)]
#[template(path = "log.html", blocks = ["lines"])]
struct LogPage<'a> {
    ctx: &'a PageContext,
    name: &'a str,
    back_href: String,
    lines: Vec<LogRow>,
    /// Reason why there are no lines.
    empty_text: String,
}

/// Reads the last lines of a log, oldest first.
pub(super) async fn tail(mut supervisor: Supervisor, name: &str, lines: u32) -> Result<Vec<LogRow>, tonic::Status> {
    let read = async {
        let request = LogsRequest { names: vec![name.to_owned()], lines, ..Default::default() };
        let mut stream = supervisor.logs(request).await?.into_inner();
        let mut found = Vec::new();
        while let Some(line) = stream.message().await? {
            found.push(LogRow::parse(&line.text));
        }
        Ok(found)
    };
    timeout(MANAGER_PAGE_DEADLINE, read)
        .await
        .unwrap_or_else(|_| Err(tonic::Status::deadline_exceeded("the supervisor does not answer")))
}

pub(super) async fn show(pages: &Pages, ctx: &PageContext, name: &str) -> Response {
    let t = ctx.t;
    let (lines, empty_text, exists) = match tail(pages.supervisor.client_for(&ctx.operator), name, LINES_MAX).await {
        Ok(lines) => (lines, t.no_lines().to_owned(), true),
        Err(status) if status.code() == tonic::Code::NotFound => (Vec::new(), t.no_such_process(name), false),
        Err(_) if !pages.supervisor.socket_exists() => {
            (Vec::new(), t.log_in_journal(format!("wkctl logs {name} -f")), true)
        }
        Err(_) => (Vec::new(), t.supervisor_down().to_owned(), true),
    };
    let page = LogPage { ctx, name, back_href: path(&["processes", name]), lines, empty_text };
    let response = ctx.render(&page, &[("lines", &|| page.as_lines().render())]);
    if exists { response } else { ctx.with_not_found(response) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_log_line_and_highlights_warnings() {
        let line = |level: &str| LogRow::parse(&format!("2026-12-20T20:10:31.090602Z {level} wk_rpc::disk: slow: 3 s"));
        let warn = line(" WARN");
        let info = line(" INFO");
        assert_eq!(
            (warn.class, warn.module.as_str(), warn.text.as_str()),
            ("warn-text", "wk_rpc::disk", "WARN slow: 3 s")
        );
        assert_eq!((info.class, info.text.as_str()), ("", "slow: 3 s"));
        assert_eq!(info.time, "<time datetime=\"2026-12-20T20:10:31.090Z\" data-of=\"log\">20:10:31 UTC</time> ");
        for other in ["", "panicked at 'Z'", "群群群群群群群群Z ERROR x", "2026-12-20T20:10:31.090602Z "] {
            assert_eq!(LogRow::parse(other).text, other);
        }
    }
}
