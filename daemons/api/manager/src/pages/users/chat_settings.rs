//! The chats of a user that are muted, hidden or pinned. They explain why the user got no push.

use wk_business::conversations::with_channel_key;
use wk_business::infra::text::format_minute;
use wk_business::limits::{CONVERSATION_SETTINGS_MAX, CONVERSATIONS_PAGE_SIZE};
use wk_business::node::NodeError;
use wk_proto::cluster::v1 as cluster;
use wk_proto::cluster::v1::Membership;
use wk_types::ChannelKey;
use wk_types::limits::ID_BYTES_MAX;
use wk_types::sync_filter::user_facing_id;

use super::{Lang, Pages, path, texts};

/// Number of chats that are listed. It is enough for all mutes of a user.
const CHATS_MAX: usize = CONVERSATION_SETTINGS_MAX;
/// Number of chats that are visible before the list is unfolded.
const UNFOLDED_MAX: usize = 10;

texts! {
    chats_title = "Muted, hidden and pinned chats", "免打扰、隐藏和置顶的会话";
    chats_none = "None.", "暂无。";
    chats_muted = "muted without an end", "免打扰，无期限";
    chats_muted_until(time) = "muted until {time} UTC", "免打扰至 {time} UTC";
    chats_denied = "hidden: on the deny list", "已隐藏：在黑名单中";
    chats_left = "hidden: no longer a member", "已隐藏：已不是成员";
    chats_pinned = "pinned", "已置顶";
    chats_more(count) = "Show {count} more", "显示其余 {count} 个";
    chats_cut(count) = "Further chats that are not listed: {count}.", "另有 {count} 个会话未列出。";
    chats_push_rule =
        "No push is due for a hidden chat, for a message without a red dot, or for a muted chat unless the message \
         mentions the user by name.",
        "以下情况不应推送：会话已隐藏；消息不带红点；会话免打扰且消息未点名 @ 该用户。";
}

/// Reason why a chat is listed, the most important first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Mark {
    /// End of the mute. Unit: s since 1970.
    MutedUntil(i64),
    Denied,
    Pinned,
    Left,
}

impl Mark {
    fn list(row: &cluster::Conversation, now_ms: i64) -> Vec<Self> {
        let mut marks = Vec::new();
        if row.muted_until > now_ms / 1000 {
            marks.push(Self::MutedUntil(row.muted_until));
        }
        if row.membership() == Membership::Denied {
            marks.push(Self::Denied);
        }
        if row.pinned_at != 0 {
            marks.push(Self::Pinned);
        }
        if row.membership() == Membership::Left {
            marks.push(Self::Left);
        }
        marks
    }

    fn describe(self, t: Lang) -> String {
        match self {
            Self::MutedUntil(i64::MAX) => t.chats_muted().to_owned(),
            Self::MutedUntil(end_s) => t.chats_muted_until(format_minute(end_s.saturating_mul(1000))),
            Self::Denied => t.chats_denied().to_owned(),
            Self::Pinned => t.chats_pinned().to_owned(),
            Self::Left => t.chats_left().to_owned(),
        }
    }
}

pub(super) struct ChatRow {
    pub(super) title: String,
    pub(super) href: String,
    pub(super) states: Vec<String>,
}

impl ChatRow {
    fn new(t: Lang, uid: &str, channel: &ChannelKey, marks: &[Mark]) -> Self {
        Self {
            title: user_facing_id(uid, &channel.id, channel.kind).to_owned(),
            href: path(&["channels", &channel.kind.0.to_string(), &channel.id]),
            states: marks.iter().map(|mark| mark.describe(t)).collect(),
        }
    }
}

#[derive(Default)]
pub(super) struct ChatSettings {
    pub(super) unfolded: Vec<ChatRow>,
    pub(super) folded: Vec<ChatRow>,
    /// Number of chats beyond [`CHATS_MAX`].
    pub(super) omitted_count: usize,
}

/// Reads the user's conversations page by page, and keeps the most important ones that have a mark.
pub(super) async fn load(pages: &Pages, t: Lang, uid: &str, now_ms: i64) -> Result<ChatSettings, NodeError> {
    if !(1..=ID_BYTES_MAX).contains(&uid.len()) {
        return Ok(ChatSettings::default());
    }
    let _permit = pages.read_permits.acquire(uid).await;
    let mut request =
        cluster::ConversationsRequest { uid: uid.to_owned(), limit: CONVERSATIONS_PAGE_SIZE, ..Default::default() };
    let mut chats = Vec::new();
    let mut omitted_count = 0;
    loop {
        let page = pages.node.call(request.clone()).await?;
        request.after = page.conversations.last().and_then(|row| row.channel.clone());
        for row in page.conversations {
            let marks = Mark::list(&row, now_ms);
            if !marks.is_empty()
                && let Some((channel, _)) = with_channel_key(row)
            {
                chats.push((marks, channel));
            }
        }
        chats.sort_by_key(|(marks, _)| marks.first().copied());
        omitted_count += chats.len().saturating_sub(CHATS_MAX);
        chats.truncate(CHATS_MAX);
        if !page.more || request.after.is_none() {
            break;
        }
    }
    let mut rows = chats.iter().map(|(marks, channel)| ChatRow::new(t, uid, channel, marks));
    let unfolded = rows.by_ref().take(UNFOLDED_MAX).collect();
    Ok(ChatSettings { unfolded, folded: rows.collect(), omitted_count })
}
