//! Changes mutes and pins, and compares them and the badges with the model.

use anyhow::Context as _;
use serde_json::{Value, json};

use super::{Runner, array};
use crate::mismatch::compare;
use crate::model::{ChatSettings, SettingsList};
use crate::steps::{LEVELS, Port, Side, Target, USERS, User};

impl Runner<'_> {
    pub(super) async fn change_settings(
        &mut self,
        side @ Side(user, target): Side,
        port: Port,
        muted_until: Option<i64>,
        pinned_at: Option<i64>,
    ) -> anyhow::Result<()> {
        let body = self.names.with_side(side, "uid", json!({"muted_until": muted_until, "pinned_at": pinned_at}));
        let (status, response) =
            self.nodes.request(self.api(user, port), "/conversations/settings", Some(&body)).await?;
        let is_allowed = self.model.may_change_settings(side, muted_until, pinned_at);
        compare("status", format_args!("{body}: {response}"), status, if is_allowed { 200 } else { 403 })?;
        if is_allowed {
            let expected = self.model.change_settings(side, muted_until, pinned_at);
            compare("new settings", side, self.parse_settings(&response)?, (target, expected))?;
        }
        // The command is not stored, so it has to arrive before the next kill.
        for level in LEVELS {
            self.receive(user, level).await?;
        }
        self.read_settings(user, port).await.map(drop)
    }

    /// Reads the settings of a user, and compares them.
    pub(super) async fn read_settings(&self, user: User, port: Port) -> anyhow::Result<SettingsList> {
        let body = json!({"uid": self.names.uid(user)});
        let response = self.post(self.api(user, port), "/conversations/settings/list", &body).await?;
        let list = array(&response)?.iter().map(|item| self.parse_settings(item)).collect::<anyhow::Result<_>>()?;
        compare("settings", user, &list, &self.model.settings(user))?;
        Ok(list)
    }

    pub(super) async fn check_unread_totals(&self) -> anyhow::Result<()> {
        let body = json!({"uids": self.names.uids(&USERS)});
        let response = self.post(self.backend(), "/conversations/unread", &body).await?;
        let expected = USERS.map(|user| json!({"uid": self.names.uid(user), "unread": self.model.unread_total(user)}));
        compare("unread totals", USERS, response, json!(expected))
    }

    pub(super) fn parse_settings(&self, item: &Value) -> anyhow::Result<(Target, ChatSettings)> {
        let time = |field: &'static str| item[field].as_i64().context(field);
        let settings = ChatSettings { muted_until: time("muted_until")?, pinned_at: time("pinned_at")? };
        Ok((self.names.target(item["channel_id"].as_str().unwrap_or_default())?, settings))
    }
}
