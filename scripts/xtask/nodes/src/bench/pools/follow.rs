//! Measures how a pool follows a load that triples, and later drops again. Each second is a line on standard error.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use xtask::steps::print_status;

use super::FollowOptions;
use super::load::{CONNECTIONS, PoolLoad, Sample};
use crate::bench::overload::draw;
use crate::bench::startup::sleep;

const SECOND: Duration = Duration::from_secs(1);
/// The search for the first load begins far below it, so that the pool does not grow yet. Unit: deliveries a second.
const SEARCH_START_RATE: f64 = 200.0;
const SEARCH_STEPS: usize = 10;
const SEARCH_STEP: Duration = Duration::from_secs(3);
/// Largest increase of the rate in a step of the search.
const SEARCH_MULTIPLE_MAX: f64 = 2.0;
/// Time that is recorded before the load rises, and after the pool has shrunk. Unit: seconds.
const MARGIN_S: u32 = 15;
const PEAK_MULTIPLE: f64 = 3.0;
/// A pool keeps up if no message is refused, and deliveries take less than this. Unit: ms.
const PROMPT_MS: f64 = 1000.0;

pub(super) fn run(load: &mut PoolLoad<'_>, options: &FollowOptions) -> anyhow::Result<Value> {
    // The clients send no PINGs, so silent ones would reach the idle timeout.
    load.senders = CONNECTIONS;
    let base_rate = find_base_rate(load, f64::from(options.base_percent) / 100.0)?;
    let base = record(load, base_rate, MARGIN_S, |_| false)?;
    let base_workers = base.last().context("no sample")?.workers;
    let peak = record(load, base_rate * PEAK_MULTIPLE, options.peak_seconds, |_| false)?;
    let peak_workers = peak.iter().map(|sample| sample.workers).max();
    let has_shrunk = |sample: &Sample| sample.workers <= base_workers;
    let after = record(load, base_rate, options.shrink_seconds, has_shrunk)?;
    let end = record(load, base_rate, MARGIN_S, |_| false)?;
    if let Some(file) = &options.plot {
        draw(file, &plot_script(base.iter().chain(&peak).chain(&after).chain(&end))?)?;
    }
    Ok(json!({
        "base_per_s": base_rate.round(),
        "base_workers": base_workers,
        "peak_workers": peak_workers,
        "end_workers": end.last().map(|sample| sample.workers),
        "grown_s": seconds_until(&peak, |sample| sample.workers > base_workers),
        "followed_s": seconds_until_always(&peak, |sample| sample.workers > base_workers && keeps_up(sample)),
        "peak_p99_ms": peak.iter().map(|sample| sample.p99_ms).fold(0.0, f64::max),
        "first_shrink_s": seconds_until(&after, |sample| Some(sample.workers) < peak_workers),
        "shrunk_s": seconds_until(&after, has_shrunk),
    }))
}

/// Finds the rate at which one worker is busy for this share of the time.
fn find_base_rate(load: &mut PoolLoad<'_>, share: f64) -> anyhow::Result<f64> {
    let mut rate = SEARCH_START_RATE;
    for _ in 0..SEARCH_STEPS {
        let sample = load.offer(rate, SEARCH_STEP)?;
        ensure!(sample.workers == 1, "the pool has grown during the search for the first load");
        // The busy share rises steeply once the quota is reached, so a step corrects only a part of the difference.
        rate *= (share / sample.busy_share).sqrt().min(SEARCH_MULTIPLE_MAX);
    }
    Ok(rate)
}

/// Offers `rate`, and returns a sample of each second. Ends early after a sample for which `is_last` is true.
fn record(
    load: &mut PoolLoad<'_>,
    rate: f64,
    seconds: u32,
    is_last: impl Fn(&Sample) -> bool,
) -> anyhow::Result<Vec<Sample>> {
    load.offer(rate, Duration::ZERO)?;
    let start = Instant::now();
    let mut samples = Vec::new();
    for second in 1..=seconds {
        sleep((SECOND * second).saturating_sub(start.elapsed()));
        let sample = load.sample()?;
        let mut line = json!(sample);
        line["second"] = json!(second);
        line["disconnects"] = sample.totals["disconnects"].clone();
        print_status(&line.to_string());
        samples.push(sample);
        if samples.last().is_some_and(&is_last) {
            break;
        }
    }
    Ok(samples)
}

fn keeps_up(sample: &Sample) -> bool {
    sample.rate_per_s > 0.0 && sample.refused_per_s <= 0.0 && sample.p99_ms < PROMPT_MS
}

fn seconds_until(samples: &[Sample], condition: impl Fn(&Sample) -> bool) -> Option<usize> {
    samples.iter().position(condition).map(|index| index + 1)
}

/// Like [`seconds_until`], but the condition must also hold in all later seconds.
fn seconds_until_always(samples: &[Sample], condition: impl Fn(&Sample) -> bool) -> Option<usize> {
    let good_seconds = samples.iter().rev().take_while(|sample| condition(sample)).count();
    (good_seconds > 0).then_some(samples.len() - good_seconds + 1)
}

/// Returns a script for gnuplot.
fn plot_script<'a>(samples: impl Iterator<Item = &'a Sample>) -> anyhow::Result<String> {
    let mut script = String::from("$run << END\n");
    for (second, Sample { offered_per_s, rate_per_s, workers, p99_ms, .. }) in samples.enumerate() {
        writeln!(script, "{second} {offered_per_s} {rate_per_s} {workers} {p99_ms}")?;
    }
    script.push_str(
        "END
        set terminal svg size 800,520 font 'sans,13' background 'white' noenhanced
        set multiplot layout 3,1 margins 0.09,0.98,0.1,0.93 spacing 0,0.09
        set grid lc '#cccccc'; set border 3; set tics nomirror; set autoscale xfix; set style data lines
        set linetype 1 lc '#0072b2' lw 2; set linetype 2 lc '#d55e00' lw 1
        stats $run using 3 nooutput
        set format x ''; set yrange [0:]; set ytics 10 ** floor(log10(STATS_max)) * 2
        set title 'Deliveries a second' offset 0,-0.8
        plot $run using 1:3 lt 2 title 'delivered', $run using 1:2 lt 1 title 'offered'
        unset key; set yrange [0:4.5]; set ytics 1
        set title 'Workers'
        plot $run using 1:4 lt 1
        set format x '%g'; set xlabel 'seconds' offset 0,0.5; set yrange [1:*]; set logscale y; set ytics 10
        set title 'Time to the delivery, p99, ms'
        plot $run using 1:5 lt 1
        unset multiplot\n",
    );
    Ok(script)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_has_followed_only_after_its_last_slow_second() {
        let samples = [10.0, 2000.0, 10.0, 10.0].map(|p99_ms| Sample { rate_per_s: 1.0, p99_ms, ..Sample::default() });
        assert_eq!(seconds_until(&samples, keeps_up), Some(1));
        assert_eq!(seconds_until_always(&samples, keeps_up), Some(3));
        assert_eq!(seconds_until_always(&samples[..2], keeps_up), None);
    }
}
