//! A certificate with its chain and private key, and checks of its validity.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::verify_server_name;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use x509_cert::der::{DateTime, Decode, Encode};
use x509_cert::{Certificate, Version};

use crate::pem::{self, Lack};

/// Maximum size of a file with a chain. Unit: bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// A warning is given this long before a certificate expires. Unit: s.
const ENDING_S: u64 = 14 * 24 * 3600;
/// For a short-lived certificate, the warning comes later: when less than `1 / ENDING_PART` of its lifetime is left. Such certificates are usually
/// renewed when a third is left, so a normal renewal causes no warning.
const ENDING_PART: u64 = 4;

/// Paths of a certificate and its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Files {
    /// Certificate with its chain.
    pub certificate: PathBuf,
    /// Private key; may be the same file.
    pub key: PathBuf,
}

/// The files do not hold a usable certificate with its key.
#[derive(Debug, thiserror::Error)]
pub enum PairError {
    /// The file cannot be read.
    #[error("{} cannot be read: {source}", .file.display())]
    Read {
        /// The file.
        file: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The file is not in PEM format.
    #[error("{} is {}, not PEM", .file.display(), if *.format == "der" { "DER" } else { "PKCS #12" })]
    Format {
        /// The file.
        file: PathBuf,
        /// Name of the format in `openssl`.
        format: &'static str,
        /// True when a key was expected, not a certificate.
        key: bool,
    },
    /// The key is encrypted with a password.
    #[error("the key in {} is encrypted", .0.display())]
    Encrypted(PathBuf),
    /// A PEM section is damaged.
    #[error("{} is damaged", .0.display())]
    Damaged(PathBuf),
    /// The file has no certificate or no key.
    #[error("{} has no {}{}", .file.display(), if *.key { "private key" } else { "certificate" }, instead(.found))]
    Missing {
        /// The file.
        file: PathBuf,
        /// True when a key was expected, not a certificate.
        key: bool,
        /// Labels of the sections that were found.
        found: Vec<String>,
    },
    /// The certificate is X.509 version 1, which cannot list host names. No client accepts it.
    #[error("the certificate in {} is of version 1, clients want version 3", .0.certificate.display())]
    Version(Files),
    /// The key is not supported, for example RSA below 2048 bits, or an unusual curve.
    #[error("the key in {} is of a kind that cannot be used", .0.display())]
    Kind(PathBuf),
    /// The key does not belong to the certificate.
    #[error("the key in {} does not match the certificate in {}", .0.key.display(), .0.certificate.display())]
    Mismatch(Files),
}

fn instead(found: &[String]) -> String {
    if found.is_empty() { String::new() } else { format!(", but {}", found.join(", ")) }
}

impl PairError {
    /// Advice for the operator.
    pub fn cure(&self) -> String {
        match self {
            Self::Read { source, .. } if source.kind() == io::ErrorKind::PermissionDenied => {
                "give the user that runs the node read access to the file and its folders".into()
            }
            Self::Read { .. } => "put it there, or name the right file in tls.certFile and tls.keyFile".into(),
            Self::Format { file, format: "pkcs12", .. } => {
                format!("openssl pkcs12 -in {0} -nodes -out {0}.pem, then use it as certFile and keyFile", file.display())
            }
            Self::Format { file, key, .. } => {
                format!("openssl {} -inform der -in {1} -out {1}.pem", if *key { "pkey" } else { "x509" }, file.display())
            }
            Self::Encrypted(file) => format!("openssl pkey -in {0} -out {0}.plain, readable by the user of the node alone", file.display()),
            Self::Damaged(_) => "copy it again".into(),
            Self::Missing { .. } => "name the chain in tls.certFile and its key in tls.keyFile".into(),
            Self::Kind(_) => "use RSA with 2048 to 8192 bits, ECDSA with P-256 or P-384, or Ed25519".into(),
            Self::Mismatch(_) => "take both from the same renewal".into(),
            Self::Version(Files { certificate, key }) => format!(
                "openssl req -x509 -days 365 -key {} -out {} -subj /CN=im.example.com -addext subjectAltName=DNS:im.example.com, with your \
                 name; or sign it with -extfile",
                key.display(),
                certificate.display()
            ),
        }
    }

    fn lacks(file: &Path, key: bool, lack: Lack) -> Self {
        let file = file.to_owned();
        match lack {
            Lack::Format(format) => Self::Format { file, format, key },
            Lack::Encrypted => Self::Encrypted(file),
            Lack::Damaged => Self::Damaged(file),
            Lack::Sections(found) => Self::Missing { file, key, found },
        }
    }
}

/// Validity of a certificate at a given time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// Not valid yet.
    Early,
    /// Valid.
    Valid,
    /// Valid, but should be renewed soon.
    Ending,
    /// Expired.
    Ended,
}

/// Problem of a certificate, for the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    /// True when clients are served in spite of the problem.
    pub serves: bool,
    /// Description of the problem.
    pub text: String,
    /// Advice for the operator.
    pub next: String,
}

impl std::fmt::Display for Notice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.text, self.next)
    }
}

impl From<PairError> for Notice {
    fn from(err: PairError) -> Self {
        Self { serves: false, text: err.to_string(), next: err.cure() }
    }
}

impl Notice {
    /// Checks the certificate in these files, and returns its problem, if it has one. `now_s` is in seconds since 1970.
    pub fn of(files: &Files, now_s: u64) -> Option<Self> {
        Pair::read(files).map_or_else(|err| Some(err.into()), |pair| pair.notice(now_s))
    }
}

/// A certificate with its chain and key.
#[derive(Debug)]
pub struct Pair {
    file: PathBuf,
    certified: Arc<CertifiedKey>,
    from: DateTime,
    until: DateTime,
}

impl Pair {
    /// Reads both files. The certificates may be in any order. They are sorted into a chain that begins with the certificate of the private key, and
    /// in which each certificate is followed by its issuer.
    ///
    /// # Errors
    /// [`PairError`]. Dates are not checked here: see [`Pair::standing`].
    pub fn read(files: &Files) -> Result<Self, PairError> {
        let Files { certificate: file, key } = files;
        let found = pem::certificates(&bytes(file)?).map_err(|lack| PairError::lacks(file, false, lack))?;
        let private = pem::key(&bytes(key)?).map_err(|lack| PairError::lacks(key, true, lack))?;
        let signing = any_supported_type(&private).map_err(|_| PairError::Kind(key.clone()))?;
        let parse = |der: &CertificateDer<'_>| Certificate::from_der(der).map_err(|_| PairError::Damaged(file.clone()));
        let mut all = found.into_iter().map(|der| Ok((parse(&der)?, der))).collect::<Result<Vec<_>, PairError>>()?;
        let own = |der: &CertificateDer<'static>| CertifiedKey::new(vec![der.clone()], Arc::clone(&signing)).keys_match().is_ok();
        let Some(leaf) = all.iter().position(|(_, der)| own(der)) else {
            // `keys_match` always fails for a version 1 certificate. Compare the keys here, to report the right error.
            let old = |(parsed, _): &(Certificate, CertificateDer<'_>)| {
                let tbs = parsed.tbs_certificate();
                let key = tbs.subject_public_key_info().to_der().ok();
                tbs.version() == Version::V1 && signing.public_key().is_some_and(|own| key.as_deref() == Some(own.as_ref()))
            };
            return Err(if all.iter().any(old) { PairError::Version(files.clone()) } else { PairError::Mismatch(files.clone()) });
        };
        let (leaf, der) = all.remove(leaf);
        let (mut chain, mut issuer) = (vec![der], leaf.tbs_certificate().issuer().clone());
        while let Some(next) = all.iter().position(|(other, _)| *other.tbs_certificate().subject() == issuer) {
            let (other, der) = all.remove(next);
            issuer = other.tbs_certificate().issuer().clone();
            chain.push(der);
        }
        // Keep the remaining certificates, because they may form a second path to a root.
        chain.extend(all.into_iter().map(|(_, der)| der));
        let validity = leaf.tbs_certificate().validity();
        let (from, until) = (validity.not_before.to_date_time(), validity.not_after.to_date_time());
        Ok(Self { file: file.clone(), certified: Arc::new(CertifiedKey::new(chain, signing)), from, until })
    }

    /// Certificate and key for the handshake.
    pub(crate) fn certified(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.certified)
    }

    /// True when both are the same certificate.
    pub fn is(&self, other: &Self) -> bool {
        self.certified.cert == other.certified.cert
    }

    /// Returns the last day on which the certificate is valid, as `YYYY-MM-DD`.
    pub fn last_day(&self) -> String {
        day(&self.until)
    }

    /// Returns the validity at the time `now_s`, in seconds since 1970.
    pub fn standing(&self, now_s: u64) -> Standing {
        let (from, until) = (self.from.unix_duration().as_secs(), self.until.unix_duration().as_secs());
        let ending = ENDING_S.min(until.saturating_sub(from) / ENDING_PART);
        match now_s {
            now if now < from => Standing::Early,
            now if now > until => Standing::Ended,
            now if now.saturating_add(ending) > until => Standing::Ending,
            _ => Standing::Valid,
        }
    }

    /// True when the certificate is valid at this time. Unit: s since 1970.
    pub fn holds(&self, now_s: u64) -> bool {
        matches!(self.standing(now_s), Standing::Valid | Standing::Ending)
    }

    /// Returns a notice when the certificate is not valid or expires soon.
    pub fn notice(&self, now_s: u64) -> Option<Notice> {
        let file = self.file.display();
        let (serves, text, next) = match self.standing(now_s) {
            Standing::Valid => return None,
            Standing::Ending => (true, format!("the certificate in {file} ends on {}", day(&self.until)), "renew it"),
            Standing::Ended => {
                (false, format!("the certificate in {file} has ended on {}, clients refuse it", day(&self.until)), "renew it")
            }
            Standing::Early => {
                let text = format!("the certificate in {file} begins on {}, clients refuse it", day(&self.from));
                (false, text, "look at the clock of this machine, or use another one until then")
            }
        };
        Some(Notice { serves, text, next: next.into() })
    }

    /// True when the certificate is valid for this host name or address.
    pub fn is_for(&self, host: &str) -> bool {
        let parsed = self.certified.end_entity_cert().ok().and_then(|leaf| ParsedCertificate::try_from(leaf).ok());
        let name = ServerName::try_from(host.trim_start_matches('[').trim_end_matches(']')).ok();
        parsed.zip(name).is_some_and(|(leaf, name)| verify_server_name(&leaf, &name).is_ok())
    }
}

fn day(time: &DateTime) -> String {
    format!("{:04}-{:02}-{:02}", time.year(), time.month(), time.day())
}

fn bytes(file: &Path) -> Result<Vec<u8>, PairError> {
    let mut bytes = Vec::new();
    let read = File::open(file).and_then(|opened| opened.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    read.map(|_| bytes).map_err(|source| PairError::Read { file: file.to_owned(), source })
}

#[cfg(test)]
mod tests;
