//! Answers the requests for the console's files. Every response refers to static bytes, so a
//! request copies nothing.

use std::collections::BTreeMap;
use std::sync::{LazyLock, OnceLock};

use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::problem::Problem;

use crate::files::{INDEX, SOURCES, module};
use crate::offline::offline_page;

/// The content security policy of all files except `verify.html`.
const POLICY: &str = "default-src 'none'; script-src 'self' 'wasm-unsafe-eval'; style-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types worker";
const HTML: &str = "text/html; charset=utf-8";
const MODULE_PATH: &str = "/console/verifier.wasm";
const OFFLINE_PATH: &str = "/verify.html";
/// No request has this path, so a node never serves the index of `cybermesh console`.
const LOCAL_INDEX: &str = "local index";

struct Page {
    content_type: &'static str,
    bytes: &'static [u8],
    policy: String,
    etag: String,
}

impl Page {
    fn new(content_type: &'static str, bytes: &'static [u8]) -> Self {
        Self {
            content_type,
            bytes,
            policy: POLICY.into(),
            etag: format!("\"{}\"", sha256(&[bytes])),
        }
    }
}

/// The files that don't need the verifier, by their paths.
static PAGES: LazyLock<BTreeMap<String, Page>> = LazyLock::new(|| {
    let mut pages = BTreeMap::from([("/".to_owned(), Page::new(HTML, INDEX.as_bytes()))]);
    let local: &str = INDEX
        .replacen(
            "<head>",
            r#"<head><meta name="console" content="local">"#,
            1,
        )
        .leak();
    pages.insert(LOCAL_INDEX.into(), Page::new(HTML, local.as_bytes()));
    for &(name, text) in SOURCES {
        let kind = if name.ends_with(".css") {
            "text/css; charset=utf-8"
        } else {
            "text/javascript; charset=utf-8"
        };
        pages.insert(format!("/console/{name}"), Page::new(kind, text.as_bytes()));
    }
    pages
});

/// Returns the file with this path. Two files exist only once the verifier is built.
fn find(path: &str) -> Option<&'static Page> {
    static MODULE: OnceLock<Page> = OnceLock::new();
    static OFFLINE: OnceLock<Page> = OnceLock::new();

    match path {
        MODULE_PATH => {
            let module = module()?;
            Some(MODULE.get_or_init(|| Page::new("application/wasm", module)))
        }
        OFFLINE_PATH => {
            let offline = offline_page()?;
            Some(OFFLINE.get_or_init(|| Page {
                // Browsers accept `frame-ancestors` only in a header.
                policy: format!("{}; frame-ancestors 'none'", offline.policy),
                ..Page::new(HTML, offline.html.as_bytes())
            }))
        }
        _ => PAGES.get(path),
    }
}

/// Returns whether a path belongs to the console, and not to the API.
pub(crate) fn is_page(path: &str) -> bool {
    path == "/" || path == OFFLINE_PATH || path.starts_with("/console/")
}

/// Returns the file with the request's path, or 304 if the browser has it.
pub async fn page(uri: Uri, headers: HeaderMap) -> Response {
    file(uri.path(), &headers)
}

/// Works like [`page`], but the index tells its scripts that `/local/*` exists.
pub(crate) fn local_page(path: &str, headers: &HeaderMap) -> Response {
    file(if path == "/" { LOCAL_INDEX } else { path }, headers)
}

fn file(path: &str, headers: &HeaderMap) -> Response {
    let Some(page) = find(path) else {
        let note = match path {
            MODULE_PATH | OFFLINE_PATH => {
                "the verifier hasn't been built: wait for `make demo` to finish it, or run `make install`"
            }
            _ => "the console has no such file",
        };
        return Problem::from(Refusal::new(Code::ApiNotFound, note)).into_response();
    };

    let head = [
        (header::CONTENT_TYPE, page.content_type),
        (header::CONTENT_SECURITY_POLICY, page.policy.as_str()),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // The browser revalidates each file, so it never mixes the scripts of two versions.
        (header::CACHE_CONTROL, "no-cache"),
        (header::ETAG, page.etag.as_str()),
    ];
    if headers
        .get(header::IF_NONE_MATCH)
        .is_some_and(|known| known.as_bytes() == page.etag.as_bytes())
    {
        return (StatusCode::NOT_MODIFIED, head).into_response();
    }
    (head, Body::from(page.bytes)).into_response()
}
