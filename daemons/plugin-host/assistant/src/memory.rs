//! Decides which messages are for the assistant, and which of them the model gets.

use serde_json::Value;

use crate::limits::{MEMORY_CHARS_MAX, MEMORY_TEXTS_MAX};

/// `type` of a text message. Pictures, commands, notices and recalled messages have other types.
const TEXT_TYPE: u8 = 1;
/// After this text, the model gets none of the earlier ones.
const NEW_COMMAND: &str = "/new";
/// Signs before a name. Chinese and Japanese keyboards type the second one.
const AT_SIGNS: [char; 2] = ['@', '＠'];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    User,
    Assistant,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Text {
    pub(crate) role: Role,
    pub(crate) content: String,
}

/// Meaning of a message of a user.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Input {
    Question(String),
    TooLong,
    NewTopic,
    /// Not a text, or not for the assistant.
    Other,
}

impl Input {
    /// Classifies a payload. In a group, the message has to name the assistant `uid`.
    pub(crate) fn parse(payload: &[u8], uid: &str, is_group: bool) -> Self {
        let payload = serde_json::from_slice(payload).unwrap_or_default();
        let text = text_content(&payload).unwrap_or_default().trim();
        let around_name = split_at_name(text, uid);
        let is_listed = payload["mention"]["uids"].as_array().is_some_and(|uids| uids.iter().any(|other| other == uid));
        let is_new = |text: &str| text.trim().eq_ignore_ascii_case(NEW_COMMAND);
        // With `mention.uids`, the text has the display name, which only the backend knows.
        let is_new_after_display_name = is_listed
            && text.starts_with(AT_SIGNS)
            && text.split_once(char::is_whitespace).is_some_and(|(_, rest)| is_new(rest));
        if text.is_empty() || is_group && !is_listed && around_name.is_none() {
            Self::Other
        } else if is_new(text) || is_new_after_display_name || around_name.is_some_and(|parts| is_new(&parts.concat()))
        {
            Self::NewTopic
        } else if text.chars().count() > MEMORY_CHARS_MAX {
            Self::TooLong
        } else {
            Self::Question(text.to_owned())
        }
    }
}

/// The texts for one question. They are added from the newest to the oldest.
#[derive(Debug)]
pub(crate) struct Memory {
    newest_first: Vec<Text>,
    chars: usize,
    is_closed: bool,
}

impl Memory {
    pub(crate) fn new(question: String) -> Self {
        let chars = question.chars().count();
        Self { newest_first: vec![Text { role: Role::User, content: question }], chars, is_closed: false }
    }

    /// Whether older texts are left out.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(crate) fn add_input(&mut self, input: Input) {
        match input {
            Input::Question(content) => self.add(Text { role: Role::User, content }),
            Input::NewTopic => self.is_closed = true,
            Input::TooLong | Input::Other => {}
        }
    }

    /// Adds a text of the assistant without its apology, which the model would imitate.
    pub(crate) fn add_answer(&mut self, text: &str, apologies: &[&str]) {
        let content = apologies.iter().fold(text, |text, apology| text.strip_suffix(apology).unwrap_or(text)).trim();
        if !content.is_empty() {
            self.add(Text { role: Role::Assistant, content: content.to_owned() });
        }
    }

    /// Returns the texts, oldest first. The first one is from a user, because many models require that.
    pub(crate) fn into_texts(self) -> Vec<Text> {
        self.newest_first.into_iter().rev().skip_while(|text| text.role == Role::Assistant).collect()
    }

    fn add(&mut self, text: Text) {
        self.chars += text.content.chars().count();
        self.is_closed |= self.chars > MEMORY_CHARS_MAX;
        if !self.is_closed {
            self.newest_first.push(text);
            self.is_closed = self.newest_first.len() >= MEMORY_TEXTS_MAX;
        }
    }
}

/// Returns the text of a payload. `None`: the message is not a text.
pub(crate) fn text_content(payload: &Value) -> Option<&str> {
    let kind = &payload["type"];
    let is_text =
        kind.is_null() || *kind == TEXT_TYPE || kind.as_str().is_some_and(|kind| kind.parse() == Ok(TEXT_TYPE));
    payload["content"].as_str().filter(|_| is_text)
}

/// Joins neighbouring texts of the same role, because many models require that the roles alternate.
pub(crate) fn merge_turns(texts: &[Text]) -> Vec<Text> {
    let merge = |turn: &[Text]| {
        let contents: Vec<_> = turn.iter().map(|text| text.content.as_str()).collect();
        Some(Text { role: turn.first()?.role, content: contents.join("\n\n") })
    };
    texts.chunk_by(|a, b| a.role == b.role).filter_map(merge).collect()
}

/// Returns the text before and after `@uid`. It must not be part of a longer name or of a mail address. Letters of
/// other scripts may touch it, because Chinese has no spaces.
fn split_at_name<'a>(text: &'a str, uid: &str) -> Option<[&'a str; 2]> {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.match_indices(AT_SIGNS).find_map(|(index, sign)| {
        let before = text.get(..index)?;
        let (name, after) = text.get(index + sign.len()..)?.split_at_checked(uid.len())?;
        let is_longer = after.strip_prefix(['.', '-']).unwrap_or(after).starts_with(is_name_char);
        (name.eq_ignore_ascii_case(uid) && !before.ends_with(is_name_char) && !is_longer).then_some([before, after])
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(payload: &Value, is_group: bool) -> Input {
        Input::parse(payload.to_string().as_bytes(), "bot", is_group)
    }

    fn question(text: &str) -> Input {
        Input::Question(text.to_owned())
    }

    fn contents(texts: Vec<Text>) -> Vec<String> {
        texts.into_iter().map(|text| text.content).collect()
    }

    #[test]
    fn only_texts_are_questions() {
        for kind in [json!(1), json!("1"), Value::Null] {
            assert_eq!(parse(&json!({"type": kind, "content": " hi\n"}), false), question("hi"));
        }
        for kind in [2, 99, 1000, 1999] {
            assert_eq!(parse(&json!({"type": kind, "content": "hi"}), false), Input::Other);
        }
        for payload in [json!({"type": 1, "content": " "}), json!({"type": 1, "content": 7}), json!("hi"), json!([])] {
            assert_eq!(parse(&payload, false), Input::Other);
        }
        assert_eq!(Input::parse(b"\xff", "bot", false), Input::Other);
        let longest = "好".repeat(MEMORY_CHARS_MAX);
        assert_eq!(parse(&json!({"content": longest}), false), question(&longest));
        assert_eq!(parse(&json!({"content": longest + "!"}), false), Input::TooLong);
    }

    #[test]
    fn group_messages_have_to_name_the_assistant() {
        for text in ["@bot hi", "hi @Bot.", "请问＠bot你好", "@ann and @bot, hi"] {
            assert_eq!(parse(&json!({"content": text}), true), question(text));
        }
        for text in ["bot", "@bots", "@bot_2", "@bot-2", "ann@bot", "@bot.example", "@", "@好好", "/new"] {
            assert_eq!(parse(&json!({"content": text, "mention": {"all": 1}}), true), Input::Other, "{text}");
        }
        let listed = |text: &str| parse(&json!({"content": text, "mention": {"uids": ["ann", "bot"]}}), true);
        assert_eq!(listed("@助手 what is /new"), question("@助手 what is /new"));
        for text in ["/new", "@bot /new", "/New @bot", "@助手 /new"] {
            assert_eq!(listed(text), Input::NewTopic, "{text}");
        }
    }

    #[test]
    fn keeps_the_newest_texts_that_fit() {
        let mut memory = Memory::new("0".into());
        (1..30).for_each(|number| memory.add_input(question(&number.to_string())));
        assert_eq!(contents(memory.into_texts()), (0..20).rev().map(|number| number.to_string()).collect::<Vec<_>>());
        let mut memory = Memory::new("好".repeat(MEMORY_CHARS_MAX - 3));
        ["ab", "cd", "e"].into_iter().for_each(|text| memory.add_input(question(text)));
        assert_eq!((memory.is_closed(), memory.into_texts().len()), (true, 2));
    }

    #[test]
    fn turns_alternate_and_begin_after_the_new_command() {
        let mut memory = Memory::new("d".into());
        memory.add_answer("Sorry.", &["", "Sorry."]);
        memory.add_input(question("c"));
        memory.add_answer("b\n\nSorry.", &["Sorry."]);
        memory.add_input(Input::TooLong);
        memory.add_input(question("a"));
        memory.add_answer("late answer", &[]);
        memory.add_input(Input::NewTopic);
        memory.add_input(question("old"));
        assert_eq!(contents(merge_turns(&memory.into_texts())), ["a", "b", "c\n\nd"]);
    }
}
