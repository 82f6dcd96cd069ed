//! The OpenAPI document and the page that shows it. All files are in the binary, nothing is loaded from the internet.

mod complete;

use axum::Router;
use axum::body::Bytes;
use axum::http::{StatusCode, header};
use axum::routing::get;
use utoipa::OpenApi as _;
use utoipa::openapi::OpenApi;
use utoipa_swagger_ui::{Config, SwaggerUi};

pub(super) use complete::complete;
use wk_business::error::json;

/// Path of the document.
const DESCRIPTION: &str = "/docs/openapi.json";

/// Head of the document; the routes add themselves.
#[derive(utoipa::OpenApi)]
#[openapi(info(
    title = "WuKongIM",
    description = "HTTP API of the WuKongIM server. Flags are the integers 0 and 1; payloads are standard base64. If a \
                   managerToken is set, every request needs it in the header `token`: use *Authorize*. The guide `docs/app.md` builds \
                   a chat app in twelve steps."
))]
struct Document;

/// Returns the document without routes.
pub fn document() -> OpenApi {
    Document::openapi()
}

/// `/docs`, `/docs/openapi.json` and `/docs/health`. In release mode the first two answer 403 (COMPAT).
pub fn router(document: OpenApi, release: bool) -> Router {
    let health = Router::new().route("/docs/health", get(move || std::future::ready(json(StatusCode::OK, &health(release)))));
    if release {
        let forbidden = || async { StatusCode::FORBIDDEN };
        return health.route("/docs", get(forbidden)).route("/docs/", get(forbidden)).route("/docs/{*rest}", get(forbidden));
    }
    // Keep the document as JSON text, which needs less memory than its parsed form.
    let text = Bytes::from(complete(&document).to_string());
    let description = move || std::future::ready(([(header::CONTENT_TYPE, "application/json")], text.clone()));
    health.route(DESCRIPTION, get(description)).merge(SwaggerUi::new("/docs").config(Config::from(DESCRIPTION)))
}

/// Answers whether the pages are enabled, and where they are.
fn health(release: bool) -> serde_json::Value {
    if release {
        return serde_json::json!({"status": "disabled", "service": "docs", "mode": "release", "description": "no API documentation in release mode"});
    }
    serde_json::json!({
        "status": "ok",
        "service": "docs",
        "description": "API documentation",
        "endpoints": {"swagger_ui": "/docs", "openapi_spec": DESCRIPTION, "health_check": "/docs/health"},
    })
}
