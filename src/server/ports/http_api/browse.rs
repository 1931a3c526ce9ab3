//! The read-only page for keys at `/browse/`.
//!
//! The page is only a client of the HTTP API. Its files are the same for all callers, so they need no rights.

use axum::Router;

use crate::ports::monitoring::console::{PageFile, page_routes};

const FILES: &[PageFile] = &[
    ("", "text/html", include_str!("browse/index.html")),
    ("browse.css", "text/css", include_str!("browse/browse.css")),
    ("api.js", "text/javascript", include_str!("browse/api.js")),
    ("bytes.js", "text/javascript", include_str!("browse/bytes.js")),
    ("list.js", "text/javascript", include_str!("browse/list.js")),
    ("value.js", "text/javascript", include_str!("browse/value.js")),
];

pub(super) fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    page_routes("browse", FILES)
}
