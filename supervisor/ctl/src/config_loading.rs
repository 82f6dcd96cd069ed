//! Steps of loading a configuration that the supervisor and `wkctl` must do in the same way.

use std::path::Path;

use wk_types::hash::fnv1a64;

/// Keys that `--data` and `--runtime` set, for [`wk_config::Inputs::flags`].
pub fn folder_flags(data: Option<&Path>, runtime: Option<&Path>) -> Vec<(&'static str, String, &'static str)> {
    let mut flags = Vec::new();
    if let Some(data) = data {
        flags.push(("rootDir", absolute(data), "--data"));
        flags.push(("dataDir", absolute(data), "--data"));
    }
    if let Some(runtime) = runtime {
        flags.push(("supervisor.runtimeDir", absolute(runtime), "--runtime"));
    }
    flags
}

/// Makes a path absolute. The path need not exist.
pub fn absolute(path: &Path) -> String {
    std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf()).display().to_string()
}

/// Whether this process can write the base folder, or could create it. Creates nothing.
pub fn is_usable_base(base: &Path) -> bool {
    let existing = base.ancestors().find(|p| p.exists()).unwrap_or(Path::new("/"));
    let is_trusted = wk_config::is_trusted_base(base, rustix::process::geteuid().as_raw());
    is_trusted
        && existing.is_dir()
        && rustix::fs::access(existing, rustix::fs::Access::WRITE_OK | rustix::fs::Access::EXEC_OK).is_ok()
}

/// Short hash that identifies a configuration in the status.
pub fn short_hash(text: &str) -> String {
    format!("{:06x}", fnv1a64(text.as_bytes()) >> 40)
}
