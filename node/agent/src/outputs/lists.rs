//! Serves the effective set at `/lists/FORMAT`. A list is rendered at the first request after a
//! change.
//!
//! A client sends the password by Basic authentication, with any user name. A client that cannot,
//! such as Unbound, appends the SHA-256 of the password to the path.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};

use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Extension, Router};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_proto::hash::sha256;
use cybermesh_service::credentials::Secret;
use cybermesh_service::host::check_host;
use cybermesh_service::limiter::LoggedIn;
use cybermesh_service::time::now_ms;
use cybermesh_service::{files, process};
use tokio::sync::watch;

use super::render::Format;
use super::unread::{Answer, Unread};
use crate::effective::Effective;

/// The first line of a zone has less than 256 bytes.
const SOA_BYTES_MAX: usize = 256;

struct Lists {
    effective: watch::Receiver<Arc<Effective>>,
    /// The password, and its hash for the path.
    secrets: Option<(Secret, Secret)>,
    /// The first line of the last zone, which keeps the serial rising across restarts.
    soa_file: PathBuf,
    rendered: [(Format, Mutex<Rendered>); Format::ALL.len()],
}

#[derive(Default)]
struct Rendered {
    source: Weak<Effective>,
    body: Bytes,
    etag: String,
    /// The body, as all downloads of this version share it.
    answer: Answer,
    /// At most 4 versions of a large list are on their way.
    versions: Unread<4>,
}

/// Returns the routes. Without a password, they refuse foreign host names, and belong on loopback
/// only.
pub(super) fn routes(
    effective: watch::Receiver<Arc<Effective>>,
    password: Option<&str>,
    home: &Path,
) -> Router {
    let secrets = password.map(|password| {
        let token = hex::encode(sha256(&[password.as_bytes()]).as_bytes());
        (
            Secret::new(password.as_bytes()),
            Secret::new(token.as_bytes()),
        )
    });
    let soa_file = home.join("rpz-soa");
    let rendered = Format::ALL.map(|format| {
        // Without the file, the serial starts from the clock.
        let stored = if format == Format::Rpz {
            files::read(&soa_file, SOA_BYTES_MAX).ok()
        } else {
            None
        };
        (
            format,
            Mutex::new(Rendered {
                body: stored.unwrap_or_default().into(),
                ..Rendered::default()
            }),
        )
    });
    let lists = Arc::new(Lists {
        effective,
        secrets,
        soa_file,
        rendered,
    });
    Router::new()
        .route("/lists/{*name}", get(list))
        .with_state(lists)
}

async fn list(
    State(lists): State<Arc<Lists>>,
    Extension(logged_in): Extension<LoggedIn>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let name = uri.path().trim_start_matches("/lists/");
    let (name, token) = name.split_once('/').unwrap_or((name, ""));
    match &lists.secrets {
        Some((password, hash)) => {
            let has_password = basic_password(&headers).is_some_and(|given| given.equals(password));
            if !has_password && !Secret::new(token.as_bytes()).equals(hash) {
                let challenge = [(header::WWW_AUTHENTICATE, "Basic realm=\"cybermesh\"")];
                return (StatusCode::UNAUTHORIZED, challenge).into_response();
            }
            logged_in.store(true, Ordering::Relaxed);
        }
        None if check_host(&headers).is_err() => return StatusCode::FORBIDDEN.into_response(),
        None => {}
    }

    let content_type = if name == Format::Json.name() {
        "application/json"
    } else {
        "text/plain"
    };
    let name = name.to_owned();
    let (answer, etag) = match process::blocking(move || lists.render(&name)).await {
        Ok(Some(rendered)) => rendered,
        Ok(None) => return StatusCode::NOT_FOUND.into_response(),
        Err(_stopping) => return StatusCode::SERVICE_UNAVAILABLE.into_response(),
    };

    let mut known = headers
        .get_all(header::IF_NONE_MATCH)
        .iter()
        .filter_map(|tags| tags.to_str().ok());
    let is_known = known.any(|tags| tags.contains(&etag));
    let caching = [
        (header::ETAG, etag),
        (header::CACHE_CONTROL, "private, no-cache".into()),
    ];
    if is_known {
        return (StatusCode::NOT_MODIFIED, caching).into_response();
    }
    let head = [
        (header::CONTENT_TYPE, content_type.to_owned()),
        (header::CONTENT_LENGTH, answer.length.to_string()),
    ];
    (caching, head, answer.into_body()).into_response()
}

fn basic_password(headers: &HeaderMap) -> Option<Secret> {
    let (scheme, encoded) = headers
        .get(header::AUTHORIZATION)?
        .to_str()
        .ok()?
        .split_once(' ')?;
    let credentials = STANDARD.decode(encoded).ok()?;
    let password = credentials.splitn(2, |byte| *byte == b':').nth(1)?;
    scheme
        .eq_ignore_ascii_case("basic")
        .then(|| Secret::new(password))
}

impl Lists {
    /// Returns the present version of a list, and its tag.
    fn render(&self, name: &str) -> Option<(Answer, String)> {
        let (format, rendered) = self
            .rendered
            .iter()
            .find(|(format, _)| format.name() == name)?;
        let mut rendered = process::lock(rendered);
        let effective = Arc::clone(&self.effective.borrow());
        if !rendered.source.ptr_eq(&Arc::downgrade(&effective)) {
            if let Some(body) = format.revise(&effective, Some(&rendered.body), now_ms()) {
                if *format == Format::Rpz
                    && let Some(soa) = body.split_inclusive(|byte| *byte == b'\n').next()
                    && let Err(cause) = files::replace(&self.soa_file, soa)
                {
                    tracing::warn!(event = "agent_serial_not_saved", %cause);
                }
                rendered.body = body.into();
            }
            let etag = format!("\"{}\"", sha256(&[&rendered.body]));
            if etag != rendered.etag {
                rendered.answer = rendered.versions.add(rendered.body.clone());
                rendered.etag = etag;
            }
            rendered.source = Arc::downgrade(&effective);
        }
        Some((rendered.answer.clone(), rendered.etag.clone()))
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_service::body::read_body;

    use super::*;
    use crate::effective::tests::{deny, effective};

    #[tokio::test]
    async fn downloads_keep_only_the_four_newest_versions_of_a_list() {
        let rule = |number: u32| {
            deny(
                &format!("10.{}.{}.1", number / 256, number % 256),
                now_ms() + 3_600_000,
            )
        };
        let home = tempfile::tempdir().unwrap();
        let set = watch::Sender::default();
        let lists = Lists {
            effective: set.subscribe(),
            secrets: None,
            soa_file: home.path().join("rpz-soa"),
            rendered: Format::ALL.map(|format| (format, Mutex::default())),
        };

        let mut downloads = Vec::new();
        for count in [4000, 4001, 4002, 4003, 4004, 4004, 4004] {
            set.send_replace(Arc::new(effective(
                &(0..count).map(rule).collect::<Vec<_>>(),
            )));
            downloads.push(lists.render("rpz").unwrap().0);
        }
        let mut complete = Vec::new();
        for download in downloads {
            complete.push(read_body(download.into_body(), usize::MAX).await.is_ok());
        }
        assert_eq!(complete, [false, true, true, true, true, true, true]);
    }
}
