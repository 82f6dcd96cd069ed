//! `wk.api.v1.Access` (`proto/wk/api/v1/api.proto`): the service behind `wkctl manager password`. It runs on the link socket, which only root and the
//! node's user can open.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use wk_node::password;
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::access_server::{self, AccessServer};

use super::{ADMIN, SignIn};
use crate::actions::Action;

/// Maximum length of a password. The field on the sign-in page has the same limit. Unit: bytes.
const PASSWORD_BYTES_MAX: usize = 1000;

#[derive(Debug, Clone)]
pub struct Access(pub Arc<SignIn>);

impl Access {
    /// Creates the service for the link socket.
    pub fn into_service(self) -> AccessServer<Self> {
        AccessServer::new(self)
    }
}

#[tonic::async_trait]
impl access_server::Access for Access {
    async fn set_password(&self, request: Request<pb::SetPasswordRequest>) -> Result<Response<pb::SetPasswordReply>, Status> {
        if !self.0.password.is_empty() {
            return Err(Status::failed_precondition("manager.password in the configuration is the password of admin: change it there"));
        }
        if self.0.users.iter().any(|user| &*user.name == ADMIN) {
            return Err(Status::failed_precondition("auth.users in the configuration has an admin: change the password there"));
        }
        let given = request.into_inner().password;
        if given.len() > PASSWORD_BYTES_MAX || given.contains(char::is_control) {
            return Err(Status::invalid_argument("a password has at most 1,000 bytes, and no control characters"));
        }
        let file = self.0.file.clone();
        // Hashing a password takes time, so use a blocking thread.
        let set = tokio::task::spawn_blocking(move || {
            let made = if given.is_empty() { password::made()? } else { String::new() };
            file.set(if made.is_empty() { &given } else { &made }).map(|()| made)
        });
        let made = set.await.map_err(|err| Status::internal(err.to_string()))?;
        let password = made.map_err(|err| Status::internal(format!("the password was not changed: {err}")))?;
        tracing::info!(operator = ADMIN, "the password was changed");
        self.0.ledger.note("wkctl", &Action::SetPassword { name: ADMIN.into() }, "");
        Ok(Response::new(pb::SetPasswordReply { name: ADMIN.into(), password }))
    }
}

#[cfg(test)]
mod tests {
    use super::access_server::Access as _;
    use super::*;

    async fn set(sign_in: &Arc<SignIn>, password: &str) -> Result<pb::SetPasswordReply, Status> {
        let request = Request::new(pb::SetPasswordRequest { password: password.into() });
        Access(Arc::clone(sign_in)).set_password(request).await.map(Response::into_inner)
    }

    #[tokio::test]
    async fn a_new_password_is_made_or_taken_and_ends_sessions() {
        let data = tempfile::tempdir().unwrap();
        let mut config = wk_config::Config { data_dir: data.path().display().to_string(), ..wk_config::Config::default() };
        let sign_in = Arc::new(SignIn::open(&config, |_| String::new()));
        let from = std::net::IpAddr::from([127, 0, 0, 1]);
        let made = set(&sign_in, "").await.unwrap();
        let admin = sign_in.check(from, &made.name, &made.password).await.unwrap();
        let session = sign_in.session(&admin);
        assert!(sign_in.visitor(&session).is_some());
        assert_eq!(set(&sign_in, "my own").await.unwrap().password, "");
        assert!(sign_in.visitor(&session).is_none() && sign_in.check(from, ADMIN, "my own").await.is_ok());
        assert_eq!(set(&sign_in, "a\nb").await.unwrap_err().code(), tonic::Code::InvalidArgument);
        config.manager.password = wk_config::Secret::new("set");
        assert_eq!(set(&Arc::new(SignIn::open(&config, |_| String::new())), "").await.unwrap_err().code(), tonic::Code::FailedPrecondition);
    }
}
