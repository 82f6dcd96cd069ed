//! Handles changes of a channel's rows and lists: drops the cached data for permission checks, and updates the
//! receivers.

use wk_types::ChannelType;
use wk_types::channel::{CMD_SUFFIX, Recipients, recipients};

use super::handler::ChannelWorker;
use super::state::{Channel, ReceiverTagState};
use crate::changes::members::MemberChange;
use crate::limits::RECEIVERS_PER_DELIVER;

impl ChannelWorker {
    /// Handles a change of a channel's rows or lists in the cluster. Drops the cached permission data of the channel
    /// and of its command channel, and updates their receivers.
    pub fn invalidate(&mut self, id: &str, channel_type: ChannelType, change: &MemberChange) {
        let command_channel_id = format!("{id}{CMD_SUFFIX}");
        for id in [id, &command_channel_id] {
            if let Some(channel) =
                self.channels.find(id, channel_type).and_then(|index| self.channels.mark_dirty(index))
            {
                channel.invalidate_permissions();
                if !record_member_change(channel, change) {
                    channel.invalidate_receivers();
                }
            }
        }
    }

    /// Drops everything that is cached, because rows and lists of any channel or user may have changed.
    pub fn invalidate_all(&mut self) {
        self.row_versions.bump_all();
        self.channels.iter_mut().for_each(|(_, channel)| channel.invalidate());
        self.channels.mark_dirty_where(|_| true);
    }
}

/// Records a change of the members for the next message. Returns false if the members must be read again.
fn record_member_change(channel: &mut Channel, change: &MemberChange) -> bool {
    let (uids, joined) = match change {
        MemberChange::Unchanged => return true,
        MemberChange::Joined(uids) => (uids, true),
        MemberChange::Left(uids) => (uids, false),
        MemberChange::Unknown => return false,
    };
    let Recipients::Members(participant) = recipients(channel.key.kind, &channel.key.id) else { return true };
    if matches!(channel.receiver_tag, ReceiverTagState::Unknown) {
        return true;
    }
    // A user whose uid is part of the channel id receives messages without being a member.
    let changed = uids.iter().map(String::as_str).filter(|uid| Some(*uid) != participant);
    channel.member_delta.extend(changed.map(|uid| (uid.into(), joined)));
    // When there are more changes than receivers, a new read of the members is cheaper.
    !matches!(&channel.receiver_tag,
        ReceiverTagState::Ready(tag) if channel.member_delta.len() > tag.uid_count + RECEIVERS_PER_DELIVER)
}
