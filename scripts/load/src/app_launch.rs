//! Users who open their apps again and again. Each opening is a login, followed by HTTP requests to the same node, one
//! after the other. Each user has one opening in flight, and keeps its HTTP connection, as a backend does.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Instant;

use anyhow::ensure;
use tokio::task::{JoinSet, LocalSet};

use crate::Options;
use crate::client::Client;
use crate::cpu::available_cpu_share;
use crate::http::ApiClient;
use crate::report::{Measurement, Report, RunCounts};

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
    let uid = format!("{}{index}", options.prefix);
    let requests: Vec<_> = options.requests.iter().map(|(path, body)| (path, body.replace("{uid}", &uid))).collect();
    let mut api = ApiClient::connect(&options, index).await?;
    loop {
        let start = Instant::now();
        let session = Client::connect(&options, index, false).await?;
        let mut is_ok = true;
        for (path, body) in &requests {
            is_ok &= api.post(path, body).await?;
        }
        drop(session);
        let mut totals = counts.borrow_mut();
        totals.messages += u64::from(is_ok);
        totals.refused += u64::from(!is_ok);
        totals.latencies_us.push(u32::try_from(start.elapsed().as_micros()).unwrap_or(u32::MAX));
    }
}
