//! Tests files with typical mistakes made by people or text editors.
//! Each must load like the correct file, or give a message with line, cause and advice.

use std::fs;

use encoding_rs::{GB18030, WINDOWS_1252};

use super::*;

/// Returns the warnings or problems, one in each line.
fn diagnostics(text: &str) -> String {
    match load(&Inputs { file: Some(("w.yaml", text)), ..Inputs::default() }) {
        Ok(loaded) => loaded.warnings.join("\n"),
        Err(err) => err.to_string(),
    }
}

fn load_bytes(bytes: &[u8]) -> Result<LoadedConfig, ConfigError> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("w.yaml");
    fs::write(&path, bytes).unwrap();
    load_file(Some(&path), false, &Inputs::default())
}

#[test]
fn misplaced_key_gets_a_hint() {
    let unindented = "external:\nip: 1.2.3.4\ntcpAddr: 1.2.3.4:5\n";
    for (text, expected) in [
        (unindented, "ip is refused: expected a known key, it belongs to external in line 1: indent it (w.yaml:2)"),
        (unindented, "it belongs to external in line 1: indent it (w.yaml:3)"),
        (
            "external:\nwsAddr: 127.0.0.1:5\n",
            "wsAddr (w.yaml:2) follows external in line 1 but is not in it: indent it if it belongs there",
        ),
        (
            "external:\n  webhook:\n    httpAddr: http://x\n",
            "webhook must not be indented: webhook.httpAddr (w.yaml:3)",
        ),
        ("manager:\n  managerToken: x\n", "managerToken must not be indented"),
        ("tcpAddr: 1.2.3.4:5\n", "did you mean external.tcpAddr or intranet.tcpAddr? (w.yaml:1)"),
        ("gateway:\n  frameBytes: 1MB\n", "expected a known key, did you mean limits.frameBytes? (w.yaml:2)"),
        ("external: 1.2.3.4\n", "it is a section: write its keys below it, indented, each as `key: value` (w.yaml:1)"),
        ("addr:\n  host: x\n", "addr is refused: expected a value and no keys"),
        ("tokenAuth: true\n", "did you mean tokenAuthOn?"),
        ("webhooks:\n  httpAddr: http://x\n", "did you mean webhook.httpAddr? (w.yaml:2)"),
    ] {
        let output = diagnostics(text);
        assert!(output.contains(expected), "{text}{output}");
    }
    let clean = diagnostics("external:\n  # ip: 1.2.3.4\nwsAddr: 127.0.0.1:5\ndataDir:\naddr: 127.0.0.1:6\n");
    assert!(!clean.contains("w.yaml"), "{clean}");
}

#[test]
fn duplicate_section_warns_and_duplicate_key_fails() {
    let text = "external:\n  ip: 1.2.3.4\nmode: debug\nexternal:\n  tcpAddr: 1.2.3.4:5\n";
    let config = load(&Inputs { file: Some(("w.yaml", text)), ..Inputs::default() }).unwrap().config;
    assert_eq!((config.external.ip.as_str(), config.external.tcp_addr.as_str()), ("1.2.3.4", "1.2.3.4:5"));
    assert!(diagnostics(text).contains("external occurs twice, in lines 1 and 4 of w.yaml: both are used; merge them"));
    assert!(
        diagnostics("managerToken: a\nmanagerToken: b\n")
            .contains("managerToken is refused: expected each key once; it is in line 1 as well (w.yaml:2)")
    );
}

#[test]
fn typos_are_reported_with_other_problems() {
    let output = diagnostics("mode: debug\ntokenAuthOn：true\nexternal:\n\tip: 1.2.3.4\nconnIdleTime: 5x\n");
    for part in [
        "： (U+FF1A) in place of :; write `tokenAuthOn: …` (w.yaml:2)",
        "a tab before the key; write `  ip: …` (w.yaml:4)",
        "connIdleTime is refused",
    ] {
        assert!(output.contains(part), "{part}\n{output}");
    }
}

/// YAML accepts these lines, but misreads them: as a continuation of the previous line, as a different key, or as a
/// value that contains quotes.
#[test]
fn reports_typos_that_parse_as_valid_yaml() {
    for (text, expected) in [
        ("external:\n  ip:1.2.3.4\n", "no space after the colon; write `  ip: …` (w.yaml:2)"),
        ("managerUID: boss\n  tokenAuthOn:true\n", "no space after the colon; write `  tokenAuthOn: …` (w.yaml:2)"),
        ("demo:\n  on: false\n\u{3000}\u{3000}x: 1\nmanager:\n  on: true\n", "w.yaml:3"),
        ("rootDir: “/data”\n", "write `rootDir: …` (w.yaml:1)"),
        (
            "tokenAuthOn: “true”\n",
            "expected true or false; “ (U+201C) in place of \", ” (U+201D) in place of \"; write \
             `tokenAuthOn: …` (w.yaml:1)",
        ),
        ("connIdleTime: ５m\n", "write `connIdleTime: …` (w.yaml:1)"),
    ] {
        let output = diagnostics(text);
        assert!(output.contains(expected), "{text}{output}");
    }
}

#[test]
fn reads_detected_or_declared_encoding() {
    let text = "# 数据\nrootDir: /数据\n";
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let with_coding_line = format!("# coding: gbk\n{text}");
    for bytes in
        [text.as_bytes(), &[b"\xef\xbb\xbf", text.as_bytes()].concat(), &utf16, &GB18030.encode(&with_coding_line).0]
    {
        assert_eq!(load_bytes(bytes).unwrap().config.root_dir, "/数据");
    }
    assert_eq!(
        load_bytes(&GB18030.encode("mode: release # 运行模式：联通\n# 端口\naddr: 127.0.0.1:7\n").0)
            .unwrap()
            .config
            .addr
            .port(),
        7,
        "comments only"
    );
}

#[test]
fn yaml_error_includes_advice() {
    for (text, expected) in [
        (
            "external:\n  ip: 1.2.3.4\n   tcpAddr: 1.2.3.4:5\n",
            "at the key tcpAddr: begin all keys of a section in the same column",
        ),
        ("managerToken: @abc\n", "at the key managerToken: put the value in quotes (w.yaml:1)"),
        ("rootDir: \"C:\\data\"\n", "at the key rootDir: put the value in single quotes"),
        ("mode: \"release\naddr: x\n", "end the value with the quote that it begins with"),
        ("mode: debug\n---\nmode: test\n", "a second document"),
        ("mode = release\naddr=1.2.3.4:5\n", "= in place of :; write `addr: …` (w.yaml:2)"),
    ] {
        let output = diagnostics(text);
        assert!(output.contains(expected), "{text}{output}");
        assert!(!output.contains("abc"), "{text}{output}");
    }
}

#[test]
fn rejects_non_utf8_env_var() {
    let lossy_text = String::from_utf8_lossy(&GB18030.encode("/数据").0).into_owned();
    let error = load(&Inputs { env: Env::from_pairs([("WK_ROOTDIR", lossy_text)]), ..Inputs::default() }).unwrap_err();
    assert!(error.to_string().contains("expected a value in UTF-8 (environment WK_ROOTDIR)"), "{error}");
}

#[test]
fn unknown_encoding_error_names_the_line() {
    let error =
        load_bytes(&GB18030.encode("# 数据\nmode: debug # 模式\nrootDir: /数据\nmanagerToken: 密\n").0).unwrap_err();
    let sources: Vec<_> = error.problems.iter().map(|p| p.source.to_string()).collect();
    assert_eq!(sources, ["w.yaml:3", "w.yaml:4"], "{error}");
    assert!(error.to_string().contains("not UTF-8 at the key rootDir: save the file"), "{error}");
    assert!(!error.to_string().contains('密'), "{error}");
    let error = load_bytes(&WINDOWS_1252.encode("webhook:\n  focusEvents:\n    - a\n    - café\n").0).unwrap_err();
    assert!(error.problems[0].source == Source::File("w.yaml:4".into()), "{error}");
    let error = load_bytes(&GB18030.encode("# 数据\ntokenAuthOn：true\n").0).unwrap_err();
    assert!(error.to_string().contains("at the key tokenAuthOn"), "{error}");
    assert!(load_bytes(&vec![b'#'; FILE_BYTES_MAX + 1]).unwrap_err().to_string().contains("larger than 1 MB"));
    assert!(load_bytes(b"mode: debug\naddr: x\0\0\0").unwrap_err().to_string().contains("a zero byte"));
}

/// The configuration is passed to daemons as text, and list items with spaces must survive that.
#[test]
fn list_items_with_spaces_survive_json() {
    let text = "plugin: {env: [\"GREETING=hello world\", B=2]}\nauth: {users: [\"gus:two words:[*:r, texts:none]\"]}\n";
    let config = load(&Inputs { file: Some(("w.yaml", text)), ..Inputs::default() }).unwrap().config;
    assert_eq!((config.plugin.env.len(), config.auth.users.len()), (2, 1));
    assert_eq!(Config::from_json(&config.to_json()).unwrap(), config);
}

#[test]
fn warns_about_unknown_auth_resource() {
    assert!(diagnostics("auth: {users: [\"gus:x:[*:r,text:none]\"]}\n").contains(
        "auth.users: entry 1 names an unknown resource; there are *, node, people, operators, texts, slotMigrate"
    ));
    assert!(!diagnostics("auth: {users: [\"gus:x:[*:r, Texts:none]\"]}\n").contains("auth.users"));
}
