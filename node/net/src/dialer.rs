//! Whom to dial, where, and when again.
//!
//! Every invited peer with an address and no link is dialled, with a wait that doubles up to [`BACKOFF_MAX`] and is spread by chance, so
//! that a cluster that comes back at once does not dial in step. Only a link that lasted makes the wait short again: one that is lost at
//! once, again and again, costs two hellos each time. There is no last attempt: a validator is missed until it returns.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use libp2p::{Multiaddr, PeerId};

use crate::settings::HostPort;

/// 100 ms before the second attempt: a peer that starts at the same time is there by then.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// 3 s: a validator that returns is linked within a view or two.
const BACKOFF_MAX: Duration = Duration::from_secs(3);
/// 300 ms for the peer with the lower key to dial first, so that two seldom meet halfway.
const HEAD_START: Duration = Duration::from_millis(300);
/// 8 addresses of one host name.
const ADDRESSES_MAX: usize = 8;

/// Whom to dial.
pub(crate) struct Dialer {
    own: PeerId,
    entries: BTreeMap<PeerId, Entry>,
}

struct Entry {
    endpoints: Vec<HostPort>,
    failures: u32,
    state: DialState,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum DialState {
    /// Not invited.
    Never,
    /// To be dialled then.
    At(Instant),
    /// Being dialled.
    Dialing,
    /// Linked since then.
    Linked(Instant),
}

impl Dialer {
    pub(crate) fn new(own: PeerId, known: Vec<(PeerId, HostPort)>) -> Self {
        let mut entries = BTreeMap::new();
        for (peer, endpoint) in known.into_iter().filter(|(peer, _)| *peer != own) {
            let entry = Entry { endpoints: Vec::new(), failures: 0, state: DialState::Never };
            entries.entry(peer).or_insert(entry).endpoints.push(endpoint);
        }
        Self { own, entries }
    }

    /// Dials those who are invited from now on, and nobody else.
    pub(crate) fn set_allowed(&mut self, allowed: impl Fn(&PeerId) -> bool, now: Instant) {
        for (peer, entry) in &mut self.entries {
            entry.state = match (allowed(peer), entry.state) {
                (false, _) => DialState::Never,
                (true, DialState::Never) => {
                    DialState::At(now + if *peer < self.own { HEAD_START } else { Duration::ZERO })
                }
                (true, state) => state,
            };
        }
    }

    /// Where a peer is dialled, for people.
    pub(crate) fn address(&self, peer: &PeerId) -> Option<String> {
        self.entries.get(peer)?.endpoints.first().map(ToString::to_string)
    }

    /// Waits until somebody is to be dialled, who then is busy. Waits for ever when nobody is. May be dropped while it waits.
    pub(crate) async fn due(&mut self) -> (PeerId, Vec<HostPort>) {
        let next = self.entries.iter().filter_map(|(peer, entry)| match entry.state {
            DialState::At(at) => Some((at, *peer)),
            DialState::Never | DialState::Dialing | DialState::Linked(_) => None,
        });
        let Some((at, peer)) = next.min() else { return std::future::pending().await };
        wait_until(at).await;
        let endpoints = self.entries.get_mut(&peer).map(|entry| {
            entry.state = DialState::Dialing;
            entry.endpoints.clone()
        });
        (peer, endpoints.unwrap_or_default())
    }

    pub(crate) fn linked(&mut self, peer: &PeerId, now: Instant) {
        if let Some(entry) =
            self.entries.get_mut(peer).filter(|entry| !matches!(entry.state, DialState::Linked(_)))
        {
            entry.state = DialState::Linked(now);
        }
    }

    /// A link is gone: dialled again after a while, unless it is known to be in vain until later.
    pub(crate) fn lost(&mut self, peer: &PeerId, now: Instant) {
        let Some(entry) = self.entries.get_mut(peer) else { return };
        match entry.state {
            DialState::Linked(since) if now > since + BACKOFF_MAX => entry.failures = 0,
            DialState::Linked(_) | DialState::Dialing => {}
            DialState::Never | DialState::At(_) => return,
        }
        self.retry(peer, now);
    }

    /// Another attempt after a while, not before `earliest`.
    pub(crate) fn retry(&mut self, peer: &PeerId, earliest: Instant) {
        let Some(entry) = self.entries.get_mut(peer).filter(|entry| entry.state != DialState::Never) else {
            return;
        };
        entry.state = DialState::At(earliest + backoff(entry.failures, jitter()));
        entry.failures = entry.failures.saturating_add(1);
    }
}

/// Half of the wait is certain, half is chance.
fn backoff(failures: u32, jitter: u32) -> Duration {
    let full = BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(failures)).min(BACKOFF_MAX);
    full / 2 + (full / 2).mul_f64(f64::from(jitter) / f64::from(u32::MAX))
}

/// Without randomness all wait the same, which is only slower.
fn jitter() -> u32 {
    getrandom::u32().unwrap_or(u32::MAX)
}

#[allow(clippy::disallowed_methods, reason = "this is the module that retries")]
async fn wait_until(at: Instant) {
    tokio::time::sleep_until(at.into()).await;
}

/// Looks a peer's places up; empty when no name is known.
pub(crate) async fn resolve(endpoints: Vec<HostPort>) -> Vec<Multiaddr> {
    let mut found = Vec::new();
    for HostPort { host, port } in endpoints {
        match tokio::net::lookup_host((host.as_str(), port)).await {
            Ok(addresses) => found.extend(addresses.map(multiaddr)),
            Err(error) => tracing::debug!(event = "address_unknown", host, %error),
        }
    }
    found.truncate(ADDRESSES_MAX);
    found
}

/// An address as libp2p writes it.
pub(crate) fn multiaddr(address: std::net::SocketAddr) -> Multiaddr {
    Multiaddr::from(address.ip()).with(libp2p::multiaddr::Protocol::Tcp(address.port()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_to_its_limit_with_at_most_half_jitter() {
        assert_eq!((backoff(0, 0), backoff(0, u32::MAX)), (BACKOFF_MIN / 2, BACKOFF_MIN));
        assert_eq!(backoff(1, u32::MAX), 2 * BACKOFF_MIN);
        assert_eq!(backoff(u32::MAX, u32::MAX), BACKOFF_MAX);
    }

    #[tokio::test]
    async fn only_allowed_peers_are_dialled_once_at_a_time() {
        let endpoint = HostPort { host: "127.0.0.1".into(), port: 1 };
        let [own, member, other] = [PeerId::random(), PeerId::random(), PeerId::random()];
        let mut dialer =
            Dialer::new(own, vec![(member, endpoint.clone()), (other, endpoint.clone()), (own, endpoint)]);
        dialer.set_allowed(|peer| *peer != other, Instant::now());
        assert_eq!(dialer.due().await.0, member);
        assert!(dialer.entries.values().all(|entry| !matches!(entry.state, DialState::At(_))));
        dialer.retry(&member, Instant::now());
        assert_eq!(dialer.due().await.0, member);
    }

    #[test]
    fn only_a_lasting_link_resets_the_backoff() {
        let (peer, start) = (PeerId::random(), Instant::now());
        let mut dialer =
            Dialer::new(PeerId::random(), vec![(peer, HostPort { host: "127.0.0.1".into(), port: 1 })]);
        dialer.set_allowed(|_| true, start);
        let mut waits_after = |lasted: Duration| {
            dialer.linked(&peer, start);
            // A second connection of the same link.
            dialer.linked(&peer, start + lasted);
            dialer.lost(&peer, start + lasted);
            let DialState::At(at) = dialer.entries[&peer].state else { panic!("not dialled again") };
            at - (start + lasted)
        };
        let short = (0..10).map(|_| waits_after(BACKOFF_MAX)).last().unwrap();
        assert!(short >= BACKOFF_MAX / 2);
        assert!(waits_after(BACKOFF_MAX * 2) <= BACKOFF_MIN);
    }
}
