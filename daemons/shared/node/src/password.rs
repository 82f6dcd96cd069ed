//! Password of the built-in operator account. The data folder stores only its hash; the password itself is shown once.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use argon2::Argon2;
use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};

/// Characters that are not easily confused. There are 32, which divides 256, so a random byte selects each with equal probability.
const SIGNS: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";
/// Number of groups in a generated password. Each has four characters; together they have 80 bits.
const GROUPS: usize = 4;

/// `<data>/api/password`: an Argon2id hash.
#[derive(Debug, Clone)]
pub struct PasswordFile {
    path: PathBuf,
}

impl PasswordFile {
    /// Returns the file of a node with this data folder.
    pub fn of(data: &Path) -> Self {
        Self { path: data.join("api").join("password") }
    }

    /// Returns the hash. `None`: there is no password yet.
    ///
    /// # Errors
    /// The file exists and cannot be read.
    pub fn hash(&self) -> io::Result<Option<String>> {
        match fs::read_to_string(&self.path) {
            Ok(text) => Ok(Some(text.trim().to_owned())),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Creates the first password and returns it. `None`: there is one already.
    ///
    /// # Errors
    /// The data folder cannot be written.
    pub fn first(&self) -> io::Result<Option<String>> {
        if self.hash()?.is_some() {
            return Ok(None);
        }
        let password = made()?;
        self.set(&password)?;
        Ok(Some(password))
    }

    /// Replaces the password.
    ///
    /// # Errors
    /// The data folder cannot be written.
    pub fn set(&self, password: &str) -> io::Result<()> {
        replace(&self.path, &hashed(password)?)
    }
}

/// Replaces the file at `path` by one with this line. A crash leaves either the old or the new file intact. Only the user of the node can read it.
///
/// # Errors
/// The folder cannot be written.
pub fn replace(path: &Path, line: &str) -> io::Result<()> {
    let folder = path.parent().unwrap_or(path);
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let next = path.with_extension("new");
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&next)?;
    writeln!(file, "{line}")?;
    file.sync_all()?;
    fs::rename(&next, path)?;
    File::open(folder)?.sync_all()
}

/// Returns the Argon2id hash of a password, with a new salt. Takes about 20 ms of CPU time.
///
/// # Errors
/// The system returns no random numbers.
pub fn hashed(password: &str) -> io::Result<String> {
    Argon2::default().hash_password(password.as_bytes()).map(|hash| hash.to_string()).map_err(io::Error::other)
}

/// Generates a password that is easy to read out and to type: `k7fm-2wqz-hd9p-x4tn`.
///
/// # Errors
/// The system returns no random numbers.
pub fn made() -> io::Result<String> {
    let mut random = [0; GROUPS * 4];
    getrandom::fill(&mut random).map_err(io::Error::other)?;
    let sign = |byte: &u8| char::from(SIGNS[usize::from(*byte) % SIGNS.len()]);
    let groups: Vec<String> = random.chunks(4).map(|group| group.iter().map(sign).collect()).collect();
    Ok(groups.join("-"))
}

/// True when the password matches this hash. Takes about 20 ms of CPU time, whatever the result.
pub fn fits(hash: &str, password: &str) -> bool {
    PasswordHash::new(hash).is_ok_and(|hash| Argon2::default().verify_password(password.as_bytes(), &hash).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_password_is_made_once_and_can_be_replaced() {
        let data = tempfile::tempdir().unwrap();
        let file = PasswordFile::of(data.path());
        assert_eq!(file.hash().unwrap(), None);
        let first = file.first().unwrap().unwrap();
        assert_eq!(first.len(), 19);
        assert_eq!(file.first().unwrap(), None, "it is shown once");
        let hash = file.hash().unwrap().unwrap();
        assert!(fits(&hash, &first) && !fits(&hash, "k7fm") && !hash.contains(&first));
        file.set("my own").unwrap();
        let hash = file.hash().unwrap().unwrap();
        assert!(fits(&hash, "my own") && !fits(&hash, &first));
        assert!(!fits("", "my own") && !fits("damaged", "my own"));
    }
}
