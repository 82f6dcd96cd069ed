//! Static files of the pages, embedded in the program. Their URLs change with their content, so browsers may cache them
//! for ever.

use axum::extract::Path;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use wk_business::infra::text::fnv1a64;

/// An embedded file.
#[derive(Debug)]
pub struct Asset {
    pub name: &'static str,
    pub content_type: &'static str,
    pub bytes: &'static [u8],
}

impl Asset {
    pub fn to_response(&self) -> Response {
        let headers =
            [(header::CONTENT_TYPE, self.content_type), (header::CACHE_CONTROL, "public, max-age=31536000, immutable")];
        (headers, self.bytes).into_response()
    }
}

#[macro_export]
macro_rules! asset {
    ($name:literal, $content_type:literal) => {
        $crate::pages::assets::Asset {
            name: $name,
            content_type: $content_type,
            bytes: include_bytes!(concat!(env!("CARGO_MANIFEST_DIR"), "/assets/", $name)),
        }
    };
}
pub use asset;

const ASSETS: &[Asset] = &[
    asset!("style.css", "text/css; charset=utf-8"),
    asset!("manager.css", "text/css; charset=utf-8"),
    asset!("live.js", "text/javascript; charset=utf-8"),
    asset!("chart-tooltip.js", "text/javascript; charset=utf-8"),
    asset!("outage.js", "text/javascript; charset=utf-8"),
    asset!("icon.svg", "image/svg+xml"),
];

pub fn find_asset(name: &str) -> Option<&'static Asset> {
    ASSETS.iter().find(|asset| asset.name == name)
}

/// Returns the URL of a file, for templates.
pub fn asset_url(name: &str) -> String {
    let version = find_asset(name).map_or(0, |asset| fnv1a64(asset.bytes));
    format!("/web/assets/{name}?v={version:x}")
}

pub(super) async fn serve(Path(name): Path<String>) -> Response {
    find_asset(&name).map_or_else(|| StatusCode::NOT_FOUND.into_response(), Asset::to_response)
}
