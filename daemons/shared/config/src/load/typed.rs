//! Tests files with typical mistakes made by people or text editors.
//! Each must load like the correct file, or give a message with line, cause and advice.

use std::fs;

use encoding_rs::{GB18030, WINDOWS_1252};

use super::*;

/// Returns the warnings or problems, one in each line.
fn said(text: &str) -> String {
    match load(&Inputs { file: Some(("w.yaml", text)), ..Inputs::default() }) {
        Ok(loaded) => loaded.warnings.join("\n"),
        Err(err) => err.to_string(),
    }
}

fn saved(bytes: &[u8]) -> Result<Loaded, ConfigError> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("w.yaml");
    fs::write(&path, bytes).unwrap();
    load_file(Some(&path), false, &Inputs::default())
}

#[test]
fn a_key_in_the_wrong_place_is_told_where_it_belongs() {
    for (text, told) in [
        ("external:\nip: 1.2.3.4\ntcpAddr: 1.2.3.4:5\n", "unknown key: ip (w.yaml:2), it belongs to external in line 1: indent it"),
        ("external:\nip: 1.2.3.4\ntcpAddr: 1.2.3.4:5\n", "unknown key: tcpAddr (w.yaml:3), it belongs to external in line 1: indent it"),
        (
            "external:\nwsAddr: 127.0.0.1:5\n",
            "wsAddr (w.yaml:2) follows external in line 1 but is not in it: indent it if it belongs there",
        ),
        (
            "external:\n  webhook:\n    httpAddr: http://x\n",
            "unknown key: external.webhook.httpAddr (w.yaml:3), webhook must not be indented: webhook.httpAddr",
        ),
        ("manager:\n  managerToken: x\n", "unknown key: manager.managerToken (w.yaml:2), managerToken must not be indented"),
        ("tcpAddr: 1.2.3.4:5\n", "unknown key: tcpAddr (w.yaml:1), did you mean external.tcpAddr or intranet.tcpAddr?"),
        ("gateway:\n  frameBytes: 1MB\n", "expected a known key, did you mean limits.frameBytes? (w.yaml:2)"),
        (
            "external: 1.2.3.4\n",
            "unknown key: external (w.yaml:1), it is a section: write its keys below it, indented, each as `key: value`",
        ),
        ("addr:\n  host: x\n", "unknown key: addr.host (w.yaml:2), addr takes a value and no keys"),
        ("tokenAuth: true\n", "did you mean tokenAuthOn?"),
        ("webhooks:\n  httpAddr: http://x\n", "unknown key: webhooks.httpAddr (w.yaml:2), did you mean webhook.httpAddr?"),
    ] {
        let said = said(text);
        assert!(said.contains(told), "{text}{said}");
    }
    let fine = said("external:\n  # ip: 1.2.3.4\nwsAddr: 127.0.0.1:5\ndataDir:\naddr: 127.0.0.1:6\n");
    assert!(!fine.contains("w.yaml"), "{fine}");
}

#[test]
fn a_section_may_stand_twice_and_a_key_may_not() {
    let text = "external:\n  ip: 1.2.3.4\nmode: debug\nexternal:\n  tcpAddr: 1.2.3.4:5\n";
    let config = load(&Inputs { file: Some(("w.yaml", text)), ..Inputs::default() }).unwrap().config;
    assert_eq!((config.external.ip.as_str(), config.external.tcp_addr.as_str()), ("1.2.3.4", "1.2.3.4:5"));
    assert!(said(text).contains("external occurs twice, in lines 1 and 4 of w.yaml: both are used; merge them"));
    assert!(
        said("managerToken: a\nmanagerToken: b\n")
            .contains("managerToken = \"***\" is refused: expected each key once; it is in line 1 as well (w.yaml:2)")
    );
}

#[test]
fn typos_are_told_with_the_line_that_was_meant_and_all_else_as_well() {
    let told = said("mode: debug\ntokenAuthOn：true\nexternal:\n\tip: 1.2.3.4\nconnIdleTime: 5x\n");
    for part in [
        "： (U+FF1A) in place of :; write `tokenAuthOn: true` (w.yaml:2)",
        "a tab before the key; write `  ip: 1.2.3.4` (w.yaml:4)",
        "connIdleTime = \"5x\" is refused",
    ] {
        assert!(told.contains(part), "{part}\n{told}");
    }
}

/// YAML accepts these lines, but misreads them: as a continuation of the previous line, as a different key, or as a value that contains quotes.
#[test]
fn typos_that_yaml_takes_for_something_else_are_told_too() {
    for (text, told) in [
        ("external:\n  ip:1.2.3.4\n", "no space after the colon; write `  ip: 1.2.3.4` (w.yaml:2)"),
        ("managerUID: boss\n  tokenAuthOn:true\n", "no space after the colon; write `  tokenAuthOn: true` (w.yaml:2)"),
        ("demo:\n  on: false\n\u{3000}\u{3000}x: 1\nmanager:\n  on: true\n", "w.yaml:3"),
        ("rootDir: “/data”\n", "write `rootDir: \"/data\"` (w.yaml:1)"),
        (
            "tokenAuthOn: “true”\n",
            "expected true or false; “ (U+201C) in place of \", ” (U+201D) in place of \"; write `tokenAuthOn: \"true\"` (w.yaml:1)",
        ),
        ("connIdleTime: ５m\n", "write `connIdleTime: 5m` (w.yaml:1)"),
    ] {
        let said = said(text);
        assert!(said.contains(told), "{text}{said}");
    }
}

#[test]
fn a_file_is_read_in_the_encoding_that_it_shows_or_names() {
    let text = "# 数据\nrootDir: /数据\n";
    let wide: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let named = format!("# coding: gbk\n{text}");
    for bytes in [text.as_bytes(), &[b"\xef\xbb\xbf", text.as_bytes()].concat(), &wide, &GB18030.encode(&named).0] {
        assert_eq!(saved(bytes).unwrap().config.root_dir, "/数据");
    }
    assert_eq!(
        saved(&GB18030.encode("mode: release # 运行模式：联通\n# 端口\naddr: 127.0.0.1:7\n").0).unwrap().config.addr.port(),
        7,
        "comments only"
    );
}

#[test]
fn a_line_that_is_no_yaml_is_told_with_what_mostly_helps() {
    for (text, told) in [
        ("external:\n  ip: 1.2.3.4\n   tcpAddr: 1.2.3.4:5\n", "in `tcpAddr: 1.2.3.4:5`; begin all keys of a section in the same column"),
        ("managerToken: @abc\n", "; put the value in quotes (w.yaml:1)"),
        ("rootDir: \"C:\\data\"\n", "in `rootDir: \"C:\\data\"`; put the value in single quotes"),
        ("mode: \"release\naddr: x\n", "end the value with the quote that it begins with"),
        ("mode = release\naddr=1.2.3.4:5\n", "= in place of :; write `addr: 1.2.3.4:5` (w.yaml:2)"),
    ] {
        let said = said(text);
        assert!(said.contains(told) && !said.contains("abc"), "{text}{said}");
    }
}

#[test]
fn a_variable_in_another_encoding_is_not_left_out() {
    let marked = String::from_utf8_lossy(&GB18030.encode("/数据").0).into_owned();
    let refused = load(&Inputs { env: Env::from_pairs([("WK_ROOTDIR", marked)]), ..Inputs::default() }).unwrap_err();
    assert!(refused.to_string().contains("expected a value in UTF-8 (environment WK_ROOTDIR)"), "{refused}");
}

#[test]
fn an_unknown_encoding_is_asked_for_with_the_line_that_matters() {
    let refused = saved(&GB18030.encode("# 数据\nmode: debug # 模式\nrootDir: /数据\nmanagerToken: 密\n").0).unwrap_err();
    let places: Vec<_> = refused.problems.iter().map(|p| p.place.as_str()).collect();
    assert_eq!(places, ["w.yaml:3", "w.yaml:4"], "{refused}");
    assert!(refused.to_string().contains("`rootDir: /数据` as gb18030") && !refused.to_string().contains('密'), "{refused}");
    let refused = saved(&WINDOWS_1252.encode("webhook:\n  focusEvents:\n    - a\n    - café\n").0).unwrap_err();
    assert!(refused.to_string().contains("`- café` as windows-1252") && refused.problems[0].place == "w.yaml:4", "{refused}");
    let refused = saved(&GB18030.encode("# 数据\ntokenAuthOn：true\n").0).unwrap_err();
    assert!(refused.to_string().contains("`tokenAuthOn：true` as gb18030"), "{refused}");
    assert!(saved(&vec![b'#'; FILE_BYTES_MAX + 1]).unwrap_err().to_string().contains("larger than 1 MB"));
    assert!(saved(b"mode: debug\naddr: x\0\0\0").unwrap_err().to_string().contains("a zero byte"));
}

/// The configuration is passed to daemons as text, and list items with spaces must survive that.
#[test]
fn items_with_spaces_stay_whole() {
    let text = "plugin: {env: [\"GREETING=hello world\", B=2]}\nauth: {users: [\"gus:two words:[*:r, texts:none]\"]}\n";
    let config = load(&Inputs { file: Some(("w.yaml", text)), ..Inputs::default() }).unwrap().config;
    assert_eq!((config.plugin.env.len(), config.auth.users.len()), (2, 1));
    assert_eq!(Config::from_json(&config.to_json()).unwrap(), config);
}

#[test]
fn a_right_to_nothing_is_told() {
    assert!(
        said("auth: {users: [\"gus:x:[*:r,text:none]\"]}\n")
            .contains("auth.users: there is no resource \"text\"; there are *, node, people, operators, texts, slotMigrate")
    );
    assert!(!said("auth: {users: [\"gus:x:[*:r, Texts:none]\"]}\n").contains("auth.users"));
}
