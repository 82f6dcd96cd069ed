//! Shows that a message was edited or recalled.

use wk_business::dto::MessageResp;
use wk_business::edits::Recall;
use wk_proto::cluster::v1::MessageChange;

use crate::lang::{Lang, texts};
use crate::names::inline_name;

texts! {
    message_changed = "Changed", "更改";
    mark_edited = "edited", "已编辑";
    mark_edited_by_author = "edited by its author", "已由作者编辑";
    mark_edited_by_backend = "edited by the backend", "已由后端编辑";
    mark_recalled = "recalled", "已撤回";
    mark_recalled_by(user) = "recalled by {user}", "已被 {user} 撤回";
}

/// Last edit of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::pages) struct EditMark {
    change: MessageChange,
    /// Who has recalled the message. `None`: the edit is no recall.
    revoker: Option<String>,
    /// Unit: ms since 1970.
    pub(in crate::pages) at_ms: i64,
}

impl EditMark {
    /// `None`: the message was not edited, or only by the end of its stream.
    pub(in crate::pages) fn from_message(message: &MessageResp) -> Option<Self> {
        let has_stream_text = message.change == MessageChange::StreamEnd || message.stream.is_some();
        if has_stream_text {
            return None;
        }
        let at_ms = message.updated_at_ms?;
        // An author can write any name into the payload.
        let revoker = match Recall::parse(&message.payload) {
            Some(_) if message.change == MessageChange::UserEdit => Some(message.from_uid.clone()),
            Some(recall) => Some(recall.revoker),
            None => None,
        };
        Some(Self { change: message.change, revoker, at_ms })
    }

    pub(in crate::pages) fn is_recall(&self) -> bool {
        self.revoker.is_some()
    }

    pub(in crate::pages) fn text(&self, t: Lang) -> String {
        match (self.revoker.as_deref(), self.change) {
            (Some(""), _) => t.mark_recalled().to_owned(),
            (Some(revoker), _) => t.mark_recalled_by(inline_name(revoker)),
            (None, MessageChange::UserEdit) => t.mark_edited_by_author().to_owned(),
            (None, MessageChange::BackendEdit) => t.mark_edited_by_backend().to_owned(),
            (None, _) => t.mark_edited().to_owned(),
        }
    }
}
