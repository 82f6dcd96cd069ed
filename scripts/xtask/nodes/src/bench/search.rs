//! Benchmark of `/message/search`: a user's year of messages, in Chinese and in English, on a node with many other
//! messages. It also measures how searches without a pause delay the SENDs and the searches of other users.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{anyhow, ensure};
use serde_json::{Value, json};
use xtask::steps::spinner;

use super::Bench;
use super::http::HttpClient;
use super::messages::Workload;
use super::node::BenchNode;
use super::procfs::total_cpu_ns;
use super::series::{as_f64, round};
use super::settle::wait_until_idle;

const CHATS: u64 = 200;
/// Messages of each language.
const MESSAGES: u64 = 100_000;
/// The messages are written in turns with those of other users, so that they are spread over the files.
const ROUNDS: u64 = 10;
/// Connections that write the messages.
const WRITERS: u64 = 50;
/// Users who search all their messages while a small search is timed.
const LONG_SEARCHES: u64 = 4;
/// Members of each chat. They search in turns, because each user has a budget of 10 s a minute.
const READERS: u64 = 24;
/// Searches in one measurement.
const REPETITIONS: u64 = 10;
/// About 1,000 messages a second.
const SEND_LOAD: Workload = Workload { connections: 100, pause_ms: 98, ..Workload::SEND };

struct Language {
    name: &'static str,
    /// Texts are random sequences of these words.
    vocabulary: &'static str,
    separator: &'static str,
    /// Occurs in one message of 100.
    common_word: &'static str,
    absent_word: &'static str,
}

const LANGUAGES: [Language; 2] = [
    Language {
        name: "chinese",
        vocabulary: "我们 今天 明天 会议 项目 已经 可以 没有 问题 时间 需要 知道 谢谢 朋友 公司 工作 下午 文件 一起 好的，",
        separator: "",
        common_word: "发票",
        absent_word: "项链",
    },
    Language {
        name: "english",
        vocabulary: "We today tomorrow meeting project already can the problem time need know Thanks friend office OK,",
        separator: " ",
        common_word: "Invoice",
        absent_word: "necklace",
    },
];

impl Bench {
    pub(super) fn search(&self, other_messages: u64) -> anyhow::Result<()> {
        self.with_node("search", &self.config, |node| {
            let address = node.address("api")?;
            self.populate(node, &address, other_messages)?;
            wait_until_idle(node)?;
            for language in &LANGUAGES {
                self.run_series(&format!("search-{}", language.name), |_| measure_searches(node, &address, language))?;
            }
            self.run_series("search-beside-four", |_| measure_small_search(&address))?;
            self.run_series("search-sendack", |_| self.measure_sendack(node, &address))
        })
    }

    fn populate(&self, node: &BenchNode, address: &str, other_messages: u64) -> anyhow::Result<()> {
        for Language { name, .. } in &LANGUAGES {
            let members: Vec<String> = (0..READERS).map(|reader| format!("{name}{reader}")).collect();
            for chat in 0..CHATS {
                let id = format!("{name}-chat{chat}");
                node.post("/channel", &json!({"channel_id": id, "channel_type": 2, "subscribers": members}))?;
            }
        }
        let payload = json!({"type": 1, "content": "hello"}).to_string().into_bytes();
        node.post(
            "/message/send",
            &json!({"from_uid": "small", "channel_id": "a", "channel_type": 1, "payload": payload}),
        )?;
        for round in 0..ROUNDS {
            let progress = spinner(&format!("write messages, part {} of {ROUNDS}", round + 1));
            if other_messages > 0 {
                self.run_load(node, &Workload { messages: other_messages / ROUNDS, ..Workload::POPULATE }, "other")?;
            }
            let first = round * MESSAGES / ROUNDS;
            let end = (round + 1) * MESSAGES / ROUNDS;
            std::thread::scope(|scope| {
                let write = |writer| scope.spawn(move || send(address, (first..end).filter(|n| n % WRITERS == writer)));
                let threads: Vec<_> = (0..WRITERS).map(write).collect();
                threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| anyhow!("a writer panicked"))?)
            })?;
            progress.finish_and_clear();
        }
        Ok(())
    }

    /// Time to the SENDACK without searches, and while two connections keep the search thread busy.
    fn measure_sendack(&self, node: &BenchNode, address: &str) -> anyhow::Result<Value> {
        let alone = self.run_load(node, &SEND_LOAD, "sender")?;
        let is_done = &AtomicBool::new(false);
        let (loaded, searches) = std::thread::scope(|scope| {
            let threads =
                LANGUAGES.each_ref().map(|language| scope.spawn(move || search_until_done(address, is_done, language)));
            let report = self.run_load(node, &SEND_LOAD, "sender");
            is_done.store(true, Ordering::Relaxed);
            let counts = threads.map(|thread| thread.join().map_err(|_| anyhow!("a searcher panicked"))?);
            anyhow::Ok((report?, counts.into_iter().sum::<anyhow::Result<u64>>()?))
        })?;
        let [alone_ms, loaded_ms] = [&alone, &loaded].map(|report| report["p99_ms"].as_f64().unwrap_or(f64::NAN));
        Ok(json!({"messages_per_s": loaded["rate_per_s"], "searches": searches, "p99_alone_ms": alone_ms,
            "p99_with_searches_ms": loaded_ms, "p99_ratio": round(loaded_ms / alone_ms)}))
    }
}

/// Returns the number of searches.
fn search_until_done(address: &str, is_done: &AtomicBool, language: &Language) -> anyhow::Result<u64> {
    let mut client = HttpClient::connect(address)?;
    let mut count = 0;
    while !is_done.load(Ordering::Relaxed) {
        count_hits(&mut client, language, count, language.absent_word)?;
        count += 1;
    }
    Ok(count)
}

/// Time of a search in one message, while four other users search all their messages.
fn measure_small_search(address: &str) -> anyhow::Result<Value> {
    let mut client = HttpClient::connect(address)?;
    let mut times_ms = Vec::new();
    std::thread::scope(|scope| {
        let threads: Vec<_> =
            (0..LONG_SEARCHES).map(|reader| scope.spawn(move || search_all(address, reader))).collect();
        while times_ms.is_empty() || !threads.iter().any(|thread| thread.is_finished()) {
            let start = Instant::now();
            let page = client.post("/message/search", &json!({"uid": "small", "text": "hello"}))?;
            ensure!(page.contains("message_id"), "no hit: {page}");
            times_ms.push(start.elapsed().as_secs_f64() * 1e3);
        }
        threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| anyhow!("a searcher panicked"))?)
    })?;
    times_ms.sort_by(f64::total_cmp);
    Ok(json!({"median_ms": round(times_ms[times_ms.len() / 2]), "longest_ms": round(times_ms[times_ms.len() - 1])}))
}

/// Searches as every [`LONG_SEARCHES`]th reader.
fn search_all(address: &str, first_reader: u64) -> anyhow::Result<()> {
    let mut client = HttpClient::connect(address)?;
    let language = &LANGUAGES[0];
    let mut readers = (0..READERS).filter(|reader| reader % LONG_SEARCHES == first_reader);
    readers.try_for_each(|reader| count_hits(&mut client, language, reader, language.absent_word).map(drop))
}

/// Sends the messages with these numbers in each language.
fn send(address: &str, numbers: impl Iterator<Item = u64>) -> anyhow::Result<()> {
    let mut client = HttpClient::connect(address)?;
    for number in numbers {
        for language in &LANGUAGES {
            let name = language.name;
            let payload = json!({"type": 1, "content": language.text(number)}).to_string().into_bytes();
            let message = json!({"from_uid": format!("{name}{}", number % READERS), "channel_type": 2,
                "channel_id": format!("{name}-chat{}", number % CHATS), "payload": payload});
            client.post("/message/send", &message)?;
        }
    }
    Ok(())
}

impl Language {
    /// Nine words that depend only on `number`.
    fn text(&self, number: u64) -> String {
        let vocabulary: Vec<&str> = self.vocabulary.split(' ').collect();
        let mut state = number;
        let mut random = |end: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            usize::try_from(state >> 33).unwrap_or(0) % end
        };
        let mut words: Vec<&str> = (0..9).map(|_| vocabulary[random(vocabulary.len())]).collect();
        if random(100) == 0 {
            words[4] = self.common_word;
        }
        words.join(self.separator)
    }
}

/// Searches until a page is full or all messages are read. Returns the number of hits.
fn count_hits(client: &mut HttpClient, language: &Language, turn: u64, word: &str) -> anyhow::Result<usize> {
    let mut request = json!({"uid": format!("{}{}", language.name, turn % READERS), "text": word});
    loop {
        let page: Value = serde_json::from_str(&client.post("/message/search", &request)?)?;
        let hits = page["messages"].as_array().map_or(0, Vec::len);
        if hits > 0 || page["next_cursor"] == "" {
            return Ok(hits);
        }
        request["cursor"] = page["next_cursor"].clone();
    }
}

fn measure_searches(node: &BenchNode, address: &str, language: &Language) -> anyhow::Result<Value> {
    let mut client = HttpClient::connect(address)?;
    let cpu_before_ns = total_cpu_ns(&node.pids());
    let absent_ms = mean_search_ms(&mut client, language, language.absent_word, 0)?;
    let cpu_us = as_f64(total_cpu_ns(&node.pids()).saturating_sub(cpu_before_ns)) / 1e3;
    Ok(json!({"cpu_us_per_message": round(cpu_us / as_f64(REPETITIONS * MESSAGES)), "absent_word_ms": absent_ms,
        "first_page_ms": mean_search_ms(&mut client, language, language.common_word, 20)?}))
}

fn mean_search_ms(
    client: &mut HttpClient,
    language: &Language,
    word: &str,
    expected_hits: usize,
) -> anyhow::Result<f64> {
    let start = Instant::now();
    for turn in 0..REPETITIONS {
        let hits = count_hits(client, language, turn, word)?;
        ensure!(hits == expected_hits, "{word}: {hits} hits instead of {expected_hits}");
    }
    Ok(round(start.elapsed().as_secs_f64() * 1e3 / as_f64(REPETITIONS)))
}
