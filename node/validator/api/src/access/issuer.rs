//! Fetches and caches the public keys of one token issuer, which OpenID Connect discovery names.
//!
//! The node fetches the keys again for an unknown `kid` and when they are 5 minutes old, but at
//! most every 10 s. While the issuer is unreachable, the known keys serve for 24 h.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cybermesh_proto::refusal::ensure;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::openid::{IssuerError, Provider};
use jsonwebtoken::DecodingKey;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use serde_json::Value;
use tokio::sync::watch;

use crate::runtime::lock;

/// Forged tokens cause at most one fetch in 10 s.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// Keys are fetched again after 5 minutes. At twice that age, a token waits for the fetch unless
/// the issuer is down.
const REFRESH_AFTER: Duration = Duration::from_secs(5 * 60);
/// Keys serve for 24 h after the last successful fetch.
const KEYS_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// At most 256 requests wait for a fetch, because they are not authenticated yet.
const WAITING_MAX: usize = 256;

type Keys = BTreeMap<String, DecodingKey>;

/// An issuer of tokens.
pub(super) struct Issuer {
    provider: Provider,
    cache: Mutex<KeyCache>,
    /// Whether a fetch is running.
    fetching: watch::Sender<bool>,
}

/// The known keys, and the times that decide about the next fetch.
#[derive(Default)]
struct KeyCache {
    keys: Keys,
    fetched: Option<Instant>,
    attempted: Option<Instant>,
    /// The end of the newest finished fetch, if that has failed.
    failed: Option<Instant>,
}

impl KeyCache {
    /// Returns whether a token with this `kid` starts a fetch, and notes the attempt.
    fn begin_fetch(&mut self, kid: &str, now: Instant) -> bool {
        let is_wanted = !self.keys.contains_key(kid) || is_older(self.fetched, REFRESH_AFTER, now);
        let begins = is_wanted && is_older(self.attempted, FETCH_INTERVAL_MIN, now);
        if begins {
            self.attempted = Some(now);
        }
        begins
    }

    /// Returns whether a token must wait for a running fetch, because its key is unknown or may be
    /// withdrawn.
    fn awaits_fetch(&self, kid: &str, now: Instant) -> bool {
        // An old failure says nothing: the issuer may have returned, and withdrawn the key.
        let is_down = !is_older(self.failed, REFRESH_AFTER, now);
        self.key(kid, now).is_err() || (!is_down && is_older(self.fetched, 2 * REFRESH_AFTER, now))
    }

    fn key(&self, kid: &str, now: Instant) -> Result<DecodingKey, Refusal> {
        if is_older(self.fetched, KEYS_AGE_MAX, now) {
            return Err(Refusal::new(
                Code::NodeIssuerKeys,
                "the node cannot fetch the keys of the issuer",
            ));
        }
        let unknown = || {
            Refusal::new(
                Code::AuthnDenyToken,
                "the token names a key that its issuer does not list",
            )
        };
        self.keys.get(kid).cloned().ok_or_else(unknown)
    }
}

fn is_older(time: Option<Instant>, age: Duration, now: Instant) -> bool {
    time.is_none_or(|time| now.saturating_duration_since(time) >= age)
}

impl Issuer {
    /// Checks the URL, and reads the authorities if the issuer uses HTTPS.
    pub(super) fn new(url: &str, authorities: &Path) -> Result<Self, Refusal> {
        let provider = Provider::new(url, Some(authorities)).map_err(|refusal| {
            Refusal::new(
                refusal.code,
                format!("access.issuers or access.issuer_ca: {}", refusal.note),
            )
        })?;
        Ok(Self {
            provider,
            cache: Mutex::default(),
            fetching: watch::Sender::new(false),
        })
    }

    /// Returns the key with this `kid`.
    pub(super) async fn key(self: &Arc<Self>, kid: &str) -> Result<DecodingKey, Refusal> {
        let waits = {
            let mut cache = lock(&self.cache);
            if cache.begin_fetch(kid, Instant::now()) {
                self.fetching.send_replace(true);
                let issuer = Arc::clone(self);
                tokio::task::spawn_blocking(move || issuer.refresh());
            }
            cache.awaits_fetch(kid, Instant::now())
        };

        if waits {
            let has_room = self.fetching.receiver_count() < WAITING_MAX;
            ensure(
                has_room,
                Code::NodeIssuerKeys,
                "too many requests wait for the keys of the issuer",
            )?;
            drop(
                self.fetching
                    .subscribe()
                    .wait_for(|fetching| !fetching)
                    .await,
            );
        }
        lock(&self.cache).key(kid, Instant::now())
    }

    fn refresh(&self) {
        match self.fetch() {
            Ok(keys) => {
                let mut cache = lock(&self.cache);
                cache.keys = keys;
                cache.fetched = Some(Instant::now());
                cache.failed = None;
            }
            Err(error) => {
                lock(&self.cache).failed = Some(Instant::now());
                let cause = error.to_string();
                let remedy = "check access.issuers and access.issuer_ca; known keys serve for 24 h";
                tracing::warn!(
                    event = "issuer_unreachable",
                    issuer = self.provider.url,
                    cause,
                    remedy
                );
            }
        }
        self.fetching.send_replace(false);
    }

    fn fetch(&self) -> Result<Keys, IssuerError> {
        let document = self.provider.get(
            self.provider
                .address(&self.provider.discover()?, "jwks_uri")?,
        )?;
        let listed = document
            .get("keys")
            .and_then(Value::as_array)
            .ok_or(IssuerError::NoKeys)?;
        Ok(listed.iter().filter_map(signing_key).collect())
    }
}

/// Returns `None` for a key of an unknown type or for encryption, which must not hide the issuer's
/// other keys.
fn signing_key(listed: &Value) -> Option<(String, DecodingKey)> {
    let jwk: Jwk = serde_json::from_value(listed.clone()).ok()?;
    if jwk
        .common
        .public_key_use
        .as_ref()
        .is_some_and(|purpose| *purpose != PublicKeyUse::Signature)
    {
        return None;
    }
    Some((
        jwk.common.key_id.clone()?,
        DecodingKey::from_jwk(&jwk).ok()?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_keys_serve_for_a_day_and_unknown_ones_fetch_every_ten_seconds() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let keys = [("a".to_owned(), DecodingKey::from_ed_der(&[1; 32]))].into();
        let mut cache = KeyCache {
            keys,
            fetched: Some(start),
            attempted: Some(start),
            failed: None,
        };
        let tokens = [
            ("b", 9),
            ("a", 10),
            ("b", 10),
            ("c", 19),
            ("c", 20),
            ("a", 299),
            ("a", 300),
            ("a", 309),
        ];
        let fetches = tokens.map(|(kid, seconds)| cache.begin_fetch(kid, at(seconds)));
        assert_eq!(
            fetches,
            [false, false, true, false, true, false, true, false]
        );
        let code = |kid, seconds| {
            cache
                .key(kid, at(seconds))
                .err()
                .map(|refusal| refusal.code)
        };
        assert_eq!(code("a", 86_399), None);
        assert_eq!(code("b", 86_399), Some(Code::AuthnDenyToken));
        assert_eq!(code("a", 86_400), Some(Code::NodeIssuerKeys));
        assert_eq!(
            [599, 600].map(|seconds| cache.awaits_fetch("a", at(seconds))),
            [false, true]
        );
        cache.failed = Some(at(301));
        assert!(
            !cache.awaits_fetch("a", at(600)),
            "an issuer that is down must not delay known keys"
        );
        assert!(
            cache.awaits_fetch("a", at(601)),
            "an old failure must not admit a key that may be withdrawn"
        );
    }
}
