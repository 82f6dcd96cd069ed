//! A *circle* is a small, closed set of users who send, edit, join, leave, read, delete and fetch commands while processes die. No other user uses
//! the channels of a circle, and each operation is repeated until it is answered. So the correct answers for all its users are known from the model.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use wk_testkit::http::Api;
use wk_testkit::model::{Model, Seen};
use wk_types::channel::{person_channel_id, person_parts, person_peer};
use wk_types::{ChannelKey, ChannelType};

use crate::field::{Field, Phase};
use crate::plan::Dice;
use crate::texts::{Texts, shown as texts_of};

/// Prefix of the uids and groups.
pub(crate) const PREFIX: &str = "circle";
const USERS: usize = 4;
const GROUPS: usize = 3;
/// Pause between two operations, so that circles add little to the load.
const PAUSE: Duration = Duration::from_millis(25);
/// Number of newest messages that are requested.
const RECENT: usize = 3;
/// Content of a new message. Base64.
const HI: &str = "aGk=";
/// Edited messages in one answer. The API returns no more.
const UPDATES: usize = 200;

/// One circle.
pub(crate) struct Circle {
    number: usize,
    api: Api,
    dice: Dice,
    model: Model,
    texts: Texts,
    /// Time within which an operation must be answered and its result must be visible, even if a process dies.
    patience: Duration,
    /// Number of operations.
    pub operations: u64,
}

impl Circle {
    pub(crate) fn new(number: usize, api: Api, seed: u64, patience: Duration) -> Self {
        Self {
            number,
            api,
            dice: Dice::new(seed ^ (0xc1_0000 + number as u64)),
            model: Model::default(),
            texts: Texts::default(),
            patience,
            operations: 0,
        }
    }

    /// Runs operations until the storm stops sending. Then checks everything for every user.
    ///
    /// # Errors
    /// An operation is not answered, or an answer is wrong.
    pub(crate) async fn run(mut self, field: Arc<Field>) -> anyhow::Result<Self> {
        let mut pace = tokio::time::interval(PAUSE);
        pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while field.phase() == Phase::Send {
            pace.tick().await;
            let uid = self.user();
            self.operate(&uid).await.with_context(|| format!("operation {} of circle {}", self.operations, self.number))?;
            self.operations += 1;
            if self.operations.is_multiple_of(8) {
                self.check(&uid).await?;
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
        for number in 0..USERS {
            self.check(&self.uid(number)).await?;
        }
        self.check_texts().await
    }

    fn uid(&self, number: usize) -> String {
        format!("{PREFIX}{}-u{number}", self.number)
    }

    fn user(&mut self) -> String {
        let number = self.dice.below(USERS);
        self.uid(number)
    }

    fn group(&mut self) -> ChannelKey {
        ChannelKey::new(format!("{PREFIX}{}-g{}", self.number, self.dice.below(GROUPS)), ChannelType::GROUP)
    }

    /// Returns a group, or the channel of this user with another one.
    fn channel(&mut self, uid: &str) -> ChannelKey {
        let other = self.user();
        if other == uid { self.group() } else { ChannelKey::new(person_channel_id(uid, &other), ChannelType::PERSON) }
    }

    /// Runs one operation of a user, and repeats it until it is answered.
    async fn operate(&mut self, uid: &str) -> anyhow::Result<()> {
        let dice = self.dice.below(18);
        let channel = if (8..11).contains(&dice) { self.group() } else { self.channel(uid) };
        let (id, kind) = (outside(uid, &channel).to_owned(), channel.kind.0);
        let mut body = json!({"uid": uid, "channel_id": id, "channel_type": kind});
        match dice {
            0..8 => self.send(uid, &channel, dice < 3).await,
            8 | 9 => {
                let change = json!({"channel_id": id, "channel_type": kind, "subscribers": [uid]});
                self.until_answered("/channel/subscriber_add", &change).await?;
                self.model.join(uid, &channel);
                Ok(())
            }
            10 => {
                let change = json!({"channel_id": id, "channel_type": kind, "subscribers": [uid]});
                self.until_answered("/channel/subscriber_remove", &change).await?;
                self.model.leave(uid, &channel);
                Ok(())
            }
            11 | 12 => {
                let unread = u32::try_from(self.dice.below(4))?;
                body["unread"] = unread.into();
                let path = if unread == 0 { "/conversations/clearUnread" } else { "/conversations/setUnread" };
                self.until_answered(path, &body).await?;
                self.model.read(uid, &channel, unread);
                Ok(())
            }
            13 => {
                self.until_answered("/conversations/delete", &body).await?;
                self.model.delete(uid, &channel);
                Ok(())
            }
            14 | 15 => self.edit(uid).await,
            _ => self.take_commands(uid).await,
        }
    }

    /// Sends a message or a command through the API, with the user as its sender.
    async fn send(&mut self, uid: &str, channel: &ChannelKey, command: bool) -> anyhow::Result<()> {
        let message = json!({
            "from_uid": uid, "channel_id": outside(uid, channel), "channel_type": channel.kind.0, "payload": HI,
            "client_msg_no": format!("{}-{}", self.number, self.operations), "header": {"sync_once": u8::from(command)},
        });
        let answer = self.until_answered("/message/send", &message).await?;
        if !command {
            self.texts.sent(channel, HI, &answer)?;
        }
        let log = if command { Model::command_log(channel) } else { channel.clone() };
        self.model.send(&log, uid);
        Ok(())
    }

    /// Gives one of the messages another text.
    async fn edit(&mut self, uid: &str) -> anyhow::Result<()> {
        let Some((place, channel)) = self.texts.any(self.dice.below(1 << 20)) else { return Ok(()) };
        let mut request = self.texts.edit(place, &format!("text {}", self.operations));
        name(&mut request, uid, &channel);
        let answer = self.until_answered("/message/update", &request).await?;
        self.texts.edited(place, &request, &answer)
    }

    /// Checks the texts of all messages in the histories, and in the lists of changes.
    async fn check_texts(&self) -> anyhow::Result<()> {
        for channel in self.texts.channels() {
            let (all, edited) = (self.texts.of(&channel, false), self.texts.of(&channel, true));
            let mut request = json!({"start_message_seq": 1, "end_message_seq": 0, "limit": 10_000, "pull_mode": 1});
            name(&mut request, &self.uid(0), &channel);
            let messages = |answer: &Value, name: &str| answer[name].as_array().cloned().unwrap_or_default();
            let right = |answer: &Value| texts_of(&messages(answer, "messages")) == all;
            self.until_right("/channel/messagesync", &request, right)
                .await
                .with_context(|| format!("the texts should be {}", json!(all)))?;

            let (mut listed, mut request) = (Vec::new(), json!({"update_cursor": "0", "limit": UPDATES}));
            name(&mut request, &self.uid(0), &channel);
            loop {
                let page = self.until_answered("/channel/messageupdates", &request).await?;
                listed.extend(messages(&page, "updates"));
                request["update_cursor"] = page["next_update_cursor"].clone();
                if page["more"] != true {
                    break;
                }
            }
            ensure!(texts_of(&listed) == edited, "{channel:?}: the changes should be {}: {}", json!(edited), json!(listed));
        }
        Ok(())
    }

    /// Fetches some commands of the user, and usually acknowledges them.
    async fn take_commands(&mut self, uid: &str) -> anyhow::Result<()> {
        let limit = 1 + self.dice.below(6);
        let expected: Vec<u64> = self.model.give_commands(uid, limit).iter().map(|(_, seq)| u64::from(*seq)).collect();
        let request = json!({"uid": uid, "limit": limit});
        let given = self.until_right("/message/sync", &request, |answer| seqs(answer) == expected).await;
        let given = given.with_context(|| format!("{uid} should get {expected:?}"))?;
        let last = given.as_array().and_then(|given| given.last()?["message_seq"].as_u64());
        if let Some(last) = last.filter(|_| self.dice.below(4) > 0) {
            self.until_answered("/message/syncack", &json!({"uid": uid, "last_message_seq": last})).await?;
            self.model.acknowledge(uid, u32::try_from(last)?);
        }
        Ok(())
    }

    /// Checks the conversations, in one answer and in pages.
    async fn check(&self, uid: &str) -> anyhow::Result<()> {
        let mut expected: Vec<Value> = self.model.conversations(uid).iter().map(|seen| shown(uid, seen)).collect();
        expected.sort_by_key(Value::to_string);
        let request = json!({"uid": uid, "msg_count": RECENT});
        let right = |answer: &Value| {
            let mut conversations: Vec<Value> = answer.as_array().into_iter().flatten().map(essence).collect();
            conversations.sort_by_key(Value::to_string);
            conversations == expected
        };
        let all = self.until_right("/conversation/sync", &request, right).await;
        let all = all.with_context(|| format!("{uid} should have {}", json!(expected)))?;
        let times: Vec<i64> = all.as_array().into_iter().flatten().filter_map(|c| c["timestamp"].as_i64()).collect();
        ensure!(times.is_sorted_by(|a, b| a >= b), "{uid}: the newest conversation does not come first: {all}");
        let mut paged = Vec::new();
        for page in 1.. {
            let request = json!({"uid": uid, "msg_count": RECENT, "page": page, "page_size": 2});
            let part = self.until_answered("/conversation/sync", &request).await?;
            match part.as_array() {
                Some(part) if !part.is_empty() => paged.extend(part.clone()),
                _ => break,
            }
        }
        ensure!(all == json!(paged), "{uid}: pages {} are not the list {all}", json!(paged));
        Ok(())
    }

    /// Repeats a request until it is answered with 200.
    async fn until_answered(&self, path: &str, body: &Value) -> anyhow::Result<Value> {
        self.until_right(path, body, |_| true).await
    }

    /// Repeats a request until the answer is correct. The result of an operation may become visible shortly after its answer.
    async fn until_right(&self, path: &str, body: &Value, right: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
        let deadline = tokio::time::Instant::now() + self.patience;
        let mut again = tokio::time::interval(Duration::from_millis(50));
        loop {
            again.tick().await;
            let answer = self.api.post(path, body).await;
            match &answer {
                Ok((200, answer)) if right(answer) => return Ok(answer.clone()),
                _ if tokio::time::Instant::now() < deadline => {}
                _ => anyhow::bail!("POST {path} {body} still answers {answer:?} after {:?}", self.patience),
            }
        }
    }
}

/// Sets user and channel in a request. The user is `uid`. In a person channel of two other users, it is the first of them.
fn name(request: &mut Value, uid: &str, channel: &ChannelKey) {
    let pair = person_parts(&channel.id).filter(|(one, other)| channel.kind == ChannelType::PERSON && ![*one, *other].contains(&uid));
    let uid = pair.map_or(uid, |(one, _)| one);
    for (name, value) in [("uid", uid), ("login_uid", uid), ("channel_id", outside(uid, channel))] {
        request[name] = value.into();
    }
    request["channel_type"] = channel.kind.0.into();
}

/// Returns the channel id as the user sees it.
fn outside<'a>(uid: &str, channel: &'a ChannelKey) -> &'a str {
    let peer = if channel.kind == ChannelType::PERSON { person_peer(&channel.id, uid) } else { None };
    peer.unwrap_or(&channel.id)
}

/// Returns the expected fields of a conversation in an answer.
fn shown(uid: &str, seen: &Seen) -> Value {
    let recent = seen.messages.get(..RECENT.min(seen.messages.len())).unwrap_or_default();
    json!([outside(uid, &seen.channel), seen.channel.kind.0, seen.unread, seen.read_to, recent])
}

/// Returns the fields that [`shown`] returns, but from an actual answer.
fn essence(conversation: &Value) -> Value {
    let [id, kind, unread, read] = ["channel_id", "channel_type", "unread", "readed_to_msg_seq"].map(|name| conversation[name].clone());
    json!([id, kind, unread, read, seqs(&conversation["recents"])])
}

fn seqs(messages: &Value) -> Vec<u64> {
    messages.as_array().into_iter().flatten().filter_map(|message| message["message_seq"].as_u64()).collect()
}
