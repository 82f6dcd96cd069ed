//! The cryptography that all TLS connections use.

use rustls::crypto::CryptoProvider;

/// The algorithms of ring. They have no post-quantum key exchange, but the alternative, aws-lc, is a large C library
/// that every build would have to compile.
#[expect(deprecated, reason = "rustls deprecates it only for the missing post-quantum algorithms")]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Makes [`crypto_provider`] the default of this process, which reqwest needs. Further calls have no effect.
pub fn install_crypto_provider() {
    drop(crypto_provider().install_default());
}
