//! Keeps the output of all containers, which the kubelet deletes with their pods.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use serde_json::{Map, Value};

/// Has a file NAMESPACE_POD_UID/CONTAINER/RUN.log for each container.
const KUBELET_DIR: &str = "/var/log/pods";
/// Has a hard link NAMESPACE_POD_UID.CONTAINER.RUN.log to each of these files, so later lines arrive here too.
const KEPT_DIR: &str = "/var/log/kept";

/// Keeps the logs of the containers that exist now.
pub(super) fn keep() -> anyhow::Result<()> {
    fs::create_dir_all(KEPT_DIR)?;
    for log in entries(Path::new(KUBELET_DIR)).flat_map(|pod| entries(&pod)).flat_map(|container| entries(&container)) {
        let name = log.strip_prefix(KUBELET_DIR)?.to_string_lossy().replace('/', ".");
        match fs::hard_link(&log, Path::new(KEPT_DIR).join(name)) {
            Err(err) if !matches!(err.kind(), ErrorKind::AlreadyExists | ErrorKind::NotFound) => return Err(err.into()),
            _ => {}
        }
    }
    Ok(())
}

/// Replaces the logs in `dir` by the kept ones.
pub(super) fn copy_to(dir: &Path) -> anyhow::Result<()> {
    keep()?;
    fs::create_dir_all(dir)?;
    entries(dir).filter(|path| path.extension().is_some_and(|ext| ext == "log")).try_for_each(fs::remove_file)?;
    for log in entries(Path::new(KEPT_DIR)) {
        fs::copy(&log, dir.join(log.strip_prefix(KEPT_DIR)?))?;
    }
    Ok(())
}

/// Checks that each line of each node so far is a JSON object. Returns the number of lines.
pub(super) fn check_json() -> anyhow::Result<usize> {
    keep()?;
    let mut count = 0;
    for log in entries(Path::new(KEPT_DIR)).filter(|log| log.to_string_lossy().contains(".wukongim.")) {
        count += count_json_lines(&fs::read_to_string(&log)?).with_context(|| log.display().to_string())?;
    }
    ensure!(count > 0, "no node has logged anything");
    Ok(count)
}

/// `log` has lines of the form `TIME STREAM TAG TEXT`. The tag P says that the next line continues the text.
fn count_json_lines(log: &str) -> anyhow::Result<usize> {
    let mut count = 0;
    let mut line = String::new();
    for record in log.split_inclusive('\n').filter(|record| record.ends_with('\n')) {
        let mut fields = record.trim_end_matches('\n').splitn(4, ' ').skip(2);
        let is_partial = fields.next() == Some("P");
        line.push_str(fields.next().unwrap_or_default());
        if !is_partial {
            serde_json::from_str::<Map<String, Value>>(&line).with_context(|| format!("not a JSON object: {line}"))?;
            line.clear();
            count += 1;
        }
    }
    Ok(count)
}

/// Entries of a folder. A folder that the kubelet has just deleted has none.
fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_json_objects_pass() {
        assert_eq!(count_json_lines("t stdout F {}\nt stdout P {\"a\":\nt stdout F 1}\n").unwrap(), 2);
        assert!(count_json_lines("t stdout F api {}\n").is_err());
        assert!(count_json_lines("t stdout F \n").is_err());
    }
}
