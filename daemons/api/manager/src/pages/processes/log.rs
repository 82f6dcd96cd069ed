//! Logs of processes, each with its own address: `/web/processes/api@0?log=1`.

use askama::Template;
use axum::response::Response;
use tokio::time::timeout;
use wk_business::limits::PAGE_DEADLINE;
use wk_proto::supervisor::v1::LogsRequest;

use crate::pages::control::Supervisor;
use crate::pages::visit::Visit;
use crate::pages::{Pages, path};

/// Maximum number of lines.
const LINES: u32 = 200;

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
    /// Parses `2026-12-20T20:10:31.090602Z  INFO wk_lifecycle::run: starting`. Lines in another format become only text.
    pub(super) fn of(line: &str) -> Self {
        let read = || {
            let (at, rest) =
                line.split_once("Z ").filter(|(at, _)| at.len() == 26 && at.is_ascii() && at.as_bytes().get(10) == Some(&b'T'))?;
            let (level, rest) = rest.trim_start().split_once(' ')?;
            let (module, text) = rest.split_once(": ").filter(|(module, _)| module.starts_with("wk_")).unwrap_or(("", rest));
            let class = match level {
                "ERROR" => "bad-text",
                "WARN" => "warn-text",
                _ => "",
            };
            let time = format!("<time datetime=\"{}Z\" data-of=\"log\">{} UTC</time> ", at.get(..23)?, at.get(11..19)?);
            let text = if level == "INFO" { text.to_owned() } else { format!("{level} {text}") };
            Some(Self { class, time, module: module.to_owned(), text })
        };
        read().unwrap_or_else(|| Self { text: line.to_owned(), ..Self::default() })
    }
}

#[derive(Template)]
#[template(path = "log.html", blocks = ["lines"])]
struct Log<'a> {
    v: &'a Visit,
    name: &'a str,
    back: String,
    lines: Vec<LogRow>,
    /// Reason why there are no lines.
    missing: String,
}

/// Reads the last lines of a log, oldest first.
pub(super) async fn last(mut control: Supervisor, name: &str, lines: u32) -> Result<Vec<LogRow>, tonic::Status> {
    let read = async {
        let request = LogsRequest { names: vec![name.to_owned()], lines, ..Default::default() };
        let (mut stream, mut found) = (control.logs(request).await?.into_inner(), Vec::new());
        while let Some(line) = stream.message().await? {
            found.push(LogRow::of(&line.text));
        }
        Ok(found)
    };
    timeout(PAGE_DEADLINE, read).await.unwrap_or_else(|_| Err(tonic::Status::deadline_exceeded("the supervisor does not answer")))
}

pub(super) async fn show(pages: &Pages, visit: &Visit, name: &str) -> Response {
    let t = visit.t;
    let (lines, missing, known) = match last(pages.control.of(&visit.operator), name, LINES).await {
        Ok(lines) => (lines, t.no_lines().to_owned(), true),
        Err(status) if status.code() == tonic::Code::NotFound => (Vec::new(), t.no_such_process(name), false),
        Err(_) if !pages.control.is_there() => (Vec::new(), t.log_on_units(format!("wkctl logs {name} -f")), true),
        Err(_) => (Vec::new(), t.supervisor_away().to_owned(), true),
    };
    let page = Log { v: visit, name, back: path(&["processes", name]), lines, missing };
    let response = visit.show(&page, &[("lines", &|| page.as_lines().render())]);
    if known { response } else { visit.missing(response) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_shortened_and_loud_when_it_should_be() {
        let line = |level: &str| LogRow::of(&format!("2026-12-20T20:10:31.090602Z {level} wk_rpc::disk: slow: 3 s"));
        let (warn, info) = (line(" WARN"), line(" INFO"));
        assert_eq!((warn.class, warn.module.as_str(), warn.text.as_str()), ("warn-text", "wk_rpc::disk", "WARN slow: 3 s"));
        assert_eq!((info.class, info.text.as_str()), ("", "slow: 3 s"));
        assert_eq!(info.time, "<time datetime=\"2026-12-20T20:10:31.090Z\" data-of=\"log\">20:10:31 UTC</time> ");
        for other in ["", "panicked at 'Z'", "群群群群群群群群Z ERROR x", "2026-12-20T20:10:31.090602Z "] {
            assert_eq!(LogRow::of(other).text, other);
        }
    }
}
