//! Reads the node's own commands, and checks that they reach the right users.
//!
//! They change no list of a device: syncs must be enough without them.

use std::collections::BTreeSet;

use serde_json::Value;

use super::connections::Connection;
use super::{Runner, array, integer};
use crate::mismatch::compare;
use crate::model::Notice;
use crate::steps::{LEVELS, Side, User};

impl Runner<'_> {
    /// Records that the user's online devices must get the notice. It is not stored, so they have to read it before the
    /// next kill.
    pub(super) fn expect_notice(&mut self, Side(user, target): Side, notice: &Notice) {
        for level in LEVELS {
            if let Some(connection) = self.connections.get_mut(&(user, level)) {
                connection.due_notices.insert((target, notice.clone()));
            }
        }
    }

    pub(super) fn apply_notice(&self, user: User, payload: &Value, connection: &mut Connection) -> anyhow::Result<()> {
        let param = &payload["param"];
        let notices = match payload["cmd"].as_str().unwrap_or_default() {
            "conversationSettings" => {
                let (target, settings) = self.parse_settings(param)?;
                settings.store_in(&mut connection.settings, target);
                return Ok(());
            }
            "conversationDeleted" => vec![Notice::ChatDeleted { seq: integer(&param["message_seq"]) }],
            "messagesExpired" => {
                array(&param["message_seqs"])?.iter().map(|seq| Notice::Expired { seq: integer(seq) }).collect()
            }
            "syncMessageReaction" => self.parse_reaction_changes(param)?,
            _ => return Ok(()),
        };
        let target = self.names.target(param["channel_id"].as_str().unwrap_or_default())?;
        compare("channel type of a notice", payload, integer(&param["channel_type"]), target.channel_type().into())?;
        for notice in notices {
            let may_get = self.model.may_get(Side(user, target), &notice);
            compare("receiver of a notice", format_args!("{user:?} got {notice:?} in {payload}"), may_get, true)?;
            self.nodes.count(match notice {
                Notice::ChatDeleted { .. } => "notices of deletions",
                Notice::Expired { .. } => "notices of expiry",
                Notice::Reaction { .. } => "reactions in notices",
            });
            connection.due_notices.remove(&(target, notice));
        }
        Ok(())
    }

    /// Also checks that the command has the totals of exactly the changed messages.
    fn parse_reaction_changes(&self, param: &Value) -> anyhow::Result<Vec<Notice>> {
        let items = |field: &str| param[field].as_array().into_iter().flatten();
        let seqs = |field| items(field).map(|item| integer(&item["message_seq"])).collect::<BTreeSet<_>>();
        compare("totals in a notice", param, seqs("totals"), seqs("reactions"))?;
        let mut notices = Vec::new();
        for row in items("reactions") {
            notices.push(Notice::Reaction {
                seq: integer(&row["message_seq"]),
                user: self.names.user(&row["uid"])?,
                emoji: row["emoji"].as_str().unwrap_or_default().to_owned(),
            });
        }
        Ok(notices)
    }
}
