//! Webhook endpoints and receivers of alerts.

use super::*;

const SIGNING_SECRET: &str = "whsec_Tq7c9r8GKYqrTwjUPD8ILPZIo2LaLaSw";

#[test]
fn loads_endpoints_from_yaml_and_env() {
    let text = format!(
        "webhook:\n  endpoints:\n    - name: a\n      URL: http://a/x?y=1\n      channelTypes: [1, 2]\n      secret: \
         {SIGNING_SECRET}\n    - {{name: b, url: \"grpc://b:1\", events: msg.offline, keepFor: 2h, batch: true}}\n"
    );
    let env = [
        ("WK_WEBHOOK_ENDPOINTS_2_URL", "grpc://c:2"),
        ("WK_WEBHOOK_ENDPOINTS_3_NAME", "d"),
        ("WK_WEBHOOK_ENDPOINTS_3_URL", "http://d"),
    ];
    let loaded = load_with_env(&text, &env).unwrap();
    assert!(!loaded.warnings.iter().any(|warning| warning.contains("ENDPOINTS")), "{:?}", loaded.warnings);
    let [a, b, d] = loaded.config.webhook.endpoints.as_slice() else { unreachable!("{:?}", loaded.config.webhook) };
    assert_eq!(
        (a.name.as_str(), a.url.expose(), a.channel_types.as_slice(), a.secret.len()),
        ("a", "http://a/x?y=1", &[1, 2][..], 1)
    );
    assert_eq!((b.url.expose(), b.batch, b.keep_for), ("grpc://c:2", true, Duration::from_secs(7200)));
    assert_eq!((d.name.as_str(), d.keep_for), ("d", Duration::from_secs(7 * 86_400)));
    assert_eq!(Config::from_json(&loaded.config.to_json()).unwrap(), loaded.config);
    assert!(!format!("{:?}", loaded.config.entries()).contains("whsec"));
}

#[test]
fn reports_all_invalid_endpoints() {
    let text = format!(
        "webhook:\n  endpoints:\n    - name: default\n      url: b/x\n    - url: http://b\n      events: \
         [msg.notfy]\n    - name: Shop\n      url: ftp://b\n      secret: hunter2\n    - name: shop\n      url: \
         grpc://b/x\n      secret: {SIGNING_SECRET} {SIGNING_SECRET} {SIGNING_SECRET}\n    - name: a b\n      ulr: x\n"
    );
    let error = load_yaml(&text).unwrap_err().to_string();
    let prefix = "webhook.endpoints";
    for expected in [
        "1.name is refused: expected another name: this one is reserved for webhook.httpAddr \
         (wukongim.yaml:3)",
        "1.url is refused: expected http://…, https://… or grpc://host:port (wukongim.yaml:4)",
        "2.name is refused: expected a name (wukongim.yaml:5)",
        "2.events is refused: expected msg.notify, msg.offline, user.onlinestatus, msg.updated \
         (wukongim.yaml:6)",
        "3.url is refused",
        "3.secret is refused: expected whsec_ and 24 to 64 random bytes in base64: `echo whsec_$(openssl \
         rand -base64 24)` makes one",
        "4.name is refused: expected a name that no other endpoint has (wukongim.yaml:10)",
        "4.url is refused",
        "4.secret is refused: expected one secret, or two while it is being changed",
        "5.name is refused: expected at most 32 letters from a to z, digits, - and _",
        "5.url is refused",
        "5.ulr is refused: expected a known key, did you mean webhook.endpoints.5.url?",
    ] {
        assert!(error.contains(&format!("{prefix}.{expected}")), "{expected} is missing in\n{error}");
    }
    assert!(!error.contains("hunter2"), "{error}");
    for text in [
        "webhook: {endpoints: {name: a, url: \"http://a\"}}",
        "webhook: {endpoints: [{name: a}, b]}",
        "webhook: {endpoints: http://a}",
    ] {
        let error = load_yaml(text).unwrap_err().to_string();
        assert!(error.contains("`- name: …`"), "{text} {error}");
    }
}

#[test]
fn infers_alert_kind_from_url() {
    let text = format!(
        "alerts:\n  language: zh-CN\n  receivers:\n    - {{name: a, \
         url: \"https://hooks.slack.com/services/T/B/x\"}}\n    - {{name: b, \
         url: \"https://OPEN.feishu.cn/open-apis/bot/v2/hook/x\", secret: x}}\n    - {{name: c, \
         url: \"https://oapi.dingtalk.com/robot/send?access_token=x\"}}\n    - {{name: d, \
         url: \"https://qyapi.weixin.qq.com/cgi-bin/webhook/send?key=x\"}}\n    - {{name: e, url: \"http://b:1/x\", \
         secret: {SIGNING_SECRET}}}\n    - {{name: f, url: \"https://chat.example.com/hooks/x\", kind: Slack}}\n    - \
         {{name: g, url: \"smtps://u@b.c:x@b.c\", to: d@b.c}}\n"
    );
    let loaded = load_yaml(&text).unwrap();
    let kinds: Vec<&str> =
        loaded.config.alerts.receivers.iter().map(|receiver| receiver.effective_kind().name()).collect();
    assert_eq!(kinds, ["slack", "feishu", "dingtalk", "wecom", "webhook", "slack", "mail"]);
    assert_eq!(loaded.config.alerts.language, crate::Language::Chinese);
    assert!(!format!("{:?}", loaded.config.entries()).contains("/services/"), "the path is a secret");
    assert_eq!(Config::from_json(&loaded.config.to_json()).unwrap(), loaded.config);
}

#[test]
fn reports_all_invalid_alert_receivers() {
    let text = "alerts:\n  receivers:\n    - {name: a, url: \"smtp://u:hunter2@b\", to: x}\n    - {name: a, \
        url: \"smtps://u:hun/ter2@b\", to: [o@b, p@b]}\n    - {name: c, url: hunter2, to: o@b}\n    - {name: d, \
        url: \"https://hooks.slack.com/x\", secret: hunter2}\n    - {name: e, kind: mattermost}\n";
    let error = load_yaml(text).unwrap_err().to_string();
    for expected in [
        "1.url is refused: expected smtps://…, or ?tls=required at its end: a password is never sent \
         unencrypted (wukongim.yaml:3)",
        "1.to is refused: expected addresses such as ops@example.com",
        "2.name is refused: expected a name that no other receiver has",
        "2.url is refused: expected / ? # in a user or password to be written as %2F %3F %23",
        "3.url is refused: expected http://…",
        "3.to is refused: expected nothing",
        "4.secret is refused: expected nothing",
        "5.kind is refused: expected webhook, slack (Mattermost takes it too), feishu",
    ] {
        assert!(error.contains(&format!("alerts.receivers.{expected}")), "{expected} is missing in\n{error}");
    }
    assert!(!error.contains("hunter2"), "{error}");
    assert!(load_yaml("alerts: {receivers: {name: a}}").unwrap_err().to_string().contains("`- name: …`"), "{error}");
}
