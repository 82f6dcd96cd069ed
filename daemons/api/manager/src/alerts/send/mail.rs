//! Sends a message as mail. Each address gets its own mail: some servers refuse the whole mail if they refuse one
//! address.

use std::error::Error as _;
use std::fs;
use std::iter::successors;

use lettre::address::Envelope;
use lettre::message::Mailbox;
use lettre::message::header::{ContentType, HeaderName, HeaderValue};
use lettre::transport::smtp::Error;
use lettre::transport::smtp::extension::ClientId;
use lettre::{Message, SmtpTransport, Transport as _};
use reqwest::Url;
use wk_config::AlertReceiver;

use super::super::message::AlertMessage;
use crate::limits::ALERT_SMTP_TIMEOUT;

/// Port for mail that begins without TLS and changes to TLS.
const STARTTLS_PORT: u16 = 587;
/// Port for mail with TLS from the first byte.
const TLS_PORT: u16 = 465;

/// Sends a message to all addresses, on a blocking thread. Returns the addresses that did not get it, with the reasons,
/// or an empty text if all got it.
///
/// # Errors
/// No address got it.
pub(super) async fn send(receiver: &AlertReceiver, message: &AlertMessage) -> Result<String, String> {
    let url = receiver
        .url
        .expose()
        .parse::<Url>()
        .map_err(|err| format!("alerts.receivers: the url of {}: {err}", receiver.name))?;
    let mail = compose(receiver, &url, message)?;
    let result = tokio::task::spawn_blocking(move || deliver(&url, &mail)).await;
    result.unwrap_or_else(|err| Err(err.to_string()))
}

fn deliver(url: &Url, mail: &Message) -> Result<String, String> {
    let envelope = mail.envelope();
    let raw_mail = mail.formatted();
    let mut transport = SmtpTransport::from_url(url.as_str())
        .map_err(|err| describe_error(url, &err))?
        .timeout(Some(ALERT_SMTP_TIMEOUT));
    // If the URL has a path, that path is used as the EHLO name instead of this machine's name.
    if url.path().len() < 2
        && let Some(from) = envelope.from()
    {
        let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        transport = transport.hello_name(ehlo_name(host.trim(), from.domain()));
    }
    let transport = transport.build();
    let mut any_accepted = false;
    let mut refused = Vec::new();
    for address in envelope.to() {
        let single_envelope =
            Envelope::new(envelope.from().cloned(), vec![address.clone()]).map_err(|err| err.to_string())?;
        match transport.send_raw(&single_envelope, &raw_mail) {
            Ok(_) => any_accepted = true,
            // No mail server answers, so the other addresses would fail too.
            Err(err) if err.status().is_none() && !any_accepted && refused.is_empty() => {
                return Err(describe_error(url, &err));
            }
            Err(err) => refused.push(format!("{address}: {}", describe_error(url, &err))),
        }
    }
    let refused = refused.join("; ");
    if any_accepted { Ok(refused) } else { Err(refused) }
}

/// Returns the host name for the SMTP greeting (EHLO). Many mail servers accept only a fully qualified name.
fn ehlo_name(host: &str, domain: &str) -> ClientId {
    let is_valid =
        !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.'));
    match host {
        _ if !is_valid => ClientId::default(),
        qualified if qualified.contains('.') => ClientId::Domain(qualified.to_owned()),
        short => ClientId::Domain(format!("{short}.{domain}")),
    }
}

/// Describes an error. If the port expects the other kind of TLS, the text says which URL to use.
fn describe_error(url: &Url, err: &Error) -> String {
    let host = url.host_str().unwrap_or_default();
    let port = url.port();
    // The server has answered without TLS.
    let is_plaintext = successors(err.source(), |&err| err.source()).any(|err| {
        let inner = err.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
        matches!(inner.and_then(|inner| inner.downcast_ref()), Some(rustls::Error::InvalidMessage(_)))
    });
    let hint = match url.scheme() {
        "smtps" if is_plaintext || port == Some(STARTTLS_PORT) && err.status().is_none() => {
            format!(
                "; this port begins without TLS: take smtp://user:password@{host}:{}?tls=required",
                port.unwrap_or(TLS_PORT)
            )
        }
        "smtp" if port == Some(TLS_PORT) && err.status().is_none() => {
            format!("; this port begins with TLS: take smtps://user:password@{host}")
        }
        _ => String::new(),
    };
    format!("mail: {err}{hint}")
}

pub(super) fn compose(receiver: &AlertReceiver, url: &Url, message: &AlertMessage) -> Result<Message, String> {
    let user = url.username().replace("%40", "@");
    let first_recipient = receiver.to.first().map_or("", String::as_str);
    let from = parse_mailbox(
        [receiver.from.as_str(), &user, first_recipient]
            .into_iter()
            .find(|from| from.contains('@'))
            .unwrap_or_default(),
    )?;
    let auto_submitted =
        HeaderValue::new(HeaderName::new_from_ascii_str("Auto-Submitted"), "auto-generated".to_owned());
    let mut random = [0; 16];
    getrandom::fill(&mut random).map_err(|err| err.to_string())?;
    // Gmail and others refuse mails without a Message-ID.
    let id = format!("<{:032x}@{}>", u128::from_ne_bytes(random), from.email.domain());
    let mut mail = Message::builder().message_id(Some(id)).from(from).subject(&message.title);
    for address in &receiver.to {
        mail = mail.to(parse_mailbox(address)?);
    }
    mail.header(ContentType::TEXT_PLAIN)
        .raw_header(auto_submitted)
        .body(message.text.clone())
        .map_err(|err| err.to_string())
}

fn parse_mailbox(text: &str) -> Result<Mailbox, String> {
    text.parse::<Mailbox>().map_err(|err| format!("{text} is not a mail address: {err}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ehlo_name_is_fully_qualified() {
        let name = |host| ehlo_name(host, "example.com").to_string();
        assert_eq!(
            [name("im1"), name("im1.lan"), name("my_pc"), name("")],
            ["im1.example.com", "im1.lan", "[127.0.0.1]", "[127.0.0.1]"]
        );
    }
}
