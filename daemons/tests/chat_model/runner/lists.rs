//! Reads lists of chats, and compares them with the model.

use std::fmt::Debug;

use serde_json::{Value, json};

use super::{Runner, array, integer};
use crate::device::Element;
use crate::mismatch::compare;
use crate::model::{ChatList, Entry, RECENTS_MAX, Recent};
use crate::steps::{Filter, Paging, Port, Side, Target, User};

const PAGE_SIZE: usize = 2;

/// Response of `/conversation/sync`, with all its pages.
#[derive(Default)]
pub(super) struct ListResponse {
    pub(super) elements: Vec<Element>,
    /// A page has `X-WK-Truncated`.
    pub(super) is_cut: bool,
    page_sizes: Vec<usize>,
}

impl Runner<'_> {
    /// Compares the list of a fresh device.
    pub(super) async fn check_list(
        &self,
        user: User,
        filter: Filter,
        port: Port,
        paging: Paging,
    ) -> anyhow::Result<()> {
        let body = match filter {
            Filter::All => json!({}),
            Filter::OnlyUnread => json!({"only_unread": 1}),
            Filter::WithoutGroups => json!({"exclude_channel_types": [2]}),
        };
        self.compare_fresh_list(user, filter, &self.read_pages(user, port, paging, body).await?)
    }

    pub(super) fn compare_fresh_list(&self, user: User, filter: Filter, response: &ListResponse) -> anyhow::Result<()> {
        let ListResponse { elements, is_cut, page_sizes } = response;
        let mut expected = self.model.list(user, filter);
        let uncut_count = expected.len();
        if let Some(chats_max) = self.nodes.chats_max {
            self.model.cut(user, &mut expected, chats_max);
        }
        compare_lists("list", user, &to_list(elements), &expected)?;
        compare("mark of a cut", (user, elements), *is_cut, expected.len() < uncut_count)?;
        let order = elements.iter().map(|element| element.target).collect();
        compare("order", user, order, self.model.order(user, &expected))?;
        if page_sizes.len() > 1 {
            let size = |page| expected.len().saturating_sub(page * PAGE_SIZE).min(PAGE_SIZE);
            compare("page sizes", user, page_sizes, &(0..page_sizes.len()).map(size).collect())?;
        }
        Ok(())
    }

    pub(super) async fn check_channels(&self, user: User) -> anyhow::Result<()> {
        let uid = self.names.uid(user);
        let response = self.post(self.backend(), "/conversation/channels", &json!({"uid": uid})).await?;
        let mut targets = Vec::new();
        for channel in array(&response)? {
            let id = channel["channel_id"].as_str().unwrap_or_default();
            targets.push(self.names.target(id.split('@').find(|half| *half != uid).unwrap_or(id))?);
        }
        targets.sort();
        let mut expected = self.model.channels(user);
        if let Some(chats_max) = self.nodes.chats_max {
            // The model does not know the order of chats without messages, so the node may choose the newest ones.
            let is_pinned = |target: &Target| self.model.is_pinned(Side(user, *target));
            let unpinned_count = targets.iter().filter(|target| !is_pinned(target)).count();
            let is_right_count = unpinned_count <= chats_max && targets.len() >= expected.len().min(chats_max);
            compare("number of channels", (user, &targets), is_right_count, true)?;
            expected.retain(|target| is_pinned(target) || targets.contains(target));
        }
        compare("channels", user, targets, expected)
    }

    pub(super) async fn check_named_chats(&self, user: User) -> anyhow::Result<()> {
        let channels: Vec<_> = user.sides().map(|side| self.names.with_channel(side.1, json!({}))).collect();
        let body = json!({"uid": self.names.uid(user), "channels": channels, "msg_count": RECENTS_MAX});
        let response = self.post(self.backend(), "/conversation/syncByChannels", &body).await?;
        let list = to_list(&self.parse_elements(&response)?);
        let expected = user.sides().map(|side| (side.1, self.model.named_entry(side, list.get(&side.1)))).collect();
        compare_lists("syncByChannels", user, &list, &expected)
    }

    pub(super) async fn read_pages(
        &self,
        user: User,
        port: Port,
        paging: Paging,
        mut body: Value,
    ) -> anyhow::Result<ListResponse> {
        body["uid"] = json!(self.names.uid(user));
        body["msg_count"] = json!(RECENTS_MAX);
        let mut response = ListResponse::default();
        let page_count = if paging == Paging::Pages { user.sides().count().div_ceil(PAGE_SIZE) } else { 1 };
        for page in 1..=page_count {
            if paging == Paging::Pages {
                body["page"] = json!(page);
                body["page_size"] = json!(PAGE_SIZE);
            }
            let (status, list, is_cut) =
                self.nodes.request_list(self.api(user, port), "/conversation/sync", Some(&body)).await?;
            compare("status", format_args!("{body}: {list}"), status, 200)?;
            let elements = self.parse_elements(&list)?;
            response.page_sizes.push(elements.len());
            response.elements.extend(elements);
            response.is_cut |= is_cut;
        }
        Ok(response)
    }

    fn parse_elements(&self, response: &Value) -> anyhow::Result<Vec<Element>> {
        let mut elements = Vec::new();
        for element in array(response)? {
            let messages = element["recents"].as_array().into_iter().flatten();
            let recents = messages.map(|m| Recent { seq: integer(&m["message_seq"]), edits: integer(&m["version"]) });
            let mention_seq = element.get("mention_seq").map(integer);
            let entry = Entry { unread: integer(&element["unread"]), mention_seq, recents: recents.collect() };
            compare("last_msg_seq", element, integer(&element["last_msg_seq"]), entry.last_seq())?;
            elements.push(Element {
                target: self.names.target(element["channel_id"].as_str().unwrap_or_default())?,
                entry,
                version: element["version"].as_i64().unwrap_or(0),
                removed: element["removed"].as_str().map(str::to_owned),
            });
        }
        Ok(elements)
    }
}

pub(super) fn to_list(elements: &[Element]) -> ChatList {
    elements.iter().map(|element| (element.target, element.entry.clone())).collect()
}

/// Reports only the first chat that differs.
pub(super) fn compare_lists(
    comparison: &'static str,
    subject: impl Debug,
    actual: &ChatList,
    expected: &ChatList,
) -> anyhow::Result<()> {
    Target::all().try_for_each(|chat| compare(comparison, (chat, &subject), actual.get(&chat), expected.get(&chat)))
}
