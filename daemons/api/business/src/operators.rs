//! Operators of this node: names, passwords, rights and sessions (`docs/protocol/http.md` §10).
//!
//! Operators come from `auth.users`, or were created in the manager's pages ([`made`]). There is also [`ADMIN`], whose password is
//! `manager.password`, or is generated at the first start. [`manage`] changes operators.

pub mod access;
mod attempts;
pub mod made;
pub mod manage;
pub mod rights;
mod token;

use std::fs::{self, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ring::hmac::{self, HMAC_SHA256, Key};
use tokio::sync::Semaphore;
use wk_config::Secret;
use wk_node::password::{self, PasswordFile};
use wk_telemetry::RateLimited;

use crate::actions::Action;
use crate::ledger::{Ledger, Told};
use crate::limits::{BROWSER_KNOWN, SESSION_TIME, SIGN_INS_NOTED};
use crate::text::{fnv1a64, hex, same, unix_ms};
use attempts::Attempts;
pub use attempts::Origin;
use made::{Made, Operators};
pub use rights::Rights;
use token::{Claims, read};
pub use wk_token::TokenError;
use wk_token::sign;

/// Name of the operator that needs no entry in `auth.users`.
pub const ADMIN: &str = "admin";

/// Value of the claim `mark` in the cookie of a known browser. It distinguishes this cookie from a session.
const BROWSER: &str = "browser";

/// Maximum length of an attempted name in the ledger. Unit: characters.
const NAME_MAX: usize = 100;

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
pub enum Refused {
    /// Wrong name or password. The answer does not say which one.
    Wrong,
    /// Too many attempts. The next one is allowed after this time.
    Wait(Duration),
}

struct User {
    name: Arc<str>,
    password: String,
    rights: Rights,
}

/// Source of an operator's account.
enum Account<'a> {
    /// `auth.users`.
    Configured(&'a User),
    /// [`ADMIN`].
    Admin,
    /// Created in the pages.
    Made(Made),
}

/// Operators and their sessions.
pub struct SignIn {
    users: Vec<User>,
    made: Operators,
    /// `manager.password`. Empty: the password in `file` is used.
    password: Secret,
    file: PasswordFile,
    key: Key,
    issuer: String,
    expire: Duration,
    attempts: Mutex<Attempts>,
    /// Limits how many refused attempts the ledger records.
    refused: RateLimited,
    /// Record of the operators' actions.
    pub ledger: Ledger,
    /// Allows one password hash at a time, because each needs 19 MiB.
    turn: Arc<Semaphore>,
}

impl std::fmt::Debug for SignIn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SignIn").field("users", &self.users.len()).finish_non_exhaustive()
    }
}

impl SignIn {
    /// Creates the operators of a configuration. `told` describes an action for the ledger.
    #[must_use]
    pub fn open(config: &wk_config::Config, told: Told) -> Self {
        let user = |entry: &Secret| {
            let mut parts = entry.expose().splitn(3, ':');
            let name = parts.next()?;
            let password = parts.next()?;
            let rights = parts.next()?;
            Some(User { name: name.into(), password: password.to_owned(), rights: Rights::parse(rights) })
        };
        let folder = config.data_path().join("api");
        let secret = match config.jwt.secret.expose() {
            "" => secret(&folder).unwrap_or_else(|err| {
                tracing::warn!(%err, folder = %folder.display(), "operators have to sign in again after each restart of the api");
                random().unwrap_or_default()
            }),
            set => set.to_owned(),
        };
        Self {
            users: config.auth.users.iter().filter_map(user).collect(),
            password: config.manager.password.clone(),
            file: PasswordFile::of(&config.data_path()),
            made: Operators::of(&config.data_path()),
            key: Key::new(HMAC_SHA256, secret.as_bytes()),
            issuer: config.jwt.issuer.clone(),
            expire: config.jwt.expire,
            attempts: Mutex::default(),
            refused: RateLimited::every(SIGN_INS_NOTED),
            ledger: Ledger::of(&config.data_path(), told),
            turn: Arc::new(Semaphore::new(1)),
        }
    }

    /// Signs in the operator with this name and password. A wrong name takes as long as a wrong password.
    pub async fn check(&self, from: impl Into<Origin>, name: &str, given: &str) -> Result<Operator, Refused> {
        let origin = from.into();
        let from = origin.address;
        if let Err(refused) = self.prove(origin, name, given).await {
            if refused == Refused::Wrong {
                tracing::warn!(operator = name, %from, "sign in refused");
                self.note_refused(from, name);
            }
            return Err(refused);
        }
        tracing::info!(operator = name, %from, "signed in");
        self.ledger.note(name, &Action::SignIn { address: from.to_string().into() }, "");
        self.operator(name).ok_or(Refused::Wrong)
    }

    fn note_refused(&self, from: IpAddr, name: &str) {
        if let Some(others) = self.refused.pass() {
            let given: String = name.chars().take(NAME_MAX).collect();
            let result = if others == 0 { "refused".to_owned() } else { format!("refused; the log has {others} more") };
            self.ledger.note("?", &Action::TrySignIn { name: given.into(), address: from.to_string().into() }, &result);
        }
    }

    /// Checks name and password without creating a record of the sign-in. The limits on attempts apply here too.
    pub async fn prove(&self, from: Origin, name: &str, given: &str) -> Result<(), Refused> {
        self.attempts.lock().begin(Instant::now(), from).map_err(Refused::Wait)?;
        let account = self.account(name);
        // Also compare a hash if the name does not exist, so that the response time does not reveal which names exist.
        let hash = match &account {
            Some(Account::Made(made)) => made.hash.clone(),
            _ if self.password.is_empty() => self.hash(),
            _ => self.made.all().into_iter().next().map(|made| made.hash).unwrap_or_default(),
        };
        let by_hash = self.fits(hash, given).await;
        let fits = match account {
            Some(Account::Configured(user)) => same(user.password.as_bytes(), given.as_bytes()),
            Some(Account::Admin) if !self.password.is_empty() => same(self.password.expose().as_bytes(), given.as_bytes()),
            Some(Account::Made(_) | Account::Admin) => by_hash,
            None => false,
        };
        if !fits {
            return Err(Refused::Wrong);
        }
        self.attempts.lock().succeeded(from);
        Ok(())
    }

    async fn fits(&self, hash: String, given: &str) -> bool {
        let (given, turn) = (given.to_owned(), Arc::clone(&self.turn).acquire_owned().await);
        let fits = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            password::fits(&hash, &given)
        });
        fits.await.unwrap_or(false)
    }

    /// Returns the hash in the password file. Empty: there is none.
    fn hash(&self) -> String {
        let hash = self.file.hash().inspect_err(|err| tracing::warn!(%err, "the password of admin cannot be read"));
        hash.ok().flatten().unwrap_or_default()
    }

    /// Returns whether no operator has a password yet.
    pub fn is_closed(&self) -> bool {
        self.users.is_empty() && !self.has_admin() && self.made.all().is_empty()
    }

    /// Returns whether [`ADMIN`] has a password, and is not an entry of `auth.users`.
    fn has_admin(&self) -> bool {
        !self.users.iter().any(|user| &*user.name == ADMIN) && (!self.password.is_empty() || !self.hash().is_empty())
    }

    /// Returns the account with this name. The configuration has priority.
    fn account(&self, name: &str) -> Option<Account<'_>> {
        if let Some(user) = self.users.iter().find(|user| &*user.name == name) {
            return Some(Account::Configured(user));
        }
        if name == ADMIN {
            return Some(Account::Admin);
        }
        self.made.all().into_iter().find(|made| made.name == name).map(Account::Made)
    }

    fn operator(&self, name: &str) -> Option<Operator> {
        let rights = match self.account(name)? {
            Account::Configured(user) => user.rights.clone(),
            Account::Admin => Rights::all(),
            Account::Made(made) => made.rights(),
        };
        Some(Operator { name: name.into(), rights })
    }

    /// Returns the *mark* of an operator: a keyed hash of the password. Each session contains it, so a new password ends all sessions.
    fn mark(&self, name: &str) -> String {
        let password = match self.account(name) {
            Some(Account::Configured(user)) => user.password.clone(),
            Some(Account::Made(made)) => made.mark(),
            _ if self.password.is_empty() => self.hash(),
            _ => self.password.expose().to_owned(),
        };
        hex(&hmac::sign(&self.key, format!("{name}\n{password}").as_bytes()).as_ref()[..8])
    }

    /// Returns the mark for tokens of programs.
    fn mark_of_program(&self, name: &str) -> String {
        format!("program {}", self.mark(name))
    }

    /// COMPAT: programs that know `jwt.secret` sign tokens for names in `auth.users`, without a mark. Earlier releases did the same.
    fn may_be_signed_by_others(&self, name: &str) -> bool {
        self.users.iter().any(|user| &*user.name == name)
    }

    fn issue(&self, operator: &Operator, time: Duration, mark: String) -> (String, u64) {
        let now = now();
        let exp = now.saturating_add(time.as_secs());
        let claims = Claims { iss: self.issuer.clone(), iat: now, exp, username: operator.name.to_string(), mark };
        (sign(&self.key, &claims), exp)
    }

    /// Creates a token for programs. Returns it with its expiry time. Unit: seconds since 1970.
    pub fn token(&self, operator: &Operator) -> (String, u64) {
        self.issue(operator, self.expire, self.mark_of_program(&operator.name))
    }

    /// Creates a session for the pages.
    pub fn session(&self, operator: &Operator) -> String {
        self.issue(operator, SESSION_TIME, self.mark(&operator.name)).0
    }

    /// Returns the operator of a token for programs. Sessions of the pages are not accepted.
    ///
    /// # Errors
    /// [`TokenError`], with the texts of the original.
    pub fn bearer(&self, token: &str) -> Result<Operator, TokenError> {
        let claims = read(&self.key, token, now())?;
        let holds = if claims.mark.is_empty() {
            self.may_be_signed_by_others(&claims.username)
        } else {
            claims.mark == self.mark_of_program(&claims.username)
        };
        self.operator(&claims.username).filter(|_| holds).ok_or(TokenError::Invalid)
    }

    /// Returns the operator of a session. `None`: it is invalid, or the password has changed.
    pub fn visitor(&self, session: &str) -> Option<Operator> {
        let claims = read(&self.key, session, now()).ok()?;
        let holds = !claims.mark.is_empty() && claims.mark == self.mark(&claims.username);
        self.operator(&claims.username).filter(|_| holds)
    }

    /// Creates a cookie for a browser in which this operator has signed in. It gives no access. Attempts from this browser are counted separately
    /// from those of strangers.
    pub fn known_browser(&self, operator: &Operator) -> String {
        self.issue(operator, BROWSER_KNOWN, BROWSER.to_owned()).0
    }

    /// Returns the id of a known browser, if its cookie belongs to the operator with this name.
    pub fn browser(&self, cookie: &str, name: &str) -> Option<u64> {
        let claims = read(&self.key, cookie, now()).ok()?;
        (claims.mark == BROWSER && claims.username == name).then(|| fnv1a64(cookie.as_bytes()))
    }

    /// Returns a node-specific part for the names of cookies. Browsers share cookies between ports, so nodes with the same host name need different
    /// names.
    pub fn mark_of_cookies(&self) -> String {
        hex(&hmac::sign(&self.key, b"cookies").as_ref()[..4])
    }

    /// Returns the CSRF token that forms of this session must carry, so that no other site can send them.
    pub fn form(&self, session: &str) -> String {
        hex(&hmac::sign(&self.key, format!("form\n{session}").as_bytes()).as_ref()[..16])
    }
}

fn now() -> u64 {
    u64::try_from(unix_ms()).unwrap_or(0) / 1000
}

fn random() -> io::Result<String> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).map_err(io::Error::other)?;
    Ok(hex(&bytes))
}

/// Returns the key in the data folder. Creates it if there is none. If two processes do this at the same time, one of them creates it.
fn secret(folder: &Path) -> io::Result<String> {
    fs::create_dir_all(folder)?;
    let path = folder.join("jwt.secret");
    match OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path) {
        Ok(mut file) => {
            let written = random().and_then(|made| file.write_all(made.as_bytes()).and_then(|()| file.sync_all()).map(|()| made));
            // Remove an incomplete key: otherwise it would stay for ever.
            written.inspect_err(|_| drop(fs::remove_file(&path)))
        }
        Err(err) if err.kind() == io::ErrorKind::AlreadyExists => {
            let mut text = String::new();
            fs::File::open(&path)?.read_to_string(&mut text)?;
            if text.len() < 64 { Err(io::Error::other(format!("{} is damaged: remove it", path.display()))) } else { Ok(text) }
        }
        Err(err) => Err(err),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn config(data: &Path) -> wk_config::Config {
        let users = ["ann:pwd:*", "guest:guest:[*:r]"].map(Secret::new).to_vec();
        let auth = wk_config::Auth { users, ..wk_config::Auth::default() };
        wk_config::Config { data_dir: data.display().to_string(), auth, ..wk_config::Config::default() }
    }

    #[tokio::test]
    async fn people_sign_in_and_their_sessions_end_with_the_password() {
        let data = tempfile::tempdir().unwrap();
        let config = config(data.path());
        let first = PasswordFile::of(&config.data_path()).first().unwrap().unwrap();
        let sign_in = SignIn::open(&config, |_| String::new());
        let admin = sign_in.check(HERE, ADMIN, &first).await.unwrap();
        assert_eq!(admin.rights, Rights::all());
        assert_eq!(sign_in.check(HERE, "guest", "guest").await.unwrap().rights.to_string(), "*:r");
        for (name, password) in [("ann", "no"), ("nobody", &first), ("ann", &first), (ADMIN, "")] {
            assert_eq!(sign_in.check(HERE, name, password).await, Err(Refused::Wrong), "{name}");
        }

        let session = sign_in.session(&admin);
        assert_eq!(SignIn::open(&config, |_| String::new()).visitor(&session).unwrap(), admin, "a restart ends no session");
        assert_eq!(sign_in.visitor(&sign_in.token(&admin).0), None, "a token of a program is no session");
        let program = sign_in.token(&admin).0;
        assert!(sign_in.bearer(&program).is_ok() && sign_in.bearer(&session).is_err());
        PasswordFile::of(&config.data_path()).set("another").unwrap();
        assert!(sign_in.visitor(&session).is_none() && sign_in.bearer(&program).is_err());

        let ann = sign_in.check(HERE, "ann", "pwd").await.unwrap();
        let (program, by_others) = (sign_in.token(&ann).0, sign_in.issue(&ann, SESSION_TIME, String::new()).0);
        let mut changed = config.clone();
        changed.auth.users = vec![Secret::new("ann:new:*")];
        assert!(
            sign_in.bearer(&program).is_ok() && SignIn::open(&changed, |_| String::new()).bearer(&program).is_err(),
            "it ends with the password"
        );
        assert!(SignIn::open(&changed, |_| String::new()).bearer(&by_others).is_ok());
    }

    #[tokio::test]
    async fn who_guesses_has_to_wait() {
        let data = tempfile::tempdir().unwrap();
        let sign_in = SignIn::open(&config(data.path()), |_| String::new());
        for _ in 0..5 {
            assert_eq!(sign_in.check(HERE, "ann", "no").await, Err(Refused::Wrong));
        }
        assert!(matches!(sign_in.check(HERE, "ann", "pwd").await, Err(Refused::Wait(_))));
        assert_eq!(sign_in.ledger.read(|entry| entry.has("refused"), i64::MAX, 9).len(), 1, "strangers do not fill the ledger");
        let elsewhere = IpAddr::from([10, 0, 0, 1]);
        let ann = sign_in.check(elsewhere, "ann", "pwd").await.unwrap();
        let cookie = sign_in.known_browser(&ann);
        assert!(sign_in.visitor(&cookie).is_none() && sign_in.bearer(&cookie).is_err(), "it gives no access");
        assert_eq!(sign_in.browser(&cookie, "guest"), None);
        let known = Origin { address: HERE, browser: sign_in.browser(&cookie, "ann") };
        assert!(sign_in.check(known, "ann", "pwd").await.is_ok(), "in the browser of an operator, behind the same proxy");
    }
}
