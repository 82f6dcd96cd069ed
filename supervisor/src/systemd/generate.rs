//! `wksupervisor generator`: derives drop-ins for the units from the configuration, so that an operator sets each value
//! only once. systemd runs it at boot and at every `systemctl daemon-reload` (systemd.generator(7)). The files are in
//! `/run` and are created anew each time.
//!
//! [`drop_ins`] builds the content of the files. [`run`] reads the configuration and the version of systemd, and writes
//! the files.

use std::fs;
use std::io;
use std::path::Path;
use std::process::{Command, Stdio};

use wk_config::{Config, ConfigError};
use wk_types::{Daemon, InstanceName, Pool};

use wk_ctl::installation::{self, CLUSTER_UNIT, CONFIG_PATH, SUPERVISOR_UNIT, TARGET_UNIT};
use wk_ctl::names::unit_name;

/// Settings for the supervisor's unit that older versions of systemd do not know.
const NEWER_SYSTEMD_SETTINGS: &str = include_str!("../../../systemd/wukongim-254.conf");
/// First version of systemd that knows all of them.
const NEWER_VERSION: u32 = 254;
/// File name of the drop-ins. It sorts before `override.conf` of `systemctl edit`, so the administrator's settings win.
const DROP_IN_NAME: &str = "50-configuration.conf";
/// Units that get a drop-in, each with the service whose variables decide its content.
const SERVICES: [(&str, &str); 5] = [
    (SUPERVISOR_UNIT, SUPERVISOR_UNIT),
    (TARGET_UNIT, CLUSTER_UNIT),
    (CLUSTER_UNIT, CLUSTER_UNIT),
    ("wk-gateway.socket", "wk-gateway.service"),
    ("wk-api.socket", "wk-api.service"),
];

/// Path of a file, relative to the output folder that systemd passes, and its content.
type DropIn = (String, String);

/// Drop-in that depends only on the version of systemd.
pub fn version_drop_in(version: u32) -> Option<DropIn> {
    if version < NEWER_VERSION {
        return None;
    }
    Some((format!("{SUPERVISOR_UNIT}.d/50-{NEWER_VERSION}.conf"), NEWER_SYSTEMD_SETTINGS.to_owned()))
}

/// Drop-ins that follow from the configuration: the target starts all configured workers, the sockets listen on the
/// configured addresses, and the stores wait until their disks are mounted.
#[must_use]
pub fn drop_ins(config: &Config) -> Vec<DropIn> {
    let pools = [
        (Pool::User, config.workers.user.0),
        (Pool::Channel, config.workers.channel.0),
        (Pool::Push, config.workers.push.0),
    ];
    // The target itself already names the first slot of each pool.
    let extra_slots = pools
        .into_iter()
        .flat_map(|(pool, slots)| (1..slots).map(move |slot| InstanceName { daemon: Daemon::Worker(pool), slot }));
    let wants = extra_slots.map(|name| format!("Wants={}\n", unit_name(name))).collect();
    let manager = config.manager.on.then_some(config.manager.addr);
    let sockets = [
        ("wk-gateway.socket", [Some(config.addr), Some(config.ws_addr), config.wss_addr, config.tls_addr]),
        ("wk-api.socket", [Some(config.http_addr), manager, config.https_addr, config.clients_addr()]),
    ];
    let mut files = vec![drop_in(TARGET_UNIT, wants)];
    // An empty mount point would look like a node that has lost its log.
    let dirs = [config.data_path(), config.raft_path()];
    let mounts: String =
        dirs.iter().filter_map(|dir| Some(format!("RequiresMountsFor={}\n", quote_path(dir)?))).collect();
    files.extend([SUPERVISOR_UNIT, CLUSTER_UNIT].map(|unit| drop_in(unit, mounts.clone())));
    for (socket, addresses) in sockets {
        let lines: String = addresses.iter().flatten().map(|addr| format!("ListenStream={addr}\n")).collect();
        files.push(drop_in(socket, format!("\n[Socket]\nListenStream=\n{lines}")));
    }
    files
}

/// An absolute path as one word of a unit file, quoted and without specifiers (systemd.syntax(7), systemd.unit(5)).
fn quote_path(path: &Path) -> Option<String> {
    let text = path.to_str().filter(|text| text.starts_with('/') && !text.contains(char::is_control))?;
    Some(format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%")))
}

fn drop_in(unit: &str, body: String) -> DropIn {
    // With `SourcePath=`, systemctl asks for `daemon-reload` after each edit of the configuration. Services read the
    // file themselves.
    let source = if unit.ends_with(".service") { String::new() } else { format!("SourcePath={CONFIG_PATH}\n") };
    (
        format!("{unit}.d/{DROP_IN_NAME}"),
        format!("# Made by `wksupervisor generator`; {CONFIG_PATH} is what to edit.\n[Unit]\n{source}{body}"),
    )
}

/// Reason why some files were not written.
#[derive(Debug, thiserror::Error)]
pub enum GenerateError {
    /// The configuration is invalid, so the units stay as shipped.
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("write {path}")]
    Write {
        /// File that could not be written.
        path: String,
        #[source]
        source: io::Error,
    },
}

/// Writes all files below `dir`, the first folder that systemd passes.
///
/// # Errors
/// [`GenerateError`]. All other files are written.
pub fn run(dir: &Path) -> Result<(), GenerateError> {
    let mut files: Vec<DropIn> = version_drop_in(systemd_version()).into_iter().collect();
    let mut result = Ok(());
    for (unit, service) in SERVICES {
        match installation::unit(service).load() {
            Ok(loaded) => {
                files.extend(drop_ins(&loaded.values.config).into_iter().filter(|(name, _)| name.starts_with(unit)));
            }
            Err(err) => result = Err(err.into()),
        }
    }
    for (name, text) in files {
        let path = dir.join(&name);
        let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(&path, text));
        written.map_err(|source| GenerateError::Write { path: path.display().to_string(), source })?;
    }
    result
}

/// Version of systemd. 0: unknown. `systemctl --version` does not contact the manager, which is waiting for this
/// generator.
fn systemd_version() -> u32 {
    let output =
        Command::new("systemctl").arg("--version").stdin(Stdio::null()).output().map(|o| o.stdout).unwrap_or_default();
    parse_version(&String::from_utf8_lossy(&output))
}

/// Parses `systemd 252 (252.39-1~deb12u1)` or `systemd 257.7`.
fn parse_version(text: &str) -> u32 {
    let word = text.split_whitespace().nth(1).unwrap_or_default();
    word.split(|c: char| !c.is_ascii_digit()).next().and_then(|digits| digits.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use wk_config::Inputs;

    fn config(text: &str) -> Config {
        wk_config::load(&Inputs { file: Some(("w.yaml", text)), ..Inputs::default() }).unwrap().config
    }

    fn file_text<'a>(files: &'a [DropIn], name: &str) -> &'a str {
        files.iter().find(|(n, _)| n == name).map(|(_, text)| text.as_str()).unwrap()
    }

    #[test]
    fn drop_ins_list_all_workers_and_socket_addresses() {
        let files =
            drop_ins(&config("addr: tcp://0.0.0.0:6100\nworkers: {channel: 3, push: 2}\nmanager: {on: false}\n"));
        let target = file_text(&files, "wukongim.target.d/50-configuration.conf");
        let wants: Vec<&str> = target.lines().filter_map(|l| l.strip_prefix("Wants=")).collect();
        assert_eq!(wants, ["wk-worker-channel@1.service", "wk-worker-channel@2.service", "wk-worker-push@1.service"]);
        assert!(target.contains("SourcePath=/etc/wukongim/wukongim.yaml\n"));
        let gateway = file_text(&files, "wk-gateway.socket.d/50-configuration.conf");
        assert!(
            gateway.contains("[Socket]\nListenStream=\nListenStream=0.0.0.0:6100\nListenStream=0.0.0.0:5200\n"),
            "{gateway}"
        );
        let api = file_text(&files, "wk-api.socket.d/50-configuration.conf");
        assert!(api.ends_with("ListenStream=\nListenStream=127.0.0.1:5001\n"), "no manager: {api}");
    }

    #[test]
    fn default_config_matches_shipped_units() {
        let files = drop_ins(&config(""));
        assert!(!file_text(&files, "wukongim.target.d/50-configuration.conf").contains("Wants="));
        let sockets = [
            ("gateway", include_str!("../../../systemd/wk-gateway.socket")),
            ("api", include_str!("../../../systemd/wk-api.socket")),
        ];
        for (socket, shipped) in sockets {
            let generated = file_text(&files, &format!("wk-{socket}.socket.d/50-configuration.conf"));
            let listen_lines = |text: &str| {
                text.lines()
                    .filter(|l| l.starts_with("ListenStream=") && l.len() > 13)
                    .map(str::to_owned)
                    .collect::<Vec<_>>()
            };
            assert_eq!(
                listen_lines(generated),
                listen_lines(shipped),
                "the shipped file and the default of the configuration"
            );
        }
    }

    #[test]
    fn units_require_mounts_for_data_folders() {
        let files = drop_ins(&config("dataDir: /srv/im data\nstorage: {raftDir: '/fast/100%\"'}\n"));
        for unit in ["wukongim.service", "wk-cluster.service"] {
            let text = file_text(&files, &format!("{unit}.d/50-configuration.conf"));
            let expected = "[Unit]\nRequiresMountsFor=\"/srv/im data\"\nRequiresMountsFor=\"/fast/100%%\\\"\"\n";
            assert!(text.ends_with(expected), "{text}");
        }
        assert_eq!(quote_path(Path::new("relative")), None);
    }

    #[test]
    fn newer_settings_need_newer_systemd() {
        for (text, version) in
            [("systemd 252 (252.39-1~deb12u1)\n+PAM", 252), ("systemd 257.7", 257), ("", 0), ("systemd", 0)]
        {
            assert_eq!(parse_version(text), version);
        }
        assert_eq!((version_drop_in(252), version_drop_in(0)), (None, None));
        let (name, text) = version_drop_in(254).unwrap();
        assert!(name.ends_with("50-254.conf"));
        assert!(text.contains("DelegateSubgroup=supervisor"));
        assert!(!text.contains("Reload"), "a reload by signal could not report a failure");
    }
}
