//! Fetches and caches the public keys of one token issuer, which OpenID Connect discovery names.
//!
//! The node fetches the keys again for an unknown `kid` and when they are 5 minutes old, but at most every 10 s.
//! While the issuer is unreachable, the known keys serve for 24 h.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cybermesh_proto::refusal::ensure;
use cybermesh_proto::{Code, Refusal};
use jsonwebtoken::DecodingKey;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::Value;
use tokio::sync::watch;
use ureq::Agent;
use ureq::http::Uri;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use crate::runtime::lock;

/// Forged tokens cause at most one fetch in 10 s.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// Keys are fetched again after 5 minutes. At twice that age, a token waits for the fetch unless the issuer is down.
const REFRESH_AFTER: Duration = Duration::from_secs(5 * 60);
/// Keys serve for 24 h after the last successful fetch.
const KEYS_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Each of the two requests of a fetch may take 4 s, so a fetch ends before the next one may begin.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// A document of the issuer has at most 1 MiB, enough for hundreds of keys.
const DOCUMENT_BYTES_MAX: u64 = 1024 * 1024;

/// At most 256 requests wait for a fetch, because they are not authenticated yet.
const WAITING_MAX: usize = 256;

type Keys = BTreeMap<String, DecodingKey>;

/// An issuer of tokens.
pub(super) struct Issuer {
    url: String,
    client: Agent,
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
    /// Whether the newest finished fetch has failed.
    is_failing: bool,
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

    /// Returns whether a token must wait for a running fetch, because its key is unknown or may be withdrawn.
    fn awaits_fetch(&self, kid: &str, now: Instant) -> bool {
        self.key(kid, now).is_err() || (!self.is_failing && is_older(self.fetched, 2 * REFRESH_AFTER, now))
    }

    fn key(&self, kid: &str, now: Instant) -> Result<DecodingKey, Refusal> {
        if is_older(self.fetched, KEYS_AGE_MAX, now) {
            return Err(Refusal::new(Code::NodeIssuerKeys, "the node cannot fetch the keys of the issuer"));
        }
        let unknown =
            || Refusal::new(Code::AuthnDenyToken, "the token names a key that its issuer does not list");
        self.keys.get(kid).cloned().ok_or_else(unknown)
    }
}

fn is_older(time: Option<Instant>, age: Duration, now: Instant) -> bool {
    time.is_none_or(|time| now.saturating_duration_since(time) >= age)
}

impl Issuer {
    /// Checks the URL, and reads the authorities if the issuer uses HTTPS.
    pub(super) fn new(url: &str, authorities: &Path) -> Result<Self, Refusal> {
        if !is_protected(url) {
            let note = format!("access.issuers: {url} is neither https nor on loopback");
            return Err(Refusal::new(Code::ConfigUnsafe, note));
        }

        let roots = if url.starts_with("https:") { read_authorities(authorities)? } else { Vec::new() };
        let tls = TlsConfig::builder()
            .root_certs(RootCerts::new_with_certs(&roots))
            .unversioned_rustls_crypto_provider(Arc::new(aws_lc_rs::default_provider()));
        // A redirect or a proxy could lead from a protected address to an open one.
        let config = Agent::config_builder().tls_config(tls.build()).max_redirects(0).proxy(None);
        let client = config.timeout_global(Some(REQUEST_TIMEOUT)).build().into();
        Ok(Self { url: url.to_owned(), client, cache: Mutex::default(), fetching: watch::Sender::new(false) })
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
            ensure(has_room, Code::NodeIssuerKeys, "too many requests wait for the keys of the issuer")?;
            drop(self.fetching.subscribe().wait_for(|fetching| !fetching).await);
        }
        lock(&self.cache).key(kid, Instant::now())
    }

    fn refresh(&self) {
        match self.fetch() {
            Ok(keys) => {
                let mut cache = lock(&self.cache);
                cache.keys = keys;
                cache.fetched = Some(Instant::now());
                cache.is_failing = false;
            }
            Err(cause) => {
                lock(&self.cache).is_failing = true;
                let remedy = "check access.issuers and access.issuer_ca; known keys serve for 24 h";
                tracing::warn!(event = "issuer_unreachable", issuer = self.url, cause, remedy);
            }
        }
        self.fetching.send_replace(false);
    }

    fn fetch(&self) -> Result<Keys, String> {
        let discovery =
            self.get(&format!("{}/.well-known/openid-configuration", self.url.trim_end_matches('/')))?;
        let document = self.get(address_of_keys(&self.url, &discovery)?)?;
        let listed = document.get("keys").and_then(Value::as_array).ok_or("the issuer lists no keys")?;
        Ok(listed.iter().filter_map(signing_key).collect())
    }

    fn get(&self, url: &str) -> Result<Value, String> {
        let failed = |cause: &dyn std::fmt::Display| format!("{url}: {cause}");
        let mut response = self.client.get(url).call().map_err(|cause| failed(&cause))?;
        let body = response.body_mut().with_config().limit(DOCUMENT_BYTES_MAX).read_to_vec();
        serde_json::from_slice(&body.map_err(|cause| failed(&cause))?).map_err(|cause| failed(&cause))
    }
}

/// Returns the address of the keys, if the discovery document is that of `issuer`. An HTTPS issuer may not name plain
/// loopback, where any local user could answer.
fn address_of_keys<'a>(issuer: &str, discovery: &'a Value) -> Result<&'a str, String> {
    let field = |name: &str| discovery.get(name).and_then(Value::as_str).unwrap_or_default();
    let named = field("issuer");
    let address = field("jwks_uri");
    if named != issuer {
        return Err(format!("the discovery document names the issuer `{named:.200}`, and not {issuer}"));
    }
    if !is_protected(address) || (issuer.starts_with("https:") && !address.starts_with("https:")) {
        return Err(format!("the discovery document names keys at `{address:.200}`, which is not https"));
    }
    Ok(address)
}

/// Returns `None` for a key of an unknown type or for encryption, which must not hide the issuer's other keys.
fn signing_key(listed: &Value) -> Option<(String, DecodingKey)> {
    let jwk: Jwk = serde_json::from_value(listed.clone()).ok()?;
    if jwk.common.public_key_use.as_ref().is_some_and(|purpose| *purpose != PublicKeyUse::Signature) {
        return None;
    }
    Some((jwk.common.key_id.clone()?, DecodingKey::from_jwk(&jwk).ok()?))
}

/// Returns whether no other machine can answer in place of this URL.
fn is_protected(url: &str) -> bool {
    let Ok(uri) = url.parse::<Uri>() else { return false };
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    url.starts_with("https://") || (url.starts_with("http://") && is_loopback)
}

fn read_authorities(file: &Path) -> Result<Vec<Certificate<'static>>, Refusal> {
    let list = CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let unreadable =
        |cause| Refusal::new(Code::ConfigField, format!("access.issuer_ca {}: {cause}", file.display()));
    Ok(list.map_err(unreadable)?.iter().map(|der| Certificate::from_der(der).to_owned()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_keys_serve_for_a_day_and_unknown_ones_fetch_every_ten_seconds() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let keys = [("a".to_owned(), DecodingKey::from_ed_der(&[1; 32]))].into();
        let mut cache = KeyCache { keys, fetched: Some(start), attempted: Some(start), is_failing: false };
        let tokens =
            [("b", 9), ("a", 10), ("b", 10), ("c", 19), ("c", 20), ("a", 299), ("a", 300), ("a", 309)];
        let fetches = tokens.map(|(kid, seconds)| cache.begin_fetch(kid, at(seconds)));
        assert_eq!(fetches, [false, false, true, false, true, false, true, false]);
        let code = |kid, seconds| cache.key(kid, at(seconds)).err().map(|refusal| refusal.code);
        assert_eq!(code("a", 86_399), None);
        assert_eq!(code("b", 86_399), Some(Code::AuthnDenyToken));
        assert_eq!(code("a", 86_400), Some(Code::NodeIssuerKeys));
        assert_eq!([599, 600].map(|seconds| cache.awaits_fetch("a", at(seconds))), [false, true]);
        cache.is_failing = true;
        assert!(!cache.awaits_fetch("a", at(600)), "an issuer that is down must not delay known keys");
    }

    #[test]
    fn only_https_and_loopback_are_protected() {
        let urls =
            ["https://id.example", "http://[::1]:80/a", "http://id.example", "http://localhost@id.example"];
        assert_eq!(urls.map(is_protected), [true, true, false, false]);
    }

    #[test]
    fn discovery_must_name_its_issuer_and_keys_that_are_as_protected() {
        let (remote, local) = ("https://id.example", "http://127.0.0.1:8080");
        for (issuer, named, keys, is_accepted) in [
            (remote, remote, "https://keys.example/jwks", true),
            (local, local, "http://127.0.0.1:8080/jwks", true),
            (remote, "https://id.example/other", "https://id.example/jwks", false),
            (remote, remote, "http://127.0.0.1:8080/jwks", false),
            (local, local, "http://id.example/jwks", false),
        ] {
            let discovery = serde_json::json!({ "issuer": named, "jwks_uri": keys });
            assert_eq!(address_of_keys(issuer, &discovery).is_ok(), is_accepted, "{issuer}: {discovery}");
        }
    }
}
