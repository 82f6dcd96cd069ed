//! Password of the built-in operator account. The data folder stores only its hash; the password itself is shown once.

use std::io;
use std::path::{Path, PathBuf};

use argon2::Argon2;
use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use wk_os::file::{self, MODE_PRIVATE};
use wk_protected_files::{Lock, State};

/// Name of the [`PasswordFile`] in the folder of the api.
pub const FILE_NAME: &str = "password";

/// Characters that are not easily confused. There are 32, which divides 256, so a random byte selects each with equal
/// probability.
const ALPHABET: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";
/// Number of groups in a generated password. Each has four characters; together they have 80 bits.
const GROUPS: usize = 4;

/// `<data>/api/password`: an Argon2id hash.
#[derive(Debug, Clone)]
pub struct PasswordFile {
    path: PathBuf,
}

/// A first password that was written to its file.
pub struct InitialPassword {
    password: String,
    hash: String,
    file: PasswordFile,
}

impl std::fmt::Debug for InitialPassword {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InitialPassword").field("file", &self.file).finish_non_exhaustive()
    }
}

impl InitialPassword {
    /// Returns the password. `None`: another one has replaced it, such as the copy in the raft log.
    ///
    /// # Errors
    /// The file cannot be read, or is damaged.
    pub fn if_current(self) -> io::Result<Option<String>> {
        Ok(if self.file.read_hash()? == Some(self.hash) { Some(self.password) } else { None })
    }
}

impl PasswordFile {
    /// Returns the file of a node with this data folder.
    pub fn in_data_dir(data_dir: &Path) -> Self {
        Self { path: data_dir.join("api").join(FILE_NAME) }
    }

    /// Returns the hash. `None`: there is no password yet.
    ///
    /// # Errors
    /// The file cannot be read, or is damaged.
    pub fn read_hash(&self) -> io::Result<Option<String>> {
        Ok(wk_protected_files::read(&self.path)?.map(|hash| String::from_utf8_lossy(&hash).trim().to_owned()))
    }

    /// Creates the first password. `None`: there is one already, even if its file needs a repair.
    ///
    /// The file may only be lost. So it gets no checksum, and is no deliberate write: the api replaces it with the copy
    /// in the raft log, and accepts it only if there is none.
    ///
    /// # Errors
    /// The data folder cannot be written.
    pub fn create_initial(&self) -> io::Result<Option<InitialPassword>> {
        let lock = Lock::acquire(&self.path)?;
        let existing = lock.inspect()?;
        if existing.content.is_some() || matches!(existing.state, State::Damaged(_)) {
            return Ok(None);
        }
        let password = generate()?;
        let hash = hash_password(&password)?;
        lock.remove_checksum()?;
        file::replace(&self.path, MODE_PRIVATE, format!("{hash}\n"))?;
        Ok(Some(InitialPassword { password, hash, file: self.clone() }))
    }

    /// Replaces the password.
    ///
    /// # Errors
    /// The data folder cannot be written.
    pub fn set(&self, password: &str) -> io::Result<()> {
        wk_protected_files::replace(&self.path, hash_password(password)? + "\n")
    }
}

/// Returns the Argon2id hash of a password, with a new salt. Takes about 20 ms of CPU time.
///
/// # Errors
/// The system returns no random numbers.
pub fn hash_password(password: &str) -> io::Result<String> {
    Argon2::default().hash_password(password.as_bytes()).map(|hash| hash.to_string()).map_err(io::Error::other)
}

/// Generates a password that is easy to read out and to type: `k7fm-2wqz-hd9p-x4tn`.
///
/// # Errors
/// The system returns no random numbers.
pub fn generate() -> io::Result<String> {
    let mut random = [0; GROUPS * 4];
    getrandom::fill(&mut random).map_err(io::Error::other)?;
    let to_char = |byte: &u8| char::from(ALPHABET[usize::from(*byte) % ALPHABET.len()]);
    let groups: Vec<String> = random.chunks(4).map(|group| group.iter().map(to_char).collect()).collect();
    Ok(groups.join("-"))
}

/// True when the password matches this hash. Takes about 20 ms of CPU time, whatever the result.
pub fn verify(hash: &str, password: &str) -> bool {
    PasswordHash::new(hash).is_ok_and(|hash| Argon2::default().verify_password(password.as_bytes(), &hash).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initial_password_is_created_once_and_replaceable() {
        let data_dir = tempfile::tempdir().unwrap();
        let file = PasswordFile::in_data_dir(data_dir.path());
        assert_eq!(file.read_hash().unwrap(), None);
        let first = file.create_initial().unwrap().unwrap().if_current().unwrap().unwrap();
        assert_eq!(first.len(), 19);
        assert!(file.create_initial().unwrap().is_none(), "the initial password is returned only once");
        let hash = file.read_hash().unwrap().unwrap();
        assert!(verify(&hash, &first));
        assert!(!verify(&hash, "k7fm"));
        assert!(!hash.contains(&first));
        file.set("my own").unwrap();
        let hash = file.read_hash().unwrap().unwrap();
        assert!(verify(&hash, "my own"));
        assert!(!verify(&hash, &first));
        assert!(!verify("", "my own"));
        assert!(!verify("damaged", "my own"));
    }

    #[test]
    fn initial_password_yields_to_a_repair() {
        let data_dir = tempfile::tempdir().unwrap();
        let file = PasswordFile::in_data_dir(data_dir.path());
        let initial = file.create_initial().unwrap().unwrap();
        assert_eq!(wk_protected_files::inspect(&file.path).unwrap().state, State::Unverified);
        file.set("from the log").unwrap();
        assert_eq!(initial.if_current().unwrap(), None);
    }
}
