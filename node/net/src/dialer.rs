//! Schedules outgoing connections.
//!
//! The node dials every allowed peer that has an address and no link, and never gives up. The backoff doubles
//! up to [`BACKOFF_MAX`]. Jitter keeps the nodes of a restarted cluster from dialling in step. Only a lasting
//! link resets the backoff, because a flapping link costs both sides a handshake each time.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use libp2p::{Multiaddr, PeerId};

use crate::settings::HostPort;

/// The first backoff, 100 ms. A peer that starts at the same time is listening by then.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// The longest backoff, 3 s. A restarted validator is connected within one or two views.
const BACKOFF_MAX: Duration = Duration::from_secs(3);
/// The peer with the lower key dials 300 ms earlier, so simultaneous dials are rare.
const HEAD_START: Duration = Duration::from_millis(300);
/// A dial tries at most 8 resolved addresses.
const ADDRESSES_MAX: usize = 8;

/// The dial schedule of all configured peers.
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
    /// The peer is not on the allowlist.
    Never,
    /// The next dial is due at this time.
    At(Instant),
    /// A dial is in progress.
    Dialing,
    /// The link has existed since this time.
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

    /// Schedules dials for newly allowed peers, and cancels the dials of peers that are no longer allowed.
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

    /// Returns the first configured address of a peer, for display.
    pub(crate) fn address(&self, peer: &PeerId) -> Option<String> {
        self.entries.get(peer)?.endpoints.first().map(ToString::to_string)
    }

    /// Waits for the next due dial and marks it as in progress. The function never returns if no dial is
    /// scheduled. This method is cancel safe.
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

    /// Schedules a dial after a lost link, unless a dial is already scheduled or the peer is no longer
    /// allowed.
    pub(crate) fn lost(&mut self, peer: &PeerId, now: Instant) {
        let Some(entry) = self.entries.get_mut(peer) else { return };
        match entry.state {
            DialState::Linked(since) if now > since + BACKOFF_MAX => entry.failures = 0,
            DialState::Linked(_) | DialState::Dialing => {}
            DialState::Never | DialState::At(_) => return,
        }
        self.retry(peer, now);
    }

    /// Schedules the next dial one backoff after `earliest`.
    pub(crate) fn retry(&mut self, peer: &PeerId, earliest: Instant) {
        let Some(entry) = self.entries.get_mut(peer).filter(|entry| entry.state != DialState::Never) else {
            return;
        };
        entry.state = DialState::At(earliest + backoff(entry.failures, jitter()));
        entry.failures = entry.failures.saturating_add(1);
    }
}

/// Returns the delay before the next dial. Half of the delay is fixed, and half is jitter.
fn backoff(failures: u32, jitter: u32) -> Duration {
    let full = BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(failures)).min(BACKOFF_MAX);
    full / 2 + (full / 2).mul_f64(f64::from(jitter) / f64::from(u32::MAX))
}

/// Returns a random number. If the system has no randomness, all nodes wait equally long, which is only
/// slower.
fn jitter() -> u32 {
    getrandom::u32().unwrap_or(u32::MAX)
}

#[allow(clippy::disallowed_methods, reason = "this is the module that retries")]
async fn wait_until(at: Instant) {
    tokio::time::sleep_until(at.into()).await;
}

/// Resolves the host names of a peer. Names that do not resolve are skipped.
pub(crate) async fn resolve(endpoints: Vec<HostPort>) -> Vec<SocketAddr> {
    let mut found = Vec::new();
    for HostPort { host, port } in endpoints {
        match tokio::net::lookup_host((host.as_str(), port)).await {
            Ok(addresses) => found.extend(addresses),
            Err(error) => tracing::debug!(event = "address_unknown", host, %error),
        }
    }
    found.truncate(ADDRESSES_MAX);
    found
}

/// Converts a socket address to a libp2p multiaddr.
pub(crate) fn multiaddr(address: SocketAddr) -> Multiaddr {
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
            // The link gets a second connection.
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
