//! The consensus core: chained two-phase HotStuff (Jolteon, DiemBFT v4), with votes broadcast to
//! all validators. Attestations of a block's result are the second vote, like the order votes of
//! Aptos.
//!
//! The core is a pure state machine without a clock, randomness, threads or I/O. A *driver* passes
//! each [`Input`] to [`Core::step`] and performs the returned [`Effect`]s. The node, the simulator
//! and the model checker all drive the same code.
//!
//! - **Safety:** two honest cores never decide different blocks at one height, under any network
//!   schedule or crash, with up to f Byzantine validators.
//! - **One history:** two certificates never name results of different histories, even if
//!   validators change their binaries, unless operators clear their [`AttestationWatermark`]s.
//! - **Liveness:** the cores decide blocks again once the network heals.
//! - **Untrusted input:** the core accepts signed messages only as
//!   [`Verified`](cybermesh_proto::wire::Verified) values, which [`codec`] produces.
//! - **Crashes:** the [`SafetyRecord`] and the stored blocks, results and certificates ([`Start`])
//!   must survive. All other state may be lost.
//!
//! # Terms
//!
//! Of n validators, f = ⌊(n−1)/3⌋ may be Byzantine, and q = ⌈(n+f+1)/2⌉ form a quorum. A **view**
//! is one leader's turn, and ends with a QC (q votes) or a TC (q timeouts). A block is
//! **certified** by a QC, **decided** by R7, and **applied** once it is decided and executed. The
//! block's result is a **decision**, which q attestations certify. An **early result** is the
//! result of a block that is not decided yet.
//!
//! A **statement** is the signed part of a proposal, vote, timeout or attestation. The **slot** of
//! a statement is its view. A timeout **claims** the newest QC that its author knows. An **epoch**
//! is the period of one validator set. Views start at 1 in each epoch, and the epoch's root block
//! counts as certified in view 0.
//!
//! ```text
//!            propose        vote                       attest
//!   leader v ───────▶ all ───────▶ QC(v) ─▶ execute ───────────▶ the block is decided, its result certified
//!   delay:      1            2                           3
//! ```
//!
//! # Rules
//!
//! A comment with the rule's number marks the code that enforces each rule. The names of its tests
//! begin with the same number.
//!
//! - **R1 propose:** the leader of view v proposes once, after QC(v−1) or TC(v−1). The parent is
//!   the block of the newest QC. The proposal carries the TC exactly when that QC is not of view
//!   v−1. The leader persists the proposal first, and resends the same bytes, with backoff, to
//!   validators that have not voted.
//! - **R2 vote:** a validator votes for block B only if all these conditions are true in the step
//!   that changes the record:
//!   - B belongs to this chain and epoch, and its proposer is the leader (R12).
//!   - B's parent is the block that B's QC certifies.
//!   - B's view is the current view, and is above every view in which the validator voted or timed
//!     out.
//!   - B's QC is of the previous view, or B carries the previous view's TC and a QC at least as new
//!     as the TC's highest claim.
//!   - B satisfies R9 and R14.
//!   - B and all its batches are verified and on disk.
//! - **R3 lock:** a vote raises the lock to the view of the block's QC.
//! - **R4 timeout:** a validator signs at most one timeout, for the current view, and does not vote
//!   in that view afterwards. The timeout claims the newest QC, never below the lock. The validator
//!   resends the timeout with its certificates until peers acknowledge it.
//! - **R5 TC:** a validator that receives f+1 timeouts for its view times out too. A TC consists of
//!   the timeouts of q authors, each with its own claim, and a QC at least as new as the highest
//!   claim.
//! - **R6 enter a view:** a node enters v+1 on QC(v) or TC(v), and never goes back. A QC(v) that
//!   arrives after TC(v) still becomes the newest QC.
//! - **R7 decide:** q equal attestations decide their block. If B0 and its child B1 are certified
//!   in consecutive views, B0 is decided too, because timeouts may keep its attestations below q. A
//!   QC also decides the ancestor at its block's anchor (R14), because an honest voter had decided
//!   that ancestor. Each decision includes all undecided ancestors, lowest first. Only the result
//!   of a decided block is written.
//! - **R8 persist, then release:** a node sends and counts its own statement only after a record
//!   that covers it is on disk.
//! - **R9 time:** a header's timestamp must be after its parent's. A header more than 2 s ahead of
//!   the local clock is deferred, not refused, unless it is one µs after its parent. On arrival, a
//!   header must not be older than 2 s or the current view timeout, whichever is longer.
//! - **R10 epochs:** an epoch ends at the first block whose result names another validator set or
//!   protocol version, and later blocks are void. A node enters the next epoch in one write of the
//!   record, once that result and its certificate are on disk. In an epoch whose version it does
//!   not support, a node only hands out the epoch changes.
//! - **R11 evidence:** two different proposals, votes or timeouts by one author for one slot are
//!   evidence. Different signatures over equal content are not. Neither are two attestations,
//!   because an honest validator corrects its result after a bad build. A voter forwards the
//!   proposal for which it voted to each validator that voted for another block of that view. That
//!   validator then holds both proposals as evidence.
//! - **R12 leaders:** the leader is a function of the chain being extended. The rotation leaves out
//!   validators that are in [`Quarantine`] or missed their turns.
//! - **R13 idling:** a long view timer always runs, and a short timer runs only while work is
//!   pending. A leader with payload proposes one *pace* after the parent's timestamp. The pace
//!   grows from 20 to 100 ms as the node's cores fill, or as its executions take longer. Under
//!   steady load it is at least 50 ms, unless a critical event waits. Above 3,000 decided events/s,
//!   the pace and the short timer may double (`pace.rs`). A leader without payload proposes an
//!   empty block after a pause. The pause is short once a *due time*, a deadline that the executor
//!   reported, has passed. The leader skips the pause if a block with payload is undecided, and
//!   that block's view or a later one has a TC. The pause is long only when all submitted items are
//!   decided and certified. Until then, the short timer also applies to a leader whose heartbeats
//!   have stopped. A leader adds no payload on top of more than two undecided blocks, so refused
//!   payload cannot prevent decisions.
//! - **R14 bounded ordering:** a header names its **anchor**, the newest certified result on the
//!   leader's disk. The anchor must match a decision that the voter has applied and whose
//!   certificate it knows. Leaders order no payload above anchor + K, and voters accept none above
//!   anchor + 2K. K is [`Config::anchor_lag`].
//! - **R15 signer recovery:** a starting validator asks its peers for its own newest statements
//!   before it signs. A validator that lost its record sets a **fence** that covers every view in
//!   which it may have signed. Up to the fence, the validator signs only attestations of decided
//!   blocks.
//! - **R16 catch-up:** a node answers an outdated message with newer certificates, and requests
//!   certificates from a peer that is ahead. A node needs a snapshot if f+1 validators have pruned
//!   its next block, and no other peer serves the chain fast enough.
//! - **R17 attest:** a validator attests every block that it has decided, unless a certificate
//!   covers the block or R18 forbids it. When no decided block waits, a validator executes the next
//!   block on the way to its newest QC. The validator attests that early result only while it may
//!   vote, and only if it has timed out neither the block's view nor a later one. An attestation
//!   names its block's view, and raises the lock to that view. An early result has no other effect.
//!   A validator attests nothing of an epoch older than its record.
//! - **R18 one history:** the record's **attestation watermark** names the highest results that the
//!   validator has attested. The validator attests only while its own results agree with the
//!   watermark, or once it has a certificate of its own result at or above the top of the
//!   watermark. Otherwise the validator **abstains**, and still votes. A result is **contradicted**
//!   while more than f validators have attested only other results of its block. A leader with a
//!   contradicted result orders no payload, and proposes at the idle pace. A quorum for another
//!   result halts the node.
//!
//! `invariants.rs` proves the safety of R2 to R7 and R17, and the time bound of R9. `watermark.rs`
//! proves R18, and `core/signer_recovery.rs` that the fence of R15 is high enough. `core/start.rs`
//! shows that a start from a snapshot is safe, and `core/pruned.rs` that f peers can neither force
//! nor prevent one. `core/gossip.rs` carries the messages of these rules across missing links.
//!
//! # Driving the core
//!
//! 1. Read the stored state into a [`Start`], and call [`Core::start`].
//! 2. Perform the returned effects in order. The documentation of each [`Effect`] names the input
//!    that reports its completion.
//! 3. Pass completions, fired timers and verified peer messages to [`Core::step`], each after an
//!    [`Input::Clock`]. Continue with step 2.
//!
//! Effects may complete asynchronously, because the core never blocks on a reply. The driver must
//! report a write only after the sync. If several safety records are queued, writing the newest
//! record is enough.
//!
//! This example drives four validators until a batch is decided. One queue stands in for the
//! network, the disks and the signers.
//!
//! ```
//! use std::collections::VecDeque;
//! use std::time::Duration;
//!
//! use cybermesh_consensus::codec::{self, Inbound};
//! use cybermesh_consensus::{Core, Effect, Input, Message, Peer, Recipient, Start};
//! # use std::sync::Arc;
//! # use cybermesh_consensus::{SignedStatement, ToSign};
//! # use cybermesh_fixtures::fake::{self, AcceptAll};
//! # use cybermesh_proto::consensus::{BatchRef, Committee};
//! # use cybermesh_proto::{BatchId, BatchSeq, Digest, Epoch, ValidatorIndex, wire::Fixed};
//! # struct OneEpoch(Arc<Committee>);
//! # impl codec::Committees for OneEpoch {
//! #     fn get(&self, _: Epoch) -> Option<Arc<Committee>> { Some(self.0.clone()) }
//! #     fn newest(&self) -> Epoch { self.0.epoch }
//! # }
//! # let sign = |statement, node| Box::new(match statement {
//! #     ToSign::Proposal(proposal) => SignedStatement::Proposal(fake::sign(proposal, node)),
//! #     ToSign::Vote(vote) => SignedStatement::Vote(fake::sign(vote, node)),
//! #     ToSign::Attestation(result) => SignedStatement::Attestation(fake::sign(result, node)),
//! #     other => panic!("unexpected {other:?}"),
//! # });
//! # let index = |node| ValidatorIndex::new(node).unwrap();
//! # let random_nonce = || Fixed([0; 32]);
//! # use cybermesh_fixtures::cluster;
//! # let genesis = cluster::genesis(&cluster::members("node", 4), cybermesh_proto::keys::Scheme::Ed25519, &[]);
//! # let genesis = cybermesh_proto::genesis::TrustedGenesis::from_local(genesis, &AcceptAll).unwrap();
//! # let committees = OneEpoch(Arc::new(genesis.committee()));
//! # let now = cybermesh_proto::TimeUs::new(genesis.genesis().time_us.get() + 1_000_000);
//! # let execute = |block: &cybermesh_proto::consensus::Block| {
//! #     let set = genesis.committee().set;
//! #     let decision = fake::decision(&block.header, block.header.anchor_hash, &set, &set);
//! #     Box::new(cybermesh_consensus::Execution { decision, next: None, quarantines: vec![], due: None })
//! # };
//! # let batch = BatchRef { id: BatchId(Digest::ZERO), author: index(0), batch_seq: BatchSeq::new(1) };
//!
//! // Start the cores, and tell each core that its mempool has a batch.
//! let mut cores = Vec::new();
//! let mut queue = VecDeque::new();
//! for (node, validator) in genesis.committee().set.iter().enumerate() {
//!     let start = Start::first(&genesis, Some(validator.ed25519), random_nonce(), now);
//!     let (mut core, mut effects) = Core::start(start);
//!     effects.extend(core.step(Input::PayloadAvailable(true)));
//!     queue.extend(effects.into_iter().map(|effect| (node, effect)));
//!     cores.push(core);
//! }
//!
//! let decided = loop {
//!     let (node, effect) = queue.pop_front().expect("the cores make progress");
//!     let mut step = |node: usize, input| {
//!         for input in [Input::Clock(now), input] {
//!             queue.extend(cores[node].step(input).into_iter().map(|effect| (node, effect)));
//!         }
//!     };
//!     match effect {
//!         Effect::Sign(statement) => step(node, Input::Signed(sign(*statement, node))),
//!         // A real driver writes and syncs before it replies to these three effects.
//!         Effect::Persist(record) => step(node, Input::Persisted(record.generation)),
//!         Effect::Store(block) => step(node, Input::Stored(block.header.id())),
//!         Effect::Fetch(block, _) => step(node, Input::BatchesAvailable(block.header.id())),
//!         Effect::Build(build) => {
//!             let batches = if build.exclude.contains(&batch.id) { vec![] } else { vec![batch] };
//!             step(node, Input::Built(build.epoch, build.view, batches));
//!         }
//!         Effect::Send(recipient, outbound) => {
//!             let (kind, bytes) = codec::encode(&outbound);
//!             let receivers = match recipient {
//!                 Recipient::All => (0..4).filter(|other| *other != node).collect(),
//!                 Recipient::Validator(validator) => vec![validator.as_usize()],
//!                 Recipient::Peer(peer) => vec![peer.0 as usize],
//!             };
//!             for receiver in receivers {
//!                 let message = match codec::decode_and_verify(kind, &bytes, &committees, &AcceptAll) {
//!                     Inbound::Message(message) => message,
//!                     Inbound::OwnStatements(own) => Message::OwnStatements(index(node), own),
//!                     other => panic!("a run without faults does not need {other:?}"),
//!                 };
//!                 step(receiver, Input::Message { from: Peer(node as u32), message });
//!             }
//!         }
//!         // No time passes in this example, so no timer fires.
//!         Effect::Schedule(..) => {}
//!         Effect::Execute(block) => step(node, Input::Executed(execute(&block), Duration::ZERO)),
//!         // `Effect::Commit` follows, and a real driver then writes the result.
//!         Effect::Decide(block) => break block,
//!         other => panic!("a run without faults does not need {other:?}"),
//!     }
//! };
//! assert_eq!(decided.header.height.get(), 1);
//! assert_eq!(decided.batches.to_vec(), [batch]);
//! ```

#![cfg_attr(test, allow(clippy::unwrap_used))]
#![cfg_attr(
    not(test),
    deny(
        clippy::indexing_slicing,
        clippy::arithmetic_side_effects,
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::cast_possible_wrap,
        clippy::float_arithmetic,
        clippy::iter_over_hash_type
    )
)]

pub mod codec;
mod config;
mod core;
pub mod coverage;
mod effect;
mod input;
#[doc(hidden)]
pub mod invariants;
mod pace;
mod pacemaker;
pub mod record;
pub mod retention;
mod rotation;
mod safety;
mod tally;
mod tree;
mod watermark;

pub use config::{Config, Growth};
pub use core::{CollectionSizes, Core, GossipLimiter, Start, StoredRecord};
pub use effect::{Alarm, Build, Effect, Halt, Misbehaviour, Outbound, Recipient, ToSign};
pub use input::{Execution, Failure, Input, Message, Peer, SignedStatement, Timer};
pub use pace::Load;
pub use record::{Generation, RecordState, SafetyRecord};
pub use rotation::Quarantine;
pub use watermark::AttestationWatermark;

/// The features for tests with which this crate was compiled. A default build has none.
pub const TEST_HOOKS: &[&str] = &[
    #[cfg(feature = "simulation")]
    "simulation",
];
