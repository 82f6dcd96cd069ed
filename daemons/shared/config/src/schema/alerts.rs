//! Alerts for operators.

use std::time::Duration;

use super::{hours, secs};
use crate::reload::{API, restart};
use crate::value::{Secret, SecretUrl, named_enum};

named_enum! {
    /// Language of the alerts.
    Language {
        /// English.
        #[default]
        English = "en",
        /// Chinese.
        Chinese = "zh",
    }
}

named_enum! {
    /// Format of the alerts for a receiver.
    AlertKind {
        /// Derived from the address.
        #[default]
        Auto = "auto",
        /// JSON, signed like the requests to webhook endpoints.
        Webhook = "webhook",
        /// Format of Slack, which others such as Mattermost also accept.
        Slack = "slack",
        /// Format of Feishu and Lark.
        Feishu = "feishu",
        /// Format of DingTalk.
        DingTalk = "dingtalk",
        /// Format of WeCom.
        WeCom = "wecom",
        /// Mail through an SMTP server.
        Mail = "mail",
    }
}

/// Host names of chat services.
const CHAT_HOSTS: [(&str, AlertKind); 5] = [
    ("hooks.slack.com", AlertKind::Slack),
    ("open.feishu.cn", AlertKind::Feishu),
    ("open.larksuite.com", AlertKind::Feishu),
    ("oapi.dingtalk.com", AlertKind::DingTalk),
    ("qyapi.weixin.qq.com", AlertKind::WeCom),
];

section! {
    /// Alerts for operators.
    Alerts {
        /// Minimum duration of a problem before an alert is sent. It counts as solved when it has been gone for three
        /// times as long.
        after: Duration = secs(60), "after", secs(1)..=hours(1) => restart(API);
        /// Language of the alerts: `en` or `zh`.
        language: Language = Language::English, "language" => restart(API);
    }
    sections {
        /// Receivers of the alerts.
        receivers: Vec<AlertReceiver> = "receivers";
    }
}

section! {
    /// A list of the people, chats and programs that get alerts.
    AlertReceiver {
        /// Name of at most 32 letters from a to z, digits, `-` and `_`.
        name: String = String::new(), "name" => restart(API);
        /// URL of a chat or webhook; `smtps://user:password@host` for mail.
        url: SecretUrl = SecretUrl::default(), "url" => restart(API);
        /// Format: `webhook`, `slack` (also for Mattermost), `feishu`, `dingtalk`, `wecom`, `mail`, or `auto`: derived
        /// from `url`.
        kind: AlertKind = AlertKind::Auto, "kind" => restart(API);
        /// Secrets to sign each request. Webhooks are signed like requests to webhook endpoints.
        /// For Feishu and DingTalk, use the secret that the service issues.
        secret: Vec<Secret> = Vec::new(), "secret" => restart(API);
        /// Mail addresses of the receivers.
        to: Vec<String> = Vec::new(), "to" => restart(API);
        /// Mail address of the sender. Not set: the user in `url` if it is a mail address, else the first of `to`.
        from: String = String::new(), "from" => restart(API);
    }
}

impl AlertReceiver {
    /// Returns the format of the alerts, never [`AlertKind::Auto`].
    #[must_use]
    pub fn effective_kind(&self) -> AlertKind {
        let (scheme, rest) = self.url.expose().split_once("://").unwrap_or_default();
        let host = rest.split(['/', '?', '#', ':']).next().unwrap_or_default();
        match self.kind {
            AlertKind::Auto if scheme.to_ascii_lowercase().starts_with("smtp") => AlertKind::Mail,
            AlertKind::Auto => CHAT_HOSTS
                .iter()
                .find(|(chat_host, _)| host.eq_ignore_ascii_case(chat_host))
                .map_or(AlertKind::Webhook, |(_, kind)| *kind),
            kind => kind,
        }
    }
}
