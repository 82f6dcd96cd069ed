//! Address of the socket to which plugins connect.
//!
//! The Go kit converts the whole path to lower case before it connects, and a socket path is limited to about 100
//! bytes. So if the path has capitals or is too long, the host uses a socket in the kernel's abstract namespace
//! instead, which has no file.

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
pub(crate) enum SocketAddress {
    /// Path of a socket file.
    Path(PathBuf),
    /// Name in the abstract namespace.
    Abstract(String),
}

impl fmt::Display for SocketAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) => write!(f, "{}", path.display()),
            Self::Abstract(name) => write!(f, "@{name}"),
        }
    }
}

impl SocketAddress {
    /// Returns the address for the path `path`, or an abstract name if plugins cannot use this path.
    pub(crate) fn for_path(path: &Path) -> Self {
        match path.to_str() {
            Some(text) if text.len() <= SOCKET_PATH_BYTES_MAX && text.to_lowercase() == text => {
                Self::Path(path.to_owned())
            }
            _ => Self::Abstract(format!("wk-plugins-{:08x}", crc32fast::hash(path.as_os_str().as_encoded_bytes()))),
        }
    }

    /// Opens the socket. A socket file from an earlier host is replaced, unless a process still listens on it.
    pub(crate) fn listen(&self) -> io::Result<UnixListener> {
        let listener = match self {
            Self::Abstract(name) => UnixListener::bind_addr(&SocketAddr::from_abstract_name(name)?)?,
            Self::Path(path) => {
                if let Some(dir) = path.parent() {
                    fs::create_dir_all(dir)?;
                }
                remove_stale_socket(path)?;
                let listener = UnixListener::bind(path)?;
                fs::set_permissions(path, fs::Permissions::from_mode(0o660))?;
                listener
            }
        };
        listener.set_nonblocking(true)?;
        Ok(listener)
    }

    /// Removes the socket file, unless another host already listens there.
    pub(crate) fn unlink(&self) {
        if let Self::Path(path) = self
            && let Err(err) = remove_stale_socket(path)
            && err.kind() != io::ErrorKind::AddrInUse
        {
            tracing::warn!(path = %path.display(), %err, "the socket of plugins was not removed");
        }
    }

    /// Whether any process can connect, so that the user of each peer must be checked.
    pub(crate) fn is_abstract(&self) -> bool {
        matches!(self, Self::Abstract(_))
    }
}

/// Removes a socket file, unless a process still listens there.
fn remove_stale_socket(path: &Path) -> io::Result<()> {
    let Ok(metadata) = fs::symlink_metadata(path) else { return Ok(()) };
    if !metadata.file_type().is_socket() {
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
    fn unusable_path_falls_back_to_abstract_socket() {
        assert_eq!(
            SocketAddress::for_path(Path::new("/run/wk/1001/plugin.sock")).to_string(),
            "/run/wk/1001/plugin.sock"
        );
        let long_path = format!("/{}", "x".repeat(100));
        for path in ["/srv/Data/x.sock", "/srv/ÄRGER/x.sock", &long_path] {
            let text = SocketAddress::for_path(Path::new(path)).to_string();
            assert!(text.starts_with("@wk-plugins-"), "{path}: {text}");
            assert!(text.to_lowercase() == text, "{path}: {text}");
        }
    }

    #[test]
    fn replaces_only_stale_socket_files() {
        // Names of temporary folders usually have capitals, which plugins cannot use.
        let dir = tempfile::Builder::new()
            .rand_bytes(0)
            .prefix(&format!("wk-plugin-{}", std::process::id()))
            .tempdir()
            .unwrap();
        let address = SocketAddress::for_path(&dir.path().join("new/plugin.sock"));
        assert!(!address.is_abstract());
        let listener = address.listen().unwrap();
        assert_eq!(address.listen().unwrap_err().kind(), io::ErrorKind::AddrInUse);
        address.unlink();
        assert_eq!(address.listen().unwrap_err().kind(), io::ErrorKind::AddrInUse, "another listener has the socket");
        drop(listener);
        drop(address.listen().unwrap());
        address.unlink();
        assert!(!dir.path().join("new/plugin.sock").exists());
        let file = dir.path().join("file");
        fs::write(&file, "precious").unwrap();
        assert_eq!(SocketAddress::for_path(&file).listen().unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert!(file.exists());
    }
}
