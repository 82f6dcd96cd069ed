//! Reads the output of a plugin process line by line. The read rate is limited, so a plugin that prints too much slows
//! down only itself.

use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::time::{Instant, sleep_until};

use crate::limits::{LINE_BYTES_MAX, OUTPUT_BYTES_PER_S};

/// Calls `on_line` with each line from `pipe`, until the pipe ends.
pub(crate) async fn read_lines(mut pipe: impl AsyncRead + Unpin, on_line: impl Fn(String)) {
    let mut bytes = BytesMut::new();
    let mut window_start = Instant::now();
    let mut window_bytes = 0;
    loop {
        bytes.reserve(LINE_BYTES_MAX);
        match pipe.read_buf(&mut bytes).await {
            Ok(0) | Err(_) => break,
            Ok(n) => window_bytes += n,
        }
        while let Some(line) = take_line(&mut bytes) {
            on_line(strip_control_codes(&line));
        }
        let window_end = window_start + Duration::from_secs(1);
        if window_bytes >= OUTPUT_BYTES_PER_S {
            sleep_until(window_end).await;
        }
        if Instant::now() >= window_end {
            (window_start, window_bytes) = (Instant::now(), 0);
        }
    }
    if !bytes.is_empty() {
        on_line(strip_control_codes(&bytes));
    }
}

/// Removes the next line, without its line break. A long line is returned in pieces.
fn take_line(bytes: &mut BytesMut) -> Option<BytesMut> {
    if let Some(end) = bytes.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n') {
        let mut line = bytes.split_to(end + 1);
        line.truncate(end);
        return Some(line);
    }
    if bytes.len() >= LINE_BYTES_MAX { Some(bytes.split_to(LINE_BYTES_MAX)) } else { None }
}

/// Returns the text of a line without control sequences, such as colours, because they would affect the reader's
/// terminal.
fn strip_control_codes(line: &[u8]) -> String {
    let text = String::from_utf8_lossy(line);
    let mut out = String::with_capacity(text.len());
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        if c == '\u{1b}' && chars.next_if_eq(&'[').is_some() {
            // An escape sequence ends with its first letter.
            while chars.next().is_some_and(|c| !('@'..='~').contains(&c)) {}
        } else if !c.is_control() || c == '\t' {
            out.push(c);
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    async fn collect_lines(text: &[u8]) -> Vec<String> {
        let lines = Mutex::new(Vec::new());
        read_lines(text, |line| lines.lock().push(line)).await;
        lines.into_inner()
    }

    #[tokio::test]
    async fn strips_control_sequences() {
        let lines =
            collect_lines("\u{1b}[32mINFO\u{1b}[0m\tauth success\r\n\nö\u{7}\n\u{1b}]0;title\nlast".as_bytes()).await;
        assert_eq!(lines, ["INFO\tauth success", "", "ö", "]0;title", "last"]);
    }

    #[tokio::test(start_paused = true)]
    async fn flood_is_throttled_and_split_into_lines() {
        let started_at = Instant::now();
        let lines = collect_lines(&vec![b'x'; OUTPUT_BYTES_PER_S * 3]).await;
        assert!(lines.iter().all(|line| line.len() <= LINE_BYTES_MAX));
        assert_eq!(lines.iter().map(String::len).sum::<usize>(), OUTPUT_BYTES_PER_S * 3);
        assert!(started_at.elapsed() >= Duration::from_secs(2), "{:?}", started_at.elapsed());
    }
}
