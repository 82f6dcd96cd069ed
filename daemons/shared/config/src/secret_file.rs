//! Reads a secret from the file that a variable `WK_<KEY>_FILE` names.
//!
//! No message contains the path, because the variable may hold the secret itself by mistake.

use std::path::Path;

use crate::encoding::{self, Decoded};
use crate::load::{FILE_BYTES_MAX, read_limited};
use crate::value::{RawValue, SecretKind};

/// Appended to the variable of a secret. No key has such a variable: that of `tls.keyFile` ends in `KEYFILE`.
pub(crate) const VAR_SUFFIX: &str = "_FILE";

/// Reads the secret. A list has one entry on each line. Empty lines and spaces around an entry are ignored.
///
/// # Errors
/// What was expected instead of this file.
pub(crate) fn read(path: &Path, kind: SecretKind) -> Result<RawValue, String> {
    let bytes = read_limited(path).map_err(|err| format!("the path of a readable file: {err}"))?;
    if bytes.len() > FILE_BYTES_MAX {
        return Err("a file of at most 1 MB".into());
    }
    let Ok(Decoded::Text(text)) = encoding::decode(&bytes) else { return Err("a file with text in UTF-8".into()) };
    // Control characters are trimmed too, so that no entry counts as "not set" later.
    let lines = text.lines().map(|line| line.trim_matches(|c: char| c.is_whitespace() || c.is_control()));
    let entries: Vec<String> = lines.filter(|line| !line.is_empty()).map(str::to_owned).collect();
    match (kind, entries.as_slice()) {
        (_, []) => Err("a file that is not empty".into()),
        (SecretKind::Single, [entry]) => Ok(RawValue::Text(entry.clone())),
        (SecretKind::Single, _) => Err("a file with one line".into()),
        (SecretKind::List, _) => Ok(RawValue::List(entries)),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use crate::{Config, ConfigError, Env, Inputs, LoadedConfig, Secret, Source, load};

    /// Loads a configuration with the variable `var`, which names a file with `content`.
    fn load_with(var: &str, content: &[u8], more: &[(&str, &str)]) -> Result<LoadedConfig, ConfigError> {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("secret"), content).unwrap();
        let env = Env::from_pairs([&[(var, "secret")], more].concat()).with_working_dir(dir.path());
        load(&Inputs { file: Some(("w.yaml", "managerToken: of-the-yaml")), env, ..Inputs::default() })
    }

    #[test]
    fn file_overrides_yaml_whatever_editor_wrote_it() {
        for content in [&b"a b"[..], b"a b\n", b"a b\r\n\r\n", b"\xef\xbb\xbfa b\r\n", b"\xff\xfea\0 \0b\0\r\0\n\0"] {
            let loaded = load_with("WK_MANAGERTOKEN_FILE", content, &[("WK_MANAGERTOKEN", "")]).unwrap();
            assert_eq!(loaded.config.manager_token.expose(), "a b", "{content:?}");
            assert_eq!(loaded.sources["managertoken"], Source::Env("WK_MANAGERTOKEN_FILE".into()));
            assert!(!loaded.warnings.concat().contains("no effect"), "{:?}", loaded.warnings);
            assert!(!format!("{loaded:?} {:?}", loaded.config.entries()).contains("a b"));
        }
    }

    #[test]
    fn unusable_file_is_refused_without_showing_the_secret() {
        let var = "WK_MANAGERTOKEN_FILE";
        for (content, more, expected) in [
            (&b""[..], None, "a file that is not empty"),
            (b"\xef\xbb\xbf \r\n", None, "a file that is not empty"),
            (b"hunter2\nhunter3\n", None, "a file with one line"),
            (b"hunter2\xff", None, "a file with text in UTF-8"),
            (&vec![b'x'; (1 << 20) + 1], None, "a file of at most 1 MB"),
            (b"hunter2", Some((var, "hunter3")), "the path of a readable file: No such file"),
            (b"hunter2", Some((var, ".")), "the path of a readable file: Is a directory"),
            (b"hunter2", Some(("WK_MANAGERTOKEN", "hunter3")), "only one of WK_MANAGERTOKEN and WK_MANAGERTOKEN_FILE"),
        ] {
            let error = load_with(var, content, more.as_slice()).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
            assert!(error.contains(var), "{error}");
            assert!(!error.contains("hunter"), "{error}");
        }
        let error = load_with("WK_CLUSTER_TOKEN_FILE", b"hunter2", &[]).unwrap_err().to_string();
        assert!(error.contains("16 characters"), "{error}");
        assert!(!error.contains("hunter"), "{error}");
    }

    #[test]
    fn list_has_one_entry_on_each_line() {
        let config = load_with("WK_AUTH_USERS_FILE", b"ann:a b:*\r\n\r\nbob:c,d:*\r\n", &[]).unwrap().config;
        assert_eq!(config.auth.users, ["ann:a b:*", "bob:c,d:*"].map(Secret::new));
        let config = load_with("WK_CLUSTER_TOKEN_FILE", b"the first of two\nthe second of two\n", &[]).unwrap().config;
        assert_eq!(config.cluster.token.all(), ["the first of two", "the second of two"].map(Secret::new));
        assert_eq!(Config::from_json(&config.to_json()).unwrap().cluster, config.cluster, "daemons get the values");
    }

    #[test]
    fn every_secret_and_no_other_key_takes_a_file() {
        let items = [("WK_WEBHOOK_ENDPOINTS_1_NAME", "a"), ("WK_ALERTS_RECEIVERS_1_KIND", "slack")];
        let is_read = |key: &str| {
            let var = format!("WK_{key}_FILE");
            load_with(&var, b"", &items).is_err_and(|error| error.to_string().contains(&var))
        };
        let secrets = "MANAGERTOKEN MANAGER_PASSWORD CLUSTER_TOKEN AUTH_USERS JWT_SECRET CLIENTS_SECRET PLUGIN_ENV \
            WEBHOOK_HTTPADDR HOOKS_BEFORESEND_URL HOOKS_BEFORESEND_SECRET \
            WEBHOOK_ENDPOINTS_1_SECRET ALERTS_RECEIVERS_1_URL ALERTS_RECEIVERS_1_SECRET";
        for key in secrets.split(' ') {
            assert!(is_read(key), "{key}");
        }
        let error = load_with("WK_TOKENAUTHON_FILE", b"true", &[]).unwrap_err().to_string();
        assert!(error.contains("did you mean WK_TOKENAUTHON?"), "{error}");
        let loaded = load_with("WK_TLS_KEYFILE", b"", &[("WK_TLS_KEYFILE", "/key.pem")]).unwrap();
        assert_eq!(loaded.config.tls.key_file, "/key.pem");
    }
}
