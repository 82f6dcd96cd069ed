//! Address of the old server, as the operator has typed it.

use reqwest::Url;

/// Default port of the HTTP API of the original WuKongIM.
const PORT: u16 = 5001;

/// Parses the operator's input. `http://`, the port and a trailing slash are optional. A path is kept, because a proxy may serve the API under one.
///
/// # Errors
/// A text for the operator, when this is not an address of the HTTP API.
pub(super) fn read(typed: &str) -> Result<Url, String> {
    let typed = typed.trim().trim_matches(['"', '\'', '<', '>']);
    if typed.is_empty() {
        return Err("the address of the old server is missing: wkctl import http://old-server:5001".to_owned());
    }
    let (text, has_scheme) = if typed.contains("://") { (typed.to_owned(), true) } else { (format!("http://{typed}"), false) };
    let mut url = Url::parse(&text).map_err(|err| format!("{typed:?} is not an address ({err}): expected http://old-server:5001"))?;
    if !matches!(url.scheme(), "http" | "https") {
        let host = url.host_str().unwrap_or("old-server");
        return Err(format!("{typed:?} is for clients; an import reads the HTTP API: wkctl import http://{host}:{PORT}"));
    }
    if !has_scheme && url.port().is_none() && url.set_port(Some(PORT)).is_err() {
        return Err(format!("{typed:?} is not an address: expected http://old-server:5001"));
    }
    url.set_query(None);
    url.set_fragment(None);
    let path = url.path().trim_end_matches('/').to_owned();
    url.set_path(&path);
    Ok(url)
}

/// Explains which other service may answer at this address.
pub(super) fn hint(url: &Url) -> String {
    let host = url.host_str().unwrap_or("old-server");
    let means = match url.port() {
        Some(5300) => "port 5300 has the pages for operators",
        Some(5100 | 5200 | 5210) => "this port is for clients",
        Some(5172) => "port 5172 has the chat demo",
        Some(11110) => "port 11110 is for traffic between nodes",
        _ if url.path().len() > 1 => "the address of the HTTP API usually has no path",
        _ => "the HTTP API of an original usually has port 5001 (`httpAddr` in its configuration)",
    };
    if url.port() == Some(PORT) && url.path().len() <= 1 {
        means.to_owned()
    } else {
        format!("{means}; try wkctl import http://{host}:{PORT}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn people_name_it_in_many_ways() {
        for typed in ["http://old:5001", "old:5001", "http://old:5001/", " old ", "\"http://old:5001//\"", "HTTP://OLD:5001/?a=1#b"] {
            assert_eq!(read(typed).unwrap().as_str(), "http://old:5001/", "{typed}");
        }
        assert_eq!(read("https://im.example.com/api/").unwrap().as_str(), "https://im.example.com/api");
        assert_eq!(read("http://old").unwrap().as_str(), "http://old/", "a proxy at port 80");
        assert_eq!(read("[::1]:5001").unwrap().as_str(), "http://[::1]:5001/");
        assert_eq!(read("10.0.0.7").unwrap().as_str(), "http://10.0.0.7:5001/");
    }

    #[test]
    fn what_is_no_address_of_the_api_says_what_to_type() {
        for typed in ["", "tcp://old:5100", "ws://old:5200", "http://", "http://old:99999"] {
            let text = read(typed).unwrap_err();
            assert!(text.contains("http://old") && text.contains("5001"), "{typed}: {text}");
        }
        let hint = |typed: &str| hint(&read(typed).unwrap());
        assert!(hint("old:5300").ends_with("wkctl import http://old:5001") && hint("old:5100").contains("for clients"));
        assert!(hint("http://old:5001/web").contains("has no path") && !hint("old").contains("wkctl"));
    }
}
