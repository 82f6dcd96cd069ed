//! Recognizes texts that were meant to be replaced by a secret.

/// Secrets that the documentation prints.
const PUBLISHED_EXAMPLES: [&str; 2] = ["0f3c8a51b1c24d7e9a60c5b7d2e8f413", "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"];
/// First words of common placeholders, in lower case and without separators.
const PREFIXES: [&str; 10] = [
    "changeme",
    "changethis",
    "placeholder",
    "replaceme",
    "replacethese",
    "replacethis",
    "replacewith",
    "yourpassword",
    "yoursecret",
    "yourtoken",
];
/// Delimiters of shells and templates.
const DELIMITERS: [(&str, &str); 4] = [("${", "}"), ("$(", ")"), ("{{", "}}"), ("<", ">")];

pub(super) fn is_placeholder(text: &str) -> bool {
    let letters = text.to_ascii_lowercase().replace(['-', '_', ' '], "");
    PUBLISHED_EXAMPLES.contains(&text)
        || PREFIXES.iter().any(|prefix| letters.starts_with(prefix))
        || DELIMITERS.iter().any(|(open, close)| text.starts_with(open) && text.ends_with(close))
        || text.ends_with('…')
        || text.ends_with("...")
        || has_variable(text)
}

/// True for `$NAME`, and for a text that contains `${NAME}`.
fn has_variable(text: &str) -> bool {
    let embedded = text.split("${").skip(1).filter_map(|rest| Some(rest.split_once('}')?.0));
    embedded.chain(text.strip_prefix('$')).any(is_variable_name)
}

fn is_variable_name(name: &str) -> bool {
    name.len() > 1 && name.bytes().all(|b| matches!(b, b'A'..=b'Z' | b'0'..=b'9' | b'_'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tells_placeholders_from_passwords() {
        let placeholders = "${TOKEN}|${token:-x}|$TOKEN|$(cat t)|{{ .token }}|<token>|…|whsec_...|CHANGE_ME|\
                            your-token-here|smtps://a:${PASSWORD}@host";
        for text in placeholders.split('|') {
            assert!(is_placeholder(text), "{text}");
        }
        for text in ["", "$uperS3cret", "a${b", "<7fk2", "9c1f0a7be2d34c58", "yourkshire-7"] {
            assert!(!is_placeholder(text), "{text}");
        }
    }

    #[test]
    fn recognizes_the_secrets_of_the_guides() {
        let docs = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs");
        for page in ["start/app.md", "operate/cluster.md", "operate/tls.md", "build/webhooks.md"] {
            let text = std::fs::read_to_string(docs.join(page)).unwrap();
            let settings = text.lines().filter_map(|line| line.split('#').next()?.trim().split_once(": "));
            let secrets: Vec<_> =
                settings.filter(|(key, _)| ["secret", "token", "managerToken"].contains(key)).collect();
            assert!(!secrets.is_empty(), "{page}: {secrets:?}");
            assert!(secrets.iter().all(|(_, value)| is_placeholder(value)), "{page}: {secrets:?}");
        }
    }
}
