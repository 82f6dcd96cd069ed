//! Last phase of a run: compares the imported data with the old server, and opens all channels for writing.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use futures_util::future::try_join;
use wk_business::conversations::{Turns, sync};
use wk_business::dto::{Conversation, ConversationSync};
use wk_business::node::Node;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::List;
use wk_types::channel::{base_id, person_channel_id};
use wk_types::{ChannelType, SYSTEM_UID};

use super::answers::{Channel, Device, Shows, User};
use super::changes::Name;
use super::people::{device_key, is_id};
use super::progress::What;
use super::run::{Ending, Run, each};
use super::source::ListPosition;
use crate::limits::IMPORT_CHECKED_USERS;

/// The read position or the number of unread messages of a user differs from the old server.
const UNREAD: &str = "unread messages differ";
/// The messages that the old server returns end before the newest sequence of the channel.
pub(super) const LACKS: &str = "messages that the old server names and does not give";
const MEMBERS: &str = "members are missing";
const TOKENS: &str = "tokens are missing";
/// Reasons for skipped data that count as errors. A run that reports one of them ends with the exit code `Incomplete`.
pub(super) const DIFFERENCES: [&str; 4] = [UNREAD, LACKS, MEMBERS, TOKENS];

/// This node's member counts are exact only up to this number.
const COUNTED_MAX: u64 = 1_000;

/// Reads conversations of this node in the way that clients do.
#[derive(Clone)]
pub struct Shown {
    pub node: Arc<dyn Node>,
    pub turns: Turns,
    /// `conversation.userMaxCount`.
    pub most: usize,
}

impl std::fmt::Debug for Shown {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shown").finish_non_exhaustive()
    }
}

/// State of a user's conversation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stand {
    read: u64,
    unread: u64,
    /// Sequence of the newest message.
    last: u64,
}

type Stands = BTreeMap<Name, Stand>;

impl Run {
    /// Opens all channels for writing, or closes all of them if `hold` is set. The first run compares all data before that. Finally checks the unread
    /// counts of a sample of users.
    pub(super) async fn check(&self) -> Result<(), Ending> {
        // After the first run, users may have moved to this server and changed data here.
        let is_first = !self.saved.lock().whole;
        if is_first {
            self.compare().await?;
        }
        self.ours.forget().await?;
        if self.hold {
            self.close_all().await?;
        } else {
            self.ours.open_all().await?;
        }
        let users = self.source.next::<User>(&["cluster", "users"], &mut ListPosition::default()).await?.unwrap_or_default();
        let every = (users.len() / IMPORT_CHECKED_USERS).max(1);
        let uids = users.into_iter().map(|user| user.uid).filter(|uid| is_id(uid) && uid != SYSTEM_UID);
        each(uids.step_by(every).take(IMPORT_CHECKED_USERS).collect(), self.at_once, |uid| self.unread(uid, is_first)).await
    }

    /// Reads all lists once more. Imports data that was added in the meantime, and reports data that is still missing.
    async fn compare(&self) -> Result<(), Ending> {
        let mut place = ListPosition::default();
        while let Some(mut users) = self.source.next::<User>(&["cluster", "users"], &mut place).await? {
            users.retain(|user| is_id(&user.uid));
            let new = self.user_rows(&users).await?;
            self.persons(&new).await?;
            self.progress.done(users.len());
        }
        let mut place = ListPosition::default();
        while let Some(mut devices) = self.source.next::<Device>(&["cluster", "devices"], &mut place).await? {
            self.put_devices(&devices).await?;
            devices.retain(|device| is_id(&device.uid) && device_key(device).is_some());
            let rows = self.ours.rows(devices.iter().filter_map(device_key).collect()).await?;
            let missing = devices.iter().zip(rows).filter(|(_, row)| row.is_none());
            missing.for_each(|(device, _)| self.progress.left(TOKENS, &device.uid));
            self.progress.done(devices.len());
        }
        let nodes = self.saved.lock().nodes.clone();
        for node in nodes {
            self.messages(node, ListPosition::default()).await?;
        }
        let mut place = ListPosition::default();
        while let Some(channels) = self.source.next::<Channel>(&["cluster", "channels"], &mut place).await? {
            self.progress.done(channels.len());
            let channels = channels.into_iter().filter(|channel| ChannelType(channel.channel_type) != ChannelType::PERSON);
            let counted = |channel: Channel| {
                let id = base_id(&channel.channel_id).to_owned();
                let there = channel.subscriber_count.filter(|_| is_id(&id))?;
                Some((pb::ChannelRef { id, r#type: channel.channel_type.into() }, there))
            };
            let (channels, there): (Vec<_>, Vec<_>) = channels.filter_map(counted).unzip();
            let here = self.ours.member_counts(channels.clone()).await?;
            let is_other = |(there, here): (u64, u64)| there.min(COUNTED_MAX) != here.min(COUNTED_MAX);
            let others = channels.into_iter().zip(there.into_iter().zip(here)).filter(|(_, counts)| is_other(*counts));
            each(others.map(|(channel, _)| channel).collect(), self.at_once, |channel| self.members(channel)).await?;
        }
        Ok(())
    }

    /// Imports the members of a channel once more, and reports the channel if some are still missing.
    async fn members(&self, channel: pb::ChannelRef) -> Result<(), Ending> {
        let Some(there) = self.list_of(&channel, "subscribers").await? else { return Ok(()) };
        self.persons(&there).await?;
        self.put_list(What::Members, List::Subscribers, &channel, Some(there.clone())).await?;
        let here = self.ours.members(&pb::ListKey { list: List::Subscribers.into(), channel: Some(channel.clone()) }).await?;
        if there.iter().any(|uid| is_id(uid) && !here.contains(uid)) {
            self.progress.left(MEMBERS, &channel.id);
        }
        Ok(())
    }

    /// Compares the unread messages of a user, as clients show them.
    async fn unread(&self, uid: String, is_first: bool) -> Result<(), Ending> {
        let mut found = None;
        // The old server is still in use, so only a difference that is found twice counts.
        for _ in 0..2 {
            self.put_conversations(&uid, &self.conversations_of(&uid).await?).await?;
            let (there, here) = match try_join(self.there(&uid), self.here(&uid)).await? {
                (Some(there), Some(here)) => (there, here),
                _ => return Ok(()),
            };
            found = differs(&there, &here, is_first).cloned();
            if found.is_none() && is_first {
                found = self.missing(&uid, &there, &here).await?;
            }
            if found.is_none() {
                break;
            }
        }
        if let Some((channel, kind)) = found {
            self.progress.left(UNREAD, &format!("{uid} in {channel} (type {kind})"));
        }
        self.progress.done(1);
        Ok(())
    }

    async fn there(&self, uid: &str) -> Result<Option<Stands>, Ending> {
        let stand = |row: Shows| {
            let at = Stand { read: row.readed_to_msg_seq, unread: row.unread, last: row.last_msg_seq };
            ((row.channel_id, row.channel_type), at)
        };
        Ok(self.shown(uid).await?.map(|rows| rows.into_iter().map(stand).collect()))
    }

    /// `None`: this node cannot answer now.
    async fn here(&self, uid: &str) -> Result<Option<Stands>, Ending> {
        let request = ConversationSync { uid: uid.to_owned(), msg_count: 1, ..ConversationSync::default() };
        let rows = sync(&*self.shown.node, &self.shown.turns, self.shown.most, request).await.ok();
        let stand = |row: Conversation| {
            let at = Stand { read: row.readed_to_msg_seq.into(), unread: row.unread.into(), last: row.last_msg_seq.into() };
            ((row.channel_id, row.channel_type), at)
        };
        Ok(rows.map(|rows| rows.into_iter().map(stand).collect()))
    }

    /// Finds a conversation that the user does not have here, although its messages are imported.
    async fn missing(&self, uid: &str, there: &Stands, here: &Stands) -> Result<Option<Name>, Ending> {
        if there.keys().all(|name| here.contains_key(name)) {
            return Ok(None);
        }
        // A conversation that the user has deleted is not missing.
        let rows = self.ours.conversations(uid).await?;
        let known: HashSet<_> = rows.iter().filter_map(|row| row.channel.as_ref()).map(|channel| (&*channel.id, channel.r#type)).collect();
        let missing: Vec<(&Name, &Stand)> = there.iter().filter(|(name, _)| !here.contains_key(*name)).collect();
        let channel = |(id, kind): &Name| {
            let id = if ChannelType(*kind) == ChannelType::PERSON { person_channel_id(uid, id) } else { id.clone() };
            pb::ChannelRef { id, r#type: (*kind).into() }
        };
        let channels: Vec<pb::ChannelRef> = missing.iter().map(|(name, _)| channel(name)).collect();
        let heads = self.ours.logs(channels.clone()).await?;
        let found = missing
            .into_iter()
            .zip(channels.iter().zip(heads))
            .find(|((_, stand), (channel, head))| head.seq == stand.last && !known.contains(&(&*channel.id, channel.r#type)));
        Ok(found.map(|((name, _), _)| name.clone()))
    }
}

/// Finds a channel in which the read messages of a user differ from the old server. Skips channels whose newest message differs between the servers.
///
/// A lower read position on this server is always a difference. During the first import (`is_first`), so is a higher read position or a higher unread
/// count. A lower unread count is allowed, because deleted and skipped messages are not counted.
fn differs<'a>(there: &'a Stands, here: &Stands, is_first: bool) -> Option<&'a Name> {
    let is_other = |(name, there): &(&Name, &Stand)| {
        let says_other = |here: &Stand| here.read < there.read || is_first && (here.read > there.read || here.unread > there.unread);
        here.get(*name).is_some_and(|here| here.last == there.last && says_other(here))
    };
    there.iter().find(is_other).map(|(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_read_here_is_no_difference_later() {
        let of = |read, unread, last| Stands::from([(("g".to_owned(), 2), Stand { read, unread, last })]);
        let differs = |here: &Stands, is_first| super::differs(&of(5, 4, 9), here, is_first).is_some();
        assert!(differs(&of(4, 5, 9), false) && differs(&of(6, 3, 9), true) && differs(&of(5, 5, 9), true));
        assert!(
            !differs(&of(5, 4, 9), true)
                && !differs(&of(6, 3, 9), false)
                && !differs(&of(4, 6, 10), true)
                && !differs(&Stands::new(), true)
        );
        assert!(!differs(&of(5, 2, 9), true), "the user has deleted some");
    }
}
