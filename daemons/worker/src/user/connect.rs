//! Logins: CONNECT to CONNACK, and kicks (`docs/protocol/semantics.md` §2).

use std::sync::Arc;

use smallvec::SmallVec;
use wk_link::item;
use wk_proto::worker::v1::Cause;
use wk_types::{ConnId, DeviceFlag, DeviceLevel, Reason};

use super::cache::{Session, Want};
use super::handle::{Out, Step, Users, Work};
use super::login::Proof;
use super::{kick, login};
use crate::origin::{Now, Origin};

/// Result of an accepted login.
struct Access {
    level: DeviceLevel,
    keys: login::Keys,
    /// The user has shown a valid token.
    proven: bool,
}

impl Users {
    /// Handles one CONNECT.
    pub(super) fn connect(&mut self, work: &Work, c: &item::Connect<'_>, now: Now, out: &mut impl Out) -> Step {
        if let Some(session) = self.presence.get(c.conn) {
            // A replay. The gateway has registered the session, so it already has the CONNACK with these keys.
            self.tell(session, true, Some(work.origin), now, out);
            out.settle(work.origin);
            return Step::Done;
        }
        if !self.gateways.complete() {
            self.park(work, out);
            return Step::Done;
        }
        let mut proof = login::proof(&self.rules, c.uid);
        if proof == Proof::TokenOnceSet {
            let Some(has_token) = self.rows.has_token(c.uid) else { return Step::Need(Want::User) };
            proof = if has_token { Proof::Token } else { Proof::None };
        }
        let mut device = match (proof == Proof::Token).then(|| self.rows.device(c.uid, c.device_flag)) {
            None => None,
            Some(None) => return Step::Need(Want::Device(c.device_flag)),
            Some(Some(row)) => row,
        };
        if proof == Proof::Token && !DeviceFlag::STANDARD.contains(&c.device_flag) && self.rules.token_keys.may_have_signed(c.token) {
            // Signing out all devices writes only the rows of the standard classes, but it revokes the signed tokens of all classes.
            let mut everywhere_ms = i64::MAX;
            for flag in DeviceFlag::STANDARD {
                let Some(row) = self.rows.device(c.uid, flag) else { return Step::Need(Want::Device(flag)) };
                everywhere_ms = everywhere_ms.min(row.map_or(0, |row| row.quit_ms));
            }
            let device = device.get_or_insert_default();
            device.quit_ms = device.quit_ms.max(everywhere_ms);
        }
        let Some(info) = self.rows.info(c.uid, now.unix_ms) else { return Step::Need(Want::Info) };
        let verdict = login::admit(&self.rules, proof, c, device.as_ref(), info, now.unix_ms);
        match verdict.and_then(|level| Ok(Access { level, keys: login::agree(&self.rules, c)?, proven: proof != Proof::None })) {
            Ok(access) => self.let_in(work, c, &access, now, out),
            Err(reason) => {
                let cause = login::cause(&self.rules, proof, c, device.as_ref(), reason, now.unix_ms);
                let refusal =
                    (cause == Cause::SignedToken).then(|| login::level(&self.rules, c, device.as_ref(), now.unix_ms).err()).flatten();
                let detail = refusal.inspect(|refusal| refusal.log(c.uid)).map(|refusal| refusal.to_string()).unwrap_or_default();
                self.refused.note(c, reason, (cause, detail), now.unix_ms);
                self.refuse_connect(work.origin, c, reason, now, out);
            }
        }
        Step::Done
    }

    fn let_in(&mut self, work: &Work, c: &item::Connect<'_>, access: &Access, now: Now, out: &mut impl Out) {
        let Access { level, keys, proven } = access;
        let (level, proven) = (*level, *proven);
        let same_flag = self.presence.of(c.uid).filter(|s| s.flag == c.device_flag && !s.kicked);
        let orders: SmallVec<[(ConnId, kick::Order); 2]> =
            same_flag.filter_map(|s| Some((s.conn, kick::by_login(level, c.device_id, &s.device_id)?))).collect();
        for (conn, order) in orders {
            self.kick(conn, order, now, out);
        }
        let session = Session {
            conn: c.conn,
            gateway: work.sender.life(),
            uid: Arc::from(c.uid),
            device_id: c.device_id.into(),
            flag: c.device_flag,
            level,
            keys: keys.keys,
            proven,
            kicked: false,
        };
        self.presence.insert(session.clone());
        self.tell(&session, true, Some(work.origin), now, out);
        self.counts.logins += 1;
        let (aes_key, aes_iv) = keys.keys.map_or(([0; 16], [0; 16]), |k| halves(&k.to_bytes()));
        let x = item::Connack {
            conn: c.conn,
            reason: Reason::SUCCESS,
            device_level: level,
            encrypted: keys.keys.is_some(),
            time_diff_ms: now.unix_ms.saturating_sub(c.client_timestamp_ms),
            aes_key,
            aes_iv,
            server_key: &keys.server_key,
            salt: &keys.salt,
            proven,
        };
        out.connack(&x, work.origin);
    }

    pub(super) fn refuse_connect(&mut self, origin: Origin, c: &item::Connect<'_>, reason: Reason, now: Now, out: &mut impl Out) {
        self.counts.refused_logins += 1;
        let x = item::Connack {
            conn: c.conn,
            reason,
            device_level: DeviceLevel::SLAVE,
            encrypted: false,
            time_diff_ms: now.unix_ms.saturating_sub(c.client_timestamp_ms),
            aes_key: [0; 16],
            aes_iv: [0; 16],
            server_key: "",
            salt: "",
            proven: false,
        };
        out.connack(&x, origin);
    }

    fn kick(&mut self, conn: ConnId, order: kick::Order, now: Now, out: &mut impl Out) {
        self.counts.kicks += 1;
        if let (Some(session), Some(cause)) = (self.presence.get(conn).filter(|session| !session.kicked), order.cause) {
            self.logouts.note(session, cause, now.unix_ms);
        }
        self.presence.kicked(conn);
        out.kick(&item::Kick { conn, disconnect: order.disconnect, text: order.text, close_after_ms: order.close_after_ms });
    }

    /// Kicks all connections of a uid that have one of these flags. Used by the api.
    pub fn kick_flags(&mut self, uid: &str, flags: &[DeviceFlag], order: kick::Order, now: Now, out: &mut impl Out) {
        let conns: SmallVec<[ConnId; 4]> = self.presence.of(uid).filter(|s| flags.contains(&s.flag)).map(|s| s.conn).collect();
        for conn in conns {
            self.kick(conn, order, now, out);
        }
    }

    /// Kicks one connection, if it belongs to this user. Used by the api.
    pub fn kick_conn(&mut self, uid: &str, conn: ConnId, order: kick::Order, now: Now, out: &mut impl Out) {
        if self.presence.get(conn).is_some_and(|session| *session.uid == *uid) {
            self.kick(conn, order, now, out);
        }
    }
}

fn halves(bytes: &[u8; 32]) -> ([u8; 16], [u8; 16]) {
    let (key, iv) = bytes.split_at(16);
    (key.try_into().unwrap_or_default(), iv.try_into().unwrap_or_default())
}
