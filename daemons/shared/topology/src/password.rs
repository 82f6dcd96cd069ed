//! Password of the built-in operator account. The data folder stores only its hash; the password itself is shown once.

use std::io;
use std::path::{Path, PathBuf};

use argon2::Argon2;
use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};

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

impl PasswordFile {
    /// Returns the file of a node with this data folder.
    pub fn in_data_dir(data_dir: &Path) -> Self {
        Self { path: data_dir.join("api").join("password") }
    }

    /// Returns the hash. `None`: there is no password yet.
    ///
    /// # Errors
    /// The file cannot be read, or is damaged.
    pub fn read_hash(&self) -> io::Result<Option<String>> {
        Ok(wk_protected_files::read(&self.path)?.map(|hash| String::from_utf8_lossy(&hash).trim().to_owned()))
    }

    /// Creates the first password and returns it. `None`: there is one already, even if its file needs a repair.
    ///
    /// # Errors
    /// The data folder cannot be written.
    pub fn create_initial(&self) -> io::Result<Option<String>> {
        match self.read_hash() {
            Ok(None) => {}
            Err(err) if err.kind() != io::ErrorKind::InvalidData => return Err(err),
            _ => return Ok(None),
        }
        let password = generate()?;
        self.set(&password)?;
        Ok(Some(password))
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
        let first = file.create_initial().unwrap().unwrap();
        assert_eq!(first.len(), 19);
        assert_eq!(file.create_initial().unwrap(), None, "the initial password is returned only once");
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
}
