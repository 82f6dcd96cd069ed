//! Downloads programs of plugins.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use reqwest::redirect::{Action, Attempt, Policy};
use reqwest::{Client, ClientBuilder, NoProxy, Proxy, StatusCode, Url};
use ring::digest::{Context, SHA256};

use super::folder::{ENDING, machine};
use crate::limits::{INSTALL_CONNECT_WITHIN, INSTALL_REDIRECTS_MAX, INSTALL_WITHIN, PROGRAM_BYTES_MAX};

/// A program could not be installed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InstallError {
    /// The text does not repeat the address, which may contain a password.
    #[error("expected http://… or https://… with the name of a program at its end, such as wk.plugin.search-${{os}}-${{arch}}.wkp")]
    Address,
    #[error("it cannot be fetched {way}: {}", chain(.err))]
    Http { way: Way, err: reqwest::Error },
    #[error("the server answers {0}")]
    Status(StatusCode),
    #[error("it has more than {} MB", PROGRAM_BYTES_MAX >> 20)]
    TooLarge,
    #[error("the download is not a program for this machine ({}-{})", machine().0, machine().1)]
    NoProgram,
    #[error("it has the checksum {0}, not the one that was asked for")]
    Checksum(String),
    #[error("it cannot be stored: {0}")]
    Store(#[from] io::Error),
}

/// Returns the error with all its causes, because the outermost text has few details.
fn chain(err: &reqwest::Error) -> String {
    let mut text = err.to_string();
    let mut next = std::error::Error::source(err);
    while let Some(cause) = next {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        next = cause.source();
    }
    text
}

/// How a download connects, for error texts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Way {
    /// Through the proxy from the variable with this name in `plugin.env`.
    Proxy(String),
    Direct,
}

impl std::fmt::Display for Way {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Proxy(name) => write!(f, "through the proxy that {name} in plugin.env names"),
            Self::Direct => f.write_str("without a proxy (if there is one, name it: plugin.env: [HTTPS_PROXY=http://proxy:3128])"),
        }
    }
}

/// Returns the first of these variables that has a value.
fn variable<'e>(env: &'e [(String, String)], names: &[&str]) -> Option<(&'e str, &'e str)> {
    let find = |name: &&str| env.iter().find(|(of, value)| of == name && !value.trim().is_empty());
    names.iter().find_map(find).map(|(name, value)| (name.as_str(), value.trim()))
}

/// Returns the proxy variable that applies to a URL scheme, and its value.
fn proxy_for<'e>(env: &'e [(String, String)], scheme: &str) -> Option<(&'e str, &'e str)> {
    let own: &[&str] = if scheme == "https" { &["https_proxy", "HTTPS_PROXY"] } else { &["http_proxy", "HTTP_PROXY"] };
    variable(env, own).or_else(|| variable(env, &["all_proxy", "ALL_PROXY"]))
}

/// Returns the proxies for http and https, because a redirect may lead from one to the other.
fn proxies(env: &[(String, String)]) -> Result<Vec<Proxy>, reqwest::Error> {
    let spared = || variable(env, &["no_proxy", "NO_PROXY"]).and_then(|(_, hosts)| NoProxy::from_string(hosts));
    let http = proxy_for(env, "http").map(|(_, proxy)| Proxy::http(proxy));
    let https = proxy_for(env, "https").map(|(_, proxy)| Proxy::https(proxy));
    [http, https].into_iter().flatten().map(|proxy| Ok(proxy?.no_proxy(spared()))).collect()
}

/// Parsed address of a program.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Source {
    url: Url,
    /// Name of the program.
    pub(crate) name: String,
    /// Expected SHA-256 in lower-case hexadecimal digits.
    checksum: Option<String>,
}

impl Source {
    /// Parses an address. It may contain `${os}` and `${arch}`, and may end with `#sha256=…`.
    pub(crate) fn parse(text: &str) -> Result<Self, InstallError> {
        let (os, arch) = machine();
        let mut address = text.trim().to_owned();
        for (word, value) in [("${os}", os), ("${arch}", arch), ("$os", os), ("$arch", arch)] {
            address = address.replace(word, value);
        }
        let mut url = Url::parse(&address).map_err(|_| InstallError::Address)?;
        let checksum = url.fragment().and_then(|f| f.strip_prefix("sha256=")).map(str::to_ascii_lowercase);
        url.set_fragment(None);
        let name = url.path_segments().and_then(Iterator::last).unwrap_or_default().to_owned();
        let plain = name.ends_with(ENDING) && !name.starts_with('.') && !name.contains('%');
        if matches!(url.scheme(), "http" | "https") && plain { Ok(Self { url, name, checksum }) } else { Err(InstallError::Address) }
    }
}

/// Number of the next temporary file.
static DRAFTS: AtomicU32 = AtomicU32::new(0);

/// Downloads a program into `folder`. The file appears only when it is complete and verified, and then replaces one with the same name. `env`:
/// environment variables of plugins, which may name a proxy.
pub(crate) async fn install(source: &Source, folder: &Path, env: &[(String, String)]) -> Result<(), InstallError> {
    // Each download has its own temporary file, because the same program may be downloaded twice at the same time.
    let draft = folder.join(format!(".{}.{}.tmp", source.name, DRAFTS.fetch_add(1, Ordering::Relaxed)));
    let fetched = fetch(source, &draft, env).await;
    if fetched.is_err() {
        // The error is ignored: there may be no temporary file.
        fs::remove_file(&draft).ok();
    }
    fetched?;
    fs::rename(&draft, folder.join(&source.name))?;
    Ok(())
}

async fn fetch(source: &Source, draft: &Path, env: &[(String, String)]) -> Result<(), InstallError> {
    let way = proxy_for(env, source.url.scheme()).map_or(Way::Direct, |(name, _)| Way::Proxy(name.to_owned()));
    // Remove the URL from the error, because it may contain a secret.
    let failed = |err: reqwest::Error| InstallError::Http { way: way.clone(), err: err.without_url() };
    // The error is ignored: it means that a provider is already installed.
    drop(rustls::crypto::ring::default_provider().install_default());
    let proxies = proxies(env).map_err(failed)?;
    let client = match builder(&proxies).build() {
        // A machine without certificates can still download over http. There only a redirect to https fails.
        Err(_) if source.url.scheme() == "http" => builder(&proxies).tls_certs_only([]).build(),
        built => built,
    };
    let client = client.map_err(failed)?;
    let mut answer = client.get(source.url.clone()).send().await.map_err(failed)?;
    if answer.status() != StatusCode::OK {
        return Err(InstallError::Status(answer.status()));
    }
    let mut file = File::create(draft)?;
    let mut sum = Context::new(&SHA256);
    let mut head = Vec::new();
    let mut size = 0;
    while let Some(chunk) = answer.chunk().await.map_err(failed)? {
        size += chunk.len();
        if size > PROGRAM_BYTES_MAX {
            return Err(InstallError::TooLarge);
        }
        if head.len() < HEAD_BYTES {
            head.extend(chunk.iter().take(HEAD_BYTES - head.len()));
        }
        sum.update(&chunk);
        file.write_all(&chunk)?;
    }
    if !is_program(&head) {
        return Err(InstallError::NoProgram);
    }
    let sum: String = sum.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    match &source.checksum {
        Some(wanted) if *wanted != sum => return Err(InstallError::Checksum(sum)),
        None if source.url.scheme() == "http" => {
            tracing::warn!(program = source.name, sha256 = sum, "a program came without TLS or a checksum: add #sha256=… to its address");
        }
        _ => {}
    }
    file.set_permissions(fs::Permissions::from_mode(0o755))?;
    // Sync on another thread, so that a slow disk does not delay heartbeats.
    tokio::task::spawn_blocking(move || file.sync_all()).await.map_err(io::Error::other)??;
    Ok(())
}

fn builder(proxies: &[Proxy]) -> ClientBuilder {
    let builder = Client::builder().connect_timeout(INSTALL_CONNECT_WITHIN).timeout(INSTALL_WITHIN).redirect(Policy::custom(no_less_safe));
    proxies.iter().cloned().fold(builder, ClientBuilder::proxy)
}

/// Refuses redirects from https to http, because somebody could modify the program on the way.
fn no_less_safe(attempt: Attempt<'_>) -> Action {
    if leaves_tls(attempt.previous(), attempt.url()) {
        return attempt.error("the server redirects from https to http, where anybody could change the program");
    }
    if attempt.previous().len() > INSTALL_REDIRECTS_MAX { attempt.error("too many redirects") } else { attempt.follow() }
}

fn leaves_tls(before: &[Url], next: &Url) -> bool {
    next.scheme() == "http" && before.iter().any(|url| url.scheme() == "https")
}

/// Size of an ELF header up to and including the field `e_machine`. Unit: bytes.
const HEAD_BYTES: usize = 20;

/// True if `head` is the start of an ELF file for this machine's processor. The field `e_machine` is read in the native byte order.
fn is_program(head: &[u8]) -> bool {
    let wanted: u16 = match machine().1 {
        "amd64" => 62,
        "arm64" => 183,
        _ => return head.starts_with(b"\x7fELF"),
    };
    head.starts_with(b"\x7fELF") && head.get(18..HEAD_BYTES) == Some(&wanted.to_ne_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_names_a_program_of_this_machine() {
        let (os, arch) = machine();
        let source = Source::parse(" https://h/a/wk.plugin.x-${os}-${arch}.wkp?v=1#sha256=AB ").unwrap();
        assert_eq!(source.name, format!("wk.plugin.x-{os}-{arch}.wkp"));
        assert_eq!(source.url.as_str(), format!("https://h/a/wk.plugin.x-{os}-{arch}.wkp?v=1"));
        assert_eq!(source.checksum.as_deref(), Some("ab"));
        assert_eq!(Source::parse("http://h/x-$os-$arch.wkp").unwrap().name, format!("x-{os}-{arch}.wkp"));
        for bad in ["", "x.wkp", "ftp://h/x.wkp", "http://h/x", "http://h/.x.wkp", "http://h/a%2Fx.wkp", "http://h/x.wkp/", "file:///x.wkp"]
        {
            assert!(Source::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn variables_name_the_proxy_as_for_other_programs() {
        let env = |pairs: &[(&str, &str)]| pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect::<Vec<_>>();
        let all = env(&[("ALL_PROXY", "http://all"), ("HTTPS_PROXY", " http://tls "), ("HTTP_PROXY", "")]);
        assert_eq!(proxy_for(&all, "https"), Some(("HTTPS_PROXY", "http://tls")));
        assert_eq!(proxy_for(&all, "http"), Some(("ALL_PROXY", "http://all")));
        assert_eq!(proxy_for(&env(&[("PATH", "/bin")]), "https"), None);
        assert_eq!(proxies(&all).unwrap().len(), 2);
    }

    #[test]
    fn a_program_asked_for_by_https_comes_by_https() {
        let [tls, clear] = ["https://h/", "http://h/"].map(|url| Url::parse(url).unwrap());
        assert!(
            leaves_tls(&[tls.clone(), clear.clone()], &clear)
                && !leaves_tls(std::slice::from_ref(&clear), &clear)
                && !leaves_tls(&[clear], &tls)
        );
    }

    #[test]
    fn only_programs_of_this_machine_are_taken() {
        let me = fs::read("/proc/self/exe").unwrap();
        assert!(is_program(&me[..HEAD_BYTES]));
        let mut other = me[..HEAD_BYTES].to_vec();
        other[18] ^= 1;
        assert!(!is_program(&other) && !is_program(b"<html>") && !is_program(b""));
    }
}
