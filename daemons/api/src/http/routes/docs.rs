//! The OpenAPI document and the page that shows it. All files are in the binary, nothing is loaded from the internet.

mod postprocess;

use axum::Router;
use axum::body::Bytes;
use axum::http::{StatusCode, header};
use axum::routing::get;
use utoipa::OpenApi as _;
use utoipa::openapi::OpenApi;
use utoipa_swagger_ui::{Config, SwaggerUi};

pub(super) use postprocess::finalize;
use wk_business::error::json_response;

/// Path of the document.
const OPENAPI_PATH: &str = "/docs/openapi.json";

/// Head of the document; the routes add themselves.
#[derive(utoipa::OpenApi)]
#[openapi(info(
    title = "WuKongIM",
    description = "HTTP API of the WuKongIM server. Flags are the integers 0 and 1; payloads are standard base64. If a \
                   managerToken is set, every request needs it in the header `token`: use *Authorize*. The guide \
                   `docs/start/app.md` builds a chat app in 13 steps."
))]
struct Document;

/// Returns the document without routes.
pub fn base_document() -> OpenApi {
    Document::openapi()
}

/// `/docs`, `/docs/openapi.json` and `/docs/health`. In release mode the first two answer 403 (COMPAT).
pub fn router(document: OpenApi, is_release: bool) -> Router {
    let health = Router::new().route(
        "/docs/health",
        get(move || std::future::ready(json_response(StatusCode::OK, &health_body(is_release)))),
    );
    if is_release {
        let forbidden = || async { StatusCode::FORBIDDEN };
        return health
            .route("/docs", get(forbidden))
            .route("/docs/", get(forbidden))
            .route("/docs/{*rest}", get(forbidden));
    }
    // Keep the document as JSON text, which needs less memory than its parsed form.
    let text = Bytes::from(finalize(&document).to_string());
    let serve_document = move || std::future::ready(([(header::CONTENT_TYPE, "application/json")], text.clone()));
    health.route(OPENAPI_PATH, get(serve_document)).merge(SwaggerUi::new("/docs").config(Config::from(OPENAPI_PATH)))
}

/// Answers whether the pages are enabled, and where they are.
fn health_body(is_release: bool) -> serde_json::Value {
    if is_release {
        return serde_json::json!({"status": "disabled", "service": "docs", "mode": "release",
            "description": "no API documentation in release mode"});
    }
    serde_json::json!({
        "status": "ok",
        "service": "docs",
        "description": "API documentation",
        "endpoints": {"swagger_ui": "/docs", "openapi_spec": OPENAPI_PATH, "health_check": "/docs/health"},
    })
}
