//! Passes CONNECTs to the user workers, as [`crate::login_admission`] allows.

use wk_link::Kind;
use wk_link::item;

use super::Hub;
use crate::login_admission::{BucketOwners, ConnectItem};
use crate::messages::{CloseReason, Login};
use crate::reactor::Command;
use crate::session::{LoginState, Session};

impl Hub {
    pub(super) fn on_login(&mut self, mut login: Login) {
        self.shared.dec_pre_login_conns();
        let connect = &login.connect;
        let conn = login.location.conn;
        let body = self.encoder.encode(&item::Connect {
            conn,
            accepted_ms: login.accepted_ms,
            version: login.protocol.version().get(),
            json: login.protocol.is_json(),
            device_flag: connect.device_flag,
            client_timestamp_ms: connect.client_timestamp,
            device_id: &connect.device_id,
            uid: &connect.uid,
            token: &connect.token,
            client_key: &connect.client_key,
            peer_addr: &login.peer,
            token_requirement: self.settings.token_policy.requirement(&connect.uid),
        });
        self.logins.enqueue(conn, ConnectItem { bucket: login.bucket, body }, self.now_ms);
        self.sessions.insert(conn, Session::from_login(&mut login));
        self.admit_logins();
    }

    /// Applies a change of the user workers that own the buckets.
    pub fn set_user_workers(&mut self, owners: BucketOwners) {
        self.logins.set_owners(owners);
    }

    /// Closes the connections whose logins are queued, because a reexec cannot hand the queue over.
    pub(super) fn close_queued_logins(&mut self) {
        for session in self.sessions.values_mut().filter(|session| matches!(session.state, LoginState::Queued { .. })) {
            self.logins.cancel(session.location.conn, session.bucket);
            session.state = LoginState::Refused;
            self.commands.push(Command::Close(session.location, CloseReason::Refused));
        }
    }

    /// Sends the CONNECTs for which the workers have capacity.
    pub(super) fn admit_logins(&mut self) {
        while let Some((conn, connect)) = self.logins.admit_next(self.now_ms) {
            if let Some(session) = self.sessions.get_mut(&conn)
                && let LoginState::Queued { id } = &mut session.state
            {
                session.state = LoginState::Authenticating { id: id.take() };
                self.send_to_user_worker(connect.bucket, Kind::Connect, connect.body);
            } else {
                wk_telemetry::report_broken_invariant("a queued login has a session in that state");
            }
        }
    }

    /// Publishes the number of queued logins.
    pub(super) fn report_queued_logins(&mut self) {
        let queued = self.logins.queued_count();
        if queued > 0 {
            self.shared.on_logins_delayed(self.now_ms);
        }
        self.queued_logins_gauge.set(queued);
    }
}
