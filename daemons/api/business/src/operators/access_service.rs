//! `wk.api.v1.Access` (`proto/wk/api/v1/api.proto`): serves `wkctl manager password`, and the audit entry of
//! `wkctl backup`. It runs on the link socket, which only root and the node's user can open.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::access_server::{self, AccessServer};
use wk_topology::password;

use super::{ADMIN, Authenticator};
use crate::audit_actions::Action;

/// Maximum length of a password. The field on the sign-in page has the same limit. Unit: bytes.
const PASSWORD_BYTES_MAX: usize = 1000;

#[derive(Debug, Clone)]
pub struct AccessService(pub Arc<Authenticator>);

impl AccessService {
    /// Creates the service for the link socket.
    pub fn into_service(self) -> AccessServer<Self> {
        AccessServer::new(self)
    }
}

#[tonic::async_trait]
impl access_server::Access for AccessService {
    async fn set_password(
        &self,
        request: Request<pb::SetPasswordRequest>,
    ) -> Result<Response<pb::SetPasswordReply>, Status> {
        if !self.0.admin_password.is_empty() {
            return Err(Status::failed_precondition(
                "manager.password in the configuration is the password of admin: change it there",
            ));
        }
        if self.0.configured.iter().any(|user| &*user.name == ADMIN) {
            return Err(Status::failed_precondition(
                "auth.users in the configuration has an admin: change the password there",
            ));
        }
        let requested = request.into_inner().password;
        if requested.len() > PASSWORD_BYTES_MAX || requested.contains(char::is_control) {
            return Err(Status::invalid_argument("a password has at most 1,000 bytes, and no control characters"));
        }
        let password_file = self.0.password_file.clone();
        // Hashing a password takes time, so use a blocking thread.
        let task = tokio::task::spawn_blocking(move || {
            let generated = if requested.is_empty() { password::generate()? } else { String::new() };
            password_file.set(if generated.is_empty() { &requested } else { &generated }).map(|()| generated)
        });
        let generated = task.await.map_err(|err| Status::internal(err.to_string()))?;
        let password = generated.map_err(|err| Status::internal(format!("the password was not changed: {err}")))?;
        tracing::info!(operator = ADMIN, "the password was changed");
        self.0.audit_log.record("wkctl", &Action::SetPassword { name: ADMIN.into() }, "");
        Ok(Response::new(pb::SetPasswordReply { name: ADMIN.into(), password }))
    }

    async fn record_backup(
        &self,
        request: Request<pb::RecordBackupRequest>,
    ) -> Result<Response<pb::RecordBackupReply>, Status> {
        let pb::RecordBackupRequest { node, target, user } = request.into_inner();
        let action = Action::StartBackup { node: node.to_string().into(), target: target.into(), account: user.into() };
        let audit_log = self.0.audit_log.clone();
        let task = tokio::task::spawn_blocking(move || audit_log.record("wkctl", &action, ""));
        task.await.map_err(|err| Status::internal(err.to_string()))?;
        Ok(Response::new(pb::RecordBackupReply {}))
    }
}

#[cfg(test)]
mod tests {
    use super::access_server::Access as _;
    use super::*;

    async fn call_set_password(auth: &Arc<Authenticator>, password: &str) -> Result<pb::SetPasswordReply, Status> {
        let request = Request::new(pb::SetPasswordRequest { password: password.into() });
        AccessService(Arc::clone(auth)).set_password(request).await.map(Response::into_inner)
    }

    #[tokio::test]
    async fn set_password_generates_or_stores_and_ends_sessions() {
        let data_dir = tempfile::tempdir().unwrap();
        let mut config =
            wk_config::Config { data_dir: data_dir.path().display().to_string(), ..wk_config::Config::default() };
        let auth = Arc::new(Authenticator::open(&config, |_| String::new()));
        let address = std::net::IpAddr::from([127, 0, 0, 1]);
        let generated = call_set_password(&auth, "").await.unwrap();
        let admin = auth.sign_in(address, &generated.name, &generated.password).await.unwrap();
        let session = auth.issue_session(&admin);
        assert!(auth.verify_session(&session).is_some());
        assert_eq!(call_set_password(&auth, "my own").await.unwrap().password, "");
        assert!(auth.verify_session(&session).is_none());
        assert!(auth.sign_in(address, ADMIN, "my own").await.is_ok());
        assert_eq!(call_set_password(&auth, "a\nb").await.unwrap_err().code(), tonic::Code::InvalidArgument);
        config.manager.password = wk_config::Secret::new("set");
        assert_eq!(
            call_set_password(&Arc::new(Authenticator::open(&config, |_| String::new())), "").await.unwrap_err().code(),
            tonic::Code::FailedPrecondition
        );
    }
}
