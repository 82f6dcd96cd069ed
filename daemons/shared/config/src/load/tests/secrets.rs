//! No output has a secret, whatever slip its line has.

use super::*;

/// Each secret begins with `SECRET`.
const SETTINGS: &str = r#"managerToken: SECRETmanager
webhook:
  httpAddr: http://127.0.0.1:8081/hooks/SECRETpath
  endpoints:
    - name: crm
      url: http://crm:SECRETbasic@127.0.0.1:8081/im?key=SECRETquery
alerts:
  receivers:
    - name: mail
      to: ops@example.com
      url: "smtps://ops:SECRETmail@127.0.0.1:4650"
    - {name: chat, kind: slack, url: "http://127.0.0.1:8081/SECRETchat"}
plugin: {env: [API_KEY=SECRETplugin], install: ["http://b/SECRETinstall/a.wkp"]}
jwt: {issuer: wk, secret: SECRETjwt}
auth:
  users:
    - ann:SECRETuser:*
clients:
  idleTimeout: 10s
  secret: SECRETclients-0123456789-0123456789-0123456789
"#;

/// Returns all that operators see of a load.
fn output(text: &str, env: &[(&str, &str)]) -> String {
    match load_with_env(text, env) {
        Ok(loaded) => format!("{loaded:?} {:?}", loaded.config.entries()),
        Err(error) => format!("{error} {error:?}"),
    }
}

#[test]
fn valid_settings_show_no_secret() {
    let env = [("WK_WEBHOOK_HTTPADDR", "http://b/SECRETvariable"), ("WK_MANAGERTOKEN", "SECRETtoken")];
    let loaded = load_with_env(SETTINGS, &env).unwrap();
    assert_eq!(loaded.overridden["webhook.httpaddr"], "w.yaml:3 says ***");
    assert!(loaded.config.entries().contains(&("webhook.httpAddr".into(), "http://b".into())));
    assert_eq!(loaded.config.to_map()["webhook.httpAddr"], "http://b/SECRETvariable");
    let output = output(SETTINGS, &env);
    assert!(!output.contains("SECRET"), "{output}");
}

#[test]
fn slip_is_refused_with_its_line_and_key_but_no_value() {
    for (old, new, expected) in [
        ("4650\"", "4650\" x", "at the key url"),
        ("      url: \"smtps", "       url: \"smtps", "at the key url"),
        ("SECRETjwt}", "SECRETjwt}}", "at the key jwt"),
        ("SECRETbasic", "SECREThash#1", "webhook.endpoints.1.url is refused"),
        ("  secret: SECRETclients", "  secert: SECRETclients", "clients.secert is refused"),
        ("secret: SECRETjwt", "secret:SECRETjwt", "jwt.secret is refused"),
        ("secret: SECRETjwt", "secert SECRETjwt", "jwt.… is refused"),
        ("secret: SECRETjwt", "secret: *SECRETjwt", "at the key jwt"),
        ("  secret: SECRETclients", "  secret SECRETclients", "write `  secret: …`"),
        ("managerToken: SECRET", "managerToken：SECRET", "write `managerToken: …`"),
        ("url: \"smtps://ops:SECRETmail@127.0.0.1:4650\"", "smtps://ops:SECRETmail@127.0.0.1: 4650", "receivers.1.…"),
        ("ann:SECRETuser:*", "ann:SECRETuser: x", "auth.users is refused"),
        ("idleTimeout: 10s", "idleTimeout: SECRETpasted", "clients.idleTimeout is refused"),
    ] {
        let text = SETTINGS.replace(old, new);
        let line = SETTINGS.lines().position(|line| line.contains(old)).unwrap() + 1;
        let error = load_yaml(&text).expect_err(new).to_string();
        assert!(error.contains(expected), "{new}: {error}");
        assert!(error.contains(&format!("(wukongim.yaml:{line})")), "{new}: {error}");
        assert!(!error.contains("SECRET"), "{new}: {error}");
    }
}

#[test]
fn no_missing_or_extra_character_shows_a_secret() {
    let mut leaks = Vec::new();
    let positions = SETTINGS.char_indices().filter(|(_, c)| !c.is_ascii_alphanumeric());
    for (before, rest) in positions.map(|(index, _)| SETTINGS.split_at(index)) {
        let without = format!("{before}{}", rest.get(1..).unwrap());
        let with = [" ", ": ", "\"", ",", "\n"].map(|extra| format!("{before}{extra}{rest}"));
        for text in with.iter().chain([&without]) {
            let output = output(text, &[]);
            let context = |index: usize| output.get(index.saturating_sub(60)..index + 10).map(str::to_owned);
            leaks.extend(output.find("SECRET").map(context));
        }
    }
    assert!(leaks.is_empty(), "{leaks:#?}");
}

#[test]
fn value_in_the_name_of_a_variable_is_not_shown() {
    for name in ["WK_MANAGERTOKEN:SECRET", "WK_WEATHER SECRET"] {
        let output = output("", &[(name, "")]);
        assert!(output.contains("WK_"), "{output}");
        assert!(!output.contains("SECRET"), "{output}");
    }
}
