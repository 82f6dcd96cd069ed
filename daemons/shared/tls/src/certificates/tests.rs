use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use tokio::sync::mpsc;
use wk_testkit::authority::Authority;

use super::*;

const DAY_S: u64 = 24 * 3600;
const KEYS: [&str; 2] = [include_str!("../../testdata/ec.pkcs8.pem"), include_str!("../../testdata/rsa.pkcs8.pem")];

fn pair(dir: &Path, key: &str, days: [u64; 2]) -> Result<Arc<Pair>, PairError> {
    let files = Files { certificate: dir.join("chain.pem"), key: dir.join("key.pem") };
    let chain = Authority::new("root").unwrap().sign(key, days[0] * DAY_S, days[1] * DAY_S).unwrap();
    fs::write(&files.certificate, chain).unwrap();
    fs::write(&files.key, key).unwrap();
    Pair::read(&files).map(Arc::new)
}

#[test]
fn the_better_one_is_used() {
    let dir = tempfile::tempdir().unwrap();
    let new = |days| pair(dir.path(), KEYS[0], days).unwrap();
    let old = new([1, 91]);
    let next = new([60, 150]);
    let ended = new([1, 30]);
    let early = new([80, 170]);
    let refused = || Err(PairError::Damaged("chain.pem".into()));
    let now_s = 70 * DAY_S;
    // Columns: certificate in use, certificate that was read, expected choice, whether clients are served, and a part of the expected notice.
    for (used, read, chosen, serves, word) in [
        (None, Ok(&next), Some(&next), None, ""),
        (Some(&old), Ok(&next), Some(&next), None, ""),
        (Some(&old), Ok(&ended), Some(&old), Some(true), "has ended on 1970-01-31, clients refuse it: renew it; still using the previous"),
        (Some(&old), Ok(&early), Some(&old), Some(true), "begins on 1970-03-22"),
        (None, Ok(&ended), Some(&ended), Some(false), "has ended"),
        (Some(&ended), Ok(&early), Some(&early), Some(false), "begins on"),
        (Some(&old), Err(()), Some(&old), Some(true), "damaged: copy it again; still using the previous one, which ends on 1970-04-02"),
        (Some(&ended), Err(()), Some(&ended), Some(false), "damaged"),
        (None, Err(()), None, Some(false), "damaged"),
    ] {
        let (got, notice) = choose(used.cloned(), read.map_or_else(|()| refused(), |pair| Ok(Arc::clone(pair))), now_s);
        assert_eq!(got.as_ref().map(Arc::as_ptr), chosen.map(Arc::as_ptr), "{word}");
        assert_eq!(notice.as_ref().map(|notice| notice.serves), serves, "{word}");
        assert!(notice.map(|notice| notice.to_string()).unwrap_or_default().contains(word), "{word}");
    }
}

fn now_s() -> u64 {
    10 * DAY_S
}

/// Switches symbolic links as `certbot` and Kubernetes do: the file names stay the same, but the links point to a new folder.
#[tokio::test(start_paused = true)]
async fn a_renewal_is_followed_through_links_and_half_of_it_is_not_used() {
    let dir = tempfile::tempdir().unwrap();
    let folder = |name: &str, key: &str| {
        let folder = dir.path().join(name);
        fs::create_dir(&folder).unwrap();
        pair(&folder, key, [1, 91]).unwrap();
        folder
    };
    let old = folder("1", KEYS[0]);
    let new = folder("2", KEYS[1]);
    let live = dir.path().join("live");
    fs::create_dir(&live).unwrap();
    let link = |folder: &Path, name: &str| {
        symlink(folder.join(name), live.join("next")).unwrap();
        fs::rename(live.join("next"), live.join(name)).unwrap();
    };
    link(&old, "chain.pem");
    link(&old, "key.pem");
    let certificates = Certificates::open(Files { certificate: live.join("chain.pem"), key: live.join("key.pem") }, now_s());
    let used = || certificates.0.used.load_full().unwrap();
    let before = used();
    let (tell, mut told) = mpsc::channel(8);
    let follower = certificates.clone();
    let following = tokio::spawn(async move {
        follower.follow(now_s, |notice| tell.try_send(notice.map(ToString::to_string)).unwrap()).await;
    });
    link(&new, "chain.pem");
    let said = told.recv().await.unwrap().unwrap();
    assert!(said.contains("does not match the certificate") && said.contains("still using the previous one"), "{said}");
    assert!(used().is(&before));
    link(&new, "key.pem");
    certificates.read_again();
    assert_eq!(told.recv().await.unwrap(), None);
    assert!(!used().is(&before));
    following.abort();
}
