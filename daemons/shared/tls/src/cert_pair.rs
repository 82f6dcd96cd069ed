//! A certificate with its chain and private key, and checks of its validity.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::verify_server_name;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SigningKey};
use x509_cert::der::{DateTime, Decode, Encode};
use x509_cert::{Certificate, Version};

use crate::pem::{self, PemError};

/// Maximum size of a file with a chain. Unit: bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// A warning is given this long before a certificate expires. Unit: s.
const EXPIRY_WARNING_S: u64 = 14 * 24 * 3600;
/// For a short-lived certificate, the warning comes later: when less than a quarter of its lifetime is left.
/// Such certificates are usually renewed when a third is left, so a normal renewal causes no warning.
const EXPIRY_WARNING_DIVISOR: u64 = 4;

/// Paths of a certificate and its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertFiles {
    /// Certificate with its chain.
    pub certificate: PathBuf,
    /// Private key; may be the same file.
    pub key: PathBuf,
}

/// The files do not hold a usable certificate with its key.
#[derive(Debug, thiserror::Error)]
pub enum CertError {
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
    NotPem {
        /// The file.
        file: PathBuf,
        /// Name of the format in `openssl`.
        format: &'static str,
        /// True when a key was expected, not a certificate.
        is_key: bool,
    },
    /// The key is encrypted with a password.
    #[error("the key in {} is encrypted", .0.display())]
    Encrypted(PathBuf),
    /// A PEM section is damaged.
    #[error("{} is damaged", .0.display())]
    Damaged(PathBuf),
    /// The file has no certificate or no key.
    #[error("{} has no {}{}", .file.display(), if *.is_key { "private key" } else { "certificate" },
        found_suffix(.found))]
    Missing {
        /// The file.
        file: PathBuf,
        /// True when a key was expected, not a certificate.
        is_key: bool,
        /// Labels of the sections that were found.
        found: Vec<String>,
    },
    /// The certificate is X.509 version 1, which cannot list host names. No client accepts it.
    #[error("the certificate in {} is X.509 version 1, but clients require version 3", .0.certificate.display())]
    X509Version1(CertFiles),
    /// The key is not supported, for example RSA below 2048 bits, or an unusual curve.
    #[error("the key in {} is of a kind that cannot be used", .0.display())]
    UnsupportedKey(PathBuf),
    /// The key does not belong to the certificate.
    #[error("the key in {} does not match the certificate in {}", .0.key.display(), .0.certificate.display())]
    KeyMismatch(CertFiles),
}

fn found_suffix(found: &[String]) -> String {
    if found.is_empty() { String::new() } else { format!(", but {}", found.join(", ")) }
}

impl CertError {
    /// Advice for the operator.
    pub fn advice(&self) -> String {
        match self {
            Self::Read { source, .. } if source.kind() == io::ErrorKind::PermissionDenied => {
                "give the user that runs the node read access to the file and its folders".into()
            }
            Self::Read { .. } => "put it there, or name the right file in tls.certFile and tls.keyFile".into(),
            Self::NotPem { file, format: "pkcs12", .. } => {
                format!(
                    "openssl pkcs12 -in {0} -nodes -out {0}.pem, then use it as certFile and keyFile",
                    file.display()
                )
            }
            Self::NotPem { file, is_key, .. } => {
                format!(
                    "openssl {} -inform der -in {1} -out {1}.pem",
                    if *is_key { "pkey" } else { "x509" },
                    file.display()
                )
            }
            Self::Encrypted(file) => {
                format!("openssl pkey -in {0} -out {0}.plain, readable by the user of the node alone", file.display())
            }
            Self::Damaged(_) => "copy it again".into(),
            Self::Missing { .. } => "name the chain in tls.certFile and its key in tls.keyFile".into(),
            Self::UnsupportedKey(_) => "use RSA with 2048 to 8192 bits, ECDSA with P-256 or P-384, or Ed25519".into(),
            Self::KeyMismatch(_) => "use the certificate and the key from the same renewal".into(),
            Self::X509Version1(CertFiles { certificate, key }) => format!(
                "openssl req -x509 -days 365 -key {} -out {} -subj /CN=im.example.com -addext \
                 subjectAltName=DNS:im.example.com, with your name; or sign it with -extfile",
                key.display(),
                certificate.display()
            ),
        }
    }

    fn from_pem_error(file: &Path, is_key: bool, err: PemError) -> Self {
        let file = file.to_owned();
        match err {
            PemError::NotPem(format) => Self::NotPem { file, format, is_key },
            PemError::Encrypted => Self::Encrypted(file),
            PemError::Damaged => Self::Damaged(file),
            PemError::OtherSections(found) => Self::Missing { file, is_key, found },
        }
    }
}

/// Validity of a certificate at a given time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Validity {
    /// Not valid yet.
    NotYetValid,
    /// Valid.
    Valid,
    /// Valid, but should be renewed soon.
    Expiring,
    /// Expired.
    Expired,
}

/// Problem of a certificate, for the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertProblem {
    /// True when clients are served in spite of the problem.
    pub is_serving: bool,
    /// Description of the problem.
    pub text: String,
    /// Advice for the operator.
    pub advice: String,
    /// If only the period of validity is the problem: its state, the file, and the date on which it begins or ends.
    pub validity: Option<(Validity, PathBuf, String)>,
}

impl std::fmt::Display for CertProblem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.text, self.advice)
    }
}

impl From<CertError> for CertProblem {
    fn from(err: CertError) -> Self {
        Self { is_serving: false, text: err.to_string(), advice: err.advice(), validity: None }
    }
}

impl CertProblem {
    /// Checks the certificate in these files, and returns its problem, if it has one. `now_s` is in seconds since 1970.
    pub fn check_files(files: &CertFiles, now_s: u64) -> Option<Self> {
        CertPair::read(files).map_or_else(|err| Some(err.into()), |cert_pair| cert_pair.problem(now_s))
    }
}

/// A certificate with its chain and key.
#[derive(Debug)]
pub struct CertPair {
    file: PathBuf,
    certified_key: Arc<CertifiedKey>,
    not_before: DateTime,
    not_after: DateTime,
}

impl CertPair {
    /// Reads both files. The certificates may be in any order. They are sorted into a chain that begins with the
    /// certificate of the private key, and in which each certificate is followed by its issuer.
    ///
    /// # Errors
    /// [`CertError`]. Dates are not checked here: see [`CertPair::validity`].
    pub fn read(files: &CertFiles) -> Result<Self, CertError> {
        let CertFiles { certificate: file, key } = files;
        let found =
            pem::parse_certificates(&read_file(file)?).map_err(|err| CertError::from_pem_error(file, false, err))?;
        let private_key = pem::parse_key(&read_file(key)?).map_err(|err| CertError::from_pem_error(key, true, err))?;
        let signing_key = any_supported_type(&private_key).map_err(|_| CertError::UnsupportedKey(key.clone()))?;
        let mut certs = Vec::with_capacity(found.len());
        for der in found {
            let parsed = Certificate::from_der(&der).map_err(|_| CertError::Damaged(file.clone()))?;
            certs.push((parsed, der));
        }
        let Some(leaf_index) = certs.iter().position(|(_, der)| matches_key(der, &signing_key)) else {
            // `keys_match` always fails for a version 1 certificate. Compare the keys here, to report the right error.
            return Err(if certs.iter().any(|(parsed, _)| is_matching_v1(parsed, &*signing_key)) {
                CertError::X509Version1(files.clone())
            } else {
                CertError::KeyMismatch(files.clone())
            });
        };
        let (leaf, der) = certs.remove(leaf_index);
        let mut chain = vec![der];
        let mut issuer = leaf.tbs_certificate().issuer().clone();
        while let Some(next) = certs.iter().position(|(other, _)| *other.tbs_certificate().subject() == issuer) {
            let (other, der) = certs.remove(next);
            issuer = other.tbs_certificate().issuer().clone();
            chain.push(der);
        }
        // Keep the remaining certificates, because they may form a second path to a root.
        chain.extend(certs.into_iter().map(|(_, der)| der));
        let validity = leaf.tbs_certificate().validity();
        let not_before = validity.not_before.to_date_time();
        let not_after = validity.not_after.to_date_time();
        Ok(Self {
            file: file.clone(),
            certified_key: Arc::new(CertifiedKey::new(chain, signing_key)),
            not_before,
            not_after,
        })
    }

    /// Certificate and key for the handshake.
    pub(crate) fn certified_key(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.certified_key)
    }

    /// True when both are the same certificate.
    pub fn is_same(&self, other: &Self) -> bool {
        self.certified_key.cert == other.certified_key.cert
    }

    /// Returns the last day on which the certificate is valid, as `YYYY-MM-DD`.
    pub fn expiry_date(&self) -> String {
        format_date(&self.not_after)
    }

    /// Returns the validity at the time `now_s`, in seconds since 1970.
    pub fn validity(&self, now_s: u64) -> Validity {
        let not_before = self.not_before.unix_duration().as_secs();
        let not_after = self.not_after.unix_duration().as_secs();
        let warning_s = EXPIRY_WARNING_S.min(not_after.saturating_sub(not_before) / EXPIRY_WARNING_DIVISOR);
        match now_s {
            now if now < not_before => Validity::NotYetValid,
            now if now > not_after => Validity::Expired,
            now if now.saturating_add(warning_s) > not_after => Validity::Expiring,
            _ => Validity::Valid,
        }
    }

    /// True when the certificate is valid at this time. Unit: s since 1970.
    pub fn is_valid_at(&self, now_s: u64) -> bool {
        matches!(self.validity(now_s), Validity::Valid | Validity::Expiring)
    }

    /// Returns a problem when the certificate is not valid or expires soon.
    pub fn problem(&self, now_s: u64) -> Option<CertProblem> {
        let file = self.file.display();
        let validity = self.validity(now_s);
        let date = format_date(if validity == Validity::NotYetValid { &self.not_before } else { &self.not_after });
        let (text, advice) = match validity {
            Validity::Valid => return None,
            Validity::Expiring => (format!("the certificate in {file} expires on {date}"), "renew it"),
            Validity::Expired => {
                (format!("the certificate in {file} expired on {date}, so clients refuse it"), "renew it")
            }
            Validity::NotYetValid => (
                format!("the certificate in {file} is not valid before {date}, so clients refuse it"),
                "check the clock of this machine, or use another certificate until then",
            ),
        };
        let is_serving = validity == Validity::Expiring;
        Some(CertProblem {
            is_serving,
            text,
            advice: advice.into(),
            validity: Some((validity, self.file.clone(), date)),
        })
    }

    /// True when the certificate is valid for this host name or address.
    pub fn matches_host(&self, host: &str) -> bool {
        let parsed = self.certified_key.end_entity_cert().ok().and_then(|leaf| ParsedCertificate::try_from(leaf).ok());
        let name = ServerName::try_from(host.trim_start_matches('[').trim_end_matches(']')).ok();
        parsed.zip(name).is_some_and(|(leaf, name)| verify_server_name(&leaf, &name).is_ok())
    }
}

fn matches_key(der: &CertificateDer<'static>, signing_key: &Arc<dyn SigningKey>) -> bool {
    CertifiedKey::new(vec![der.clone()], Arc::clone(signing_key)).keys_match().is_ok()
}

fn is_matching_v1(certificate: &Certificate, signing_key: &dyn SigningKey) -> bool {
    let tbs = certificate.tbs_certificate();
    let key = tbs.subject_public_key_info().to_der().ok();
    tbs.version() == Version::V1
        && signing_key.public_key().is_some_and(|public_key| key.as_deref() == Some(public_key.as_ref()))
}

fn format_date(time: &DateTime) -> String {
    format!("{:04}-{:02}-{:02}", time.year(), time.month(), time.day())
}

fn read_file(file: &Path) -> Result<Vec<u8>, CertError> {
    let mut bytes = Vec::new();
    let read = File::open(file).and_then(|opened| opened.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    read.map(|_| bytes).map_err(|source| CertError::Read { file: file.to_owned(), source })
}

#[cfg(test)]
mod tests;
