//! Downloads programs of plugins.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use reqwest::redirect::{Action, Attempt, Policy};
use reqwest::{Client, ClientBuilder, NoProxy, Proxy, StatusCode, Url};
use ring::digest::{Context, SHA256};
use wk_os::error::error_chain;
use wk_os::file::{AtomicFile, MODE_DEFAULT};

use super::scanner::{PROGRAM_EXTENSION, host_platform};
use crate::limits::{INSTALL_CONNECT_TIMEOUT, INSTALL_REDIRECTS_MAX, INSTALL_TIMEOUT, PROGRAM_BYTES_MAX};

/// A program could not be installed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InstallError {
    /// The text does not repeat the address, which may contain a password.
    #[error(
        "expected http://… or https://… with the name of a program at its end, such as \
         wk.plugin.search-${{os}}-${{arch}}.wkp"
    )]
    BadUrl,
    #[error("it cannot be fetched {mode}: {}", error_chain(.err))]
    Http { mode: ConnectMode, err: reqwest::Error },
    #[error("the server answers {0}")]
    Status(StatusCode),
    #[error("it has more than {} MB", PROGRAM_BYTES_MAX >> 20)]
    TooLarge,
    #[error("the download is not a program for this machine ({}-{})", host_platform().0, host_platform().1)]
    NotAProgram,
    #[error("it has the checksum {0}, not the expected one")]
    ChecksumMismatch(String),
    #[error("it cannot be stored: {0}")]
    Store(#[from] io::Error),
}

/// How a download connects, for error texts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ConnectMode {
    /// Through the proxy from the variable with this name in `plugin.env`.
    Proxy(String),
    Direct,
}

impl std::fmt::Display for ConnectMode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Proxy(name) => write!(f, "through the proxy that {name} in plugin.env names"),
            Self::Direct => {
                f.write_str("without a proxy (if there is one, name it: plugin.env: [HTTPS_PROXY=http://proxy:3128])")
            }
        }
    }
}

/// Returns the first of these variables that has a value.
fn first_env_var<'e>(env: &'e [(String, String)], names: &[&str]) -> Option<(&'e str, &'e str)> {
    for name in names {
        if let Some((key, value)) = env.iter().find(|(key, value)| key == name && !value.trim().is_empty()) {
            return Some((key, value.trim()));
        }
    }
    None
}

/// Returns the proxy variable that applies to a URL scheme, and its value.
fn proxy_for<'e>(env: &'e [(String, String)], scheme: &str) -> Option<(&'e str, &'e str)> {
    let names: &[&str] =
        if scheme == "https" { &["https_proxy", "HTTPS_PROXY"] } else { &["http_proxy", "HTTP_PROXY"] };
    first_env_var(env, names).or_else(|| first_env_var(env, &["all_proxy", "ALL_PROXY"]))
}

/// Returns the proxies for http and https, because a redirect may lead from one to the other.
fn proxies(env: &[(String, String)]) -> Result<Vec<Proxy>, reqwest::Error> {
    let no_proxy = || first_env_var(env, &["no_proxy", "NO_PROXY"]).and_then(|(_, hosts)| NoProxy::from_string(hosts));
    let http = proxy_for(env, "http").map(|(_, proxy)| Proxy::http(proxy));
    let https = proxy_for(env, "https").map(|(_, proxy)| Proxy::https(proxy));
    [http, https].into_iter().flatten().map(|proxy| Ok(proxy?.no_proxy(no_proxy()))).collect()
}

/// Parsed address of a program.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ProgramSource {
    url: Url,
    /// Name of the program.
    pub(crate) name: String,
    /// Expected SHA-256 in lower-case hexadecimal digits.
    checksum: Option<String>,
}

impl ProgramSource {
    /// Parses an address. It may contain `${os}` and `${arch}`, and may end with `#sha256=…`.
    pub(crate) fn parse(text: &str) -> Result<Self, InstallError> {
        let (os, arch) = host_platform();
        let mut address = text.trim().to_owned();
        for (placeholder, value) in [("${os}", os), ("${arch}", arch), ("$os", os), ("$arch", arch)] {
            address = address.replace(placeholder, value);
        }
        let mut url = Url::parse(&address).map_err(|_| InstallError::BadUrl)?;
        let checksum =
            url.fragment().and_then(|fragment| fragment.strip_prefix("sha256=")).map(str::to_ascii_lowercase);
        url.set_fragment(None);
        let name = url.path_segments().and_then(Iterator::last).unwrap_or_default().to_owned();
        let is_valid_name = name.ends_with(PROGRAM_EXTENSION) && !name.starts_with('.') && !name.contains('%');
        if matches!(url.scheme(), "http" | "https") && is_valid_name {
            Ok(Self { url, name, checksum })
        } else {
            Err(InstallError::BadUrl)
        }
    }
}

/// Number of the next temporary file.
static NEXT_TEMP_ID: AtomicU32 = AtomicU32::new(0);

/// Downloads a program into `dir`. The file appears only when it is complete and verified, and then replaces one
/// with the same name. `env`: environment variables of plugins, which may name a proxy.
pub(crate) async fn install(source: &ProgramSource, dir: &Path, env: &[(String, String)]) -> Result<(), InstallError> {
    let mode = proxy_for(env, source.url.scheme())
        .map_or(ConnectMode::Direct, |(name, _)| ConnectMode::Proxy(name.to_owned()));
    // Remove the URL from the error, because it may contain a secret.
    let to_error = |err: reqwest::Error| InstallError::Http { mode: mode.clone(), err: err.without_url() };
    // The error is ignored: it means that a provider is already installed.
    wk_tls::install_crypto_provider();
    let proxies = proxies(env).map_err(to_error)?;
    let client = match client_builder(&proxies).build() {
        // A machine without certificates can still download over http. There only a redirect to https fails.
        Err(_) if source.url.scheme() == "http" => client_builder(&proxies).tls_certs_only([]).build(),
        built => built,
    };
    let client = client.map_err(to_error)?;
    let mut response = client.get(source.url.clone()).send().await.map_err(to_error)?;
    if response.status() != StatusCode::OK {
        return Err(InstallError::Status(response.status()));
    }
    // Each download has its own temporary file, because the same program may be downloaded twice at the same time.
    let temp_path = dir.join(format!(".{}.{}.tmp", source.name, NEXT_TEMP_ID.fetch_add(1, Ordering::Relaxed)));
    let program = AtomicFile::with_temp_path(&dir.join(&source.name), temp_path, MODE_DEFAULT)?;
    let mut digest = Context::new(&SHA256);
    let mut header = Vec::new();
    let mut size_bytes = 0;
    while let Some(chunk) = response.chunk().await.map_err(to_error)? {
        size_bytes += chunk.len();
        if size_bytes > PROGRAM_BYTES_MAX {
            return Err(InstallError::TooLarge);
        }
        if header.len() < ELF_HEADER_BYTES {
            header.extend(chunk.iter().take(ELF_HEADER_BYTES - header.len()));
        }
        digest.update(&chunk);
        program.as_file().write_all(&chunk)?;
    }
    if !is_native_elf(&header) {
        return Err(InstallError::NotAProgram);
    }
    let digest: String = digest.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    match &source.checksum {
        Some(expected) if *expected != digest => return Err(InstallError::ChecksumMismatch(digest)),
        None if source.url.scheme() == "http" => {
            tracing::warn!(
                program = source.name,
                sha256 = digest,
                "a program came without TLS or a checksum: add #sha256=… to its address"
            );
        }
        _ => {}
    }
    program.as_file().set_permissions(fs::Permissions::from_mode(0o755))?;
    // Sync on another thread, so that a slow disk does not delay heartbeats.
    tokio::task::spawn_blocking(move || program.commit()).await.map_err(io::Error::other)??;
    Ok(())
}

fn client_builder(proxies: &[Proxy]) -> ClientBuilder {
    let builder = Client::builder()
        .connect_timeout(INSTALL_CONNECT_TIMEOUT)
        .timeout(INSTALL_TIMEOUT)
        .redirect(Policy::custom(redirect_policy));
    proxies.iter().cloned().fold(builder, ClientBuilder::proxy)
}

/// Refuses redirects from https to http, because somebody could modify the program on the way.
fn redirect_policy(attempt: Attempt<'_>) -> Action {
    if is_tls_downgrade(attempt.previous(), attempt.url()) {
        return attempt.error("the server redirects from https to http, where anybody could change the program");
    }
    if attempt.previous().len() > INSTALL_REDIRECTS_MAX {
        attempt.error("too many redirects")
    } else {
        attempt.follow()
    }
}

fn is_tls_downgrade(previous: &[Url], next: &Url) -> bool {
    next.scheme() == "http" && previous.iter().any(|url| url.scheme() == "https")
}

/// Size of an ELF header up to and including the field `e_machine`. Unit: bytes.
const ELF_HEADER_BYTES: usize = 20;

/// True if `header` is the start of an ELF file for this machine's processor. The field `e_machine` is read in the
/// native byte order.
fn is_native_elf(header: &[u8]) -> bool {
    let expected: u16 = match host_platform().1 {
        "amd64" => 62,
        "arm64" => 183,
        _ => return header.starts_with(b"\x7fELF"),
    };
    header.starts_with(b"\x7fELF") && header.get(18..ELF_HEADER_BYTES) == Some(&expected.to_ne_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_url_with_platform_and_checksum() {
        let (os, arch) = host_platform();
        let source = ProgramSource::parse(" https://h/a/wk.plugin.x-${os}-${arch}.wkp?v=1#sha256=AB ").unwrap();
        assert_eq!(source.name, format!("wk.plugin.x-{os}-{arch}.wkp"));
        assert_eq!(source.url.as_str(), format!("https://h/a/wk.plugin.x-{os}-{arch}.wkp?v=1"));
        assert_eq!(source.checksum.as_deref(), Some("ab"));
        assert_eq!(ProgramSource::parse("http://h/x-$os-$arch.wkp").unwrap().name, format!("x-{os}-{arch}.wkp"));
        for bad in [
            "",
            "x.wkp",
            "ftp://h/x.wkp",
            "http://h/x",
            "http://h/.x.wkp",
            "http://h/a%2Fx.wkp",
            "http://h/x.wkp/",
            "file:///x.wkp",
        ] {
            assert!(ProgramSource::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn selects_proxy_from_env_vars() {
        let env = |pairs: &[(&str, &str)]| {
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect::<Vec<_>>()
        };
        let vars = env(&[("ALL_PROXY", "http://all"), ("HTTPS_PROXY", " http://tls "), ("HTTP_PROXY", "")]);
        assert_eq!(proxy_for(&vars, "https"), Some(("HTTPS_PROXY", "http://tls")));
        assert_eq!(proxy_for(&vars, "http"), Some(("ALL_PROXY", "http://all")));
        assert_eq!(proxy_for(&env(&[("PATH", "/bin")]), "https"), None);
        assert_eq!(proxies(&vars).unwrap().len(), 2);
    }

    #[test]
    fn detects_redirect_from_https_to_http() {
        let [tls, plain] = ["https://h/", "http://h/"].map(|url| Url::parse(url).unwrap());
        assert!(is_tls_downgrade(&[tls.clone(), plain.clone()], &plain));
        assert!(!is_tls_downgrade(std::slice::from_ref(&plain), &plain));
        assert!(!is_tls_downgrade(&[plain], &tls));
    }

    #[test]
    fn accepts_only_elf_for_this_architecture() {
        let own_exe = fs::read("/proc/self/exe").unwrap();
        assert!(is_native_elf(&own_exe[..ELF_HEADER_BYTES]));
        let mut foreign = own_exe[..ELF_HEADER_BYTES].to_vec();
        foreign[18] ^= 1;
        assert!(!is_native_elf(&foreign));
        assert!(!is_native_elf(b"<html>"));
        assert!(!is_native_elf(b""));
    }
}
