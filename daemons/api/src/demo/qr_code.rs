//! QR code that opens the demo on a phone, as one of its two users. It contains the address of the page and the user's
//! key.

use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use qrcode::QrCode;
use qrcode::render::svg;
use wk_manager::pages::context::RequestInfo;

use super::{Demo, DemoUser};

/// Smallest side length of the QR code. Unit: pixels.
const SIDE_PIXELS_MIN: u32 = 280;

pub(super) async fn render(State(demo): State<Demo>, user: DemoUser, request: Request) -> Response {
    let (parts, _) = request.into_parts();
    let url = page_url(
        &parts.headers,
        RequestInfo::from_parts(&parts, &demo.api.config.proxies).is_https,
        user.role,
        &demo.session_key(&user.session_id),
    );
    let Some(code) = url.and_then(|url| QrCode::new(url).ok()) else { return StatusCode::BAD_REQUEST.into_response() };
    let image = code.render::<svg::Color<'_>>().min_dimensions(SIDE_PIXELS_MIN, SIDE_PIXELS_MIN).build();
    ([(header::CONTENT_TYPE, "image/svg+xml")], image).into_response()
}

/// Address of the page, with the key in the fragment. Browsers never send the fragment, so it does not appear in logs.
/// `None`: the request has no `Host` header.
fn page_url(headers: &HeaderMap, is_https: bool, role: &str, key: &str) -> Option<String> {
    let host = headers.get(header::HOST)?.to_str().ok().filter(|host| !host.is_empty())?;
    Some(format!("{}://{host}/chatdemo/#{role}.{key}", if is_https { "https" } else { "http" }))
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn page_url_uses_the_host_of_the_request() {
        let headers = HeaderMap::from_iter([(header::HOST, HeaderValue::from_static("192.0.2.7:5172"))]);
        assert_eq!(
            page_url(&headers, false, "ben", "1f.2e").as_deref(),
            Some("http://192.0.2.7:5172/chatdemo/#ben.1f.2e")
        );
        assert_eq!(page_url(&HeaderMap::new(), true, "ben", "1f.2e"), None);
    }
}
