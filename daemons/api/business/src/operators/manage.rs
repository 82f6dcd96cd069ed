//! Creates, changes and removes operators, and sets their passwords.

use super::made::{self, MadeError};
use super::rights::OPERATORS;
use super::{ADMIN, Account, Rights, SignIn};
use crate::ledger::BACKEND;

/// Allowed length of a password. The minimum makes guessing hopeless at [`crate::limits::SIGN_INS_OF_NODE`] attempts a minute. Unit: bytes.
pub const PASSWORD_BYTES: std::ops::RangeInclusive<usize> = 8..=1000;

/// Maximum length of a name. Unit: characters.
pub const NAME_SIGNS_MAX: usize = 50;

/// Source of an operator, which determines what the pages can change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// `auth.users` or `manager.password`. The pages can change nothing.
    Configured,
    /// The admin that was created at the first start. The pages can change the password.
    First,
    /// Created in the pages by this operator. The pages can change everything.
    Made(String),
}

/// An operator in a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Known {
    pub name: String,
    pub rights: Rights,
    pub origin: Origin,
}

/// Reserved names: the ledger uses them for authors that are not operators.
const TAKEN: [&str; 2] = [BACKEND, "wkctl"];

/// Returns whether a name is allowed. Names must be easy to distinguish, and valid in the configuration.
pub fn is_name(name: &str) -> bool {
    let plain = |sign: char| sign.is_alphanumeric() || "._-@".contains(sign);
    !TAKEN.contains(&name) && !name.is_empty() && name.chars().count() <= NAME_SIGNS_MAX && name.chars().all(plain)
}

/// Returns whether a password is allowed.
pub fn is_password(password: &str) -> bool {
    PASSWORD_BYTES.contains(&password.len()) && !password.contains(char::is_control)
}

impl SignIn {
    /// Returns all operators that can sign in.
    pub fn everybody(&self) -> Vec<Known> {
        let configured =
            self.users.iter().map(|user| Known { name: user.name.to_string(), rights: user.rights.clone(), origin: Origin::Configured });
        let origin = if self.password.is_empty() { Origin::First } else { Origin::Configured };
        let admin = self.has_admin().then(|| Known { name: ADMIN.to_owned(), rights: Rights::all(), origin });
        let mut all: Vec<Known> = admin.into_iter().chain(configured).collect();
        for made in self.made.all() {
            // An operator of the configuration may have taken the name since.
            if !all.iter().any(|known| known.name == made.name) {
                all.push(Known { rights: made.rights(), name: made.name, origin: Origin::Made(made.by) });
            }
        }
        all
    }

    /// Creates an operator. Call this and the next two functions on a blocking thread, because hashing a password takes time.
    pub fn make(&self, name: &str, password: &str, rights: &Rights, by: &str) -> Result<(), MadeError> {
        if self.users.iter().any(|user| &*user.name == name) || name == ADMIN {
            return Err(MadeError::Taken);
        }
        self.made.change(|operators| made::add(operators, name, password, rights, by))
    }

    /// Changes the rights of an operator who was created in the pages. Also changes the password, unless `password` is empty. Existing sessions end.
    pub fn alter(&self, name: &str, password: &str, rights: &Rights) -> Result<(), MadeError> {
        self.made.change(|operators| {
            if !rights.change(OPERATORS) && !self.others_manage(operators, name) {
                return Err(MadeError::Last);
            }
            made::alter(operators, name, Some(password).filter(|password| !password.is_empty()), Some(rights))
        })
    }

    /// Removes an operator who was created in the pages, and ends this operator's sessions.
    pub fn remove(&self, name: &str) -> Result<(), MadeError> {
        self.made.change(|operators| {
            if !self.others_manage(operators, name) {
                return Err(MadeError::Last);
            }
            made::remove(operators, name)
        })
    }

    /// Changes the password of an operator, unless it comes from the configuration.
    pub fn set_password(&self, name: &str, password: &str) -> Result<(), MadeError> {
        match self.account(name) {
            Some(Account::Made(_)) => self.made.change(|operators| made::alter(operators, name, Some(password), None)),
            Some(Account::Admin) if self.password.is_empty() => Ok(self.file.set(password)?),
            _ => Err(MadeError::Missing),
        }
    }

    /// Returns whether another operator could manage operators.
    fn others_manage(&self, operators: &[made::Made], name: &str) -> bool {
        self.has_admin()
            || self.users.iter().any(|user| user.rights.change(OPERATORS))
            || operators.iter().any(|made| made.name != name && made.rights().change(OPERATORS))
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use wk_config::{Config, Secret};

    use super::super::rights::{NODE, PEOPLE};
    use super::*;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn open(data: &std::path::Path, users: &[&str]) -> SignIn {
        let auth = wk_config::Auth { users: users.iter().map(|user| Secret::new(*user)).collect(), ..Default::default() };
        SignIn::open(&Config { data_dir: data.display().to_string(), auth, ..Config::default() }, |_| String::new())
    }

    #[tokio::test]
    async fn a_change_ends_the_sessions_of_that_operator_at_once_and_in_every_process() {
        let data = tempfile::tempdir().unwrap();
        let (here, other) = (open(data.path(), &["ann:pwd:*"]), open(data.path(), &["ann:pwd:*"]));
        here.make("ben", "password of ben", &Rights::to_tasks(&[PEOPLE], true), "ann").unwrap();
        let session = || async {
            let ben = other.check(HERE, "ben", "password of ben").await.unwrap();
            (other.session(&ben), other.token(&ben).0)
        };
        let ann = here.session(&here.check(HERE, "ann", "pwd").await.unwrap());
        let (first, program) = session().await;
        assert!(other.visitor(&first).unwrap().rights.change(PEOPLE) && other.bearer(&program).is_ok());
        here.alter("ben", "", &Rights::to_tasks(&[NODE], true)).unwrap();
        assert!(other.visitor(&first).is_none() && other.bearer(&program).is_err());
        let (second, program) = session().await;
        assert!(!other.visitor(&second).unwrap().rights.change(PEOPLE));
        here.remove("ben").unwrap();
        assert!(
            other.visitor(&second).is_none()
                && other.bearer(&program).is_err()
                && other.check(HERE, "ben", "password of ben").await.is_err()
        );
        here.make("ben", "password of ben", &Rights::to_tasks(&[NODE], true), "ann").unwrap();
        assert!(other.visitor(&second).is_none(), "another one of the same name");
        assert!(here.visitor(&ann).is_some());
    }

    #[tokio::test]
    async fn names_of_the_configuration_go_on_and_cannot_be_taken() {
        let data = tempfile::tempdir().unwrap();
        let sign_in = open(data.path(), &["ann:pwd:*", "guest:guest:[*:r]"]);
        for taken in ["ann", "guest", ADMIN] {
            assert!(matches!(sign_in.make(taken, "another one", &Rights::all(), "ann"), Err(MadeError::Taken)), "{taken}");
            assert!(matches!(sign_in.remove(taken), Err(MadeError::Missing)));
        }
        assert!(matches!(sign_in.set_password("ann", "another one"), Err(MadeError::Missing)));
        sign_in.make("ben", "password of ben", &Rights::all(), "ann").unwrap();
        let later = open(data.path(), &["ben:of the file:[*:r]"]);
        assert!(later.check(HERE, "ben", "password of ben").await.is_err());
        assert_eq!(later.check(HERE, "ben", "of the file").await.unwrap().rights.to_string(), "*:r");
        assert_eq!(later.everybody().len(), 1);
        assert!(is_name("李雷@b-c.d_1") && !["", "a:b", "a b", "a\u{202E}b", "backend", &"x".repeat(51)].into_iter().any(is_name));
    }

    #[test]
    fn the_last_one_who_may_manage_operators_stays() {
        let data = tempfile::tempdir().unwrap();
        let sign_in = open(data.path(), &["guest:guest:[*:r]"]);
        let (boss, clerk) = (Rights::to_tasks(&[OPERATORS], true), Rights::to_tasks(&[PEOPLE], true));
        sign_in.make("ben", "password", &boss, "guest").unwrap();
        sign_in.make("eve", "password", &clerk, "guest").unwrap();
        assert!(matches!(sign_in.remove("ben"), Err(MadeError::Last)) && matches!(sign_in.alter("ben", "", &clerk), Err(MadeError::Last)));
        sign_in.alter("eve", "", &boss).unwrap();
        sign_in.remove("ben").unwrap();
        assert!(matches!(sign_in.remove("eve"), Err(MadeError::Last)));
        // A password for admin can always be created on the machine itself.
        sign_in.file.set("password").unwrap();
        sign_in.remove("eve").unwrap();
    }
}
