//! Syncs devices as `docs/build/phones.md` describes it, and compares their lists with the model.

use serde_json::{Value, json};
use wk_os::clock::unix_ms;

use super::Runner;
use super::lists::{compare_lists, to_list};
use crate::device::{Device, Element};
use crate::mismatch::compare;
use crate::model::{ChatList, Entry};
use crate::steps::{Filter, Level, Paging, Port, Side, User};

/// Incremental syncs overlap by 5 s, which would hide every fault in a short run. All processes have the same clock
/// here, so a device raises each new version until only this overlap remains.
const OVERLAP_MS: i64 = 2;
const VERSION_OFFSET_NS: i64 = (5_000 - OVERLAP_MS) * 1_000_000;

/// What a device does after a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    Done,
    /// The response was cut, and has brought something new.
    Repeat,
}

impl Runner<'_> {
    /// Applies the live messages and a sync to the device, and checks the central property.
    pub(super) async fn sync_device(
        &mut self,
        user: User,
        level: Level,
        port: Port,
        paging: Paging,
    ) -> anyhow::Result<()> {
        self.receive(user, level).await?;
        let mut device = self.devices.remove(&(user, level)).unwrap_or_default();
        self.sync_to_end(user, port, paging, &mut device).await?;
        self.devices.insert((user, level), device);
        Ok(())
    }

    /// Like [`Self::sync_device`], but the device does not repeat its request after a cut response.
    pub(super) async fn sync_device_once(&mut self, user: User, level: Level, port: Port) -> anyhow::Result<()> {
        self.receive(user, level).await?;
        let mut device = self.devices.remove(&(user, level)).unwrap_or_default();
        self.sync_once(user, port, Paging::Whole, &mut device).await?;
        self.devices.insert((user, level), device);
        Ok(())
    }

    /// Checks that a sync without changes is empty. Returning everything would also satisfy the central property.
    pub(super) async fn check_idle_sync(&self, user: User) -> anyhow::Result<()> {
        let quiet_ms = unix_ms() + OVERLAP_MS;
        wk_testkit::eventually(|| (unix_ms() > quiet_ms).then_some(())).await;
        let mut device = Device::default();
        self.sync_to_end(user, Port::Backend, Paging::Whole, &mut device).await?;
        let changes = self.read_pages(user, Port::Backend, Paging::Whole, self.sync_request(&device)).await?;
        compare_lists("sync without changes", user, &to_list(&changes.elements), &ChatList::new())
    }

    async fn sync_to_end(&self, user: User, port: Port, paging: Paging, device: &mut Device) -> anyhow::Result<()> {
        // Pages without a version have only the newest chats.
        let paging = if device.version == 0 && self.nodes.chats_max.is_some() { Paging::Whole } else { paging };
        // Each repetition brings at least one chat.
        for _ in user.sides() {
            if self.sync_once(user, port, paging, device).await? == Progress::Done {
                break;
            }
        }
        compare_lists("list after a sync", (user, device.version), &device.chats, &self.model.previews(user))
    }

    /// Sends one request, or one for each page. Checks the response, and applies it.
    async fn sync_once(&self, user: User, port: Port, paging: Paging, device: &mut Device) -> anyhow::Result<Progress> {
        // Such a first sync reports no removals, so it replaces the list.
        if device.version == 0 && paging == Paging::Pages {
            device.chats.clear();
        }
        let before = device.clone();
        let response = self.read_pages(user, port, paging, self.sync_request(device)).await?;
        let elements = &response.elements;
        if before.version == 0 && before.chats.is_empty() {
            self.compare_fresh_list(user, Filter::All, &response)?;
        }
        for element in elements {
            if let Some(removed) = element.removed.as_deref() {
                let side = Side(user, element.target);
                let cause = if self.model.may_read(side) { "deleted" } else { "left" };
                compare("removal", side, (removed, &element.entry), (cause, &Entry::default()))?;
            }
        }
        device.apply_sync(elements);
        if !response.is_cut && device.version > before.version {
            device.version += VERSION_OFFSET_NS;
        }
        self.check_limit(user, &before, elements)?;
        let mut expected = self.model.previews(user);
        if response.is_cut {
            self.nodes.count(if before.version == 0 { "cut first syncs" } else { "cut incremental syncs" });
            expected
                .retain(|target, _| self.is_exempt(Side(user, *target), &before) || device.chats.contains_key(target));
            if before.version > 0 {
                compare("version of a cut response", (user, elements), device.version, before.version)?;
            }
        }
        compare_lists("list after a response", (user, &before, elements), &device.chats, &expected)?;
        Ok(if response.is_cut && device.chats != before.chats { Progress::Repeat } else { Progress::Done })
    }

    /// Whether no cut may leave out the changes of this chat.
    fn is_exempt(&self, side: Side, device: &Device) -> bool {
        device.chats.contains_key(&side.1) || self.model.is_pinned(side)
    }

    fn check_limit(&self, user: User, device: &Device, elements: &[Element]) -> anyhow::Result<()> {
        let Some(chats_max) = self.nodes.chats_max else { return Ok(()) };
        let chats = elements.iter().filter(|element| element.removed.is_none());
        let count = chats.filter(|element| !self.is_exempt(Side(user, element.target), device)).count();
        compare("number of new chats", (user, elements), count, count.min(chats_max))
    }

    fn sync_request(&self, device: &Device) -> Value {
        let seqs = device.chats.iter().map(|(target, entry)| {
            format!("{}:{}:{}", self.names.channel_id(*target), target.channel_type(), entry.last_seq())
        });
        let seqs = seqs.collect::<Vec<_>>().join("|");
        json!({"version": device.version, "last_msg_seqs": seqs, "include_removed": true})
    }
}
