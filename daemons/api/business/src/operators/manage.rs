//! Creates, changes and removes operators, and sets their passwords.

use super::rights::RESOURCE_OPERATORS;
use super::stored_operators::{self, OperatorError};
use super::{ADMIN, Account, Authenticator, Rights};
use crate::audit_log::BACKEND_AUTHOR;

/// Allowed length of a password. The minimum makes guessing hopeless at [`crate::limits::SIGN_INS_PER_NODE_MAX`]
/// attempts a minute. Unit: bytes.
pub const PASSWORD_BYTES: std::ops::RangeInclusive<usize> = 8..=1000;

/// Maximum length of a name. Unit: characters.
pub const NAME_CHARS_MAX: usize = 50;

/// Source of an operator, which determines what the pages can change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AccountOrigin {
    /// `auth.users` or `manager.password`. The pages can change nothing.
    Configured,
    /// The admin that was created at the first start. The pages can change the password.
    InitialAdmin,
    /// Created in the pages by this operator. The pages can change everything.
    CreatedBy(String),
}

/// An operator in a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OperatorInfo {
    pub name: String,
    pub rights: Rights,
    pub origin: AccountOrigin,
}

/// Reserved names: the audit log uses them for authors that are not operators.
const RESERVED_NAMES: [&str; 2] = [BACKEND_AUTHOR, "wkctl"];

/// Returns whether a name is allowed. Names must be easy to distinguish, and valid in the configuration.
pub fn is_valid_name(name: &str) -> bool {
    !RESERVED_NAMES.contains(&name)
        && !name.is_empty()
        && name.chars().count() <= NAME_CHARS_MAX
        && name.chars().all(|ch| ch.is_alphanumeric() || "._-@".contains(ch))
}

/// Returns whether a password is allowed.
pub fn is_valid_password(password: &str) -> bool {
    PASSWORD_BYTES.contains(&password.len()) && !password.contains(char::is_control)
}

impl Authenticator {
    /// Returns all operators that can sign in.
    pub fn list_operators(&self) -> Vec<OperatorInfo> {
        let configured = self.configured.iter().map(|user| OperatorInfo {
            name: user.name.to_string(),
            rights: user.rights.clone(),
            origin: AccountOrigin::Configured,
        });
        let origin =
            if self.admin_password.is_empty() { AccountOrigin::InitialAdmin } else { AccountOrigin::Configured };
        let mut all = Vec::new();
        if self.has_admin() {
            all.push(OperatorInfo { name: ADMIN.to_owned(), rights: Rights::all(), origin });
        }
        all.extend(configured);
        for stored in self.store.all() {
            // An operator of the configuration may have taken the name since.
            if !all.iter().any(|info| info.name == stored.name) {
                all.push(OperatorInfo {
                    rights: stored.rights(),
                    name: stored.name,
                    origin: AccountOrigin::CreatedBy(stored.created_by),
                });
            }
        }
        all
    }

    /// Creates an operator. Call this and the next two functions on a blocking thread, because hashing a password takes
    /// time.
    pub fn create_operator(
        &self,
        name: &str,
        password: &str,
        rights: &Rights,
        created_by: &str,
    ) -> Result<(), OperatorError> {
        if self.configured.iter().any(|user| &*user.name == name) || name == ADMIN {
            return Err(OperatorError::NameTaken);
        }
        self.store.modify(|operators| stored_operators::add(operators, name, password, rights, created_by))
    }

    /// Changes the rights of an operator who was created in the pages. Also changes the password, unless `password` is
    /// empty. Existing sessions end.
    pub fn update_operator(&self, name: &str, password: &str, rights: &Rights) -> Result<(), OperatorError> {
        self.store.modify(|operators| {
            if !rights.can_write(RESOURCE_OPERATORS) && !self.has_other_manager(operators, name) {
                return Err(OperatorError::LastManager);
            }
            stored_operators::update(
                operators,
                name,
                Some(password).filter(|password| !password.is_empty()),
                Some(rights),
            )
        })
    }

    /// Removes an operator who was created in the pages, and ends this operator's sessions.
    pub fn remove_operator(&self, name: &str) -> Result<(), OperatorError> {
        self.store.modify(|operators| {
            if !self.has_other_manager(operators, name) {
                return Err(OperatorError::LastManager);
            }
            stored_operators::remove(operators, name)
        })
    }

    /// Changes the password of an operator, unless it comes from the configuration.
    pub fn set_password(&self, name: &str, password: &str) -> Result<(), OperatorError> {
        match self.account(name) {
            Some(Account::Stored(_)) => {
                self.store.modify(|operators| stored_operators::update(operators, name, Some(password), None))
            }
            Some(Account::Admin) if self.admin_password.is_empty() => Ok(self.password_file.set(password)?),
            _ => Err(OperatorError::NotFound),
        }
    }

    /// Returns whether another operator could manage operators.
    fn has_other_manager(&self, operators: &[stored_operators::StoredOperator], name: &str) -> bool {
        self.has_admin()
            || self.configured.iter().any(|user| user.rights.can_write(RESOURCE_OPERATORS))
            || operators.iter().any(|stored| stored.name != name && stored.rights().can_write(RESOURCE_OPERATORS))
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use wk_config::{Config, Secret};

    use super::super::rights::{RESOURCE_NODE, RESOURCE_USERS};
    use super::*;

    const LOCALHOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn open(data_dir: &std::path::Path, users: &[&str]) -> Authenticator {
        let auth = wk_config::Auth { users: users.iter().map(|user| Secret::new(*user)).collect() };
        Authenticator::open(&Config { data_dir: data_dir.display().to_string(), auth, ..Config::default() }, |_| {
            String::new()
        })
    }

    #[tokio::test]
    async fn operator_change_ends_sessions_in_every_process() {
        let data_dir = tempfile::tempdir().unwrap();
        let local = open(data_dir.path(), &["ann:pwd:*"]);
        let other = open(data_dir.path(), &["ann:pwd:*"]);
        local
            .create_operator("ben", "password of ben", &Rights::with_write_access(&[RESOURCE_USERS], true), "ann")
            .unwrap();
        let session = || async {
            let ben = other.sign_in(LOCALHOST, "ben", "password of ben").await.unwrap();
            (other.issue_session(&ben), other.issue_token(&ben).0)
        };
        let ann = local.issue_session(&local.sign_in(LOCALHOST, "ann", "pwd").await.unwrap());
        let (first, token) = session().await;
        assert!(other.verify_session(&first).unwrap().rights.can_write(RESOURCE_USERS));
        assert!(other.verify_token(&token).is_ok());
        local.update_operator("ben", "", &Rights::with_write_access(&[RESOURCE_NODE], true)).unwrap();
        assert!(other.verify_session(&first).is_none());
        assert!(other.verify_token(&token).is_err());
        let (second, token) = session().await;
        assert!(!other.verify_session(&second).unwrap().rights.can_write(RESOURCE_USERS));
        local.remove_operator("ben").unwrap();
        assert!(other.verify_session(&second).is_none());
        assert!(other.verify_token(&token).is_err());
        assert!(other.sign_in(LOCALHOST, "ben", "password of ben").await.is_err());
        local
            .create_operator("ben", "password of ben", &Rights::with_write_access(&[RESOURCE_NODE], true), "ann")
            .unwrap();
        assert!(
            other.verify_session(&second).is_none(),
            "the session is not valid for a new operator with the same name"
        );
        assert!(local.verify_session(&ann).is_some());
    }

    #[tokio::test]
    async fn configured_names_take_priority_and_are_reserved() {
        let data_dir = tempfile::tempdir().unwrap();
        let auth = open(data_dir.path(), &["ann:pwd:*", "guest:guest:[*:r]"]);
        for taken in ["ann", "guest", ADMIN] {
            assert!(
                matches!(
                    auth.create_operator(taken, "another one", &Rights::all(), "ann"),
                    Err(OperatorError::NameTaken)
                ),
                "{taken}"
            );
            assert!(matches!(auth.remove_operator(taken), Err(OperatorError::NotFound)));
        }
        assert!(matches!(auth.set_password("ann", "another one"), Err(OperatorError::NotFound)));
        auth.create_operator("ben", "password of ben", &Rights::all(), "ann").unwrap();
        let reconfigured = open(data_dir.path(), &["ben:of the file:[*:r]"]);
        assert!(reconfigured.sign_in(LOCALHOST, "ben", "password of ben").await.is_err());
        assert_eq!(reconfigured.sign_in(LOCALHOST, "ben", "of the file").await.unwrap().rights.to_string(), "*:r");
        assert_eq!(reconfigured.list_operators().len(), 1);
        assert!(is_valid_name("李雷@b-c.d_1"));
        assert!(!["", "a:b", "a b", "a\u{202E}b", "backend", &"x".repeat(51)].into_iter().any(is_valid_name));
    }

    #[test]
    fn last_manager_of_operators_cannot_be_removed() {
        let data_dir = tempfile::tempdir().unwrap();
        let auth = open(data_dir.path(), &["guest:guest:[*:r]"]);
        let manager_rights = Rights::with_write_access(&[RESOURCE_OPERATORS], true);
        let user_rights = Rights::with_write_access(&[RESOURCE_USERS], true);
        auth.create_operator("ben", "password", &manager_rights, "guest").unwrap();
        auth.create_operator("eve", "password", &user_rights, "guest").unwrap();
        assert!(matches!(auth.remove_operator("ben"), Err(OperatorError::LastManager)));
        assert!(matches!(auth.update_operator("ben", "", &user_rights), Err(OperatorError::LastManager)));
        auth.update_operator("eve", "", &manager_rights).unwrap();
        auth.remove_operator("ben").unwrap();
        assert!(matches!(auth.remove_operator("eve"), Err(OperatorError::LastManager)));
        // A password for admin can always be created on the machine itself.
        auth.password_file.set("password").unwrap();
        auth.remove_operator("eve").unwrap();
    }
}
