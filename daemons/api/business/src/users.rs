//! Users: tokens, devices, presence.

use std::time::Duration;

use tokio::time::sleep;
use wk_proto::worker::v1 as pb;
use wk_types::SYSTEM_UID;
use wk_types::channel::has_special_chars;
use wk_types::limits::ID_BYTES_MAX;

use crate::dto::{DeviceQuit, OnlineStatus, Status, UpdateToken};
use crate::error::{ApiError, GENERIC_FAILURE, account_write_error, internal_error};
use crate::node::Node;
use crate::restrictions::check_uid;

const SIGN_OUT_FAILED: &str = "the sign-out may not be stored, so tokens may still be valid: send it again";

/// `POST /user/token`: the worker that owns the uid stores the token and kicks older devices.
///
/// # Errors
/// [`ApiError`] for an illegal request or when the owner is out of reach.
pub async fn set_token(node: &dyn Node, request: UpdateToken) -> Result<Status, ApiError> {
    validate_token_request(&request)?;
    let request = pb::SetTokenRequest {
        uid: request.uid,
        token: request.token,
        device_flag: request.device_flag.into(),
        device_level: request.device_level.into(),
    };
    let status = node.set_token(request).await.map_err(|err| account_write_error(GENERIC_FAILURE, &err))?;
    Ok(Status { status })
}

fn validate_token_request(request: &UpdateToken) -> Result<(), ApiError> {
    if request.uid.is_empty() {
        return Err(ApiError::bad_request("uid不能为空！"));
    }
    if request.token.is_empty() {
        return Err(ApiError::bad_request("token不能为空！"));
    }
    if has_special_chars(&request.uid) {
        return Err(ApiError::bad_request("uid不能包含特殊字符！"));
    }
    if request.uid == SYSTEM_UID {
        return Err(ApiError::bad_request("系统账号不允许更新token！"));
    }
    Ok(())
}

/// `POST /user/device_quit`. `signs_tokens`: backends sign tokens, which only this request can revoke.
///
/// # Errors
/// [`ApiError::NotStored`] if the sign-out may not be stored. The worker kicks the devices even then.
pub async fn sign_out(node: &dyn Node, request: DeviceQuit, signs_tokens: bool) -> Result<Status, ApiError> {
    // COMPAT: nobody can log in with such a uid, so there is nothing to do.
    if !(1..=ID_BYTES_MAX).contains(&request.uid.len()) {
        return Ok(Status::OK);
    }
    // COMPAT: the original truncates the flag to a byte.
    let device_flag = if request.device_flag == -1 { -1 } else { i32::from(request.device_flag.to_le_bytes()[0]) };
    let revokes = signs_tokens && check_uid(&request.uid).is_ok();
    if let Err(err) = node.sign_out(pb::QuitRequest { uid: request.uid, device_flag }).await {
        return Err(match account_write_error(GENERIC_FAILURE, &err) {
            disk_full @ ApiError::NotStored(_) => disk_full,
            _ => ApiError::NotStored(SIGN_OUT_FAILED),
        });
    }
    if revokes {
        sleep_to_next_second(node).await;
    }
    Ok(Status::OK)
}

/// Waits until the next second begins. Most libraries write `iat` in whole seconds, so a token from the second of a
/// sign-out counts as revoked.
pub(crate) async fn sleep_to_next_second(node: &dyn Node) {
    sleep(Duration::from_millis(1_001 - node.status().clock.now_ms().unsigned_abs() % 1_000)).await;
}

/// `POST /user/onlinestatus`: one entry per live connection, users in the order they were asked for.
///
/// # Errors
/// [`ApiError`] when a user worker cannot be reached, or does not yet know all connections of its users.
pub async fn online_status(node: &dyn Node, uids: Vec<String>) -> Result<Vec<OnlineStatus>, ApiError> {
    let order: std::collections::HashMap<String, usize> =
        uids.iter().cloned().rev().zip((0..uids.len()).rev()).collect();
    let mut conns = node.online_conns(uids).await.map_err(|err| internal_error("获取在线状态失败！", &err))?;
    conns.sort_by_key(|conn| order.get(&conn.uid).copied());
    Ok(conns.into_iter().map(|conn| OnlineStatus { uid: conn.uid, device_flag: conn.device_flag, online: 1 }).collect())
}
