//! Identifies operators on a node that reaches no serving node. It only reads the local replica of that node's files.
//!
//! The audit log cannot record such a sign-in, so it gives a *pass* instead of a session. A pass opens only the page
//! about the outage.

use ring::hmac::{HMAC_SHA256, Key};
use wk_os::clock::unix_s;

use super::token::verify;
use super::{Authenticator, SECRET_FILE, SignInError, SignInOrigin};
use crate::limits::SESSION_TTL;

/// An [`Authenticator`] that has its signing key, and so creates no file.
#[derive(Debug, Clone, Copy)]
pub struct OutageAccess<'a>(&'a Authenticator);

impl<'a> OutageAccess<'a> {
    /// `None`: this node has no replica of the key, so nobody can be identified.
    pub fn open(authenticator: &'a Authenticator) -> Option<Self> {
        if authenticator.jwt_secret.is_empty() && authenticator.signing_key.get().is_none() {
            let secret =
                wk_protected_files::read(&authenticator.dir.join(SECRET_FILE)).ok()?.filter(|key| !key.is_empty())?;
            authenticator.signing_key.get_or_init(|| Key::new(HMAC_SHA256, &secret));
        }
        Some(Self(authenticator))
    }

    /// See [`Authenticator::cookie_name_suffix`].
    pub fn cookie_name_suffix(self) -> String {
        self.0.cookie_name_suffix()
    }

    /// See [`Authenticator::browser_id`].
    pub fn browser_id(self, cookie: &str, name: &str) -> Option<u64> {
        self.0.browser_id(cookie, name)
    }

    /// Returns a pass for the operator with this name and password.
    pub async fn sign_in(self, origin: SignInOrigin, name: &str, password: &str) -> Result<String, SignInError> {
        let verified = self.0.verify_credentials(origin, name, password).await;
        if verified == Err(SignInError::InvalidCredentials) {
            tracing::warn!(operator = name, from = %origin.address, "sign in refused");
        }
        verified?;
        let operator = self.0.operator(name).ok_or(SignInError::InvalidCredentials)?;
        tracing::info!(operator = name, from = %origin.address, "signed in to the outage page");
        Ok(self.0.issue(&operator, SESSION_TTL, self.pass_fingerprint(name)).0)
    }

    /// Whether a cookie is a valid session or pass.
    pub fn admits(self, cookie: &str) -> bool {
        let Ok(claims) = verify(self.0.load_signing_key(), cookie, unix_s()) else { return false };
        let name = &claims.username;
        let is_valid = [self.0.fingerprint(name), self.pass_fingerprint(name)].contains(&claims.fingerprint);
        is_valid && self.0.operator(name).is_some()
    }

    fn pass_fingerprint(self, name: &str) -> String {
        format!("outage {}", self.0.fingerprint(name))
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use wk_config::Secret;

    use super::*;

    #[tokio::test]
    async fn pass_opens_only_the_outage_page() {
        let dir = tempfile::tempdir().unwrap();
        let mut config =
            wk_config::Config { root_dir: dir.path().display().to_string(), ..wk_config::Config::default() };
        config.auth.users = vec![Secret::new("ann:right:*")];
        let follower = Authenticator::new(&config, |_| String::new());
        std::fs::create_dir_all(&follower.dir).unwrap();
        assert!(OutageAccess::open(&follower).is_none(), "only the serving node creates the key");

        let serving = Authenticator::open(&config, |_| String::new());
        let access = OutageAccess::open(&follower).unwrap();
        let origin = IpAddr::from([127, 0, 0, 1]).into();
        assert_eq!(access.sign_in(origin, "ann", "wrong").await, Err(SignInError::InvalidCredentials));
        let pass = access.sign_in(origin, "ann", "right").await.unwrap();
        assert!(access.admits(&pass));
        assert!(serving.verify_session(&pass).is_none());
        assert!(serving.verify_token(&pass).is_err());

        let ann = serving.operator("ann").unwrap();
        assert!(access.admits(&serving.issue_session(&ann)));
        assert!(!access.admits(&serving.issue_browser_cookie(&ann)));
    }
}
