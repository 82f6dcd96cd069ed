//! Users who open their apps again and again. Each opening is a login, followed by HTTP requests to the same node, one
//! after the other. Each user has one opening in flight, and keeps its HTTP connection, as a backend does.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Instant;

use anyhow::{Context, ensure};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::{JoinSet, LocalSet};

use crate::client::Client;
use crate::cpu::available_cpu_share;
use crate::report::{Measurement, Report, RunCounts};
use crate::{Options, pick_addr};

/// In the report, `messages` is the number of openings, and `refused` the number of those with a failed request.
pub(crate) async fn run(options: &Options) -> anyhow::Result<Report> {
    let cpu_share = available_cpu_share();
    let counts = Rc::new(RefCell::new(RunCounts::default()));
    let work = async {
        let mut tasks = JoinSet::new();
        for index in 0..options.connections {
            tasks.spawn_local(run_user(index, options.clone(), Rc::clone(&counts)));
        }
        // All users begin at the same moment, so the warm-up is longer than in the other benchmarks.
        tokio::time::sleep(options.duration() / 2).await;
        counts.take();
        let count_openings = async {
            tokio::time::sleep(options.duration()).await;
            counts.take()
        };
        let result = Measurement::run(options, cpu_share, count_openings).await;
        while let Some(task) = tasks.try_join_next() {
            task??;
        }
        anyhow::Ok(result)
    };
    let (measurement, measured) = LocalSet::new().run_until(work).await?;
    ensure!(measured.messages > 0, "no opening has succeeded, and {} were refused", measured.refused);
    Ok(Report::new("opening", options.connections, 1, measured, &measurement))
}

async fn run_user(index: usize, options: Options, counts: Rc<RefCell<RunCounts>>) -> anyhow::Result<()> {
    let api_addr = pick_addr(&options.api_addrs, index).context("--api is missing")?;
    let uid = format!("{}{index}", options.prefix);
    let requests: Vec<String> =
        options.requests.iter().map(|(path, body)| format_post(api_addr, path, &body.replace("{uid}", &uid))).collect();
    let stream = TcpStream::connect(api_addr).await.with_context(|| format!("connect to {api_addr}"))?;
    stream.set_nodelay(true)?;
    let mut http = BufReader::new(stream);
    loop {
        let start = Instant::now();
        let session = Client::connect(&options, index, false).await?;
        let mut is_ok = true;
        for request in &requests {
            http.get_mut().write_all(request.as_bytes()).await?;
            is_ok &= read_response(&mut http).await?;
        }
        drop(session);
        let mut totals = counts.borrow_mut();
        totals.messages += u64::from(is_ok);
        totals.refused += u64::from(!is_ok);
        totals.latencies_us.push(u32::try_from(start.elapsed().as_micros()).unwrap_or(u32::MAX));
    }
}

fn format_post(host: SocketAddr, path: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "POST {path} HTTP/1.1\r\nHost: {host}\r\nContent-Type: application/json\r\n\
         Content-Length: {length}\r\n\r\n{body}"
    )
}

/// Reads one response and discards its body. Returns whether the status is 200.
async fn read_response<R: AsyncBufRead + Unpin>(reader: &mut R) -> anyhow::Result<bool> {
    let status = read_line(reader).await?;
    let (mut length, mut is_chunked) = (0_usize, false);
    loop {
        let line = read_line(reader).await?.to_ascii_lowercase();
        match line.split_once(':') {
            None => break,
            Some(("content-length", bytes)) => length = bytes.trim().parse()?,
            Some(("transfer-encoding", _)) => is_chunked = true,
            Some(_) => {}
        }
    }
    while is_chunked {
        let bytes = usize::from_str_radix(&read_line(reader).await?, 16).context("read the size of a chunk")?;
        skip(reader, bytes + "\r\n".len()).await?;
        is_chunked = bytes > 0;
    }
    skip(reader, length).await?;
    Ok(status.starts_with("HTTP/1.1 200"))
}

async fn read_line<R: AsyncBufRead + Unpin>(reader: &mut R) -> anyhow::Result<String> {
    let mut line = String::new();
    let bytes = reader.read_line(&mut line).await?;
    ensure!(bytes > 0, "the API has closed the connection");
    Ok(line.trim_end().to_owned())
}

async fn skip<R: AsyncBufRead + Unpin>(reader: &mut R, bytes: usize) -> anyhow::Result<()> {
    let mut discarded = vec![0_u8; bytes];
    reader.read_exact(&mut discarded).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reads_content_length_and_chunked_responses() {
        let with_length = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n[]";
        let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n[1\r\n1\r\n]\r\n0\r\n\r\n";
        let refused = "HTTP/1.1 503 Service Unavailable\r\nContent-Length: 3\r\n\r\nwhy";
        let responses = [with_length, chunked, refused].concat();
        let mut reader = responses.as_bytes();
        for expected in [true, true, false] {
            assert_eq!(read_response(&mut reader).await.unwrap(), expected);
        }
        assert!(read_response(&mut reader).await.is_err());
    }
}
