//! The lists of peers: members, observers, and peers shut out for a while. Known peers that are no members are let in only while this node
//! finds too few members: all validators that it knows may have been replaced.
//!
//! Shared by the gate, which asks for each connection, and the hub, which writes. What is kept of a peer is bounded by the lists:
//! strangers leave nothing behind.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use cybermesh_proto::Code;
use cybermesh_proto::wire::Fixed;
use libp2p::PeerId;

use crate::peer::peer_id;
use crate::{KeyExchange, LinkError, Member, PeerRole};

/// What a guest has to prove.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum AllowedPeer {
    /// Its validator keys.
    Member(Arc<Member>),
    /// Its network key alone.
    Observer,
}

impl AllowedPeer {
    pub(crate) fn role(&self) -> PeerRole {
        match self {
            Self::Member(_) => PeerRole::Member,
            Self::Observer => PeerRole::Observer,
        }
    }
}

/// The lists.
#[derive(Debug, Default)]
pub(crate) struct PeerAllowlist(Mutex<Lists>);

#[derive(Debug, Default)]
struct Lists {
    members: BTreeMap<PeerId, Arc<Member>>,
    observers: BTreeSet<PeerId>,
    /// Peers with an address in the settings.
    known: BTreeSet<PeerId>,
    /// This node finds too few members: known peers are let in, too.
    fallback: bool,
    banned: BTreeMap<PeerId, Instant>,
    key_exchange: BTreeMap<PeerId, KeyExchange>,
    error: BTreeMap<PeerId, LastError>,
}

/// Why a peer has not passed.
#[derive(Clone, Copy, Debug)]
struct LastError {
    error: LinkError,
    /// Whether that was at an earlier dial than the newest.
    is_stale: bool,
}

impl Lists {
    fn entry(&self, peer: &PeerId) -> Option<AllowedPeer> {
        let member = self.members.get(peer).cloned().map(AllowedPeer::Member);
        let other = self.observers.contains(peer) || (self.fallback && self.known.contains(peer));
        member.or_else(|| other.then_some(AllowedPeer::Observer))
    }
}

impl PeerAllowlist {
    pub(crate) fn new(observers: &[Fixed<32>], known: impl Iterator<Item = PeerId>) -> Self {
        let observers = observers.iter().filter_map(peer_id).collect();
        Self(Mutex::new(Lists { observers, known: known.collect(), ..Lists::default() }))
    }

    /// A panic elsewhere ends the process; until then the lists are as good as they were.
    fn lists(&self) -> MutexGuard<'_, Lists> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Puts other members in place. Answers with those whose link no longer stands for what they are: gone from the lists, or
    /// with other keys to prove.
    pub(crate) fn replace(&self, members: &[Member]) -> Vec<PeerId> {
        let named =
            members.iter().filter_map(|member| Some((peer_id(&member.network)?, Arc::new(member.clone()))));
        self.change(|lists| lists.members = named.collect())
    }

    /// Lets in known peers that are no members, or no longer. Answers as [`Self::replace`]; `None` if it was so already.
    pub(crate) fn set_fallback(&self, fallback: bool) -> Option<Vec<PeerId>> {
        let changes = self.lists().fallback != fallback;
        changes.then(|| self.change(|lists| lists.fallback = fallback))
    }

    /// How many members there are.
    pub(crate) fn members(&self) -> usize {
        self.lists().members.len()
    }

    fn change(&self, change: impl FnOnce(&mut Lists)) -> Vec<PeerId> {
        let mut lists = self.lists();
        let before = lists.all();
        change(&mut lists);
        let after = lists.all();
        let Lists { banned, key_exchange, error, .. } = &mut *lists;
        banned.retain(|peer, _| after.contains_key(peer));
        key_exchange.retain(|peer, _| after.contains_key(peer));
        error.retain(|peer, _| after.contains_key(peer));
        before.into_iter().filter(|(peer, was)| after.get(peer) != Some(was)).map(|(peer, _)| peer).collect()
    }

    /// Everybody on a list.
    pub(crate) fn all(&self) -> BTreeMap<PeerId, AllowedPeer> {
        self.lists().all()
    }

    /// Whether a peer is let in, and what it has to prove.
    pub(crate) fn check(&self, peer: &PeerId) -> Result<AllowedPeer, Code> {
        let lists = self.lists();
        let entry = lists.entry(peer).ok_or(Code::PeerUnknown)?;
        match lists.banned.get(peer) {
            Some(until) if *until > Instant::now() => Err(Code::PeerBanned),
            _ => Ok(entry),
        }
    }

    pub(crate) fn ban(&self, peer: PeerId, until: Instant) {
        self.lists().banned.insert(peer, until);
    }

    /// Notes that a peer has passed.
    pub(crate) fn record_success(&self, peer: PeerId, key_exchange: KeyExchange) {
        let mut lists = self.lists();
        lists.key_exchange.insert(peer, key_exchange);
        lists.error.remove(&peer);
    }

    /// Notes why a peer has not, if it is a known one. Answers whether it is.
    pub(crate) fn record_failure(&self, peer: PeerId, error: LinkError) -> bool {
        let mut lists = self.lists();
        let known = lists.entry(&peer).is_some();
        if known {
            lists.error.insert(peer, LastError { error, is_stale: false });
        }
        known
    }

    /// A peer is dialled anew: what is noted is old from now on.
    pub(crate) fn dialled(&self, peer: &PeerId) {
        if let Some(last) = self.lists().error.get_mut(peer) {
            last.is_stale = true;
        }
    }

    /// Notes that a peer could not be reached, unless the gate has noted more about this dial.
    pub(crate) fn unreachable(&self, peer: PeerId) {
        let known = self.lists().error.get(&peer).is_some_and(|last| !last.is_stale);
        if !known {
            self.record_failure(peer, LinkError::Unreachable);
        }
    }

    pub(crate) fn key_exchange(&self, peer: &PeerId) -> KeyExchange {
        self.lists().key_exchange.get(peer).copied().unwrap_or(KeyExchange::Other)
    }

    pub(crate) fn last_error(&self, peer: &PeerId) -> Option<LinkError> {
        self.lists().error.get(peer).map(|last| last.error)
    }
}

impl Lists {
    fn all(&self) -> BTreeMap<PeerId, AllowedPeer> {
        let known = self.known.iter().filter(|_| self.fallback);
        let observers = self.observers.iter().chain(known).map(|peer| (*peer, AllowedPeer::Observer));
        let members = self.members.iter().map(|(peer, member)| (*peer, AllowedPeer::Member(member.clone())));
        observers.chain(members).collect()
    }
}
