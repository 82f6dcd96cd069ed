//! Binds the plugin to the user of the setting `name`, so that it gets this user's messages.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::sync::{Mutex, watch};
use wk_plugin::{Error, Host};

use crate::failure::log;
use crate::settings::PLUGIN_NO;

#[derive(Debug, Default)]
pub(crate) struct Binding {
    /// The user that this process has bound.
    bound_uid: watch::Sender<Option<String>>,
    /// Held during a change, so that changes are made in order.
    change_lock: Mutex<()>,
}

/// Row of `GET /plugin/bind`.
#[derive(Deserialize)]
struct BoundUser {
    uid: String,
}

impl Binding {
    pub(crate) fn bound_uid(&self) -> Option<String> {
        self.bound_uid.borrow().clone()
    }

    /// Makes `uid` the only user of the plugin, or unbinds all users.
    pub(crate) async fn set(&self, host: &Host, uid: Option<&str>) -> Result<(), Error> {
        let _guard = self.change_lock.lock().await;
        // A plugin that has never had a name leaves the bindings alone: its settings may not have arrived yet.
        if uid.is_none() && self.bound_uid().is_none() {
            return Ok(());
        }
        let body = |uid: &str| json!({"plugin_no": PLUGIN_NO, "uid": uid});
        if let Some(uid) = uid {
            host.api::<IgnoredAny>("POST", "/user/update_plugin_no", &body(uid)).await?;
        }
        let users: Vec<BoundUser> =
            host.api("GET", &format!("/plugin/bind?plugin_no={PLUGIN_NO}"), &Value::Null).await?;
        for former in users.iter().filter(|user| Some(user.uid.as_str()) != uid) {
            host.api::<IgnoredAny>("POST", "/plugin/unbind", &body(&former.uid)).await?;
        }
        if self.bound_uid.send_replace(uid.map(str::to_owned)).as_deref() != uid {
            log(&format!("answers for {}", uid.unwrap_or("nobody")));
        }
        Ok(())
    }
}
