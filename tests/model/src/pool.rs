//! The messages that honest validators have sent, and the certificates that can be built from them.
//!
//! A message stays in the pool forever. Byzantine validators can add their signatures to any statement.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::blocks::{BlockNo, Blocks, TcSummary};
use crate::local::{Local, Sent, Timeout};
use crate::setting::{Claims, Setting};

/// The messages sent so far.
#[derive(Debug, Default)]
pub struct Pool {
    /// The proposals of honest validators.
    pub proposed: BTreeSet<(BlockNo, Option<TcSummary>)>,
    /// Honest voters of each block.
    pub votes: BTreeMap<BlockNo, BTreeSet<usize>>,
    /// The timeouts of honest validators.
    pub timeouts: BTreeSet<(usize, Timeout)>,
    /// Blocks that can be certified by now, with the root, in the order of their numbers.
    pub certified: Vec<BlockNo>,
    needed: usize,
    claims: Option<Claims>,
}

impl Pool {
    /// Collects the messages of `locals`. `quorum` is the quorum size of the code under test.
    #[must_use]
    pub fn of(setting: &Setting, quorum: usize, locals: &[Arc<Local>]) -> Self {
        let needed = quorum.saturating_sub(setting.byzantine.len());
        let mut pool = Self { needed, claims: Some(setting.claims), ..Self::default() };
        for local in locals {
            for sent in &local.sent {
                match *sent {
                    Sent::Proposed(block, tc) => drop(pool.proposed.insert((block, tc))),
                    Sent::Voted(block) => drop(pool.votes.entry(block).or_default().insert(local.me)),
                    Sent::TimedOut(timeout) => drop(pool.timeouts.insert((local.me, timeout))),
                }
            }
        }
        let enough = pool.votes.iter().filter(|(_, voters)| voters.len() >= needed).map(|(block, _)| *block);
        pool.certified = core::iter::once(BlockNo::ROOT).chain(enough).collect();
        pool
    }

    /// Returns the claims in the honest timeouts of a view, lowest first.
    #[must_use]
    pub fn claims_of(&self, view: u8, blocks: &Blocks) -> Vec<u8> {
        let mut lowest = BTreeMap::new();
        for (author, timeout) in self.timeouts.iter().filter(|(_, timeout)| timeout.view == view) {
            let claim = blocks.view(timeout.claim);
            lowest.entry(*author).and_modify(|known: &mut u8| *known = claim.min(*known)).or_insert(claim);
        }
        let mut claims: Vec<_> = lowest.into_values().collect();
        claims.sort_unstable();
        claims
    }

    /// Returns the possible TCs of a view. Byzantine validators may contribute any claim for which a QC
    /// exists.
    #[must_use]
    pub fn tcs_of(&self, view: u8, blocks: &Blocks) -> Vec<TcSummary> {
        let claims = self.claims_of(view, blocks);
        let Some(least) = claims.get(self.needed.saturating_sub(1)).copied() else { return Vec::new() };
        let backed = self.certified.iter().filter(|block| {
            let claim = blocks.view(**block);
            let fits = claim == least || self.claims == Some(Claims::Every);
            fits && claim >= least && claim < view
        });
        backed.map(|claim| TcSummary { view, claim: *claim }).collect()
    }
}
