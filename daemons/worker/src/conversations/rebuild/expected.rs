//! Compares a conversation that should exist with the stored one. Pure functions.

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::query::Kind;
use wk_proto::cluster::v1::{Kinds, List, Membership, MergeMode};
use wk_types::channel::{CMD_SUFFIX, person_peer};
use wk_types::features::LEVEL_CHAT_STATE;

use crate::conversations::rules;

/// Work that a bucket needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pass {
    /// Any conversation may be missing.
    Create,
    /// An older version has finished the bucket. Only the conversations of members and friends are checked, because
    /// others may have been erased since.
    Repair,
}

/// Conversation that should exist.
pub(super) struct ExpectedConversation<'a> {
    pub(super) uid: String,
    pub(super) channel: &'a pb::ChannelRef,
    pub(super) kinds: Kinds,
    /// Unspecified: the user is not on the member list, but is part of the channel id.
    pub(super) membership: Membership,
    /// Last sequences of the channel and of its command channel.
    pub(super) last_seqs: (u32, u32),
}

impl<'a> ExpectedConversation<'a> {
    /// Conversations of the users whose uids are part of the channel id. The chat and the command channel count only if
    /// they have messages.
    pub(super) fn for_participants(channel: &'a pb::ChannelRef, last_seqs: (u32, u32)) -> Vec<Self> {
        let command_channel_id = format!("{}{CMD_SUFFIX}", channel.id);
        let mut expected: Vec<Self> = Vec::new();
        for (id, _) in [(&channel.id, last_seqs.0), (&command_channel_id, last_seqs.1)]
            .into_iter()
            .filter(|(_, last_seq)| *last_seq > 0)
        {
            for uid in rules::participants(rules::channel_type(channel), id) {
                match expected.iter_mut().find(|other| other.uid == uid) {
                    Some(other) => other.kinds = Kinds::Both,
                    None => expected.push(Self {
                        uid: uid.to_owned(),
                        channel,
                        kinds: rules::kinds_for_channel(id),
                        membership: Membership::Unspecified,
                        last_seqs,
                    }),
                }
            }
        }
        expected
    }

    /// Queries whether each user of a personal chat is on the allow list of the other.
    pub(super) fn allowlist_queries(&self) -> [pb::Query; 2] {
        let peer = person_peer(&self.channel.id, &self.uid).unwrap_or_default();
        [[peer, &self.uid], [&self.uid, peer]].map(|[owner, friend]| {
            let channel = Some(pb::ChannelRef { id: owner.to_owned(), r#type: self.channel.r#type });
            let list = Some(pb::ListKey { list: List::Allow.into(), channel });
            pb::Query { kind: Some(Kind::Contains(pb::MemberKey { list, member: friend.to_owned() })) }
        })
    }

    pub(super) fn query(&self) -> pb::Query {
        pb::Query {
            kind: Some(Kind::Conversation(pb::ConversationKey {
                uid: self.uid.clone(),
                channel: Some(self.channel.clone()),
            })),
        }
    }

    /// Command that corrects the stored conversation. `None`: it is as expected.
    pub(super) fn to_command(&self, stored: Option<pb::Conversation>, pass: Pass, level: u32) -> Option<pb::Command> {
        let is_member = self.membership != Membership::Unspecified;
        let mut change = pb::ConversationChange {
            read: Some(self.last_seqs.0),
            commands: Some(self.last_seqs.1),
            ..Default::default()
        };
        let is_as_expected = if is_member && level >= LEVEL_CHAT_STATE {
            change.set_membership(self.membership);
            stored.is_some_and(|row| row.membership() == self.membership)
        } else {
            // The chat was hidden from this user by mistake, so its messages were not read.
            let was_hidden = if is_member { stored.is_some() } else { pass == Pass::Repair };
            if was_hidden {
                change.read = None;
            }
            let kinds = i32::from(self.kinds);
            self.membership == Membership::Denied || stored.is_some_and(|row| row.kinds & kinds == kinds)
        };
        if is_as_expected {
            return None;
        }
        Some(rules::conversation_command(&self.uid, self.channel.clone(), self.kinds, MergeMode::IfMissing, change))
    }
}
