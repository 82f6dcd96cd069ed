//! Certificate authority for tests. Clients that trust its certificate accept the certificates that it issues.

use std::sync::Arc;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose, date_time_ymd,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;

/// A certificate authority.
#[derive(Debug)]
pub struct CertAuthority(CertifiedIssuer<'static, KeyPair>);

/// Host names for which certificates are issued.
const HOST_NAMES: [&str; 2] = ["localhost", "127.0.0.1"];

impl CertAuthority {
    /// Creates an authority with a self-signed certificate.
    ///
    /// # Errors
    /// There is no source of randomness.
    pub fn new(name: &str) -> anyhow::Result<Self> {
        Ok(Self(CertifiedIssuer::self_signed(ca_params(name), KeyPair::generate()?)?))
    }

    /// Creates an intermediate authority, whose certificate is signed by this one.
    ///
    /// # Errors
    /// See [`CertAuthority::new`].
    pub fn new_intermediate(&self, name: &str) -> anyhow::Result<Self> {
        Ok(Self(CertifiedIssuer::signed_by(ca_params(name), KeyPair::generate()?, &self.0)?))
    }

    /// Returns the certificate of the authority (PEM).
    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate for localhost with this key (PKCS #8, PEM), valid from `not_before_s` to `not_after_s`.
    /// Unit: s since 1970.
    ///
    /// # Errors
    /// The key cannot be read.
    pub fn sign(&self, key: &str, not_before_s: u64, not_after_s: u64) -> anyhow::Result<String> {
        let mut params = CertificateParams::new(HOST_NAMES.map(str::to_owned))?;
        params.distinguished_name.push(DnType::CommonName, "node");
        params.use_authority_key_identifier_extension = true;
        let to_date = |unix_s| date_time_ymd(1970, 1, 1) + Duration::from_secs(unix_s);
        (params.not_before, params.not_after) = (to_date(not_before_s), to_date(not_after_s));
        Ok(params.signed_by(&KeyPair::from_pem(key)?, &self.0)?.pem())
    }

    /// Issues a certificate for localhost that is valid now, and returns it with its new key.
    ///
    /// # Errors
    /// See [`CertAuthority::new`].
    pub fn issue(&self) -> anyhow::Result<(String, String)> {
        let key = KeyPair::generate()?.serialize_pem();
        let now_s = wk_os::clock::unix_s();
        Ok((self.sign(&key, now_s - 3600, now_s + 90 * 24 * 3600)?, key))
    }
}

/// Creates a TLS client that trusts this authority (PEM).
///
/// # Errors
/// `ca_pem` is not a certificate.
pub fn tls_connector(ca_pem: &str) -> anyhow::Result<TlsConnector> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca_pem.as_bytes())?)?;
    let builder = ClientConfig::builder_with_provider(Arc::new(wk_tls::crypto_provider()))
        .with_safe_default_protocol_versions()?;
    Ok(TlsConnector::from(Arc::new(builder.with_root_certificates(roots).with_no_client_auth())))
}

fn ca_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}
