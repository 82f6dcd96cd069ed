//! Reads lists of chats, and compares them with the model.

use std::fmt::Debug;

use serde_json::{Value, json};
use wk_os::clock::unix_ms;

use super::{Runner, array, integer};
use crate::device::{Device, Element};
use crate::mismatch::compare;
use crate::model::{ChatList, Entry, Mode, RECENTS_MAX, Recent};
use crate::steps::{Filter, Level, Paging, Port, Side, Target, User};

const PAGE_SIZE: usize = 2;
/// Incremental syncs overlap by 5 s, which would hide every fault in a short run. All processes have the same clock
/// here, so a device raises its version until only this overlap remains.
const OVERLAP_MS: i64 = 2;
const VERSION_OFFSET_NS: i64 = (5_000 - OVERLAP_MS) * 1_000_000;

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
        let pages = self.read_pages(user, port, paging, body).await?;
        let sizes: Vec<_> = pages.iter().map(Vec::len).collect();
        let elements: Vec<_> = pages.into_iter().flatten().collect();
        let expected = self.model.list(user, filter);
        compare_lists("list", user, &to_list(&elements), &expected)?;
        let order = elements.iter().map(|element| element.target).collect();
        compare("order", user, order, self.model.order(user, &expected))?;
        if paging == Paging::Pages {
            let size = |page| expected.len().saturating_sub(page * PAGE_SIZE).min(PAGE_SIZE);
            compare("page sizes", user, &sizes, &(0..sizes.len()).map(size).collect())?;
        }
        Ok(())
    }

    /// Applies the live messages and a sync to the device. With `conversation.exact`, checks the central property.
    pub(super) async fn sync_device(
        &mut self,
        user: User,
        level: Level,
        port: Port,
        paging: Paging,
    ) -> anyhow::Result<()> {
        self.receive(user, level).await?;
        let mut device = self.devices.remove(&(user, level)).unwrap_or_default();
        let elements = self.read_changes(user, port, paging, &device).await?;
        let fresh = self.model.list(user, Filter::All);
        if device.version == 0 {
            compare_lists("list", user, &to_list(&elements), &fresh)?;
        } else if self.nodes.mode == Mode::Default {
            let expected = self.model.new_messages(user, &device.chats);
            compare_lists("new messages", (user, level), &to_list(&elements), &expected)?;
        }
        for element in &elements {
            let Some(removed) = element.removed.as_deref() else { continue };
            let side = Side(user, element.target);
            let cause = if self.model.may_read(side) { "deleted" } else { "left" };
            compare("removal", side, (removed, &element.entry), (cause, &Entry::default()))?;
        }
        device.apply_sync(&elements);
        if self.nodes.mode == Mode::Exact {
            let previews = fresh.into_iter().map(|(target, entry)| (target, entry.preview())).collect();
            compare_lists("list after an incremental sync", (user, level, &elements), &device.chats, &previews)?;
        }
        self.devices.insert((user, level), device);
        Ok(())
    }

    /// Checks that a sync without changes is empty. Returning everything would also satisfy the central property.
    pub(super) async fn check_idle_sync(&self, user: User) -> anyhow::Result<()> {
        let quiet_ms = unix_ms() + OVERLAP_MS;
        wk_testkit::eventually(|| (unix_ms() > quiet_ms).then_some(())).await;
        let mut device = Device::default();
        device.apply_sync(&self.read_changes(user, Port::Backend, Paging::Whole, &device).await?);
        let changes = self.read_changes(user, Port::Backend, Paging::Whole, &device).await?;
        compare_lists("sync without changes", user, &to_list(&changes), &ChatList::new())
    }

    async fn read_changes(
        &self,
        user: User,
        port: Port,
        paging: Paging,
        device: &Device,
    ) -> anyhow::Result<Vec<Element>> {
        Ok(self.read_pages(user, port, paging, self.sync_request(device)).await?.into_iter().flatten().collect())
    }

    fn sync_request(&self, device: &Device) -> Value {
        if device.version == 0 {
            return json!({});
        }
        let seqs = device.chats.iter().map(|(target, entry)| {
            format!("{}:{}:{}", self.names.channel_id(*target), target.channel_type(), entry.last_seq())
        });
        let seqs = seqs.collect::<Vec<_>>().join("|");
        json!({"version": device.version + VERSION_OFFSET_NS, "last_msg_seqs": seqs, "include_removed": true})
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
        compare("channels", user, targets, self.model.channels(user))
    }

    pub(super) async fn check_named_chats(&self, user: User) -> anyhow::Result<()> {
        let channels: Vec<_> = user.sides().map(|side| self.names.with_channel(side.1, json!({}))).collect();
        let body = json!({"uid": self.names.uid(user), "channels": channels, "msg_count": RECENTS_MAX});
        let response = self.post(self.backend(), "/conversation/syncByChannels", &body).await?;
        let expected = user.sides().map(|side| (side.1, self.model.named_entry(side))).collect();
        compare_lists("syncByChannels", user, &to_list(&self.parse_elements(&response)?), &expected)
    }

    async fn read_pages(
        &self,
        user: User,
        port: Port,
        paging: Paging,
        mut body: Value,
    ) -> anyhow::Result<Vec<Vec<Element>>> {
        body["uid"] = json!(self.names.uid(user));
        body["msg_count"] = json!(RECENTS_MAX);
        let page_numbers = match paging {
            Paging::Whole => 0..=0,
            Paging::Pages => {
                body["page_size"] = json!(PAGE_SIZE);
                1..=user.sides().count().div_ceil(PAGE_SIZE)
            }
        };
        let mut pages = Vec::new();
        for page in page_numbers {
            body["page"] = json!(page);
            pages.push(self.parse_elements(&self.post(self.api(user, port), "/conversation/sync", &body).await?)?);
        }
        Ok(pages)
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

fn to_list(elements: &[Element]) -> ChatList {
    elements.iter().map(|element| (element.target, element.entry.clone())).collect()
}

/// Reports only the first chat that differs.
fn compare_lists(
    comparison: &'static str,
    subject: impl Debug,
    actual: &ChatList,
    expected: &ChatList,
) -> anyhow::Result<()> {
    Target::all().try_for_each(|chat| compare(comparison, (chat, &subject), actual.get(&chat), expected.get(&chat)))
}
