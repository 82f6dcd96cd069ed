use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use tokio::sync::mpsc;
use wk_testkit::cert_authority::CertAuthority;

use super::*;

const DAY_S: u64 = 24 * 3600;
const KEYS: [&str; 2] = [include_str!("../../testdata/ec.pkcs8.pem"), include_str!("../../testdata/rsa.pkcs8.pem")];

fn write_pair(dir: &Path, key: &str, days: [u64; 2]) -> Result<Arc<CertPair>, CertError> {
    let files = CertFiles { certificate: dir.join("chain.pem"), key: dir.join("key.pem") };
    let chain = CertAuthority::new("root").unwrap().sign(key, days[0] * DAY_S, days[1] * DAY_S).unwrap();
    fs::write(&files.certificate, chain).unwrap();
    fs::write(&files.key, key).unwrap();
    CertPair::read(&files).map(Arc::new)
}

#[test]
fn prefers_the_valid_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let new = |days| write_pair(dir.path(), KEYS[0], days).unwrap();
    let old = new([1, 91]);
    let renewed = new([60, 150]);
    let expired = new([1, 30]);
    let not_yet_valid = new([80, 170]);
    let damaged = || Err(CertError::Damaged("chain.pem".into()));
    let now_s = 70 * DAY_S;
    // Columns: certificate in use, certificate that was read, expected choice, whether clients are served, and a part
    // of the expected problem.
    for (current, loaded, expected, is_serving, needle) in [
        (None, Ok(&renewed), Some(&renewed), None, ""),
        (Some(&old), Ok(&renewed), Some(&renewed), None, ""),
        (
            Some(&old),
            Ok(&expired),
            Some(&old),
            Some(true),
            "expired on 1970-01-31, so clients refuse it: renew it; still using the previous",
        ),
        (Some(&old), Ok(&not_yet_valid), Some(&old), Some(true), "is not valid before 1970-03-22"),
        (None, Ok(&expired), Some(&expired), Some(false), "expired on"),
        (Some(&expired), Ok(&not_yet_valid), Some(&not_yet_valid), Some(false), "is not valid before"),
        (
            Some(&old),
            Err(()),
            Some(&old),
            Some(true),
            "damaged: copy it again; still using the previous one, which expires on 1970-04-02",
        ),
        (Some(&expired), Err(()), Some(&expired), Some(false), "damaged"),
        (None, Err(()), None, Some(false), "damaged"),
    ] {
        let (actual, problem) = select_certificate(
            current.cloned(),
            loaded.map_or_else(|()| damaged(), |pair| Ok(Arc::clone(pair))),
            now_s,
        );
        assert_eq!(actual.as_ref().map(Arc::as_ptr), expected.map(Arc::as_ptr), "{needle}");
        assert_eq!(problem.as_ref().map(|problem| problem.is_serving), is_serving, "{needle}");
        assert!(problem.map(|problem| problem.to_string()).unwrap_or_default().contains(needle), "{needle}");
    }
}

fn now_s() -> u64 {
    10 * DAY_S
}

/// Switches symbolic links as `certbot` and Kubernetes do: the file names stay the same, but the links point to a new
/// folder.
#[tokio::test(start_paused = true)]
async fn follows_symlink_renewal_and_skips_mismatched_pair() {
    let temp = tempfile::tempdir().unwrap();
    let dir = |name: &str, key: &str| {
        let dir = temp.path().join(name);
        fs::create_dir(&dir).unwrap();
        write_pair(&dir, key, [1, 91]).unwrap();
        dir
    };
    let old = dir("1", KEYS[0]);
    let new = dir("2", KEYS[1]);
    let live = temp.path().join("live");
    fs::create_dir(&live).unwrap();
    let link = |dir: &Path, name: &str| {
        symlink(dir.join(name), live.join("next")).unwrap();
        fs::rename(live.join("next"), live.join(name)).unwrap();
    };
    link(&old, "chain.pem");
    link(&old, "key.pem");
    let certificates =
        Certificates::open(CertFiles { certificate: live.join("chain.pem"), key: live.join("key.pem") }, now_s());
    let current = || certificates.0.current.load_full().unwrap();
    let before = current();
    let (problem_tx, mut problem_rx) = mpsc::channel(8);
    let watcher = certificates.clone();
    let watch_task = tokio::spawn(async move {
        watcher.watch(now_s, |problem| problem_tx.try_send(problem.map(ToString::to_string)).unwrap()).await;
    });
    link(&new, "chain.pem");
    let message = problem_rx.recv().await.unwrap().unwrap();
    assert!(message.contains("does not match the certificate"), "{message}");
    assert!(message.contains("still using the previous one"), "{message}");
    assert!(current().is_same(&before));
    link(&new, "key.pem");
    certificates.request_reload();
    assert_eq!(problem_rx.recv().await.unwrap(), None);
    assert!(!current().is_same(&before));
    watch_task.abort();
}
