//! Reads the chat of a question. It reads as the asker, so the model gets nothing that the asker may not read.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use wk_plugin::{Error, Host, RecvPacket, Request, Response};

use crate::failure::log;
use crate::input::{Input, Prompt, Quote, quoted_text, text_content};
use crate::limits::{HISTORY_PAGE_SIZE, HISTORY_PAGES_MAX, HISTORY_READS_MAX, HISTORY_TIMEOUT, LOCATE_PAGE_SIZES};
use crate::memory::{Memory, Text};
use crate::queue::Origin;

const PERSON_CHANNEL: u32 = 1;
/// Reason codes of a SEND.
const SUCCESS: u8 = 1;
const NOT_ON_ALLOW_LIST: u8 = 13;

static READ_PERMITS: Semaphore = Semaphore::const_new(HISTORY_READS_MAX);

/// The chat of one question.
#[derive(Debug)]
pub(crate) struct History {
    pub(crate) host: Host,
    /// Sender, receiver and channel of the question. Its payload is dropped by [`Self::locate`].
    pub(crate) packet: RecvPacket,
    /// Sequence of the question. `None`: it is not stored, or the history could not be read.
    seq: Option<u64>,
}

/// Direction of a read; the values are those of `pull_mode`.
#[derive(Clone, Copy)]
enum Pull {
    Older = 0,
    Newer = 1,
}

/// Response of `/user/access`.
#[derive(Default, Deserialize)]
struct Access {
    send_reason: u8,
}

/// Response of `/user/messagesync`.
#[derive(Default, Deserialize)]
struct Page {
    messages: Vec<Message>,
}

#[derive(Deserialize)]
struct Message {
    header: Header,
    message_id: i64,
    message_seq: u64,
    /// Empty for the system account.
    from_uid: String,
    #[serde(deserialize_with = "from_base64")]
    payload: Vec<u8>,
    /// Text of a stream. It is not in the payload until the stream has ended.
    #[serde(default, deserialize_with = "from_base64")]
    stream_data: Vec<u8>,
}

#[derive(Deserialize)]
struct Header {
    /// 1 for a command.
    sync_once: u8,
}

impl History {
    pub(crate) fn new(host: Host, packet: RecvPacket) -> Self {
        Self { host, packet, seq: None }
    }

    pub(crate) fn origin(&self) -> Origin {
        let RecvPacket { from_uid, channel_id, channel_type, .. } = &self.packet;
        let chat = (*channel_type, if *channel_type == PERSON_CHANNEL { from_uid } else { channel_id }.clone());
        Origin { chat, uid: from_uid.clone() }
    }

    /// Classifies a message of a user in this chat.
    pub(crate) fn input(&self, payload: &[u8]) -> Input {
        Input::parse(payload, &self.packet.to_uid, self.packet.channel_type != PERSON_CHANNEL)
    }

    /// Finds the sequence of a question that has just arrived, because the host does not pass it.
    pub(crate) async fn locate(&mut self) {
        let payload = std::mem::take(&mut self.packet.payload);
        for limit in LOCATE_PAGE_SIZES {
            let Some(page) = self.read(0, Pull::Older, limit).await else { return };
            let found =
                page.iter().rfind(|message| message.from_uid == self.packet.from_uid && message.payload == payload);
            self.seq = found.map(|message| message.message_seq);
            if self.seq.is_some() || page.len() < limit {
                return;
            }
        }
    }

    /// Returns the texts for the model, oldest first, with the question as it is now. `None`: see
    /// [`Self::must_stay_silent`]. If the history cannot be read, the model gets `question` with what has been read.
    pub(crate) async fn texts(&self, question: &Prompt, apologies: &[&str]) -> Option<Vec<Text>> {
        if self.is_denied().await {
            return None;
        }
        let asker = &self.packet.from_uid;
        let Some(mut page) = self.read(self.seq.unwrap_or(0), Pull::Older, HISTORY_PAGE_SIZE).await else {
            return Some(vec![self.to_text(asker, question).await]);
        };
        let mut is_page_full = page.len() >= HISTORY_PAGE_SIZE;
        let mut current = None;
        if let Some(seq) = self.seq {
            current = Some(self.question_in(&page.pop()?)?);
            // Answers to earlier questions may have been stored while this one waited.
            let later = self.read(seq + 1, Pull::Newer, HISTORY_PAGE_SIZE).await.unwrap_or_default();
            page.extend(later.into_iter().filter(|message| message.from_uid == self.packet.to_uid));
        }
        let mut memory = Memory::new(self.to_text(asker, current.as_ref().unwrap_or(question)).await);
        for page_no in 1..=HISTORY_PAGES_MAX {
            let older_seq = page.first().map_or(0, |oldest| oldest.message_seq.saturating_sub(1));
            for message in page.into_iter().rev() {
                self.remember(&message, apologies, &mut memory).await;
            }
            if memory.is_closed() || !is_page_full || older_seq == 0 || page_no == HISTORY_PAGES_MAX {
                break;
            }
            page = self.read(older_seq, Pull::Older, HISTORY_PAGE_SIZE).await.unwrap_or_default();
            is_page_full = page.len() >= HISTORY_PAGE_SIZE;
        }
        Some(memory.into_texts())
    }

    /// Whether the question has been withdrawn, or the assistant may not write to the chat.
    pub(crate) async fn must_stay_silent(&self) -> bool {
        tokio::join!(self.is_withdrawn(), self.is_denied()) != (false, false)
    }

    /// The node does not check the messages of plugins, so the assistant applies the rules for a member to itself.
    async fn is_denied(&self) -> bool {
        let (channel_type, channel_id) = self.origin().chat;
        let request = json!({"login_uid": self.packet.to_uid, "channel_id": channel_id, "channel_type": channel_type});
        self.post("/user/access", &request).await.is_ok_and(|Access { send_reason }| match send_reason {
            SUCCESS => false,
            // A user who asks wants the answer, also without having added the assistant as a friend.
            NOT_ON_ALLOW_LIST => channel_type != PERSON_CHANNEL,
            _ => true,
        })
    }

    /// Whether the question has been recalled or deleted, for example by the erasure of its user. This takes no read
    /// permit, because the first word waits for it.
    async fn is_withdrawn(&self) -> bool {
        let Some(seq) = self.seq else { return false };
        let page = self.request(seq, Pull::Older, 1).await;
        page.is_ok_and(|page| !page.iter().any(|message| self.question_in(message).is_some()))
    }

    /// Returns the current text of the question, if this message is the question and still one.
    fn question_in(&self, message: &Message) -> Option<Prompt> {
        match self.input(&message.payload) {
            Input::Question(prompt) if Some(message.message_seq) == self.seq => Some(prompt),
            _ => None,
        }
    }

    async fn remember(&self, message: &Message, apologies: &[&str], memory: &mut Memory) {
        if memory.is_closed() || message.header.sync_once != 0 || message.from_uid.is_empty() {
            return;
        }
        if message.from_uid == self.packet.to_uid {
            return memory.add_answer(text_content(&message.current_payload()).unwrap_or_default(), apologies);
        }
        match self.input(&message.payload) {
            Input::Question(prompt) => memory.add(self.to_text(&message.from_uid, &prompt).await),
            Input::NewTopic => memory.close(),
            Input::Media | Input::TooLong | Input::Other => {}
        }
    }

    async fn to_text(&self, uid: &str, prompt: &Prompt) -> Text {
        // The alias stays the same in a chat, because earlier answers may mention it.
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((&self.packet.channel_id, uid));
        let quote = self.read_quote(prompt).await.unwrap_or_default();
        Text::question(format!("user-{:06x}", hash & 0xff_ffff), &quote, &prompt.text)
    }

    /// Returns the quoted text as the asker sees it now.
    async fn read_quote(&self, prompt: &Prompt) -> Option<String> {
        let message = match prompt.quote.as_ref()? {
            Quote::Copy(text) => return Some(text.clone()),
            Quote::Seq(seq) => self.read(*seq, Pull::Older, 1).await?.pop().filter(|found| found.message_seq == *seq),
            Quote::Id(id) => {
                let page = self.read(self.seq.unwrap_or(0), Pull::Older, HISTORY_PAGE_SIZE).await?;
                page.into_iter().find(|message| message.message_id.cast_unsigned() == *id)
            }
        };
        quoted_text(&message?.current_payload())
    }

    /// Reads messages from `start_seq` on, or the newest ones if it is 0. They are in ascending order.
    async fn read(&self, start_seq: u64, pull: Pull, limit: usize) -> Option<Vec<Message>> {
        let read = async {
            // This never fails, because the semaphore is never closed.
            let _permit = READ_PERMITS.acquire().await;
            self.request(start_seq, pull, limit).await
        };
        let result = timeout(HISTORY_TIMEOUT, read).await.unwrap_or(Err(Error::Silent));
        result.inspect_err(|err| log(&format!("a chat cannot be read: {err}"))).ok()
    }

    async fn request(&self, start_seq: u64, pull: Pull, limit: usize) -> Result<Vec<Message>, Error> {
        let RecvPacket { from_uid, to_uid, channel_id, channel_type, .. } = &self.packet;
        let request = json!({
            "login_uid": from_uid,
            "channel_id": if *channel_type == PERSON_CHANNEL { to_uid } else { channel_id },
            "channel_type": channel_type,
            "start_message_seq": start_seq,
            "pull_mode": pull as u8,
            "limit": limit,
            "event_summary_mode": "basic",
            "omit_open_streams": false,
        });
        Ok(self.post::<Page>("/user/messagesync", &request).await?.messages)
    }

    /// Calls a route that applies the rights of a user. Returns the default if that user may not read the chat.
    async fn post<T: DeserializeOwned + Default>(&self, path: &str, request: &Value) -> Result<T, Error> {
        let body = request.to_string().into();
        let request = Request { method: "POST".into(), path: path.into(), body, ..Request::default() };
        match self.host.call("/api", &request).await? {
            Response { status: 200, body, .. } => {
                serde_json::from_slice(&body).map_err(|err| Error::Refused(err.to_string()))
            }
            Response { status: 403, .. } => Ok(T::default()),
            Response { status, .. } => Err(Error::Refused(format!("{path} answers {status}"))),
        }
    }
}

impl Message {
    /// The payload, with the text so far if the message is a stream that has not ended.
    fn current_payload(&self) -> Value {
        let mut payload: Value = serde_json::from_slice(&self.payload).unwrap_or_default();
        if text_content(&payload) == Some("") {
            payload["content"] = String::from_utf8_lossy(&self.stream_data).into();
        }
        payload
    }
}

/// Reads base64. Anything else is empty, so that one such message does not hide the others.
fn from_base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
    Ok(STANDARD.decode(text).unwrap_or_default())
}
