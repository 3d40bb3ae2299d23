//! The two databases of a node on a chain of empty blocks.
//!
//! The production executor computes the decisions, so a snapshot of this chain passes the production verifier.
//! All replicas generate the same chain. Only the signatures are fake.

use std::fmt::Display;
use std::path::Path;
use std::sync::OnceLock;

use cybermesh_consensus::{Generation, SafetyRecord};
use cybermesh_executor::block::{Parent, apply};
use cybermesh_executor::chain::Chain;
use cybermesh_executor::genesis::GenesisState;
use cybermesh_fixtures::cluster;
use cybermesh_fixtures::fake::{self, AcceptAll};
use cybermesh_proto::consensus::{Block, Decision, DecisionCertificate, Header, Qc, QuorumSignatures};
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::keys::Scheme;
use cybermesh_proto::snapshot::{PartRequest, SnapshotPiece, SnapshotRequest};
use cybermesh_proto::wire::{List, encode_canonical};
use cybermesh_proto::{Digest, Height, TimeUs, ValidatorIndex, View};
use cybermesh_state::scrub::Scrub;
use cybermesh_state::snapshot::{SnapshotImport, install, read_piece};
use cybermesh_state::{Commit, Horizon, InitialState, Owner, Payload, PayloadStore, StateStore};
use cybermesh_verify::{HeadVerifier, VerifiedHead, VerifiedPart};

use crate::stores::memory;
use crate::{CrashError, ensure};

/// The synced generation of every store. An import must carry this value over.
const GENERATION: u64 = 7;

fn failed(reason: impl Display) -> CrashError {
    CrashError::Violation(reason.to_string())
}

fn genesis() -> Result<&'static TrustedGenesis, CrashError> {
    static GENESIS: OnceLock<Result<TrustedGenesis, cybermesh_proto::Refusal>> = OnceLock::new();
    let trusted = GENESIS.get_or_init(|| {
        let mut genesis = cluster::genesis(&cluster::members("node", 4), Scheme::Ed25519, &[]);
        // With short lags, the head of a snapshot has 97 blocks.
        genesis.limits.anchor_lag = 8;
        genesis.limits.registry_lag = 32;
        TrustedGenesis::from_local(genesis, &AcceptAll)
    });
    trusted.as_ref().map_err(failed)
}

fn owner() -> Result<Owner, CrashError> {
    Ok(Owner { chain: genesis()?.chain(), ..crate::stores::owner() })
}

fn quorum() -> Result<QuorumSignatures, CrashError> {
    let signed = (0..3).filter_map(ValidatorIndex::new).map(|signer| (signer, fake::signature()));
    QuorumSignatures::new(signed.collect()).ok_or_else(|| failed("cannot build a quorum"))
}

/// The open payload store and state store of one directory.
pub(crate) struct Replica {
    payload: PayloadStore,
    pub(crate) state: StateStore,
}

impl Replica {
    /// Installs a finished import, creates missing stores and opens both stores, as a starting node does.
    pub(crate) fn start(directory: &Path) -> Result<Self, CrashError> {
        let [state, payload] = ["state", "payload"].map(|name| directory.join(name));
        let owner = owner()?;
        install(&state, &payload, &owner, &memory())?;
        if !payload.exists() {
            PayloadStore::create(&payload, &owner, &memory())?;
        }
        if !state.exists() {
            let first = GenesisState::new(genesis()?).map_err(failed)?;
            let block = genesis()?.genesis().first_header().id();
            let first =
                InitialState { writes: &first.writes, tree: &first.tree, block, quarantines: &[], due: None };
            StateStore::create(&state, &owner, &memory(), &first)?;
        }
        Ok(Self {
            payload: PayloadStore::open(&payload, &owner, &memory())?,
            state: StateStore::open(&state, &owner, &memory(), &[])?,
        })
    }

    /// Stores, applies and certifies the next block.
    pub(crate) fn extend(&mut self) -> Result<Decision, CrashError> {
        let block = self.next_block()?;
        let header = &block.header;
        self.payload.put(&[Payload::Block(header.height, header.id(), &encode_canonical(&block))])?;
        let newest = self.state.reader().newest();
        let parent =
            Parent { height: newest.height, decision: newest.decision, state_root: newest.state_root };
        let applied = apply(self.state.reader(), &Chain::new(genesis()?), &AcceptAll, &parent, header, &[])
            .map_err(failed)?;
        self.state.commit(&Commit {
            applied: &applied,
            header,
            batches: &[],
            attestation: None,
            synced_generation: GENERATION,
            positions: &[],
        })?;
        let Decision { epoch, height, .. } = applied.decision;
        let certificate =
            DecisionCertificate { epoch, height, decision: applied.decision.hash(), attestations: quorum()? };
        self.payload.put(&[Payload::Certificate(height, &encode_canonical(&certificate))])?;
        Ok(applied.decision)
    }

    fn next_block(&self) -> Result<Block, CrashError> {
        let parent = self.state.reader().newest();
        let first = genesis()?.genesis().first_header();
        let view = View::new(parent.height.get());
        let qc = if parent.height == Height::ZERO {
            Qc::clone(&SafetyRecord::fresh(&genesis()?.committee(), Generation::default()).high_qc)
        } else {
            Qc { epoch: first.epoch, view, height: parent.height, block: parent.block, votes: quorum()? }
        };
        let header = Header {
            height: parent.height.next(),
            view: view.next(),
            parent: parent.block,
            qc_hash: qc.hash(first.chain),
            time_us: TimeUs::new(first.time_us.get() + view.next().get()),
            anchor_height: parent.height,
            anchor_hash: parent.decision,
            ..first
        };
        Ok(Block { header, qc, batches: List::default() })
    }

    /// Prunes both stores.
    pub(crate) fn prune(&mut self, horizon: &Horizon) -> Result<(), CrashError> {
        self.state.prune(horizon)?;
        while self.state.reader().reclaim(&self.payload, 0)? {}
        Ok(())
    }

    /// Builds a snapshot of this replica beside the stores in `directory`.
    pub(crate) fn export_to(&self, directory: &Path) -> Result<(), CrashError> {
        let (head, parts) = self.snapshot()?;
        let mut import = SnapshotImport::begin(&directory.join("state"), &owner()?, &memory(), head)?;
        parts.iter().try_for_each(|part| import.add(part))?;
        Ok(import.finish(&Chain::new(genesis()?), GENERATION, |_| {})?)
    }

    /// Reads and verifies a snapshot of the newest height, in two parts.
    fn snapshot(&self) -> Result<(VerifiedHead, Vec<VerifiedPart>), CrashError> {
        let read = |request| read_piece(self.state.reader(), &self.payload, &request);
        let mut verifier = HeadVerifier::new(genesis()?);
        while let Some(request) = verifier.wanted() {
            verifier.accept(read(request)?, &AcceptAll).map_err(failed)?;
        }
        let head = verifier.finish().ok_or_else(|| failed("the head is incomplete"))?;
        let all = PartRequest::all(self.state.reader().newest().height);
        let lower = PartRequest { to: Digest::new([0x80; 32]), ..all };
        let mut parts = Vec::new();
        for request in all.rest_after(&lower.to).into_iter().chain([lower]) {
            let SnapshotPiece::Part(part) = read(SnapshotRequest::Part(request))? else {
                return Err(failed("the piece is not a part"));
            };
            parts.push(head.check_part(&request, part).map_err(failed)?);
        }
        Ok((head, parts))
    }

    /// Checks that the stores pass a scrub, serve a snapshot, and contain all heights above their floor.
    pub(crate) fn check(&self) -> Result<(), CrashError> {
        let reader = self.state.reader();
        let mut scrub = Scrub::default();
        while !scrub.is_done() {
            let damage = scrub.step(reader, &self.payload)?;
            ensure(damage.is_none(), || format!("the scrub found {damage:?}"))?;
        }
        let newest = reader.newest().height;
        if newest == Height::ZERO {
            return Ok(());
        }
        self.snapshot()?;
        ensure(reader.synced_generation() == GENERATION, || "the synced generation is lost".to_owned())?;
        read_piece(reader, &self.payload, &SnapshotRequest::Part(PartRequest::all(reader.oldest())))?;
        for height in (reader.oldest().next().get()..=newest.get()).map(Height::new) {
            let decision =
                reader.decision(height)?.ok_or_else(|| failed(format!("height {height} has no decision")))?;
            let certified = self.payload.certificate_from(height)?.is_some_and(|(found, _)| found == height);
            ensure(certified && self.payload.block(&decision.block)?.is_some(), || {
                format!("the block or the certificate of the kept height {height} is missing")
            })?;
        }
        Ok(())
    }
}
