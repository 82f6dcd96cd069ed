use std::fs;

use super::*;
use crate::{Env, Inputs, load};

const PROTECTED: &str = "managerToken: 9c1f0a7be2d3\nhttpsOnly: true\nwhitelistOffOfPerson: false\n\
    hooks: {beforeSend: {url: 'http://backend/hook'}}\nclients: {deny: [/message/search]}\n";

fn loaded(text: &str, variables: &[(&str, &str)]) -> LoadedConfig {
    let env = Env::from_pairs(variables.iter().copied());
    load(&Inputs { file: Some(("w.yaml", text)), env, ..Inputs::default() }).unwrap()
}

/// The lines that the refusal says to write.
fn lines_to_write(record: &ProtectionRecord, text: &str, variables: &[(&str, &str)]) -> Vec<String> {
    let refusal = record.check(&loaded(text, variables).protection_settings(), Path::new("/data")).err();
    let text = refusal.map(|refusal| refusal.to_string()).unwrap_or_default();
    text.lines().filter(|line| line.split(' ').count() == 2).map(str::to_owned).collect()
}

fn old_data(protections: &[&str]) -> ProtectionRecord {
    ProtectionRecord::for_backup("0.7.0", protections.iter().map(|name| (*name).to_owned()).collect())
}

#[test]
fn missing_protections_are_refused_until_the_printed_lines_are_written() {
    let record = ProtectionRecord::for_config(&loaded(PROTECTED, &[]).config);
    assert_eq!(record.protections.len(), PROTECTIONS.len());
    assert_eq!(lines_to_write(&record, PROTECTED, &[]), [""; 0]);
    let lines = lines_to_write(&record, "", &[]);
    assert_eq!(lines.len(), 5, "{lines:?}");
    assert_eq!(lines_to_write(&record, &lines.join("\n"), &[]), [""; 0]);
    assert_eq!(loaded(&lines.join("\n"), &[]).config.protections(), Config::default().protections());
}

#[test]
fn only_a_written_value_drops_a_protection() {
    let record = ProtectionRecord::for_config(&loaded("managerToken: 9c1f0a7be2d3\nhttpsOnly: true", &[]).config);
    let both = ["managerToken: \"\"", "httpsOnly: false"];
    assert_eq!(lines_to_write(&record, "", &[("WK_MANAGERTOKEN", ""), ("WK_HTTPSONLY", " ")]), both);
    assert_eq!(lines_to_write(&record, "httpsOnly: ~", &[]), both);
    assert_eq!(lines_to_write(&record, "managerToken: ''\ntokenAuthOn: false", &[("WK_HTTPSONLY", "false")]), [""; 0]);
}

#[test]
fn token_that_yaml_reads_as_no_value_is_refused_also_for_new_data() {
    for text in ["managerToken:", "managerToken: #abc", "managerToken: &abc", "hooks: {beforeSend: {url: }}"] {
        let refusal = load(&Inputs { file: Some(("w.yaml", text)), ..Inputs::default() }).unwrap_err().to_string();
        assert!(refusal.contains("a value in quotes"), "{refusal}");
    }
    loaded("managerToken:", &[("WK_MANAGERTOKEN", "9c1f0a7be2d3")]);
}

#[test]
fn misspelt_variable_for_the_file_is_refused() {
    for name in ["WK_CONFG", "WK_CONFIG_FILE", "WK_CONFIGPATH"] {
        let refusal = load(&Inputs { env: Env::from_pairs([(name, "w.yaml")]), ..Inputs::default() }).unwrap_err();
        assert!(refusal.to_string().contains("did you mean WK_CONFIG?"), "{refusal}");
    }
}

#[test]
fn old_data_need_each_changed_default_written() {
    let record = old_data(&["stress: false"]);
    let lines = lines_to_write(&record, "", &[]);
    assert_eq!(lines, ["tokenAuthOn: false", "customerService.visitorsOn: true"]);
    assert_eq!(lines_to_write(&record, &lines.join("\n"), &[]), [""; 0]);
    assert_eq!(lines_to_write(&record, "tokenAuthOn: ''", &[]), lines);
    assert_eq!(lines_to_write(&record, "", &[("WK_TOKENAUTHON", "false")]), [""; 0]);
    assert_eq!(lines_to_write(&record, "tokenAuthOn: true", &[]), ["customerService.visitorsOn: true"]);
    assert_eq!(lines_to_write(&ProtectionRecord::for_backup("0.10.1", Vec::new()), "", &[]), [""; 0]);
}

#[test]
fn gate_never_advises_to_drop_a_recorded_protection() {
    assert_eq!(lines_to_write(&old_data(&[TOKENS]), "", &[]), ["customerService.visitorsOn: true"]);
    assert_eq!(lines_to_write(&old_data(&[TOKENS, VISITOR_TOKENS]), "", &[]), [""; 0]);
}

#[test]
fn only_data_without_a_record_await_the_gate() {
    let dir = tempfile::tempdir().unwrap();
    let read = || ProtectionRecord::read(dir.path()).unwrap();
    assert_eq!(read(), ProtectionRecord::default());
    fs::create_dir_all(dir.path().join("cluster/data")).unwrap();
    assert_eq!(read(), old_data(&[]));
    fs::write(dir.path().join("cluster/restored"), r#"{"cluster":"c","protections":["managerToken"]}"#).unwrap();
    assert_eq!(read(), old_data(&["managerToken"]));
    ProtectionRecord::default().write(dir.path()).unwrap();
    assert_eq!(read(), ProtectionRecord::default());
}

#[test]
fn stored_sample_is_read_and_any_damage_is_refused() {
    let sample = include_bytes!("../../testdata/protections/v1/protections");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(ProtectionRecord::PATH);
    fs::create_dir(dir.path().join("supervisor")).unwrap();
    fs::write(&path, sample).unwrap();
    assert_eq!(ProtectionRecord::read(dir.path()).unwrap(), old_data(&["managerToken", TOKENS]));
    for index in 0..sample.len() {
        let mut flipped = *sample;
        flipped[index] ^= 1;
        for damaged in [&flipped[..], &sample[..index]] {
            fs::write(&path, damaged).unwrap();
            let text = ProtectionRecord::read(dir.path()).unwrap_err().to_string();
            assert!(text.contains(ProtectionRecord::PATH), "{text}");
        }
    }
}

#[test]
fn daemon_applies_the_gate_for_a_supervisor_of_0_7() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir_all(dir.path().join("cluster/data")).unwrap();
    let file = dir.path().join("wukongim.yaml");
    let refusal = |text: &str, tokens: &str, stress: &str| {
        fs::write(&file, text).unwrap();
        let saved = serde_json::json!({"origin": {"paths": [file, null, null], "vars": [["WK_MODE", 1]]}});
        fs::write(dir.path().join("config"), saved.to_string()).unwrap();
        let values = serde_json::json!({
            "dataDir": dir.path(), "tokenAuthOn": tokens, "stress": stress, "customerService.visitorsOn": "",
        });
        let config = Config::from_json(&values.to_string()).unwrap();
        check_upgrade(&config, dir.path()).err().map(|err| err.to_string()).unwrap_or_default()
    };
    assert!(refusal("", "false", "false").contains(":\ntokenAuthOn: false\nThe"));
    assert_eq!(refusal("tokenAuthOn: false", "false", "false"), "");
    assert!(refusal("tokenAuthOn: true", "true", "false").contains(":\ncustomerService.visitorsOn: true\n"));
    assert!(refusal("tokenAuthOn: true\nstress: true", "true", "true").contains("stress"));
    ProtectionRecord::default().write(dir.path()).unwrap();
    assert_eq!(refusal("", "false", "false"), "");
}

#[test]
fn expiry_of_the_old_release_is_taken_from_its_data_and_not_from_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let enforced_with = |key: &str| loaded(&format!("dataDir: {}\n{key}", dir.path().display()), &[]).enforced_expire();
    let enforced = || ["", "retention: {enforceExpire: true}"].map(enforced_with);
    let record =
        |enforced_expire| ProtectionRecord { enforced_expire, ..Default::default() }.write(dir.path()).unwrap();
    assert_eq!(enforced(), [false, true], "a new node");
    fs::create_dir_all(dir.path().join("cluster/data")).unwrap();
    assert_eq!(enforced(), [false, false]);
    let clock = dir.path().join("cluster/expiry-clock");
    fs::write(&clock, "").unwrap();
    assert_eq!(enforced(), [true, true]);
    record(false);
    assert_eq!(enforced(), [false, false], "at feature level 12, every node has a clock");
    record(true);
    fs::remove_file(&clock).unwrap();
    assert_eq!(enforced(), [true, true], "restored data have no clock");
}
