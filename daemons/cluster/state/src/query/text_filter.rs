//! Decides whether a message is a hit of a text search (`docs/reference/semantics.md` §14).

use std::ops::RangeInclusive;

use wk_link::record::Message;
use wk_message_text::{Payload, QueryError, Words, fold_into};
use wk_proto::cluster::v1 as pb;
use wk_types::channel::CMD_SUFFIX;

use crate::limits::SEARCHED_PAYLOAD_BYTES_MAX;

/// Payload type of commands.
const COMMAND_TYPE: i64 = 99;
/// Payload types of system notices, which include recalled messages.
const NOTICE_TYPES: RangeInclusive<i64> = 1000..=2000;

#[derive(Debug)]
pub(super) struct TextFilter {
    request: pb::TextFilter,
    text: Words,
    content: Words,
    name: Words,
    /// Buffer for the folded texts of the current message.
    folded: String,
    /// Whether a message was skipped only because of its size.
    pub(super) skipped_large: bool,
}

impl TextFilter {
    pub(super) fn new(request: pb::TextFilter) -> Result<Self, QueryError> {
        let text = Words::parse(&request.text)?;
        let content = Words::parse(&request.content)?;
        let name = Words::parse(&request.name)?;
        Ok(Self { request, text, content, name, folded: String::new(), skipped_large: false })
    }

    /// Times of the messages that can match. Unit: s since 1970.
    pub(super) fn time_range_s(&self) -> RangeInclusive<i64> {
        const LATEST_S: i64 = i64::MAX / 1000;
        let end_s = self.request.end_time_s;
        self.request.start_time_s..=if end_s == 0 { LATEST_S } else { end_s.min(LATEST_S) }
    }

    /// Whether a channel can have hits. Command logs are left out unless the request names payload types.
    pub(super) fn covers(&self, channel: &pb::ChannelRef) -> bool {
        !channel.id.ends_with(CMD_SUFFIX) || !self.request.payload_types.is_empty()
    }

    pub(super) fn matches(&mut self, time_s: i64, message: &Message<'_>) -> bool {
        let request = &self.request;
        if !self.time_range_s().contains(&time_s)
            || !is_unset_or_equal(&request.from_uid, message.from_uid)
            || !is_unset_or_equal(&request.topic, message.topic)
        {
            return false;
        }
        if message.payload.len() > SEARCHED_PAYLOAD_BYTES_MAX {
            self.skipped_large = true;
            return false;
        }
        let payload = Payload::parse(message.payload);
        let is_wanted_type = if request.payload_types.is_empty() {
            !payload.kind.is_some_and(|kind| kind == COMMAND_TYPE || NOTICE_TYPES.contains(&kind))
        } else {
            payload.kind.is_some_and(|kind| request.payload_types.contains(&kind))
        };
        is_wanted_type && self.matches_words(&payload)
    }

    fn matches_words(&mut self, payload: &Payload<'_>) -> bool {
        self.folded.clear();
        for text in std::iter::once(&payload.content).chain(&payload.details) {
            fold_into(text, &mut self.folded);
            // No word contains a line break, so none can match across two texts.
            self.folded.push('\n');
        }
        let content_bytes = self.folded.len();
        fold_into(&payload.name, &mut self.folded);
        let (content, name) = self.folded.split_at(content_bytes);
        let fields = [(&self.content, content), (&self.name, name)];
        let mut named_fields = fields.into_iter().filter(|(words, _)| !words.is_empty()).peekable();
        self.text.all_occur_in(&self.folded)
            && (named_fields.peek().is_none() || named_fields.any(|(words, text)| words.all_occur_in(text)))
    }
}

pub(super) fn is_unset_or_equal(wanted: &str, value: &str) -> bool {
    wanted.is_empty() || wanted == value
}
