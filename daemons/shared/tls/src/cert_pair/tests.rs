use std::fs;

use tempfile::TempDir;
use wk_testkit::cert_authority::CertAuthority;

use super::*;

const DAY_S: u64 = 24 * 3600;
const RSA: [&str; 2] = [include_str!("../../testdata/rsa.pkcs8.pem"), include_str!("../../testdata/rsa.pkcs1.pem")];
const EC: [&str; 2] = [include_str!("../../testdata/ec.pkcs8.pem"), include_str!("../../testdata/ec.sec1.pem")];

/// Writes both files into a temporary folder.
fn write_files(certificate: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> (TempDir, CertFiles) {
    let dir = tempfile::tempdir().unwrap();
    let files = CertFiles { certificate: dir.path().join("chain.pem"), key: dir.path().join("key.pem") };
    fs::write(&files.certificate, certificate).unwrap();
    fs::write(&files.key, key).unwrap();
    (dir, files)
}

fn read_pair(certificate: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Result<CertPair, CertError> {
    CertPair::read(&write_files(certificate, key).1)
}

#[test]
fn accepts_all_key_formats() {
    let cert_authority = CertAuthority::new("root").unwrap();
    for [pkcs8, legacy] in [RSA, EC] {
        let chain = cert_authority.sign(pkcs8, DAY_S, 91 * DAY_S).unwrap();
        assert!(read_pair(&chain, pkcs8).unwrap().is_same(&read_pair(&chain, legacy).unwrap()));
        // Key and certificate may be in the same file, in any order.
        let (_dir, mut files) = write_files(format!("{legacy}\n{chain}"), "");
        files.key.clone_from(&files.certificate);
        assert!(CertPair::read(&files).is_ok());
    }
}

#[test]
fn sorts_the_chain() {
    let root = CertAuthority::new("root").unwrap();
    let intermediate = root.new_intermediate("between").unwrap();
    let other = CertAuthority::new("other").unwrap();
    let leaf = intermediate.sign(EC[0], DAY_S, 91 * DAY_S).unwrap();
    let ordered =
        read_pair([&leaf, &intermediate.pem(), &root.pem(), &other.pem()].map(String::as_str).concat(), EC[0]).unwrap();
    assert_eq!(ordered.certified_key.cert.len(), 4);
    for shuffled in [
        [&root.pem(), &intermediate.pem(), &leaf, &other.pem()],
        [&other.pem(), &root.pem(), &leaf, &intermediate.pem()],
    ] {
        assert!(read_pair(shuffled.map(String::as_str).concat(), EC[0]).unwrap().is_same(&ordered));
    }
}

#[test]
fn errors_name_the_file_and_give_advice() {
    let chain = CertAuthority::new("root").unwrap().sign(RSA[0], DAY_S, 91 * DAY_S).unwrap();
    let weak = "-----BEGIN PRIVATE KEY-----\nAAEC\n-----END PRIVATE KEY-----";
    let version_1 = include_str!("../../testdata/version1.pem");
    let cases: [(Result<CertPair, CertError>, &str, &str); 9] = [
        (
            read_pair(version_1, EC[0]),
            "chain.pem is X.509 version 1, but clients require version 3",
            "openssl req -x509 -days 365 -key",
        ),
        (read_pair(version_1, RSA[0]), "key.pem does not match the certificate in", "same renewal"),
        (read_pair(&chain, EC[1]), "key.pem does not match the certificate in", "same renewal"),
        (read_pair(RSA[0], &chain), "chain.pem has no certificate, but PRIVATE KEY", "tls.certFile"),
        (read_pair("", RSA[0]), "chain.pem has no certificate", "tls.certFile"),
        (read_pair([0x30, 0x82, 1, 1, 0x30], RSA[0]), "chain.pem is DER, not PEM", "openssl x509 -inform der"),
        (read_pair(&chain, [0x30, 0x82, 1, 1, 2, 1, 0]), "key.pem is DER, not PEM", "openssl pkey -inform der"),
        (read_pair(&chain, RSA[0].replace("PRIVATE", "ENCRYPTED PRIVATE")), "key.pem is encrypted", "openssl pkey -in"),
        (read_pair(&chain, weak), "key.pem is of a kind", "RSA with 2048"),
    ];
    for (result, text, advice) in cases {
        let err = result.unwrap_err();
        assert!(err.to_string().contains(text), "{err}: {}", err.advice());
        assert!(err.advice().contains(advice), "{err}: {}", err.advice());
    }
    let missing = CertFiles { certificate: "/nowhere/chain.pem".into(), key: "/nowhere/key.pem".into() };
    let err = CertPair::read(&missing).unwrap_err().to_string();
    assert!(err.starts_with("/nowhere/chain.pem cannot be read: No such file"), "{err}");
}

#[test]
fn validity_depends_on_the_time() {
    let cert_authority = CertAuthority::new("root").unwrap();
    let validities = |days: u64, check_days: &[u64]| {
        let pair = read_pair(cert_authority.sign(EC[0], DAY_S, (1 + days) * DAY_S).unwrap(), EC[0]).unwrap();
        let results: Vec<_> = check_days
            .iter()
            .map(|day| {
                (pair.validity(day * DAY_S + 1), pair.problem(day * DAY_S + 1).map(|problem| problem.is_serving))
            })
            .collect();
        (results, pair)
    };
    let valid = (Validity::Valid, None);
    let expiring = (Validity::Expiring, Some(true));
    let not_yet_valid = (Validity::NotYetValid, Some(false));
    let expired = (Validity::Expired, Some(false));
    let (results, pair) = validities(90, &[0, 1, 76, 77, 90, 91]);
    assert_eq!(results, [not_yet_valid, valid, valid, expiring, expiring, expired]);
    assert!(pair.problem(80 * DAY_S).unwrap().to_string().ends_with("chain.pem expires on 1970-04-02: renew it"));
    assert_eq!(
        validities(6, &[1, 5, 6, 7]).0,
        [valid, valid, expiring, expired],
        "a certificate for six days causes a warning only when its renewal is overdue"
    );
}

#[test]
fn matches_host_names_and_addresses() {
    let pair = read_pair(CertAuthority::new("root").unwrap().sign(EC[0], DAY_S, 2 * DAY_S).unwrap(), EC[0]).unwrap();
    assert!(["localhost", "LOCALHOST", "127.0.0.1"].iter().all(|host| pair.matches_host(host)));
    assert!(["example.com", "127.0.0.2", "[::1]", "", "a b"].iter().all(|host| !pair.matches_host(host)));
}
