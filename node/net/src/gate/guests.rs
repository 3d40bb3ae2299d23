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
pub(crate) enum Invitation {
    /// Its validator keys.
    Member(Arc<Member>),
    /// Its network key alone.
    Observer,
}

impl Invitation {
    pub(crate) fn standing(&self) -> PeerRole {
        match self {
            Self::Member(_) => PeerRole::Member,
            Self::Observer => PeerRole::Observer,
        }
    }
}

/// The lists.
#[derive(Debug, Default)]
pub(crate) struct Guests(Mutex<Lists>);

#[derive(Debug, Default)]
struct Lists {
    members: BTreeMap<PeerId, Arc<Member>>,
    observers: BTreeSet<PeerId>,
    /// Peers with an address in the settings.
    known: BTreeSet<PeerId>,
    /// This node finds too few members: known peers are let in, too.
    seeks: bool,
    shut_out: BTreeMap<PeerId, Instant>,
    key_exchange: BTreeMap<PeerId, KeyExchange>,
    trouble: BTreeMap<PeerId, Noted>,
}

/// Why a peer has not passed.
#[derive(Clone, Copy, Debug)]
struct Noted {
    trouble: LinkError,
    /// Whether that was at an earlier dial than the newest.
    old: bool,
}

impl Lists {
    fn invitation(&self, peer: &PeerId) -> Option<Invitation> {
        let member = self.members.get(peer).cloned().map(Invitation::Member);
        let other = self.observers.contains(peer) || (self.seeks && self.known.contains(peer));
        member.or_else(|| other.then_some(Invitation::Observer))
    }
}

impl Guests {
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
    pub(crate) fn seek(&self, seeks: bool) -> Option<Vec<PeerId>> {
        let changes = self.lists().seeks != seeks;
        changes.then(|| self.change(|lists| lists.seeks = seeks))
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
        let Lists { shut_out, key_exchange, trouble, .. } = &mut *lists;
        shut_out.retain(|peer, _| after.contains_key(peer));
        key_exchange.retain(|peer, _| after.contains_key(peer));
        trouble.retain(|peer, _| after.contains_key(peer));
        before.into_iter().filter(|(peer, was)| after.get(peer) != Some(was)).map(|(peer, _)| peer).collect()
    }

    /// Everybody on a list.
    pub(crate) fn all(&self) -> BTreeMap<PeerId, Invitation> {
        self.lists().all()
    }

    /// Whether a peer is let in, and what it has to prove.
    pub(crate) fn invited(&self, peer: &PeerId) -> Result<Invitation, Code> {
        let lists = self.lists();
        let invitation = lists.invitation(peer).ok_or(Code::PeerStranger)?;
        match lists.shut_out.get(peer) {
            Some(until) if *until > Instant::now() => Err(Code::PeerShutOut),
            _ => Ok(invitation),
        }
    }

    pub(crate) fn shut_out(&self, peer: PeerId, until: Instant) {
        self.lists().shut_out.insert(peer, until);
    }

    /// Notes that a peer has passed.
    pub(crate) fn passed(&self, peer: PeerId, key_exchange: KeyExchange) {
        let mut lists = self.lists();
        lists.key_exchange.insert(peer, key_exchange);
        lists.trouble.remove(&peer);
    }

    /// Notes why a peer has not, if it is a known one. Answers whether it is.
    pub(crate) fn failed(&self, peer: PeerId, trouble: LinkError) -> bool {
        let mut lists = self.lists();
        let known = lists.invitation(&peer).is_some();
        if known {
            lists.trouble.insert(peer, Noted { trouble, old: false });
        }
        known
    }

    /// A peer is dialled anew: what is noted is old from now on.
    pub(crate) fn dialled(&self, peer: &PeerId) {
        if let Some(noted) = self.lists().trouble.get_mut(peer) {
            noted.old = true;
        }
    }

    /// Notes that a peer could not be reached, unless the gate has noted more about this dial.
    pub(crate) fn unreachable(&self, peer: PeerId) {
        let known = self.lists().trouble.get(&peer).is_some_and(|noted| !noted.old);
        if !known {
            self.failed(peer, LinkError::Unreachable);
        }
    }

    pub(crate) fn key_exchange(&self, peer: &PeerId) -> KeyExchange {
        self.lists().key_exchange.get(peer).copied().unwrap_or(KeyExchange::Other)
    }

    pub(crate) fn trouble(&self, peer: &PeerId) -> Option<LinkError> {
        self.lists().trouble.get(peer).map(|noted| noted.trouble)
    }
}

impl Lists {
    fn all(&self) -> BTreeMap<PeerId, Invitation> {
        let known = self.known.iter().filter(|_| self.seeks);
        let observers = self.observers.iter().chain(known).map(|peer| (*peer, Invitation::Observer));
        let members = self.members.iter().map(|(peer, member)| (*peer, Invitation::Member(member.clone())));
        observers.chain(members).collect()
    }
}
