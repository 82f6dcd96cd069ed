//! Operators of this node: names, passwords, rights and sessions (`docs/reference/http.md` §10).
//!
//! Operators come from `auth.users`, or were created in the manager's pages ([`stored_operators`]). There is also
//! [`ADMIN`], whose password is `manager.password`, or is generated at the first start. [`manage`] changes operators.

pub mod access_service;
pub mod manage;
pub mod outage_access;
pub mod rights;
mod sign_in_limiter;
pub mod stored_operators;
mod token;

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ring::hmac::{self, HMAC_SHA256, Key};
use tokio::sync::Semaphore;
use wk_config::Secret;
use wk_os::clock::unix_s;
use wk_proto::reasons;
use wk_telemetry::LogRateLimiter;
use wk_topology::password::{self, PasswordFile};

use crate::audit_actions::Action;
use crate::audit_log::{AuditLog, DescribeAction};
use crate::infra::text::{constant_time_eq, fnv1a64, hex};
use crate::limits::{KNOWN_BROWSER_TTL, SESSION_TTL, SIGN_IN_AUDIT_INTERVAL};
pub use rights::Rights;
use sign_in_limiter::SignInLimiter;
pub use sign_in_limiter::SignInOrigin;
use stored_operators::{OperatorStore, StoredOperator};
use token::{Claims, verify};
pub use wk_token::TokenError;
use wk_token::sign;

/// Name of the operator that needs no entry in `auth.users`.
pub const ADMIN: &str = "admin";

/// Fingerprint in the cookie of a known browser. It distinguishes this cookie from a session.
const BROWSER_FINGERPRINT: &str = "browser";

/// File with the generated signing key.
const SECRET_FILE: &str = "jwt.secret";

/// Maximum length of an attempted name in the audit log. Unit: characters.
const AUDITED_NAME_CHARS_MAX: usize = 100;

/// An operator who has signed in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operator {
    /// Name as in `auth.users`.
    pub name: Arc<str>,
    /// Rights of the operator.
    pub rights: Rights,
}

/// Reason for a refused sign-in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignInError {
    /// Wrong name or password. The response does not say which one.
    InvalidCredentials,
    /// Too many attempts. The next one is allowed after this time.
    RateLimited(Duration),
}

struct ConfiguredOperator {
    name: Arc<str>,
    password: String,
    rights: Rights,
}

/// Source of an operator's account.
enum Account<'a> {
    /// `auth.users`.
    Configured(&'a ConfiguredOperator),
    /// [`ADMIN`].
    Admin,
    /// Created in the pages.
    Stored(StoredOperator),
}

/// Operators and their sessions.
pub struct Authenticator {
    configured: Vec<ConfiguredOperator>,
    store: OperatorStore,
    /// `manager.password`. Empty: the password in `password_file` is used.
    admin_password: Secret,
    password_file: PasswordFile,
    /// `jwt.secret`. Empty: the secret in `dir` is used.
    jwt_secret: Secret,
    dir: PathBuf,
    signing_key: OnceLock<Key>,
    issuer: String,
    token_ttl: Duration,
    limiter: Mutex<SignInLimiter>,
    /// Limits how many refused attempts the audit log records.
    refusal_audit_limit: LogRateLimiter,
    /// Record of the operators' actions.
    pub audit_log: AuditLog,
    /// Allows one password hash at a time, because each needs 19 MiB.
    hash_permits: Arc<Semaphore>,
}

impl std::fmt::Debug for Authenticator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authenticator").field("users", &self.configured.len()).finish_non_exhaustive()
    }
}

impl Authenticator {
    /// Like [`Self::new`], followed by [`Self::load_signing_key`].
    #[must_use]
    pub fn open(config: &wk_config::Config, describe: DescribeAction) -> Self {
        let authenticator = Self::new(config, describe);
        authenticator.load_signing_key();
        authenticator
    }

    /// Creates the operators of a configuration, without opening a file. `describe` describes an action for the audit
    /// log.
    #[must_use]
    pub fn new(config: &wk_config::Config, describe: DescribeAction) -> Self {
        Self {
            configured: config.auth.users.iter().filter_map(parse_configured_operator).collect(),
            admin_password: config.manager.password.clone(),
            password_file: PasswordFile::in_data_dir(&config.data_path()),
            store: OperatorStore::open(&config.data_path()),
            jwt_secret: config.jwt.secret.clone(),
            dir: config.data_path().join("api"),
            signing_key: OnceLock::new(),
            issuer: config.jwt.issuer.clone(),
            token_ttl: config.jwt.expire,
            limiter: Mutex::default(),
            refusal_audit_limit: LogRateLimiter::every(SIGN_IN_AUDIT_INTERVAL),
            audit_log: AuditLog::open(&config.data_path(), describe),
            hash_permits: Arc::new(Semaphore::new(1)),
        }
    }

    /// Returns the key that signs sessions. The first call reads or creates its file, so only the serving node may call
    /// this. Until then [`Self::verify_token`] accepts no token.
    pub fn load_signing_key(&self) -> &Key {
        self.signing_key.get_or_init(|| {
            let secret = match self.jwt_secret.expose() {
                "" => load_or_create_secret(&self.dir).unwrap_or_else(|err| {
                    tracing::warn!(%err, folder = %self.dir.display(),
                        "operators have to sign in again after each restart of the api");
                    random_secret().unwrap_or_default()
                }),
                configured => configured.to_owned(),
            };
            Key::new(HMAC_SHA256, secret.as_bytes())
        })
    }

    /// Signs in the operator with this name and password. A wrong name takes as long as a wrong password.
    pub async fn sign_in(
        &self,
        origin: impl Into<SignInOrigin>,
        name: &str,
        provided_password: &str,
    ) -> Result<Operator, SignInError> {
        let origin = origin.into();
        let from = origin.address;
        if let Err(err) = self.verify_credentials(origin, name, provided_password).await {
            if err == SignInError::InvalidCredentials {
                tracing::warn!(operator = name, %from, "sign in refused");
                self.audit_refusal(from, name);
            }
            return Err(err);
        }
        tracing::info!(operator = name, %from, "signed in");
        self.audit_log.record(name, &Action::SignIn { address: from.to_string().into() }, "");
        self.operator(name).ok_or(SignInError::InvalidCredentials)
    }

    fn audit_refusal(&self, address: IpAddr, name: &str) {
        if let Some(suppressed) = self.refusal_audit_limit.check() {
            let shortened: String = name.chars().take(AUDITED_NAME_CHARS_MAX).collect();
            let result =
                if suppressed == 0 { reasons::sign_in_refused() } else { reasons::sign_ins_refused(suppressed) };
            self.audit_log.record(
                "?",
                &Action::TrySignIn { name: shortened.into(), address: address.to_string().into() },
                result,
            );
        }
    }

    /// Checks name and password without creating a record of the sign-in. The limits on attempts apply here too.
    pub async fn verify_credentials(
        &self,
        origin: SignInOrigin,
        name: &str,
        provided_password: &str,
    ) -> Result<(), SignInError> {
        self.limiter.lock().try_attempt(Instant::now(), origin).map_err(SignInError::RateLimited)?;
        let account = self.account(name);
        // Also compare a hash if the name does not exist, so that the response time does not reveal which names exist.
        let hash = match &account {
            Some(Account::Stored(stored)) => stored.hash.clone(),
            _ if self.admin_password.is_empty() => self.admin_hash(),
            _ => self.store.all().into_iter().next().map(|stored| stored.hash).unwrap_or_default(),
        };
        let hash_matches = self.verify_hash(hash, provided_password).await;
        let is_valid = match account {
            Some(Account::Configured(user)) => constant_time_eq(user.password.as_bytes(), provided_password.as_bytes()),
            Some(Account::Admin) if !self.admin_password.is_empty() => {
                constant_time_eq(self.admin_password.expose().as_bytes(), provided_password.as_bytes())
            }
            Some(Account::Stored(_) | Account::Admin) => hash_matches,
            None => false,
        };
        if !is_valid {
            return Err(SignInError::InvalidCredentials);
        }
        self.limiter.lock().record_success(origin);
        Ok(())
    }

    async fn verify_hash(&self, hash: String, provided_password: &str) -> bool {
        let provided_password = provided_password.to_owned();
        let permit = Arc::clone(&self.hash_permits).acquire_owned().await;
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            password::verify(&hash, &provided_password)
        });
        task.await.unwrap_or(false)
    }

    /// Returns the hash in the password file. Empty: there is none.
    fn admin_hash(&self) -> String {
        let hash = self
            .password_file
            .read_hash()
            .inspect_err(|err| tracing::warn!(%err, "the password of admin cannot be read"));
        hash.ok().flatten().unwrap_or_default()
    }

    /// Returns whether no operator has a password yet.
    pub fn has_no_operators(&self) -> bool {
        self.configured.is_empty() && !self.has_admin() && self.store.all().is_empty()
    }

    /// Returns whether [`ADMIN`] has a password, and is not an entry of `auth.users`.
    fn has_admin(&self) -> bool {
        !self.configured.iter().any(|user| &*user.name == ADMIN)
            && (!self.admin_password.is_empty() || !self.admin_hash().is_empty())
    }

    /// Returns the account with this name. The configuration has priority.
    fn account(&self, name: &str) -> Option<Account<'_>> {
        if let Some(user) = self.configured.iter().find(|user| &*user.name == name) {
            return Some(Account::Configured(user));
        }
        if name == ADMIN {
            return Some(Account::Admin);
        }
        self.store.all().into_iter().find(|stored| stored.name == name).map(Account::Stored)
    }

    fn operator(&self, name: &str) -> Option<Operator> {
        let rights = match self.account(name)? {
            Account::Configured(user) => user.rights.clone(),
            Account::Admin => Rights::all(),
            Account::Stored(stored) => stored.rights(),
        };
        Some(Operator { name: name.into(), rights })
    }

    /// Returns the *fingerprint* of an operator: a keyed hash of the password. Each session contains it, so a new
    /// password ends all sessions.
    fn fingerprint(&self, name: &str) -> String {
        let password = match self.account(name) {
            Some(Account::Configured(user)) => user.password.clone(),
            Some(Account::Stored(stored)) => stored.fingerprint_input(),
            _ if self.admin_password.is_empty() => self.admin_hash(),
            _ => self.admin_password.expose().to_owned(),
        };
        hex(&hmac::sign(self.load_signing_key(), format!("{name}\n{password}").as_bytes()).as_ref()[..8])
    }

    /// Returns the fingerprint for tokens of programs.
    fn token_fingerprint(&self, name: &str) -> String {
        format!("program {}", self.fingerprint(name))
    }

    /// COMPAT: programs that know `jwt.secret` sign tokens for names in `auth.users`, without a fingerprint. Earlier
    /// releases did the same.
    fn allows_external_tokens(&self, name: &str) -> bool {
        self.configured.iter().any(|user| &*user.name == name)
    }

    fn issue(&self, operator: &Operator, ttl: Duration, fingerprint: String) -> (String, u64) {
        let now_s = unix_s();
        let exp = now_s.saturating_add(ttl.as_secs());
        let claims =
            Claims { iss: self.issuer.clone(), iat: now_s, exp, username: operator.name.to_string(), fingerprint };
        (sign(self.load_signing_key(), &claims), exp)
    }

    /// Creates a token for programs. Returns it with its expiry time. Unit: seconds since 1970.
    pub fn issue_token(&self, operator: &Operator) -> (String, u64) {
        self.issue(operator, self.token_ttl, self.token_fingerprint(&operator.name))
    }

    /// Creates a session for the pages.
    pub fn issue_session(&self, operator: &Operator) -> String {
        self.issue(operator, SESSION_TTL, self.fingerprint(&operator.name)).0
    }

    /// Returns the operator of a token for programs. Sessions of the pages are not accepted.
    ///
    /// # Errors
    /// [`TokenError`], with the texts of the original.
    pub fn verify_token(&self, token: &str) -> Result<Operator, TokenError> {
        let claims = verify(self.signing_key.get().ok_or(TokenError::Invalid)?, token, unix_s())?;
        let is_valid = if claims.fingerprint.is_empty() {
            self.allows_external_tokens(&claims.username)
        } else {
            claims.fingerprint == self.token_fingerprint(&claims.username)
        };
        if !is_valid {
            return Err(TokenError::Invalid);
        }
        self.operator(&claims.username).ok_or(TokenError::Invalid)
    }

    /// Returns the operator of a session. `None`: it is invalid, or the password has changed.
    pub fn verify_session(&self, session: &str) -> Option<Operator> {
        let claims = verify(self.load_signing_key(), session, unix_s()).ok()?;
        let is_valid = !claims.fingerprint.is_empty() && claims.fingerprint == self.fingerprint(&claims.username);
        if is_valid { self.operator(&claims.username) } else { None }
    }

    /// Creates a cookie for a browser in which this operator has signed in. It gives no access. Attempts from this
    /// browser are counted separately from those of strangers.
    pub fn issue_browser_cookie(&self, operator: &Operator) -> String {
        self.issue(operator, KNOWN_BROWSER_TTL, BROWSER_FINGERPRINT.to_owned()).0
    }

    /// Returns the id of a known browser, if its cookie belongs to the operator with this name.
    pub fn browser_id(&self, cookie: &str, name: &str) -> Option<u64> {
        let claims = verify(self.load_signing_key(), cookie, unix_s()).ok()?;
        if claims.fingerprint != BROWSER_FINGERPRINT || claims.username != name {
            return None;
        }
        Some(fnv1a64(cookie.as_bytes()))
    }

    /// Returns a node-specific part for the names of cookies. Browsers share cookies between ports, so nodes with the
    /// same host name need different names.
    pub fn cookie_name_suffix(&self) -> String {
        hex(&hmac::sign(self.load_signing_key(), b"cookies").as_ref()[..4])
    }

    /// Returns the CSRF token that forms of this session must carry, so that no other site can send them.
    pub fn csrf_token(&self, session: &str) -> String {
        hex(&hmac::sign(self.load_signing_key(), format!("form\n{session}").as_bytes()).as_ref()[..16])
    }
}

/// Names of the files that a node with this configuration generates if they are missing.
pub fn generated_files(config: &wk_config::Config) -> Vec<&'static str> {
    let mut names = Vec::new();
    if config.jwt.secret.is_empty() {
        names.push(SECRET_FILE);
    }
    if config.needs_initial_password() {
        names.push(password::FILE_NAME);
    }
    names
}

fn parse_configured_operator(entry: &Secret) -> Option<ConfiguredOperator> {
    let mut parts = entry.expose().splitn(3, ':');
    let name = parts.next()?;
    let password = parts.next()?;
    let rights = parts.next()?;
    Some(ConfiguredOperator { name: name.into(), password: password.to_owned(), rights: Rights::parse(rights) })
}

fn random_secret() -> io::Result<String> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).map_err(io::Error::other)?;
    Ok(hex(&bytes))
}

/// Returns the key in the data folder. Creates it if there is none. If two processes do this at the same time, one of
/// them creates it.
fn load_or_create_secret(dir: &Path) -> io::Result<String> {
    let path = dir.join(SECRET_FILE);
    let file = wk_protected_files::Lock::acquire(&path)?;
    if let Some(secret) = file.inspect()?.into_content()? {
        return String::from_utf8(secret).map_err(io::Error::other);
    }
    let secret = random_secret()?;
    file.replace(secret.as_bytes()).map(|()| secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCALHOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn config(data_dir: &Path) -> wk_config::Config {
        let users = ["ann:pwd:*", "guest:guest:[*:r]"].map(Secret::new).to_vec();
        let auth = wk_config::Auth { users };
        wk_config::Config { data_dir: data_dir.display().to_string(), auth, ..wk_config::Config::default() }
    }

    #[tokio::test]
    async fn password_change_invalidates_sessions_and_tokens() {
        let data_dir = tempfile::tempdir().unwrap();
        let config = config(data_dir.path());
        let initial = PasswordFile::in_data_dir(&config.data_path()).create_initial().unwrap().unwrap();
        let initial_password = initial.if_current().unwrap().unwrap();
        let auth = Authenticator::open(&config, |_| String::new());
        let admin = auth.sign_in(LOCALHOST, ADMIN, &initial_password).await.unwrap();
        assert_eq!(admin.rights, Rights::all());
        assert_eq!(auth.sign_in(LOCALHOST, "guest", "guest").await.unwrap().rights.to_string(), "*:r");
        for (name, password) in [("ann", "no"), ("nobody", &initial_password), ("ann", &initial_password), (ADMIN, "")]
        {
            assert_eq!(auth.sign_in(LOCALHOST, name, password).await, Err(SignInError::InvalidCredentials), "{name}");
        }

        let session = auth.issue_session(&admin);
        assert_eq!(
            Authenticator::open(&config, |_| String::new()).verify_session(&session).unwrap(),
            admin,
            "a restart ends no session"
        );
        assert_eq!(auth.verify_session(&auth.issue_token(&admin).0), None, "an API token is not valid as a session");
        let token = auth.issue_token(&admin).0;
        assert!(auth.verify_token(&token).is_ok());
        assert!(auth.verify_token(&session).is_err());
        PasswordFile::in_data_dir(&config.data_path()).set("another").unwrap();
        assert!(auth.verify_session(&session).is_none());
        assert!(auth.verify_token(&token).is_err());

        let ann = auth.sign_in(LOCALHOST, "ann", "pwd").await.unwrap();
        let token = auth.issue_token(&ann).0;
        let external_token = auth.issue(&ann, SESSION_TTL, String::new()).0;
        let mut changed = config.clone();
        changed.auth.users = vec![Secret::new("ann:new:*")];
        assert!(auth.verify_token(&token).is_ok(), "the token is valid with the old password");
        assert!(
            Authenticator::open(&changed, |_| String::new()).verify_token(&token).is_err(),
            "a password change invalidates the token"
        );
        assert!(Authenticator::open(&changed, |_| String::new()).verify_token(&external_token).is_ok());
    }

    #[tokio::test]
    async fn failed_sign_ins_are_rate_limited_except_known_browsers() {
        let data_dir = tempfile::tempdir().unwrap();
        let auth = Authenticator::open(&config(data_dir.path()), |_| String::new());
        for _ in 0..5 {
            assert_eq!(auth.sign_in(LOCALHOST, "ann", "no").await, Err(SignInError::InvalidCredentials));
        }
        assert!(matches!(auth.sign_in(LOCALHOST, "ann", "pwd").await, Err(SignInError::RateLimited(_))));
        assert_eq!(
            auth.audit_log.read(|entry| entry.contains_text("refused"), i64::MAX, 9).len(),
            1,
            "failed sign-ins must not flood the audit log"
        );
        let other_ip = IpAddr::from([10, 0, 0, 1]);
        let ann = auth.sign_in(other_ip, "ann", "pwd").await.unwrap();
        let cookie = auth.issue_browser_cookie(&ann);
        assert!(auth.verify_session(&cookie).is_none(), "it gives no access");
        assert!(auth.verify_token(&cookie).is_err(), "it gives no access");
        assert_eq!(auth.browser_id(&cookie, "guest"), None);
        let known_origin = SignInOrigin { address: LOCALHOST, browser: auth.browser_id(&cookie, "ann") };
        assert!(
            auth.sign_in(known_origin, "ann", "pwd").await.is_ok(),
            "in the browser of an operator, behind the same proxy"
        );
    }
}
