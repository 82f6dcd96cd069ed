use std::fs;

use tempfile::TempDir;
use wk_testkit::authority::Authority;

use super::*;

const DAY_S: u64 = 24 * 3600;
const RSA: [&str; 2] = [include_str!("../../testdata/rsa.pkcs8.pem"), include_str!("../../testdata/rsa.pkcs1.pem")];
const EC: [&str; 2] = [include_str!("../../testdata/ec.pkcs8.pem"), include_str!("../../testdata/ec.sec1.pem")];

/// Writes both files into a temporary folder.
fn write(certificate: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> (TempDir, Files) {
    let dir = tempfile::tempdir().unwrap();
    let files = Files { certificate: dir.path().join("chain.pem"), key: dir.path().join("key.pem") };
    fs::write(&files.certificate, certificate).unwrap();
    fs::write(&files.key, key).unwrap();
    (dir, files)
}

fn read(certificate: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Result<Pair, PairError> {
    Pair::read(&write(certificate, key).1)
}

#[test]
fn every_kind_of_key_is_taken() {
    let authority = Authority::new("root").unwrap();
    for [pkcs8, older] in [RSA, EC] {
        let chain = authority.sign(pkcs8, DAY_S, 91 * DAY_S).unwrap();
        assert!(read(&chain, pkcs8).unwrap().is(&read(&chain, older).unwrap()));
        // Key and certificate may be in the same file, in any order.
        let (_dir, mut files) = write(format!("{older}\n{chain}"), "");
        files.key.clone_from(&files.certificate);
        assert!(Pair::read(&files).is_ok());
    }
}

#[test]
fn a_chain_is_put_in_order() {
    let root = Authority::new("root").unwrap();
    let (between, other) = (root.below("between").unwrap(), Authority::new("other").unwrap());
    let leaf = between.sign(EC[0], DAY_S, 91 * DAY_S).unwrap();
    let right = read([&leaf, &between.pem(), &root.pem(), &other.pem()].map(String::as_str).concat(), EC[0]).unwrap();
    assert_eq!(right.certified.cert.len(), 4);
    for wrong in [[&root.pem(), &between.pem(), &leaf, &other.pem()], [&other.pem(), &root.pem(), &leaf, &between.pem()]] {
        assert!(read(wrong.map(String::as_str).concat(), EC[0]).unwrap().is(&right));
    }
}

#[test]
fn what_is_wrong_is_told_with_file_and_cure() {
    let chain = Authority::new("root").unwrap().sign(RSA[0], DAY_S, 91 * DAY_S).unwrap();
    let weak = "-----BEGIN PRIVATE KEY-----\nAAEC\n-----END PRIVATE KEY-----";
    let version_1 = include_str!("../../testdata/version1.pem");
    let cases: [(Result<Pair, PairError>, &str, &str); 9] = [
        (read(version_1, EC[0]), "chain.pem is of version 1, clients want version 3", "openssl req -x509 -days 365 -key"),
        (read(version_1, RSA[0]), "key.pem does not match the certificate in", "same renewal"),
        (read(&chain, EC[1]), "key.pem does not match the certificate in", "same renewal"),
        (read(RSA[0], &chain), "chain.pem has no certificate, but PRIVATE KEY", "tls.certFile"),
        (read("", RSA[0]), "chain.pem has no certificate", "tls.certFile"),
        (read([0x30, 0x82, 1, 1, 0x30], RSA[0]), "chain.pem is DER, not PEM", "openssl x509 -inform der"),
        (read(&chain, [0x30, 0x82, 1, 1, 2, 1, 0]), "key.pem is DER, not PEM", "openssl pkey -inform der"),
        (read(&chain, RSA[0].replace("PRIVATE", "ENCRYPTED PRIVATE")), "key.pem is encrypted", "openssl pkey -in"),
        (read(&chain, weak), "key.pem is of a kind", "RSA with 2048"),
    ];
    for (result, text, cure) in cases {
        let err = result.unwrap_err();
        assert!(err.to_string().contains(text) && err.cure().contains(cure), "{err}: {}", err.cure());
    }
    let missing = Files { certificate: "/nowhere/chain.pem".into(), key: "/nowhere/key.pem".into() };
    let err = Pair::read(&missing).unwrap_err().to_string();
    assert!(err.starts_with("/nowhere/chain.pem cannot be read: No such file"), "{err}");
}

#[test]
fn dates_are_judged_at_a_time() {
    let authority = Authority::new("root").unwrap();
    let standings = |days: u64, at: &[u64]| {
        let pair = read(authority.sign(EC[0], DAY_S, (1 + days) * DAY_S).unwrap(), EC[0]).unwrap();
        let said: Vec<_> = at.iter().map(|day| (pair.standing(day * DAY_S + 1), pair.notice(day * DAY_S + 1).map(|n| n.serves))).collect();
        (said, pair)
    };
    let (valid, ending) = ((Standing::Valid, None), (Standing::Ending, Some(true)));
    let (early, ended) = ((Standing::Early, Some(false)), (Standing::Ended, Some(false)));
    let (said, pair) = standings(90, &[0, 1, 76, 77, 90, 91]);
    assert_eq!(said, [early, valid, valid, ending, ending, ended]);
    assert!(pair.notice(80 * DAY_S).unwrap().to_string().ends_with("chain.pem ends on 1970-04-02: renew it"));
    assert_eq!(
        standings(6, &[1, 5, 6, 7]).0,
        [valid, valid, ending, ended],
        "a certificate for six days causes a warning only when its renewal is overdue"
    );
}

#[test]
fn it_knows_for_whom_it_is() {
    let pair = read(Authority::new("root").unwrap().sign(EC[0], DAY_S, 2 * DAY_S).unwrap(), EC[0]).unwrap();
    assert!(["localhost", "LOCALHOST", "127.0.0.1"].iter().all(|host| pair.is_for(host)));
    assert!(["example.com", "127.0.0.2", "[::1]", "", "a b"].iter().all(|host| !pair.is_for(host)));
}
