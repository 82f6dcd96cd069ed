//! Simulated phone. It stores messages, reports its newest one to the server, and requests missing ones.
//! It keeps its data when the server is replaced, so it may have more messages than the new server.

mod mobile_sdk;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::RangeInclusive;

use anyhow::Context;
use serde_json::{Value, json};
use wk_wire::Flags;

use crate::client::{Client, Login};
use crate::http::Api;
use crate::node::Node;

use mobile_sdk::SyncRange;
pub use mobile_sdk::{MobileSdk, PAGE_REQUESTS_MAX};

/// Channel id (for a person the other uid) and type.
type Channel = (String, u8);

/// A phone with one account.
#[derive(Debug)]
pub struct SimulatedPhone {
    sdk: MobileSdk,
    uid: String,
    /// `None`: the phone is not connected.
    connection: Option<(Api, Client)>,
    channels: BTreeMap<Channel, ChannelHistory>,
    /// Largest version of the conversations.
    sync_version: i64,
    request_count: usize,
}

#[derive(Debug, Default)]
struct ChannelHistory {
    /// Sequence of each message, by `client_msg_no`. That number is unique on the phone, but sequences may not be.
    seqs_by_msg_no: BTreeMap<String, u64>,
    unread: u64,
}

impl ChannelHistory {
    /// Stores the messages of an answer. Returns their sequences.
    fn store(&mut self, messages: &Value) -> anyhow::Result<Vec<u64>> {
        let store_one = |message: &Value| {
            let client_msg_no = message["client_msg_no"].as_str();
            let seq = message["message_seq"].as_u64();
            let (client_msg_no, seq) = client_msg_no.zip(seq).with_context(|| format!("no message: {message}"))?;
            self.seqs_by_msg_no.entry(client_msg_no.to_owned()).or_insert(seq);
            anyhow::Ok(seq)
        };
        messages.as_array().into_iter().flatten().map(store_one).collect()
    }

    fn newest_seq(&self) -> u64 {
        self.seqs_by_msg_no.values().copied().max().unwrap_or(0)
    }
}

impl SimulatedPhone {
    /// Creates a phone without messages.
    pub fn new(sdk: MobileSdk, uid: &str) -> Self {
        Self {
            sdk,
            uid: uid.to_owned(),
            connection: None,
            channels: BTreeMap::new(),
            sync_version: 0,
            request_count: 0,
        }
    }

    /// Logs in, and syncs the conversations with new messages.
    ///
    /// # Errors
    /// The login or the sync failed.
    pub async fn connect(&mut self, node: &Node) -> anyhow::Result<()> {
        let api = node.api().await?;
        let client = Client::connect(node.tcp_addr().await?, &Login::new(&self.uid)).await?;
        let last_seqs = self
            .channels
            .iter()
            .map(|((id, channel_type), history)| format!("{id}:{channel_type}:{}", history.newest_seq()));
        let last_seqs = last_seqs.collect::<Vec<_>>().join("|");
        let body = json!({"uid": self.uid, "version": self.sync_version, "last_msg_seqs": last_seqs,
            "msg_count": self.sdk.recent_count()});
        let response = api.post_ok("/conversation/sync", &body).await?;
        for conversation in response.as_array().into_iter().flatten() {
            let id = conversation["channel_id"].as_str().context("a channel")?.to_owned();
            let channel_type = u8::try_from(conversation["channel_type"].as_u64().context("a type")?)?;
            let history = self.channels.entry((id, channel_type)).or_default();
            history.store(&conversation["recents"])?;
            history.unread = conversation["unread"].as_u64().unwrap_or(0);
            self.sync_version = self.sync_version.max(conversation["version"].as_i64().unwrap_or(0));
        }
        self.connection = Some((api, client));
        Ok(())
    }

    /// Closes the connection. The messages are kept.
    pub fn disconnect(&mut self) {
        self.connection = None;
    }

    /// Waits for a message from the server and stores it. Returns its sequence.
    ///
    /// # Errors
    /// There was no message in time.
    pub async fn receive(&mut self) -> anyhow::Result<u64> {
        let message = self.connection.as_mut().context("not connected")?.1.next_message().await?;
        let id = if message.channel_id == self.uid { message.from_uid } else { message.channel_id };
        let history = self.channels.entry((id, message.channel_type)).or_default();
        if message.message_seq > 0
            && let Entry::Vacant(entry) = history.seqs_by_msg_no.entry(message.client_msg_no)
        {
            entry.insert(message.message_seq);
            history.unread += u64::from(message.flags & Flags::RED_DOT.get() != 0);
        }
        Ok(message.message_seq)
    }

    /// Adds messages that only this phone has, as if the server had lost them.
    pub fn add_local_messages(&mut self, id: &str, channel_type: u8, seqs: RangeInclusive<u64>) {
        let history = self.channels.entry((id.to_owned(), channel_type)).or_default();
        history.seqs_by_msg_no.extend(seqs.map(|seq| (format!("lost-{seq}"), seq)));
    }

    /// Opens a channel and scrolls up as far as the app allows. Returns the sequences of the shown messages, from top
    /// to bottom.
    ///
    /// # Errors
    /// A request failed, or the app shows no first page.
    pub async fn scroll_history(&mut self, id: &str, channel_type: u8) -> anyhow::Result<Vec<u64>> {
        let channel = (id.to_owned(), channel_type);
        let mut shown = Vec::new();
        loop {
            let page = self.load_page(&channel, shown.first().copied().unwrap_or(0)).await?;
            let is_last = self.sdk.is_last_page(&page);
            shown = [page, shown].concat();
            if is_last {
                return Ok(shown);
            }
        }
    }

    /// Returns the page below the sequence `before_seq`. 0: the newest page.
    async fn load_page(&mut self, channel: &Channel, before_seq: u64) -> anyhow::Result<Vec<u64>> {
        let mut attempts_left = PAGE_REQUESTS_MAX;
        loop {
            let page = self.local_page(channel, before_seq);
            let Some(request) = self.sdk.next_request(&page, before_seq).filter(|_| attempts_left > 0) else {
                return Ok(page);
            };
            let fetched_seqs = self.fetch(channel, request).await?;
            let is_error = self.sdk == MobileSdk::Ios && before_seq == 0 && fetched_seqs.is_empty();
            anyhow::ensure!(!is_error, "the app shows no first page of {channel:?}: nothing came for {request:?}");
            attempts_left =
                if self.sdk.should_stop(&page, before_seq, request, &fetched_seqs) { 0 } else { attempts_left - 1 };
        }
    }

    /// Returns a page from the phone's database.
    fn local_page(&self, channel: &Channel, before_seq: u64) -> Vec<u64> {
        let sdk = self.sdk;
        let history = self.channels.get(channel);
        let seqs = history.into_iter().flat_map(|history| history.seqs_by_msg_no.values().copied());
        let mut seqs: Vec<u64> =
            seqs.filter(|seq| before_seq == 0 || sdk.sort_key(*seq) < sdk.sort_key(before_seq)).collect();
        seqs.sort_unstable_by_key(|seq| sdk.sort_key(*seq));
        seqs.split_off(seqs.len().saturating_sub(sdk.page_size()))
    }

    async fn fetch(&mut self, channel: &Channel, request: SyncRange) -> anyhow::Result<Vec<u64>> {
        let body = json!({
            "login_uid": self.uid, "channel_id": channel.0, "channel_type": channel.1,
                "start_message_seq": request.start,
            "end_message_seq": request.end, "limit": self.sdk.page_size(), "pull_mode": u8::from(request.pull_newer),
        });
        self.request_count += 1;
        let response =
            self.connection.as_ref().context("not connected")?.0.post_ok("/channel/messagesync", &body).await?;
        self.channels.entry(channel.clone()).or_default().store(&response["messages"])
    }

    /// Returns the number of messages that the phone shows as unread.
    pub fn unread(&self, id: &str, channel_type: u8) -> u64 {
        self.channels.get(&(id.to_owned(), channel_type)).map_or(0, |history| history.unread)
    }

    /// Returns the largest sequence on the phone.
    pub fn newest_seq(&self, id: &str, channel_type: u8) -> u64 {
        self.channels.get(&(id.to_owned(), channel_type)).map_or(0, ChannelHistory::newest_seq)
    }

    /// Returns the number of requests to `/channel/messagesync` so far.
    pub fn request_count(&self) -> usize {
        self.request_count
    }
}
