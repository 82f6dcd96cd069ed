//! QR code that opens the demo on a phone, as one of its two users. It contains the address of the page and the person's key.

use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use qrcode::QrCode;
use qrcode::render::svg;
use wk_manager::pages::visit::Look;

use super::{Demo, Person};

/// Smallest side length of the QR code. Unit: pixels.
const SIDE: u32 = 280;

pub(super) async fn code(State(demo): State<Demo>, person: Person, request: Request) -> Response {
    let (parts, _) = request.into_parts();
    let address = address(&parts.headers, Look::of(&parts, &demo.api.config.proxies).secure, person.who, &demo.key(&person.session));
    let Some(code) = address.and_then(|address| QrCode::new(address).ok()) else { return StatusCode::BAD_REQUEST.into_response() };
    let picture = code.render::<svg::Color<'_>>().min_dimensions(SIDE, SIDE).build();
    ([(header::CONTENT_TYPE, "image/svg+xml")], picture).into_response()
}

/// Address of the page, with the key in the fragment. Browsers never send the fragment, so it does not appear in logs. `None`: the request has no
/// `Host` header.
fn address(headers: &HeaderMap, secure: bool, who: &str, key: &str) -> Option<String> {
    let host = headers.get(header::HOST)?.to_str().ok().filter(|host| !host.is_empty())?;
    Some(format!("{}://{host}/chatdemo/#{who}.{key}", if secure { "https" } else { "http" }))
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn the_phone_takes_the_way_that_the_page_came_by() {
        let headers = HeaderMap::from_iter([(header::HOST, HeaderValue::from_static("192.0.2.7:5172"))]);
        assert_eq!(address(&headers, false, "ben", "1f.2e").as_deref(), Some("http://192.0.2.7:5172/chatdemo/#ben.1f.2e"));
        assert_eq!(address(&HeaderMap::new(), true, "ben", "1f.2e"), None);
    }
}
