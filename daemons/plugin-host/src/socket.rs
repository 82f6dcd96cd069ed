//! Address of the socket to which plugins connect.
//!
//! The Go kit converts the whole path to lower case before it connects, and a socket path is limited to about 100 bytes. So if the path has capitals
//! or is too long, the host uses a socket in the kernel's abstract namespace instead, which has no file.

use std::fmt;
use std::fs;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use crate::limits::SOCKET_PATH_BYTES_MAX;

/// A socket address that every plugin can use. `Display` formats it for the plugin's argument `--socket`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Address {
    /// Path of a socket file.
    Path(PathBuf),
    /// Name in the abstract namespace.
    Name(String),
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) => write!(f, "{}", path.display()),
            Self::Name(name) => write!(f, "@{name}"),
        }
    }
}

impl Address {
    /// Returns the address for the path `wished`, or an abstract name if plugins cannot use this path.
    pub(crate) fn of(wished: &Path) -> Self {
        match wished.to_str() {
            Some(text) if text.len() <= SOCKET_PATH_BYTES_MAX && text.to_lowercase() == text => Self::Path(wished.to_owned()),
            _ => Self::Name(format!("wk-plugins-{:08x}", crc32fast::hash(wished.as_os_str().as_encoded_bytes()))),
        }
    }

    /// Opens the socket. A socket file from an earlier host is replaced, unless a process still listens on it.
    pub(crate) fn listen(&self) -> io::Result<UnixListener> {
        let listener = match self {
            Self::Name(name) => UnixListener::bind_addr(&SocketAddr::from_abstract_name(name)?)?,
            Self::Path(path) => {
                if let Some(folder) = path.parent() {
                    fs::create_dir_all(folder)?;
                }
                clear(path)?;
                let listener = UnixListener::bind(path)?;
                fs::set_permissions(path, fs::Permissions::from_mode(0o660))?;
                listener
            }
        };
        listener.set_nonblocking(true)?;
        Ok(listener)
    }

    /// Removes the socket file, unless another host already listens there.
    pub(crate) fn leave(&self) {
        if let Self::Path(path) = self
            && let Err(err) = clear(path)
            && err.kind() != io::ErrorKind::AddrInUse
        {
            tracing::warn!(path = %path.display(), %err, "the socket of plugins was not removed");
        }
    }

    /// Whether any process can connect, so that the user of each peer must be checked.
    pub(crate) fn is_open(&self) -> bool {
        matches!(self, Self::Name(_))
    }
}

/// Removes a socket file, unless a process still listens there.
fn clear(path: &Path) -> io::Result<()> {
    let Ok(found) = fs::symlink_metadata(path) else { return Ok(()) };
    if !found.file_type().is_socket() {
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, "the file exists and is not a socket"));
    }
    if UnixStream::connect(path).is_ok() {
        return Err(io::Error::new(io::ErrorKind::AddrInUse, "another plugin host listens there"));
    }
    fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_that_plugins_cannot_dial_is_replaced_by_a_name() {
        assert_eq!(Address::of(Path::new("/run/wk/1001/plugin.sock")).to_string(), "/run/wk/1001/plugin.sock");
        let long = format!("/{}", "x".repeat(100));
        for path in ["/srv/Data/x.sock", "/srv/ÄRGER/x.sock", &long] {
            let text = Address::of(Path::new(path)).to_string();
            assert!(text.starts_with("@wk-plugins-") && text.to_lowercase() == text, "{path}: {text}");
        }
    }

    #[test]
    fn only_a_socket_that_nobody_serves_is_replaced() {
        // Names of temporary folders usually have capitals, which plugins cannot use.
        let dir = tempfile::Builder::new().rand_bytes(0).prefix(&format!("wk-plugin-{}", std::process::id())).tempdir().unwrap();
        let address = Address::of(&dir.path().join("new/plugin.sock"));
        assert!(!address.is_open());
        let first = address.listen().unwrap();
        assert_eq!(address.listen().unwrap_err().kind(), io::ErrorKind::AddrInUse);
        address.leave();
        assert_eq!(address.listen().unwrap_err().kind(), io::ErrorKind::AddrInUse, "it is served");
        drop(first);
        drop(address.listen().unwrap());
        address.leave();
        assert!(!dir.path().join("new/plugin.sock").exists());
        let file = dir.path().join("file");
        fs::write(&file, "precious").unwrap();
        assert_eq!(Address::of(&file).listen().unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert!(file.exists());
    }
}
