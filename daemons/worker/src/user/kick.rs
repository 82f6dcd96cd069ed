//! Kicks: which connections a login ends, and how (`docs/reference/client.md` §8.4).

use wk_proto::worker::v1::LogoutCause;
use wk_types::{DeviceLevel, Reason};

/// How a connection is ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KickAction {
    /// Reason of the DISCONNECT that is sent first; `None`: no packet.
    pub disconnect_reason: Option<Reason>,
    /// Text of the DISCONNECT.
    pub text: &'static str,
    /// Pause before the socket is closed. The session ends at once. Unit: ms.
    pub close_after_ms: u32,
    /// Cause that operators see; `None` if the user does not notice the kick.
    pub cause: Option<LogoutCause>,
}

/// Pause before a kicked connection is closed, in which an SDK can handle the DISCONNECT. Unit: ms.
pub const CLOSE_AFTER_MS: u32 = 2_000;
/// Pause after `POST /user/token` before a kicked connection is closed. Unit: ms.
pub const NEW_TOKEN_CLOSE_AFTER_MS: u32 = 10_000;
/// Text of the DISCONNECT when another device logs in.
pub const OTHER_DEVICE_TEXT: &str = "login in other device";
/// Text of the DISCONNECT when a token of level master is set.
pub const NEW_TOKEN_TEXT: &str = "账号在其他设备上登录";

/// Decides how a new login on `new_device` with `level` kicks an existing connection on `old_device`. Both have the
/// same uid and device flag. `None`: the existing connection stays open.
pub fn action_for_login(level: DeviceLevel, new_device: &str, old_device: &str) -> Option<KickAction> {
    match (level == DeviceLevel::MASTER, new_device == old_device) {
        (true, false) => Some(with_disconnect(OTHER_DEVICE_TEXT, LogoutCause::OtherDevice)),
        (_, true) => {
            Some(KickAction { disconnect_reason: None, text: "", close_after_ms: CLOSE_AFTER_MS, cause: None })
        }
        (false, false) => None,
    }
}

/// Kick that tells the client the reason.
const fn with_disconnect(text: &'static str, cause: LogoutCause) -> KickAction {
    KickAction {
        disconnect_reason: Some(Reason::CONNECT_KICK),
        text,
        close_after_ms: CLOSE_AFTER_MS,
        cause: Some(cause),
    }
}

/// Kick of every connection of a device flag by `POST /user/token` with level master.
pub const ON_NEW_TOKEN: KickAction =
    KickAction { close_after_ms: NEW_TOKEN_CLOSE_AFTER_MS, ..with_disconnect(NEW_TOKEN_TEXT, LogoutCause::NewToken) };
/// Kick of every connection of a device flag by `POST /user/device_quit`.
pub const ON_DEVICE_QUIT: KickAction = with_disconnect("", LogoutCause::NoToken);
/// Kick of one connection by `POST /conn/kick`.
pub const BY_OPERATOR: KickAction = with_disconnect("server kick", LogoutCause::Kicked);
/// Kick of one connection by `POST /conn/remove`.
pub const SILENT: KickAction =
    KickAction { disconnect_reason: None, text: "", close_after_ms: 0, cause: Some(LogoutCause::Kicked) };
/// Kick of a connection above `limits.connectionsPerUser`. COMPAT: after a DISCONNECT, phone SDKs erase their token.
pub const OVER_LIMIT: KickAction = KickAction { cause: Some(LogoutCause::ConnectionLimit), ..SILENT };

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_kick_depends_on_level_and_device() {
        let other = action_for_login(DeviceLevel::MASTER, "new", "old");
        let cause = Some(LogoutCause::OtherDevice);
        assert_eq!(
            other,
            Some(KickAction {
                disconnect_reason: Some(Reason(12)),
                text: "login in other device",
                close_after_ms: 2000,
                cause
            })
        );
        let silent = Some(KickAction { disconnect_reason: None, text: "", close_after_ms: 2000, cause: None });
        assert_eq!(action_for_login(DeviceLevel::MASTER, "same", "same"), silent);
        assert_eq!(action_for_login(DeviceLevel::SLAVE, "same", "same"), silent);
        assert_eq!(action_for_login(DeviceLevel::SLAVE, "new", "old"), None);
    }
}
