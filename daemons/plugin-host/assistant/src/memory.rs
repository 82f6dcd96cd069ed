//! Decides which texts of a chat the model gets, and in which form.

use crate::limits::{MEMORY_CHARS_MAX, MEMORY_TEXTS_MAX};
use crate::reasoning::without_reasoning;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Text {
    /// Name of the user for the model, which does not get uids. `None`: the text is an answer.
    pub(crate) alias: Option<String>,
    pub(crate) content: String,
}

/// The texts for one question. They are added from the newest to the oldest.
#[derive(Debug)]
pub(crate) struct Memory {
    newest_first: Vec<Text>,
    chars: usize,
    is_closed: bool,
}

impl Text {
    /// A text of a user, after the text that it quotes. The quote is cut if both would not fit.
    pub(crate) fn question(alias: String, quote: &str, text: &str) -> Self {
        const SEPARATOR: &str = "\n\n";
        let free_chars = MEMORY_CHARS_MAX.saturating_sub(text.chars().count() + SEPARATOR.len());
        let lines: Vec<_> = quote.lines().map(|line| format!("> {line}")).collect();
        let quote: String = lines.join("\n").chars().take(free_chars).collect();
        Self { alias: Some(alias), content: if quote.is_empty() { text.to_owned() } else { quote + SEPARATOR + text } }
    }
}

impl Memory {
    pub(crate) fn new(question: Text) -> Self {
        Self { chars: question.content.chars().count(), newest_first: vec![question], is_closed: false }
    }

    /// Whether older texts are left out.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(crate) fn close(&mut self) {
        self.is_closed = true;
    }

    /// Adds a text of the assistant without its apology, which the model would imitate.
    pub(crate) fn add_answer(&mut self, text: &str, apologies: &[&str]) {
        let text = apologies.iter().fold(text, |text, apology| text.strip_suffix(apology).unwrap_or(text)).trim();
        // COMPAT: release 0.4 has stored answers with their reasoning.
        let content = without_reasoning(text);
        if !content.is_empty() {
            self.add(Text { alias: None, content });
        }
    }

    /// Returns the texts, oldest first. The first one is from a user, because many models require that.
    pub(crate) fn into_texts(self) -> Vec<Text> {
        self.newest_first.into_iter().rev().skip_while(|text| text.alias.is_none()).collect()
    }

    pub(crate) fn add(&mut self, text: Text) {
        self.chars += text.content.chars().count();
        self.is_closed |= self.chars > MEMORY_CHARS_MAX;
        if !self.is_closed {
            self.newest_first.push(text);
            self.is_closed = self.newest_first.len() >= MEMORY_TEXTS_MAX;
        }
    }
}

/// Returns roles and contents. Neighbouring texts of the same role are joined, because many models require that the
/// roles alternate. If several users speak, each of their texts begins with the alias.
pub(crate) fn to_turns(texts: &[Text]) -> Vec<(&'static str, String)> {
    let mut aliases = texts.iter().filter_map(|text| text.alias.as_ref());
    let has_several_users = aliases.next().is_some_and(|first| aliases.any(|other| other != first));
    texts
        .chunk_by(|a, b| a.alias.is_some() == b.alias.is_some())
        .filter_map(|turn| merge_turn(turn, has_several_users))
        .collect()
}

fn merge_turn(turn: &[Text], has_several_users: bool) -> Option<(&'static str, String)> {
    let role = if turn.first()?.alias.is_some() { "user" } else { "assistant" };
    let content = |text: &Text| match &text.alias {
        Some(alias) if has_several_users => format!("[{alias}] {}", text.content),
        _ => text.content.clone(),
    };
    Some((role, turn.iter().map(content).collect::<Vec<_>>().join("\n\n")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn question(text: &str) -> Text {
        Text::question("ann".into(), "", text)
    }

    #[test]
    fn keeps_the_newest_texts_that_fit() {
        let mut memory = Memory::new(question("0"));
        (1..30).for_each(|number| memory.add(question(&number.to_string())));
        assert!(memory.into_texts().into_iter().eq((0..20).rev().map(|number| question(&number.to_string()))));
        let mut memory = Memory::new(question(&"好".repeat(MEMORY_CHARS_MAX - 3)));
        ["ab", "cd", "e"].into_iter().for_each(|text| memory.add(question(text)));
        assert_eq!((memory.is_closed(), memory.into_texts().len()), (true, 2));
    }

    #[test]
    fn turns_alternate_and_begin_after_the_new_command() {
        let mut memory = Memory::new(question("d"));
        memory.add_answer("Sorry.", &["", "Sorry."]);
        memory.add(question("c"));
        memory.add_answer("<think>hmm</think>b\n\nSorry.", &["Sorry."]);
        memory.add(question("a"));
        memory.add_answer("late answer", &[]);
        memory.close();
        memory.add(question("old"));
        assert_eq!(
            to_turns(&memory.into_texts()),
            [("user", "a".into()), ("assistant", "b".into()), ("user", "c\n\nd".into())]
        );
    }

    #[test]
    fn several_users_have_aliases_and_quotes_fit() {
        let texts = [question("a"), Text::question("ben".into(), "b\nc", "d")];
        assert_eq!(to_turns(&texts), [("user", "[ann] a\n\n[ben] > b\n> c\n\nd".into())]);
        let long = Text::question("ben".into(), &"q".repeat(99), &"a".repeat(MEMORY_CHARS_MAX - 9));
        assert_eq!(long.content.len(), MEMORY_CHARS_MAX);
    }
}
