//! Logins: CONNECT to CONNACK, and kicks (`docs/reference/semantics.md` §2).

use std::sync::Arc;

use smallvec::SmallVec;
use wk_link::item;
use wk_proto::worker::v1::Cause;
use wk_rpc::ClusterClock;
use wk_types::{ConnId, DeviceFlag, DeviceLevel, Reason};
use wk_wire::Version;

use super::cache::{RowKind, Session};
use super::handler::{HandleOutcome, Output, UserWorker, WorkItem};
use super::login::Credential;
use super::parking::ParkedKick;
use super::{kick, login};
use crate::gateways;
use crate::limits::CLOCK_STATE_AGE_MS_MAX;
use crate::types::{Now, SettleToken};

/// Result of an accepted login.
struct AcceptedLogin {
    level: DeviceLevel,
    keys: login::KeyExchange,
    has_valid_token: bool,
}

impl UserWorker {
    /// Handles one CONNECT.
    pub(super) fn handle_connect(
        &mut self,
        work_item: &WorkItem,
        connect: &item::Connect<'_>,
        now: Now,
        output: &mut impl Output,
    ) -> HandleOutcome {
        if let Some(session) = self.presence.get(connect.conn) {
            // A replay. The gateway has registered the session, so it already has the CONNACK with these keys.
            self.report_presence(session, true, Some(work_item.settle_token), now, output);
            output.settle(work_item.settle_token);
            return HandleOutcome::Done;
        }
        if !self.gateways.has_all_snapshots() {
            self.park(work_item, output);
            return HandleOutcome::Done;
        }
        let mut credential = login::required_credential(&self.rules, connect);
        if credential == Credential::TokenIfSet {
            let Some(has_token) = self.row_cache.has_token(connect.uid) else {
                return HandleOutcome::NeedsRow(RowKind::User);
            };
            credential = if has_token { Credential::Token } else { Credential::None };
        }
        let mut device = None;
        if credential == Credential::Token {
            let Some(row) = self.row_cache.device(connect.uid, connect.device_flag) else {
                return HandleOutcome::NeedsRow(RowKind::Device(connect.device_flag));
            };
            device = row;
        }
        if credential == Credential::Token
            && !DeviceFlag::STANDARD.contains(&connect.device_flag)
            && self.rules.token_keys.may_have_signed(connect.token)
        {
            // Signing out all devices writes only the rows of the standard classes, but it revokes the signed tokens of
            // all classes.
            let mut all_quit_ms = i64::MAX;
            for flag in DeviceFlag::STANDARD {
                let Some(row) = self.row_cache.device(connect.uid, flag) else {
                    return HandleOutcome::NeedsRow(RowKind::Device(flag));
                };
                all_quit_ms = all_quit_ms.min(row.map_or(0, |row| row.quit_ms));
            }
            let device = device.get_or_insert_default();
            device.quit_ms = device.quit_ms.max(all_quit_ms);
        }
        if let Some(device) = device.as_mut().filter(|device| ClusterClock::is_future(device.quit_ms, now.unix_ms)) {
            if self.clock_read_at_ms.abs_diff(now.unix_ms) > CLOCK_STATE_AGE_MS_MAX {
                // The reply to any lookup has the current state of the clocks.
                return HandleOutcome::NeedsRow(RowKind::Restrictions);
            }
            device.quit_ms = self.clock.limit_to_past(device.quit_ms, now.unix_ms);
        }
        let Some(restrictions) = self.row_cache.restrictions(connect.uid, now.unix_ms) else {
            return HandleOutcome::NeedsRow(RowKind::Restrictions);
        };
        let verdict = login::authenticate(&self.rules, credential, connect, device.as_ref(), restrictions, now.unix_ms);
        match verdict.and_then(|level| {
            Ok(AcceptedLogin {
                level,
                keys: login::negotiate_keys(&self.rules, connect)?,
                has_valid_token: credential != Credential::None,
            })
        }) {
            Ok(accepted) => self.accept_login(work_item, connect, &accepted, now, output),
            Err(reason) => {
                let cause =
                    login::refusal_cause(&self.rules, credential, connect, device.as_ref(), reason, now.unix_ms);
                let mut detail = String::new();
                if cause == Cause::SignedToken
                    && let Err(refusal) = login::token_level(&self.rules, connect, device.as_ref(), now.unix_ms)
                {
                    refusal.log(connect.uid);
                    detail = refusal.to_string();
                }
                self.refused_logins.record(connect, reason, (cause, detail), now.unix_ms);
                self.refuse_connect(work_item.settle_token, connect, reason, now, output);
            }
        }
        HandleOutcome::Done
    }

    fn accept_login(
        &mut self,
        work_item: &WorkItem,
        connect: &item::Connect<'_>,
        accepted: &AcceptedLogin,
        now: Now,
        output: &mut impl Output,
    ) {
        let AcceptedLogin { level, keys, has_valid_token } = accepted;
        let level = *level;
        let has_valid_token = *has_valid_token;
        let same_flag = self
            .presence
            .user_sessions(connect.uid)
            .filter(|session| session.device_flag == connect.device_flag && !session.kicked);
        let kicks: SmallVec<(ConnId, kick::KickAction), 2> = same_flag
            .filter_map(|session| {
                Some((session.conn, kick::action_for_login(level, connect.device_id, &session.device_id)?))
            })
            .collect();
        for (conn, action) in kicks {
            self.kick(conn, action, now, output);
        }
        self.kick_oldest_over_limit(connect, now, output);
        let session = Session {
            conn: connect.conn,
            gateway: work_item.sender.gateway_incarnation(),
            uid: Arc::from(connect.uid),
            device_id: connect.device_id.into(),
            device_flag: connect.device_flag,
            device_level: level,
            keys: keys.session_keys,
            has_valid_token,
            supports_events: gateways::supports_events(connect.json, Version::negotiate(connect.version)),
            login_ms: now.mono_ms,
            kicked: false,
        };
        self.presence.insert(session.clone());
        self.report_presence(&session, true, Some(work_item.settle_token), now, output);
        self.counts.logins += 1;
        let (aes_key, aes_iv) =
            keys.session_keys.map_or(([0; 16], [0; 16]), |session_keys| split_key_iv(&session_keys.to_bytes()));
        let connack = item::Connack {
            conn: connect.conn,
            reason: Reason::SUCCESS,
            device_level: level,
            encrypted: keys.session_keys.is_some(),
            time_diff_ms: now.unix_ms.saturating_sub(connect.client_timestamp_ms),
            aes_key,
            aes_iv,
            server_key: &keys.server_key,
            salt: &keys.salt,
            has_valid_token,
        };
        output.send_connack(&connack, work_item.settle_token);
    }

    /// Closes as many connections as needed for a new one to stay within `limits.connectionsPerUser`.
    fn kick_oldest_over_limit(&mut self, connect: &item::Connect<'_>, now: Now, output: &mut impl Output) {
        let Some(others_max) = self.rules.connections_per_user.checked_sub(1) else { return };
        let sessions = self.presence.user_sessions(connect.uid);
        let same_flag = sessions.filter(|session| session.device_flag == connect.device_flag && !session.kicked);
        let mut logins: Vec<(u64, ConnId)> = same_flag.map(|session| (session.login_ms, session.conn)).collect();
        logins.sort_by_key(|(login_ms, _)| *login_ms);
        logins.truncate(logins.len().saturating_sub(others_max));
        for (_, conn) in logins {
            self.kick(conn, kick::OVER_LIMIT, now, output);
        }
    }

    pub(super) fn refuse_connect(
        &mut self,
        settle_token: SettleToken,
        connect: &item::Connect<'_>,
        reason: Reason,
        now: Now,
        output: &mut impl Output,
    ) {
        self.counts.refused_logins += 1;
        let connack = item::Connack {
            conn: connect.conn,
            reason,
            device_level: DeviceLevel::SLAVE,
            encrypted: false,
            time_diff_ms: now.unix_ms.saturating_sub(connect.client_timestamp_ms),
            aes_key: [0; 16],
            aes_iv: [0; 16],
            server_key: "",
            salt: "",
            has_valid_token: false,
        };
        output.send_connack(&connack, settle_token);
    }

    fn kick(&mut self, conn: ConnId, action: kick::KickAction, now: Now, output: &mut impl Output) {
        self.counts.kicks += 1;
        if let Some(session) = self.presence.get(conn).filter(|session| !session.kicked)
            && let Some(cause) = action.cause
        {
            self.logouts.record(session, cause, now.unix_ms);
        }
        self.presence.mark_kicked(conn);
        output.send_kick(&item::Kick {
            conn,
            disconnect_reason: action.disconnect_reason,
            text: action.text,
            close_after_ms: action.close_after_ms,
        });
    }

    /// Kicks all connections of a uid that have one of these flags. Used by the api. If a gateway has not reported its
    /// sessions yet, the kick is repeated when it has.
    pub fn kick_devices(
        &mut self,
        uid: &str,
        flags: &[DeviceFlag],
        action: kick::KickAction,
        now: Now,
        output: &mut impl Output,
    ) {
        if !self.gateways.has_all_snapshots() {
            self.park_kick(ParkedKick { uid: uid.into(), flags: flags.into(), action });
        }
        let conns: SmallVec<ConnId, 4> = self
            .presence
            .user_sessions(uid)
            .filter(|session| flags.contains(&session.device_flag))
            .map(|session| session.conn)
            .collect();
        for conn in conns {
            self.kick(conn, action, now, output);
        }
    }

    /// Kicks one connection, if it belongs to this user. Used by the api.
    pub fn kick_conn(&mut self, uid: &str, conn: ConnId, action: kick::KickAction, now: Now, output: &mut impl Output) {
        if self.presence.get(conn).is_some_and(|session| *session.uid == *uid) {
            self.kick(conn, action, now, output);
        }
    }
}

fn split_key_iv(bytes: &[u8; 32]) -> ([u8; 16], [u8; 16]) {
    let (key, iv) = bytes.split_at(16);
    (key.try_into().unwrap_or_default(), iv.try_into().unwrap_or_default())
}
