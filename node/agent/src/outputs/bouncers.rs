//! The bouncers' half of CrowdSec's Local API.
//!
//! A request with a valid key never gets an error, because Traefik's plugin then blocks everybody.
//! A bouncer sends no cursor, so the agent remembers the set that each key has got. A restart loses
//! the cursors. The home therefore keeps the recently changed prefixes, which a bouncer without a
//! cursor gets as deletions.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use axum::extract::{Query, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::any;
use axum::{Extension, Router};
use cybermesh_model::subject::Net;
use cybermesh_service::body::read_body;
use cybermesh_service::credentials::{Secret, read_text};
use cybermesh_service::limiter::LoggedIn;
use cybermesh_service::process::lock;
use cybermesh_service::time::now_ms;
use cybermesh_service::{Failure, files, process};
use serde::Serialize;
use tokio::sync::watch;

use super::args::parse_net;
use super::decisions::{self, Client, Update};
use super::unread::Unread;
use crate::effective::{Effective, changes};

/// The agent has at most 64 bouncers, because each cursor can keep an old set in memory.
const BOUNCERS_MAX: usize = 64;
/// The agent remembers the last 16,384 changed prefixes.
const RECENT_MAX: usize = 16_384;
/// A prefix takes less than 64 bytes in the file.
const RECENT_BYTES_MAX: usize = 64 * RECENT_MAX;
/// A bouncer gets all decisions and the recent deletions again every 10 minutes, because it never
/// reports a lost answer.
const REPEAT_MS: u64 = 600_000;
/// The agent reads and discards at most 1 MiB of a request.
const BODY_BYTES_MAX: usize = 1 << 20;

pub(super) struct Bouncers {
    bouncers: Vec<Bouncer>,
    effective: watch::Receiver<Arc<Effective>>,
    /// The prefixes whose block has ended or changed, newest first.
    recent: Mutex<VecDeque<Net>>,
    recent_file: PathBuf,
    is_expanding: AtomicBool,
    /// An empty file that keeps `is_expanding` over a restart.
    expanding_file: PathBuf,
}

struct Bouncer {
    name: String,
    key: Secret,
    /// The set of the last answer, and the time in ms at which all decisions were last sent.
    cursor: Mutex<Option<(Arc<Effective>, u64)>>,
    /// The right to render an answer that may have all decisions.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// A key has at most 2 large answers on their way.
    unread: Unread<2>,
}

impl Bouncer {
    fn json(&self, value: &impl Serialize) -> Response {
        let bytes = serde_json::to_vec(value).unwrap_or_else(|_| b"null".into());
        let length = [(header::CONTENT_LENGTH, bytes.len())];
        (
            [(header::CONTENT_TYPE, "application/json")],
            length,
            self.unread.add(bytes.into()).into_body(),
        )
            .into_response()
    }
}

/// A mistake in the file of the bouncers' keys.
#[derive(Debug, thiserror::Error)]
enum BouncerKeysError {
    #[error("line {line} does not have two words")]
    Malformed { line: usize },
    #[error("line {line} repeats a name or a key")]
    Repeated { line: usize },
    #[error("the file must have 1 to {BOUNCERS_MAX} keys")]
    Count,
}

fn parse_keys(text: &str) -> Result<Vec<Bouncer>, BouncerKeysError> {
    let mut bouncers: Vec<Bouncer> = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let (name, key) = match line.split_whitespace().collect::<Vec<_>>()[..] {
            [] => continue,
            [first, ..] if first.starts_with('#') => continue,
            [name, key] => (name.to_owned(), Secret::new(key.as_bytes())),
            _ => return Err(BouncerKeysError::Malformed { line: number }),
        };
        if bouncers
            .iter()
            .any(|other| other.name == name || other.key.equals(&key))
        {
            return Err(BouncerKeysError::Repeated { line: number });
        }

        bouncers.push(Bouncer {
            name,
            key,
            cursor: Mutex::new(None),
            turn: Arc::default(),
            unread: Unread::default(),
        });
    }

    if !(1..=BOUNCERS_MAX).contains(&bouncers.len()) {
        return Err(BouncerKeysError::Count);
    }
    Ok(bouncers)
}

impl Bouncers {
    pub fn open(
        keys: &Path,
        effective: watch::Receiver<Arc<Effective>>,
        home: &Path,
    ) -> Result<Self, Failure> {
        let bouncers = parse_keys(&read_text(keys)?).map_err(|cause| {
            Failure::usage(
                format!("{}: {cause}", keys.display()),
                "write a line `NAME KEY` for each bouncer",
            )
        })?;
        let recent_file = home.join("bouncer-deletions");
        // Without the file, a lost deletion only ends with its own duration.
        let stored = files::read(&recent_file, RECENT_BYTES_MAX).unwrap_or_default();
        let recent = Mutex::new(
            String::from_utf8_lossy(&stored)
                .lines()
                .filter_map(parse_net)
                .collect(),
        );
        let expanding_file = home.join("bouncer-without-ranges");
        let is_expanding = AtomicBool::new(expanding_file.exists());
        Ok(Self {
            bouncers,
            effective,
            recent,
            recent_file,
            is_expanding,
            expanding_file,
        })
    }

    pub fn routes(self: Arc<Self>) -> Router {
        Router::new()
            .route("/v1/{*route}", any(answer))
            .with_state(self)
    }

    /// Returns whether a bouncer that takes no ranges has asked for the stream, also in an earlier
    /// run.
    pub fn is_expanding(&self) -> bool {
        self.is_expanding.load(Ordering::Relaxed)
    }

    /// Notes the blocks that end or change, before `new` is published. Returns whether there are
    /// any.
    pub fn remember(&self, old: &Effective, new: &Effective) -> bool {
        let mut stale = changes(&old.blocks, &new.blocks);
        stale.retain(|change| change.old.is_some_and(|old| old.has_begun()));
        let mut recent = lock(&self.recent);
        for change in stale.iter().take(RECENT_MAX) {
            recent.truncate(RECENT_MAX - 1);
            recent.push_front(change.net);
        }
        !stale.is_empty()
    }

    /// Writes the recently changed prefixes to the home. The function blocks.
    pub fn save(&self) -> Result<(), Failure> {
        let text: String = lock(&self.recent)
            .iter()
            .map(|net| format!("{net}\n"))
            .collect();
        files::replace(&self.recent_file, text.as_bytes())
    }

    fn stream(&self, bouncer: &Bouncer, is_startup: bool, client: Client, now_ms: u64) -> Update {
        if client != Client::Other
            && !self.is_expanding.swap(true, Ordering::Relaxed)
            && let Err(cause) = files::replace(&self.expanding_file, b"")
        {
            tracing::warn!(event = "agent_bouncer_not_saved", %cause);
        }

        let mut cursor = lock(&bouncer.cursor);
        let effective = Arc::clone(&self.effective.borrow());
        let recent = || Vec::from(lock(&self.recent).clone());

        let mut whole_ms = now_ms;
        let update = match cursor.take() {
            Some((sent, last_ms)) if !is_startup && now_ms.abs_diff(last_ms) < REPEAT_MS => {
                whole_ms = last_ms;
                if Arc::ptr_eq(&sent, &effective) {
                    Update::default()
                } else {
                    Update::since(&sent, &effective, None, client, now_ms)
                }
            }
            Some((sent, _)) if !is_startup => {
                Update::since(&sent, &effective, Some(&recent()), client, now_ms)
            }
            _ => {
                tracing::info!(
                    event = "agent_bouncer_started",
                    bouncer = bouncer.name,
                    ?client
                );
                Update::whole(recent().into_iter(), &effective, client, now_ms)
            }
        };

        *cursor = Some((effective, whole_ms));
        update
    }
}

/// Returns the addresses that a query asks for, or `None` for a query about something else, such as
/// a country.
fn asked_net(query: &BTreeMap<String, String>) -> Option<Net> {
    match ["ip", "range", "value"]
        .into_iter()
        .find_map(|name| query.get(name))
    {
        Some(text) => parse_net(text),
        None => Some(Net::new(0, 0)),
    }
}

fn json(status: StatusCode, value: &impl Serialize) -> Response {
    let body = serde_json::to_vec(value).unwrap_or_else(|_| b"null".into());
    (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}

async fn answer(
    State(bouncers): State<Arc<Bouncers>>,
    Extension(logged_in): Extension<LoggedIn>,
    request: Request,
) -> Response {
    let (request, body) = request.into_parts();
    let text = |name: &str| {
        request
            .headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or("")
    };
    let key = Secret::new(text("x-api-key").as_bytes());
    let Some(index) = bouncers
        .bouncers
        .iter()
        .position(|bouncer| bouncer.key.equals(&key))
    else {
        return json(
            StatusCode::FORBIDDEN,
            &serde_json::json!({ "message": "access forbidden" }),
        );
    };
    logged_in.store(true, Ordering::Relaxed);
    let client = Client::of(text("user-agent"));
    // A client that is still sending would see a closed connection instead of the answer.
    drop(read_body(body, BODY_BYTES_MAX).await);

    let query = Query::<BTreeMap<String, String>>::try_from_uri(&request.uri)
        .unwrap_or_default()
        .0;
    // A visitor of a website waits for the lookup of its address, which has at most one decision.
    let is_lookup = request.uri.path() == "/v1/decisions"
        && asked_net(&query).is_none_or(|net| net.length == 128);
    let turn = if is_lookup {
        None
    } else {
        Some(
            Arc::clone(&bouncers.bouncers[index].turn)
                .lock_owned()
                .await,
        )
    };
    let respond = move || {
        let _turn = turn;
        let bouncer = &bouncers.bouncers[index];
        match (request.method.as_str(), request.uri.path()) {
            ("GET", "/v1/decisions/stream") => {
                let is_startup = query.get("startup").is_some_and(|value| value == "true");
                bouncer.json(&bouncers.stream(bouncer, is_startup, client, now_ms()))
            }
            ("GET", "/v1/decisions") => {
                let effective = Arc::clone(&bouncers.effective.borrow());
                bouncer.json(
                    &asked_net(&query)
                        .and_then(|net| decisions::matching(&effective, net, now_ms())),
                )
            }
            ("POST", "/v1/usage-metrics") => StatusCode::CREATED.into_response(),
            _ => json(StatusCode::OK, &()),
        }
    };
    process::blocking(respond)
        .await
        .unwrap_or_else(|_stopping| json(StatusCode::OK, &()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::effective::tests::{deny, effective};

    fn open(set: Effective) -> (watch::Sender<Arc<Effective>>, Arc<Bouncers>) {
        let (home, set) = (
            tempfile::tempdir().unwrap(),
            watch::Sender::new(Arc::new(set)),
        );
        let keys = home.path().join("keys");
        std::fs::write(&keys, "proxy one\nfirewall two\n").unwrap();
        let bouncers = Bouncers::open(&keys, set.subscribe(), home.path()).unwrap();
        (set, Arc::new(bouncers))
    }

    #[test]
    fn repeat_has_a_lost_deletion_but_frees_no_blocked_address() {
        let (set, bouncers) = open(effective(&[
            deny("10.0.0.1", 9_000_000),
            deny("10.0.0.2", 8_000_000),
        ]));
        let deleted = |now_ms| {
            let update = bouncers.stream(&bouncers.bouncers[0], false, Client::Firewall, now_ms);
            let list = serde_json::to_value(update).unwrap()["deleted"].take();
            list.as_array()
                .into_iter()
                .flatten()
                .map(|decision| decision["value"].clone())
                .collect::<Vec<_>>()
        };
        assert!(deleted(1).is_empty());
        let renewed = effective(&[deny("10.0.0.2", 9_000_000)]);
        bouncers.remember(&set.borrow(), &renewed);
        set.send_replace(Arc::new(renewed));
        assert_eq!(deleted(2), ["10.0.0.1", "10.0.0.2"]);
        assert!(deleted(3).is_empty());
        assert_eq!(deleted(1 + REPEAT_MS), ["10.0.0.1"]);
    }

    #[tokio::test]
    async fn key_keeps_only_its_two_newest_unread_answers() {
        let rule = |number: u32| {
            deny(
                &format!("10.{}.{}.1", number / 256, number % 256),
                now_ms() + 3_600_000,
            )
        };
        let (_set, bouncers) = open(effective(&(0..1000).map(rule).collect::<Vec<_>>()));
        let (all, stream) = ("/v1/decisions", "/v1/decisions/stream?startup=true");
        let small = "/v1/decisions?ip=10.0.0.1";
        let mut bodies = Vec::new();
        for (key, route) in [
            ("two", all),
            ("one", small),
            ("one", all),
            ("one", stream),
            ("one", stream),
            ("one", all),
        ] {
            let request = Request::get(route)
                .header("x-api-key", key)
                .body(axum::body::Body::empty())
                .unwrap();
            let response = answer(
                State(Arc::clone(&bouncers)),
                Extension(LoggedIn::default()),
                request,
            )
            .await;
            assert_eq!(response.status(), StatusCode::OK);
            bodies.push(response.into_body());
        }
        let mut complete = Vec::new();
        for body in bodies {
            let bytes = read_body(body, usize::MAX).await.unwrap_or_default();
            complete.push(serde_json::from_slice::<serde_json::Value>(&bytes).is_ok());
        }
        assert_eq!(complete, [true, true, false, false, true, true]);
    }

    #[test]
    fn restart_remembers_a_bouncer_without_ranges() {
        let (home, set) = (
            tempfile::tempdir().unwrap(),
            watch::Sender::new(Arc::new(effective(&[]))),
        );
        let keys = home.path().join("keys");
        std::fs::write(&keys, "firewall one\n").unwrap();
        let start = || Bouncers::open(&keys, set.subscribe(), home.path()).unwrap();

        for (client, is_expanding) in [(Client::Other, false), (Client::Firewall, true)] {
            let bouncers = start();
            bouncers.stream(&bouncers.bouncers[0], true, client, 1);
            assert_eq!(start().is_expanding(), is_expanding);
        }
    }

    #[test]
    fn file_with_a_shared_key_or_a_broken_line_is_refused() {
        assert_eq!(
            parse_keys("# edge\nfirewall one\n\ntraefik two\n")
                .unwrap()
                .len(),
            2
        );
        for text in ["", "firewall", "a one\nb one", "a one\na two", "a one two"] {
            assert!(parse_keys(text).is_err(), "{text}");
        }
    }
}
