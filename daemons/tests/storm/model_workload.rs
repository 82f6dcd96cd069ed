//! A workload of a small, closed set of users who send, edit, join, leave, read, delete and fetch commands while
//! processes die. No other user uses their channels, and each operation is repeated until it is answered. So the
//! correct answers for all its users are known from the model.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use wk_testkit::http::{Api, without_versions};
use wk_testkit::load::plan::Rng;
use wk_testkit::load::recorder::{Phase, Recorder};
use wk_testkit::model::{ConversationModel, ConversationView};
use wk_types::channel::{person_channel_id, person_peer, split_person_id};
use wk_types::{ChannelKey, ChannelType};

use crate::edit_model::{EditModel, actual_texts};
use crate::report::print_report;

/// Prefix of the uids and groups.
pub(crate) const ID_PREFIX: &str = "circle";
const USERS: usize = 4;
const GROUPS: usize = 3;
/// Pause between two operations, so that these workloads add little to the load.
const OPERATION_INTERVAL: Duration = Duration::from_millis(25);
/// Number of newest messages that are requested.
const RECENT_COUNT: usize = 3;
/// Content of a new message. Base64.
const INITIAL_PAYLOAD: &str = "aGk=";
/// Edited messages in one answer. The API returns no more.
const UPDATES_PAGE_SIZE: usize = 200;

/// One set of users, with the model of their data.
pub(crate) struct ModelWorkload {
    index: usize,
    api: Api,
    rng: Rng,
    model: ConversationModel,
    edits: EditModel,
    /// Time within which an operation must be answered and its result must be visible, even if a process dies.
    timeout: Duration,
    /// Number of operations.
    pub operation_count: u64,
}

/// All model workloads of a storm.
pub(crate) struct ModelWorkloads(JoinSet<anyhow::Result<ModelWorkload>>);

impl ModelWorkloads {
    /// Starts the workloads of the plan. They run while the load sends.
    pub(crate) fn spawn(recorder: &Arc<Recorder>, api: &Api, seed: u64) -> Self {
        let plan = &recorder.plan;
        let run = |index| ModelWorkload::new(index, api.clone(), seed, plan.retry_timeout).run(Arc::clone(recorder));
        Self((0..plan.model_workload_count).map(run).collect())
    }

    /// Waits for all workloads and checks their data. Then runs `rebuild`, which creates missing conversations, and
    /// checks again: the rebuild must change nothing.
    pub(crate) async fn finish(&mut self, rebuild: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
        let mut workloads = Vec::new();
        while let Some(workload) = self.0.join_next().await {
            workloads.push(workload??);
        }
        rebuild.await?;
        for workload in &mut workloads {
            workload.check_all().await.context("after a rebuild")?;
        }
        let operations: u64 = workloads.iter().map(|workload| workload.operation_count).sum();
        print_report(&format!("{operations} operations on conversations and commands"));
        Ok(())
    }
}

impl ModelWorkload {
    pub(crate) fn new(index: usize, api: Api, seed: u64, timeout: Duration) -> Self {
        Self {
            index,
            api,
            rng: Rng::new(seed ^ (0xc1_0000 + index as u64)),
            model: ConversationModel::default(),
            edits: EditModel::default(),
            timeout,
            operation_count: 0,
        }
    }

    /// Runs operations until the storm stops sending. Then checks everything for every user.
    ///
    /// # Errors
    /// An operation is not answered, or an answer is wrong.
    pub(crate) async fn run(mut self, recorder: Arc<Recorder>) -> anyhow::Result<Self> {
        let mut ticker = tokio::time::interval(OPERATION_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while recorder.phase() == Phase::Send {
            ticker.tick().await;
            let uid = self.random_user();
            self.run_operation(&uid)
                .await
                .with_context(|| format!("operation {} of circle {}", self.operation_count, self.index))?;
            self.operation_count += 1;
            if self.operation_count.is_multiple_of(8) {
                self.check_conversations(&uid).await?;
            }
        }
        self.check_all().await?;
        Ok(self)
    }

    /// Checks the answers for every user.
    ///
    /// # Errors
    /// An answer is wrong, and stays wrong.
    pub(crate) async fn check_all(&mut self) -> anyhow::Result<()> {
        for index in 0..USERS {
            self.check_conversations(&self.uid(index)).await?;
        }
        self.check_texts().await
    }

    fn uid(&self, user_index: usize) -> String {
        format!("{ID_PREFIX}{}-u{user_index}", self.index)
    }

    fn random_user(&mut self) -> String {
        let user_index = self.rng.below(USERS);
        self.uid(user_index)
    }

    fn random_group(&mut self) -> ChannelKey {
        ChannelKey::new(format!("{ID_PREFIX}{}-g{}", self.index, self.rng.below(GROUPS)), ChannelType::GROUP)
    }

    /// Returns a group, or the channel of this user with another one.
    fn random_channel(&mut self, uid: &str) -> ChannelKey {
        let other = self.random_user();
        if other == uid {
            self.random_group()
        } else {
            ChannelKey::new(person_channel_id(uid, &other), ChannelType::PERSON)
        }
    }

    /// Runs one operation of a user, and repeats it until it is answered.
    async fn run_operation(&mut self, uid: &str) -> anyhow::Result<()> {
        let choice = self.rng.below(18);
        let channel = if (8..11).contains(&choice) { self.random_group() } else { self.random_channel(uid) };
        let id = client_channel_id(uid, &channel).to_owned();
        let channel_type = channel.kind.0;
        let mut body = json!({"uid": uid, "channel_id": id, "channel_type": channel_type});
        match choice {
            0..8 => self.send(uid, &channel, choice < 3).await,
            8 | 9 => {
                let change = json!({"channel_id": id, "channel_type": channel_type, "subscribers": [uid]});
                self.post_until_ok("/channel/subscriber_add", &change).await?;
                self.model.join(uid, &channel);
                Ok(())
            }
            10 => {
                let change = json!({"channel_id": id, "channel_type": channel_type, "subscribers": [uid]});
                self.post_until_ok("/channel/subscriber_remove", &change).await?;
                self.model.leave(uid, &channel);
                Ok(())
            }
            11 | 12 => {
                let unread = u32::try_from(self.rng.below(4))?;
                body["unread"] = unread.into();
                let path = if unread == 0 { "/conversations/clearUnread" } else { "/conversations/setUnread" };
                self.post_until_ok(path, &body).await?;
                self.model.set_unread(uid, &channel, unread);
                Ok(())
            }
            13 => {
                self.post_until_ok("/conversations/delete", &body).await?;
                self.model.delete_conversation(uid, &channel);
                Ok(())
            }
            14 | 15 => self.edit(uid).await,
            _ => self.sync_commands(uid).await,
        }
    }

    /// Sends a message or a command through the API, with the user as its sender.
    async fn send(&mut self, uid: &str, channel: &ChannelKey, is_command: bool) -> anyhow::Result<()> {
        let message = json!({
            "from_uid": uid, "channel_id": client_channel_id(uid, channel), "channel_type": channel.kind.0,
                "payload": INITIAL_PAYLOAD,
            "client_msg_no": format!("{}-{}", self.index, self.operation_count),
                "header": {"sync_once": u8::from(is_command)},
        });
        let response = self.post_until_ok("/message/send", &message).await?;
        if !is_command {
            self.edits.record_sent(channel, INITIAL_PAYLOAD, &response)?;
        }
        let target_channel = if is_command { ConversationModel::command_channel(channel) } else { channel.clone() };
        self.model.send(&target_channel, uid);
        Ok(())
    }

    /// Gives one of the messages another text.
    async fn edit(&mut self, uid: &str) -> anyhow::Result<()> {
        let Some((index, channel)) = self.edits.pick(self.rng.below(1 << 20)) else { return Ok(()) };
        let mut request = self.edits.edit_request(index, &format!("text {}", self.operation_count));
        set_user_and_channel(&mut request, uid, &channel);
        let response = self.post_until_ok("/message/update", &request).await?;
        self.edits.record_edit(index, &request, &response)
    }

    /// Checks the texts of all messages in the histories, and in the lists of changes.
    async fn check_texts(&self) -> anyhow::Result<()> {
        for channel in self.edits.channels() {
            let all_texts = self.edits.expected_texts(&channel, false);
            let edited_texts = self.edits.expected_texts(&channel, true);
            let mut request = json!({"start_message_seq": 1, "end_message_seq": 0, "limit": 10_000, "pull_mode": 1});
            set_user_and_channel(&mut request, &self.uid(0), &channel);
            let messages = |response: &Value, name: &str| response[name].as_array().cloned().unwrap_or_default();
            let is_expected = |response: &Value| actual_texts(&messages(response, "messages")) == all_texts;
            self.post_until("/channel/messagesync", &request, is_expected)
                .await
                .with_context(|| format!("the texts should be {}", json!(all_texts)))?;

            let mut updates = Vec::new();
            let mut request = json!({"update_cursor": "0", "limit": UPDATES_PAGE_SIZE});
            set_user_and_channel(&mut request, &self.uid(0), &channel);
            loop {
                let page = self.post_until_ok("/channel/messageupdates", &request).await?;
                updates.extend(messages(&page, "updates"));
                request["update_cursor"] = page["next_update_cursor"].clone();
                if page["more"] != true {
                    break;
                }
            }
            ensure!(
                actual_texts(&updates) == edited_texts,
                "{channel:?}: the changes should be {}: {}",
                json!(edited_texts),
                json!(updates)
            );
        }
        Ok(())
    }

    /// Fetches some commands of the user, and usually acknowledges them.
    async fn sync_commands(&mut self, uid: &str) -> anyhow::Result<()> {
        let limit = 1 + self.rng.below(6);
        let expected: Vec<u64> = self.model.sync_commands(uid, limit).iter().map(|(_, seq)| u64::from(*seq)).collect();
        let request = json!({"uid": uid, "limit": limit});
        let commands = self.post_until("/message/sync", &request, |response| seqs(response) == expected).await;
        let commands = commands.with_context(|| format!("{uid} should get {expected:?}"))?;
        let last = commands.as_array().and_then(|commands| commands.last()?["message_seq"].as_u64());
        if let Some(last) = last.filter(|_| self.rng.below(4) > 0) {
            self.post_until_ok("/message/syncack", &json!({"uid": uid, "last_message_seq": last})).await?;
            self.model.ack_commands(uid, u32::try_from(last)?);
        }
        Ok(())
    }

    /// Checks the conversations, in one answer and in pages.
    async fn check_conversations(&self, uid: &str) -> anyhow::Result<()> {
        let mut expected: Vec<Value> =
            self.model.conversations(uid).iter().map(|view| expected_summary(uid, view)).collect();
        expected.sort_by_key(Value::to_string);
        let request = json!({"uid": uid, "msg_count": RECENT_COUNT});
        let is_expected = |response: &Value| {
            let mut conversations: Vec<Value> = response.as_array().into_iter().flatten().map(actual_summary).collect();
            conversations.sort_by_key(Value::to_string);
            conversations == expected
        };
        let all = self.post_until("/conversation/sync", &request, is_expected).await;
        let all = all.with_context(|| format!("{uid} should have {}", json!(expected)))?;
        let timestamps: Vec<i64> =
            all.as_array().into_iter().flatten().filter_map(|c| c["timestamp"].as_i64()).collect();
        ensure!(timestamps.is_sorted_by(|a, b| a >= b), "{uid}: the newest conversation does not come first: {all}");
        let mut paged = Vec::new();
        for page in 1.. {
            let request = json!({"uid": uid, "msg_count": RECENT_COUNT, "page": page, "page_size": 2});
            let rows = self.post_until_ok("/conversation/sync", &request).await?;
            match rows.as_array() {
                Some(rows) if !rows.is_empty() => paged.extend(rows.clone()),
                _ => break,
            }
        }
        let [all, paged] = [all, paged.into()].map(without_versions);
        ensure!(all == paged, "{uid}: pages {paged} are not the list {all}");
        Ok(())
    }

    /// Repeats a request until it is answered with 200.
    async fn post_until_ok(&self, path: &str, body: &Value) -> anyhow::Result<Value> {
        self.post_until(path, body, |_| true).await
    }

    /// Repeats a request until the answer is correct. The result of an operation may become visible shortly after its
    /// answer.
    async fn post_until(
        &self,
        path: &str,
        body: &Value,
        is_expected: impl Fn(&Value) -> bool,
    ) -> anyhow::Result<Value> {
        let deadline = tokio::time::Instant::now() + self.timeout;
        let mut retry = tokio::time::interval(Duration::from_millis(50));
        loop {
            retry.tick().await;
            let response = self.api.post(path, body).await;
            match &response {
                Ok((200, response)) if is_expected(response) => return Ok(response.clone()),
                _ if tokio::time::Instant::now() < deadline => {}
                _ => anyhow::bail!("POST {path} {body} still answers {response:?} after {:?}", self.timeout),
            }
        }
    }
}

/// Sets user and channel in a request. The user is `uid`. In a person channel of two other users, it is the first of
/// them.
fn set_user_and_channel(request: &mut Value, uid: &str, channel: &ChannelKey) {
    let pair = split_person_id(&channel.id)
        .filter(|(first, other)| channel.kind == ChannelType::PERSON && ![*first, *other].contains(&uid));
    let uid = pair.map_or(uid, |(first, _)| first);
    for (name, value) in [("uid", uid), ("login_uid", uid), ("channel_id", client_channel_id(uid, channel))] {
        request[name] = value.into();
    }
    request["channel_type"] = channel.kind.0.into();
}

/// Returns the channel id as the user sees it.
fn client_channel_id<'a>(uid: &str, channel: &'a ChannelKey) -> &'a str {
    let peer = if channel.kind == ChannelType::PERSON { person_peer(&channel.id, uid) } else { None };
    peer.unwrap_or(&channel.id)
}

/// Returns the expected fields of a conversation in an answer.
fn expected_summary(uid: &str, view: &ConversationView) -> Value {
    let recent = view.visible_seqs.get(..RECENT_COUNT.min(view.visible_seqs.len())).unwrap_or_default();
    json!([client_channel_id(uid, &view.channel), view.channel.kind.0, view.unread, view.read_seq, recent])
}

/// Returns the fields that [`expected_summary`] returns, but from an actual answer.
fn actual_summary(conversation: &Value) -> Value {
    let [id, channel_type, unread, read] =
        ["channel_id", "channel_type", "unread", "readed_to_msg_seq"].map(|name| conversation[name].clone());
    json!([id, channel_type, unread, read, seqs(&conversation["recents"])])
}

fn seqs(messages: &Value) -> Vec<u64> {
    messages.as_array().into_iter().flatten().filter_map(|message| message["message_seq"].as_u64()).collect()
}
