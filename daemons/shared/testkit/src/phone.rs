//! Simulated phone. It stores messages, reports its newest one to the server, and requests missing ones.
//! It keeps its data when the server is replaced, so it may have more messages than the new server.

mod habit;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::RangeInclusive;

use anyhow::Context;
use serde_json::{Value, json};
use wk_wire::Flags;

use crate::client::{Client, Login};
use crate::http::Api;
use crate::node::Node;

use habit::Question;
pub use habit::{Habit, REPETITIONS};

/// Channel id (for a person the other uid) and type.
type Channel = (String, u8);

/// A phone with one account.
#[derive(Debug)]
pub struct Phone {
    habit: Habit,
    uid: String,
    /// `None`: the phone is not connected.
    server: Option<(Api, Client)>,
    channels: BTreeMap<Channel, History>,
    /// Largest version of the conversations.
    version: i64,
    questions: usize,
}

#[derive(Debug, Default)]
struct History {
    /// Sequence of each message, by `client_msg_no`. That number is unique on the phone, but sequences may not be.
    messages: BTreeMap<String, u64>,
    unread: u64,
}

impl History {
    /// Stores the messages of an answer. Returns their sequences.
    fn keep(&mut self, messages: &Value) -> anyhow::Result<Vec<u64>> {
        let one = |message: &Value| {
            let (number, seq) = (message["client_msg_no"].as_str(), message["message_seq"].as_u64());
            let (number, seq) = number.zip(seq).with_context(|| format!("no message: {message}"))?;
            self.messages.entry(number.to_owned()).or_insert(seq);
            anyhow::Ok(seq)
        };
        messages.as_array().into_iter().flatten().map(one).collect()
    }

    fn newest(&self) -> u64 {
        self.messages.values().copied().max().unwrap_or(0)
    }
}

impl Phone {
    /// Creates a phone without messages.
    pub fn new(habit: Habit, uid: &str) -> Self {
        Self { habit, uid: uid.to_owned(), server: None, channels: BTreeMap::new(), version: 0, questions: 0 }
    }

    /// Logs in, and syncs the conversations with new messages.
    ///
    /// # Errors
    /// The login or the sync failed.
    pub async fn connect(&mut self, node: &Node) -> anyhow::Result<()> {
        let (api, client) = (node.api().await?, Client::connect(node.tcp().await?, &Login::new(&self.uid)).await?);
        let known = self.channels.iter().map(|((id, kind), history)| format!("{id}:{kind}:{}", history.newest()));
        let known = known.collect::<Vec<_>>().join("|");
        let body = json!({"uid": self.uid, "version": self.version, "last_msg_seqs": known, "msg_count": self.habit.recents()});
        let answer = api.must("/conversation/sync", &body).await?;
        for conversation in answer.as_array().into_iter().flatten() {
            let id = conversation["channel_id"].as_str().context("a channel")?.to_owned();
            let kind = u8::try_from(conversation["channel_type"].as_u64().context("a type")?)?;
            let history = self.channels.entry((id, kind)).or_default();
            history.keep(&conversation["recents"])?;
            history.unread = conversation["unread"].as_u64().unwrap_or(0);
            self.version = self.version.max(conversation["version"].as_i64().unwrap_or(0));
        }
        self.server = Some((api, client));
        Ok(())
    }

    /// Closes the connection. The messages are kept.
    pub fn leave(&mut self) {
        self.server = None;
    }

    /// Waits for a message from the server and stores it. Returns its sequence.
    ///
    /// # Errors
    /// There was no message in time.
    pub async fn receive(&mut self) -> anyhow::Result<u64> {
        let message = self.server.as_mut().context("not connected")?.1.message().await?;
        let id = if message.channel_id == self.uid { message.from_uid } else { message.channel_id };
        let history = self.channels.entry((id, message.channel_type)).or_default();
        if message.message_seq > 0
            && let Entry::Vacant(place) = history.messages.entry(message.client_msg_no)
        {
            place.insert(message.message_seq);
            history.unread += u64::from(message.flags & Flags::RED_DOT.get() != 0);
        }
        Ok(message.message_seq)
    }

    /// Adds messages that only this phone has, as if the server had lost them.
    pub fn remember(&mut self, id: &str, kind: u8, seqs: RangeInclusive<u64>) {
        let history = self.channels.entry((id.to_owned(), kind)).or_default();
        history.messages.extend(seqs.map(|seq| (format!("lost-{seq}"), seq)));
    }

    /// Opens a channel and scrolls up as far as the app allows. Returns the sequences of the shown messages, from top to bottom.
    ///
    /// # Errors
    /// A request failed, or the app shows no first page.
    pub async fn read(&mut self, id: &str, kind: u8) -> anyhow::Result<Vec<u64>> {
        let (channel, mut shown) = ((id.to_owned(), kind), Vec::new());
        loop {
            let page = self.page(&channel, shown.first().copied().unwrap_or(0)).await?;
            let is_last = self.habit.is_last(&page);
            shown = [page, shown].concat();
            if is_last {
                return Ok(shown);
            }
        }
    }

    /// Returns the page below the sequence `above`. 0: the newest page.
    async fn page(&mut self, channel: &Channel, above: u64) -> anyhow::Result<Vec<u64>> {
        let mut left = REPETITIONS;
        loop {
            let page = self.kept(channel, above);
            let Some(question) = self.habit.question(&page, above).filter(|_| left > 0) else { return Ok(page) };
            let answer = self.ask(channel, question).await?;
            let fails = self.habit == Habit::Ios && above == 0 && answer.is_empty();
            anyhow::ensure!(!fails, "the app shows no first page of {channel:?}: nothing came for {question:?}");
            left = if self.habit.is_settled(&page, above, question, &answer) { 0 } else { left - 1 };
        }
    }

    /// Returns a page from the phone's database.
    fn kept(&self, channel: &Channel, above: u64) -> Vec<u64> {
        let (habit, history) = (self.habit, self.channels.get(channel));
        let kept = history.into_iter().flat_map(|history| history.messages.values().copied());
        let mut kept: Vec<u64> = kept.filter(|seq| above == 0 || habit.order(*seq) < habit.order(above)).collect();
        kept.sort_unstable_by_key(|seq| habit.order(*seq));
        kept.split_off(kept.len().saturating_sub(habit.page()))
    }

    async fn ask(&mut self, channel: &Channel, question: Question) -> anyhow::Result<Vec<u64>> {
        let body = json!({
            "login_uid": self.uid, "channel_id": channel.0, "channel_type": channel.1, "start_message_seq": question.start,
            "end_message_seq": question.end, "limit": self.habit.page(), "pull_mode": u8::from(question.newer),
        });
        self.questions += 1;
        let answer = self.server.as_ref().context("not connected")?.0.must("/channel/messagesync", &body).await?;
        self.channels.entry(channel.clone()).or_default().keep(&answer["messages"])
    }

    /// Returns the number of messages that the phone shows as unread.
    pub fn unread(&self, id: &str, kind: u8) -> u64 {
        self.channels.get(&(id.to_owned(), kind)).map_or(0, |history| history.unread)
    }

    /// Returns the largest sequence on the phone.
    pub fn newest(&self, id: &str, kind: u8) -> u64 {
        self.channels.get(&(id.to_owned(), kind)).map_or(0, History::newest)
    }

    /// Returns the number of requests to `/channel/messagesync` so far.
    pub fn questions(&self) -> usize {
        self.questions
    }
}
