//! A packet: the bytes of one message, and what opening them came to.
//!
//! **Promise**: a packet is opened as a node does it: decode, look up the committee of its epoch, verify. What came
//! out is remembered beside the bytes for each committee, since a broadcast is opened by n nodes. The memory belongs
//! to the packet, that is, to all of its bytes: other bytes are another packet and are opened again.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use cybermesh_consensus::codec::{self, Inbound};
use cybermesh_proto::agree::{Batch, Committee};
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::peer::Kind;
use cybermesh_proto::wire::{Received, Wire};
use cybermesh_proto::{Digest, Epoch, View};

use super::counting::Counting;
use crate::fingerprint::fingerprint;
use crate::world::Committees;

/// What a node knows when it opens a packet.
pub struct VerifyContext<'a> {
    /// Its committees.
    pub committees: &'a Committees,
    /// The check of signatures.
    pub check: &'a dyn SignatureCheck,
}

/// One message on its way.
pub struct Packet {
    /// What it claims to be.
    pub kind: Kind,
    /// Its bytes.
    pub bytes: Arc<[u8]>,
    /// Epoch and view that it belongs to, for partitions by view.
    pub view: Option<(Epoch, View)>,
    /// A number that follows from all of its bytes: cheap, and good enough to tell two runs apart.
    pub fingerprint: u64,
    /// How many signatures were checked when it was opened.
    checks: Cell<u64>,
    /// Committee and what came out.
    results: RefCell<Vec<(u32, Inbound)>>,
}

impl fmt::Debug for Packet {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?} of {} bytes", self.kind, self.bytes.len())
    }
}

/// No committee was needed.
const ANY: u32 = u32::MAX;

impl Packet {
    /// A packet of these bytes.
    #[must_use]
    pub fn new(kind: Kind, bytes: Vec<u8>, view: Option<(Epoch, View)>) -> Rc<Self> {
        let fingerprint = fingerprint(0, &bytes);
        Rc::new(Self {
            kind,
            bytes: bytes.into(),
            view,
            fingerprint,
            checks: Cell::default(),
            results: RefCell::default(),
        })
    }

    /// Decodes its content without any trust.
    #[must_use]
    pub fn decode<T: Wire + Clone>(&self) -> Option<T> {
        let decoded = Received::<T>::new(self.bytes.to_vec()).decode().ok()?;
        Some(decoded.untrusted().clone())
    }

    /// The batch in it, without any trust.
    #[must_use]
    pub fn batch(&self) -> Option<Batch> {
        let batch = |(_, results): &(u32, Inbound)| match results {
            Inbound::Batch(batch) => Some(batch.get().clone()),
            _ => None,
        };
        let known = self.results.borrow().iter().find_map(batch);
        known.or_else(|| self.decode())
    }

    /// Opens it with what a node knows.
    #[must_use]
    pub fn decode_and_verify(&self, known: &VerifyContext<'_>) -> Inbound {
        let cache = self.results.borrow();
        let found = cache.iter().find(|(id, _)| *id == ANY || known.committees.contains(*id));
        if let Some((_, results)) = found {
            return results.clone();
        }
        drop(cache);
        let counting = Counting::new(known.check);
        let (id, results) =
            self.verify_uncached(&VerifyContext { committees: known.committees, check: &counting });
        self.checks.set(counting.asked());
        if let Some(id) = id {
            self.results.borrow_mut().push((id, results.clone()));
        }
        results
    }

    /// How many signatures are checked by whoever opens it and has seen nothing of it before; 0 before anybody did.
    #[must_use]
    pub fn checks(&self) -> u64 {
        self.checks.get()
    }

    /// The committee that it was verified with, and what came out; none where it depends on what the node knows.
    fn verify_uncached(&self, known: &VerifyContext<'_>) -> (Option<u32>, Inbound) {
        let asked = TrackedCommittees { committees: known.committees, last: Cell::new(None) };
        let results = codec::decode_and_verify(self.kind, &self.bytes, &asked, known.check);
        let id = match results {
            Inbound::FutureEpoch | Inbound::UnknownEpoch(_) => None,
            _ => Some(asked.last.get().unwrap_or(ANY)),
        };
        (id, results)
    }
}

/// Packets that several nodes make of the same bytes, from their disks: one for all of them, so that it is opened once. The
/// newest of each name is kept.
#[derive(Debug, Default)]
pub struct PacketCache(BTreeMap<Digest, Rc<Packet>>);

impl PacketCache {
    /// The packet of these bytes. The name is for finding it; what counts is that all bytes are the same.
    pub fn get(&mut self, name: Digest, kind: Kind, bytes: &[u8]) -> Rc<Packet> {
        let known = self.0.get(&name).filter(|known| known.kind == kind && *known.bytes == *bytes);
        if let Some(known) = known {
            return Rc::clone(known);
        }
        let packet = Packet::new(kind, bytes.to_vec(), None);
        self.0.insert(name, Rc::clone(&packet));
        packet
    }
}

/// The committees of a node, remembering which one was asked for.
struct TrackedCommittees<'a> {
    committees: &'a Committees,
    last: Cell<Option<u32>>,
}

impl codec::Committees for TrackedCommittees<'_> {
    fn get(&self, epoch: Epoch) -> Option<Arc<Committee>> {
        let found = self.committees.get(epoch)?;
        self.last.set(Some(found.id));
        Some(Arc::clone(&found.committee))
    }

    fn newest(&self) -> Epoch {
        self.committees.newest()
    }
}
