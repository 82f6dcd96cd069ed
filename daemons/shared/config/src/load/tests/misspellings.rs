//! Keys and variables that belong to no field.

use super::*;

fn load_variable(name: &str, strict: bool) -> Result<LoadedConfig, ConfigError> {
    load(&Inputs { env: Env::from_pairs([(name, "1")]), strict, ..Inputs::default() })
}

#[test]
fn key_close_to_a_real_one_is_refused_with_a_hint() {
    for (text, hint) in [
        ("mangerToken: x", "managerToken?"),
        ("mangerToken:", "managerToken?"),
        ("manager_token: x", "managerToken?"),
        ("Manager-Token: x", "managerToken?"),
        ("manager: {token: x}", "managerToken?"),
        ("managerTokenFile: x", "managerToken?"),
        ("auth: {mangerToken: x}", "managerToken?"),
        ("security: {managerToken: x}", "managerToken must not be indented"),
        ("db:\n  shardNum: 8\n  managerToken: x", "managerToken must not be indented"),
        ("\u{200b}managerToken: x", "write `managerToken: …`"),
        ("jwt:\n  issuer: a\n    secret x", "no colon after the key"),
        ("managerUID: a\n  managerToken:x", "no space after the colon"),
        ("mode: test\nmanagerToken:x", "no space after the colon"),
        ("managerToken：x", "U+FF1A"),
        ("{managerToken:x}", "managerToken is refused: expected a colon and a space"),
        ("jwt:\nsecret: x", "it belongs to jwt in line 1"),
        ("jwt: {secert: x}", "jwt.secret?"),
        ("hook: {beforeSend: {url: x}}", "hooks.beforeSend.url?"),
        ("webhook: {beforeSend: {url: x}}", "hooks.beforeSend.url?"),
        ("beforeSend: {url: x}", "hooks.beforeSend.url?"),
        ("client: {deny: [x]}", "clients.deny?"),
        ("demo: false", "it is a section"),
        ("httpsOnyl: true", "httpsOnly?"),
    ] {
        let error = load_yaml(text).expect_err(text).to_string();
        assert!(error.contains(hint), "{text}: {error}");
    }
}

#[test]
fn variable_close_to_a_real_one_is_refused_with_a_hint() {
    for (name, meant) in [
        ("WK_MANGERTOKEN", "WK_MANAGERTOKEN"),
        ("WK_MANAGER_TOKEN", "WK_MANAGERTOKEN"),
        ("WK_managerToken", "WK_MANAGERTOKEN"),
        ("wk_managertoken", "WK_MANAGERTOKEN"),
        ("WK_AUTH_MANAGERTOKEN", "WK_MANAGERTOKEN"),
        ("WK_MANAGERTOKEN:x", "WK_MANAGERTOKEN"),
        ("WK_MANAGERTOKEN_FLIE", "WK_MANAGERTOKEN_FILE"),
        ("WK_MANGERTOKEN_FILE", "WK_MANAGERTOKEN_FILE"),
        ("WK_MANAGERTOKENFILE", "WK_MANAGERTOKEN_FILE"),
        ("WK_TLS_KEY_FILE", "WK_TLS_KEYFILE"),
        ("WK_TOKEN_AUTH_ON", "WK_TOKENAUTHON"),
        ("WK_CUSTOMER_SERVICE_VISITORSON", "WK_CUSTOMERSERVICE_VISITORSON"),
        ("WK_LOGGER_LEVL", "WK_LOGGER_LEVEL"),
        ("WK_WEBHOOK_ENDPOINT_1_URL", "WK_WEBHOOK_ENDPOINTS_1_URL"),
    ] {
        let error = load_variable(name, false).expect_err(name).to_string();
        assert!(error.contains(&format!("did you mean {meant}?")), "{error}");
    }
}

#[test]
fn far_names_are_refused_only_by_a_strict_check() {
    for text in ["weather: fine", "redis: {addr: x, password: y}", "cluster: {colour: red}"] {
        assert!(load_yaml(text).unwrap().warnings[0].starts_with("unknown key: "), "{text}");
        assert!(load(&Inputs { file: Some(("w", text)), strict: true, ..Inputs::default() }).is_err(), "{text}");
    }
    for name in ["WK_WEATHER", "WK_TOKEN", "WK_API_URL"] {
        assert_eq!(load_variable(name, false).unwrap().warnings, [format!("no effect: environment {name}")]);
        assert!(load_variable(name, true).is_err(), "{name}");
    }
}

#[test]
fn variables_of_programs_and_of_unused_keys_are_never_refused() {
    for name in ["WK_LOG", "WK_NODE", "WK_SLOTS", "WK_IMPORT_TOKEN", "WK_MODEL_SEED", "WK_PLUGINS_DIR"] {
        assert_eq!(load_variable(name, true).unwrap().warnings, [""; 0]);
    }
    for name in ["WK_GINMODE", "WK_DB_SHARDNUM", "WK_CLUSTER_APIURL", "WK_TRACE_ENDPOINT"] {
        assert_eq!(load_variable(name, true).unwrap().warnings, [format!("no effect: environment {name}")]);
    }
}

#[test]
fn variables_of_version_3_point_to_init() {
    for name in ["WK_GATEWAY_TOKEN_AUTH_ON", "WK_NODE_DATA_DIR", "WK_NODE_ID", "WK_LOG_LEVEL", "WK_MQTT_ENABLE"] {
        let error = load_variable(name, false).expect_err(name).to_string();
        assert!(error.contains("wksupervisor init"), "{error}");
    }
    assert!(load_variable("WK_PLUGIN_ENABLE", true).is_ok(), "both versions have it");
}

#[test]
fn free_text_and_empty_sections_are_no_typos() {
    for text in [
        "plugin:\n  env: [\n    TOKEN=abc,\n    URL=http://b\n  ]\n",
        "plugin:\n  env:\n    - \"PROMPT=Be brief\n      on all topics\"\n",
        "jwt:\n  issuer: >-\n    name of\n    the issuer\n",
        "managerToken: abc！def\n",
        "db:\nlogger:\n  loki:\nwebhook:\n  endpoints: []\nalerts:\n  receivers:\nhttpAddr:\n",
    ] {
        load(&Inputs { file: Some(("w", text)), strict: true, ..Inputs::default() }).expect(text);
    }
}
