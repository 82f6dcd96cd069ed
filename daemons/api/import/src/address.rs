//! Address of the old server, as the operator has typed it.

use reqwest::Url;

/// Default port of the HTTP API of the original WuKongIM.
const DEFAULT_API_PORT: u16 = 5001;

/// Parses the operator's input. `http://`, the port and a trailing slash are optional. A path is kept, because a proxy
/// may serve the API under one.
///
/// # Errors
/// A text for the operator, when this is not an address of the HTTP API.
pub(super) fn parse(input: &str) -> Result<Url, String> {
    let input = input.trim().trim_matches(['"', '\'', '<', '>']);
    if input.is_empty() {
        return Err("the address of the old server is missing: wkctl import http://old-server:5001".to_owned());
    }
    let (text, has_scheme) =
        if input.contains("://") { (input.to_owned(), true) } else { (format!("http://{input}"), false) };
    let mut url = Url::parse(&text)
        .map_err(|err| format!("{input:?} is not an address ({err}): expected http://old-server:5001"))?;
    if !matches!(url.scheme(), "http" | "https") {
        let host = url.host_str().unwrap_or("old-server");
        return Err(format!(
            "{input:?} is for clients; an import reads the HTTP API: wkctl import http://{host}:{DEFAULT_API_PORT}"
        ));
    }
    if !has_scheme && url.port().is_none() && url.set_port(Some(DEFAULT_API_PORT)).is_err() {
        return Err(format!("{input:?} is not an address: expected http://old-server:5001"));
    }
    url.set_query(None);
    url.set_fragment(None);
    let path = url.path().trim_end_matches('/').to_owned();
    url.set_path(&path);
    Ok(url)
}

/// Explains which other service may answer at this address.
pub(super) fn wrong_address_hint(url: &Url) -> String {
    let host = url.host_str().unwrap_or("old-server");
    let explanation = match url.port() {
        Some(5300) => "port 5300 has the pages for operators",
        Some(5100 | 5200 | 5210) => "this port is for clients",
        Some(5172) => "port 5172 has the chat demo",
        Some(11110) => "port 11110 is for traffic between nodes",
        _ if url.path().len() > 1 => "the address of the HTTP API usually has no path",
        _ => "the HTTP API of an original usually has port 5001 (`httpAddr` in its configuration)",
    };
    if url.port() == Some(DEFAULT_API_PORT) && url.path().len() <= 1 {
        explanation.to_owned()
    } else {
        format!("{explanation}; try wkctl import http://{host}:{DEFAULT_API_PORT}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_common_address_spellings() {
        for input in [
            "http://old:5001",
            "old:5001",
            "http://old:5001/",
            " old ",
            "\"http://old:5001//\"",
            "HTTP://OLD:5001/?a=1#b",
        ] {
            assert_eq!(parse(input).unwrap().as_str(), "http://old:5001/", "{input}");
        }
        assert_eq!(parse("https://im.example.com/api/").unwrap().as_str(), "https://im.example.com/api");
        assert_eq!(parse("http://old").unwrap().as_str(), "http://old/", "a proxy at port 80");
        assert_eq!(parse("[::1]:5001").unwrap().as_str(), "http://[::1]:5001/");
        assert_eq!(parse("10.0.0.7").unwrap().as_str(), "http://10.0.0.7:5001/");
    }

    #[test]
    fn invalid_address_error_suggests_a_command() {
        for input in ["", "tcp://old:5100", "ws://old:5200", "http://", "http://old:99999"] {
            let text = parse(input).unwrap_err();
            assert!(text.contains("http://old"), "{input}: {text}");
            assert!(text.contains("5001"), "{input}: {text}");
        }
        let hint = |input: &str| wrong_address_hint(&parse(input).unwrap());
        assert!(hint("old:5300").ends_with("wkctl import http://old:5001"));
        assert!(hint("old:5100").contains("for clients"));
        assert!(hint("http://old:5001/web").contains("has no path"));
        assert!(!hint("old").contains("wkctl"));
    }
}
