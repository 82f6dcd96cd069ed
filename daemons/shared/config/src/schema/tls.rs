//! Certificates of the TLS listeners.

use crate::reload::{API, GATEWAY, restart};

section! {
    /// Certificate of `wssAddr`, `tlsAddr`, `httpsAddr` and `clients.addr`. Changed files are used without a restart.
    Tls {
        /// File with the certificate and its chain, PEM.
        cert_file: String = String::new(), "certFile" => restart(GATEWAY | API);
        /// File with the private key, PEM; not set: the key is in `certFile`.
        key_file: String = String::new(), "keyFile" => restart(GATEWAY | API);
    }
}

section! {
    /// The same certificate with the key names of the original.
    WssConfig {
        /// Another name for `tls.certFile`.
        cert_file: String = String::new(), "certFile" => restart(GATEWAY | API);
        /// Another name for `tls.keyFile`.
        key_file: String = String::new(), "keyFile" => restart(GATEWAY | API);
    }
}
