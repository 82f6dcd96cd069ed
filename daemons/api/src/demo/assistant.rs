//! The demo's assistant answers with a stream message. Its text grows by one event per word, like the answer of a
//! language model. The text explains how the server has handled the question.

use std::time::Duration;

use wk_business::dto::{Blob, Json, MessageEvent, MessageSend, SendHeader};
use wk_business::error::ApiError;
use wk_business::events::append::append;
use wk_business::sending::{SendResponse, send};
use wk_manager::lang::{Lang, texts};
use wk_types::ChannelType;
use wk_types::demo::make_id;

use super::users::ASSISTANT;
use super::{Demo, DemoUser};

const WORD_INTERVAL: Duration = Duration::from_millis(55);

texts! {
    struct Texts;

    reply(processes) = "Your question went through {processes} processes and was on disk before I saw it. I am no \
        language model, only a small program of this demo; but my answer travels as theirs do. It is one message that \
        grows, an event for each word. Kill a worker while I write, and no word is lost.",
        "您的问题|经过了| {processes} |个进程，|在我|看到|之前|就已|写入|磁盘。|我不是|语言模型，\
         |只是|演示中的|一个|小程序，|但我的|回答|与它们的|传输方式|相同：\
         |这是|一条|不断增长的|消息，|每个词|对应|一个|事件。|在我|书写时|终止|一个|工作进程，\
         |也不会|丢失|任何|一个词。";
}

/// Stores the stream message and starts a task that sends its text. Returns its `client_msg_no`.
pub(super) async fn start_reply(demo: &Demo, user: &DemoUser, lang: Lang) -> Result<String, ApiError> {
    let permit = demo
        .assistant_permits
        .clone()
        .try_acquire_owned()
        .map_err(|_| ApiError::Unavailable("the assistant is busy"))?;
    let message = MessageSend {
        header: SendHeader::default(),
        is_stream: 1,
        from_uid: make_id(ASSISTANT, &user.session_id),
        channel_id: user.uid(),
        channel_type: ChannelType::PERSON.0,
        payload: Blob(br#"{"type":1,"content":""}"#.to_vec()),
        ..MessageSend::default()
    };
    let client_msg_no = match send(&*demo.api.node, message.clone()).await? {
        SendResponse::Channel(sent) if sent.data.reason.is_none() => sent.data.client_msg_no,
        _ => {
            return Err(ApiError::bad_request(
                "a rule, a hook or a plugin of this node refuses the assistant's message",
            ));
        }
    };
    let text = Texts(lang).reply(demo.api.node_table.get().instances().count());
    let event = MessageEvent {
        channel_id: message.channel_id,
        channel_type: message.channel_type,
        from_uid: message.from_uid,
        client_msg_no: client_msg_no.clone(),
        ..MessageEvent::default()
    };
    let demo = demo.clone();
    demo.tasks.clone().spawn(async move {
        let _permit = permit;
        demo.stop.clone().run_until_cancelled(stream_text(&demo, event, &text)).await
    });
    Ok(client_msg_no)
}

/// Sends each event after the previous one was answered. Only this guarantees their order.
async fn stream_text(demo: &Demo, event: MessageEvent, text: &str) {
    let deltas = split_words(text).enumerate();
    let deltas =
        deltas.map(|(i, word)| (i.to_string(), "stream.delta", serde_json::json!({ "kind": "text", "delta": word })));
    let close_event = ("end".to_owned(), "stream.close", serde_json::json!({ "end_reason": 0 }));
    for (id, event_type, payload) in deltas.chain([close_event]) {
        let event = MessageEvent {
            event_id: id,
            event_type: event_type.to_owned(),
            payload: Json(payload.to_string()),
            ..event.clone()
        };
        if let Err(err) = append(&*demo.api.node, event).await {
            tracing::warn!(%err, "cannot append to the stream of the demo's assistant");
            return;
        }
        tokio::time::sleep(WORD_INTERVAL).await;
    }
}

/// Splits a text into words with their trailing spaces. Chinese has no spaces, so its words are separated by `|`.
fn split_words(text: &str) -> impl Iterator<Item = &str> {
    text.split('|').flat_map(|part| part.split_inclusive(' '))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_words_preserves_the_text() {
        for lang in [Lang::English, Lang::Chinese] {
            let text = Texts(lang).reply(7);
            assert!(split_words(&text).count() > 30, "{text}");
            assert!(split_words(&text).collect::<String>() == text.replace('|', ""), "{text}");
        }
        assert!(Texts(Lang::Chinese).reply(7).replace('|', "").contains("经过了 7 个进程，"));
    }
}
