//! Leader rotation (R12), as a function of the chain being extended.
//!
//! All nodes with the same chain compute the same leader, because local observations play no part.
//! The views of an epoch are divided into windows of 2n views. Each window leaves out at most f
//! validators, and the other validators lead in turn.
//!
//! ```text
//!   window    w-9 … w-2            w-1          w
//!             assessed for         ignored      the leaders
//!             missed turns                      being computed
//! ```
//!
//! Blocks of `w-1` and `w` do not count, so the result is the same in every view of `w`. A
//! validator that is left out for missed turns leads again after nine windows, when those turns are
//! no longer assessed.

use core::cmp::Reverse;

use cybermesh_proto::consensus::{Header, IndexSet, faults};
use cybermesh_proto::{Height, ValidatorIndex, View};

use crate::coverage::reached;

/// The distance from the current window to the oldest assessed window.
const OLDEST: u64 = 9;
/// The distance from the current window to the newest assessed window.
const NEWEST: u64 = 2;
/// The rotation depends on at most 11 windows of headers and the newest block before them.
pub(crate) const WINDOWS_KEPT: u64 = 11;

/// A validator that may not lead for a while.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Quarantine {
    /// The quarantined validator.
    pub validator: ValidatorIndex,
    /// The first height at which the quarantine applies.
    pub begin: Height,
    /// The first height at which the quarantine no longer applies.
    pub end: Option<Height>,
}

impl Quarantine {
    fn applies_at(&self, height: Height) -> bool {
        self.begin <= height && self.end.is_none_or(|end| height < end)
    }
}

/// The header fields on which the rotation depends.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct LeaderRecord {
    pub(crate) view: View,
    pub(crate) proposer: ValidatorIndex,
    pub(crate) left_out: IndexSet,
    pub(crate) anchor: Height,
}

impl From<&Header> for LeaderRecord {
    fn from(header: &Header) -> Self {
        let Header {
            view,
            proposer,
            left_out,
            ..
        } = *header;
        Self {
            view,
            proposer,
            left_out,
            anchor: header.anchor_height,
        }
    }
}

/// The number of views of a window.
pub(crate) fn window_views(n: usize) -> u64 {
    u64::try_from(n)
        .unwrap_or(u64::MAX)
        .saturating_mul(2)
        .max(1)
}

/// The window of a view.
pub(crate) fn window(n: usize, view: View) -> u64 {
    view.get().checked_div(window_views(n)).unwrap_or(0)
}

/// Returns the leader of a view, by round robin over the validators that are not left out.
pub(crate) fn leader(n: usize, view: View, left_out: IndexSet) -> Option<ValidatorIndex> {
    let mut leaders = members(n).filter(|member| !left_out.contains(*member));
    let count = u64::try_from(leaders.clone().count()).ok()?;
    let turn = view.get().checked_rem(count)?;
    leaders.nth(usize::try_from(turn).ok()?)
}

/// R12: returns the validators that do not lead in `window`. `chain` lists this epoch's blocks in
/// ascending order, and `root` is the height of the epoch's root.
pub(crate) fn left_out(
    n: usize,
    window: u64,
    chain: &[LeaderRecord],
    root: Height,
    quarantines: &[Quarantine],
) -> IndexSet {
    // R12: at most f validators are left out, so honest leaders keep more than half of the turns.
    let left_out_max = faults(n);
    let quarantined = quarantined(n, window, chain, root, quarantines);
    let inactive = inactive(n, window, chain);

    // Quarantined validators take the places before inactive validators.
    let mut left_out = IndexSet::default();
    for member in quarantined.into_iter().chain(inactive) {
        if left_out.len() < left_out_max {
            reached(12);
            left_out.insert(member);
        }
    }
    left_out
}

/// Returns the validators in quarantine at the anchor of the last block before the previous window,
/// oldest quarantine first.
fn quarantined(
    n: usize,
    window: u64,
    chain: &[LeaderRecord],
    root: Height,
    quarantines: &[Quarantine],
) -> Vec<ValidatorIndex> {
    // The height comes from the chain, and not from this node's newest result, because all nodes
    // must find the same quarantines.
    let previous_window_begin = window.saturating_sub(1).saturating_mul(window_views(n));
    let height = match chain
        .iter()
        .rev()
        .find(|block| block.view.get() < previous_window_begin)
    {
        Some(block) => block.anchor,
        None => root,
    };

    let mut active: Vec<&Quarantine> = quarantines
        .iter()
        .filter(|quarantine| quarantine.applies_at(height) && quarantine.validator.as_usize() < n)
        .collect();
    active.sort_unstable_by_key(|quarantine| (quarantine.begin, quarantine.validator));
    active
        .into_iter()
        .map(|quarantine| quarantine.validator)
        .collect()
}

/// Returns the validators that missed at least half of their turns in the newest assessed window in
/// which they led, most misses first.
fn inactive(n: usize, window: u64, chain: &[LeaderRecord]) -> Vec<ValidatorIndex> {
    let mut assessed = IndexSet::default();
    let mut inactive = Vec::new();
    for distance in NEWEST..=OLDEST {
        let Some(past_window) = window.checked_sub(distance) else {
            break;
        };
        // Only a block tells which validators were left out of a window, and thus who led.
        let Some(blocks) = blocks_of(n, past_window, chain) else {
            continue;
        };
        let leaders = leaders_of(n, past_window, blocks.left_out);

        for member in members(n) {
            // A validator is judged by the newest window in which it had turns.
            if assessed.contains(member) {
                continue;
            }
            let turns = occurrences(member, &leaders);
            if turns == 0 {
                continue;
            }
            assessed.insert(member);

            let proposed = occurrences(member, &blocks.proposers);
            if proposed.saturating_mul(2) <= turns {
                inactive.push(Inactive {
                    member,
                    missed: turns.saturating_sub(proposed),
                });
            }
        }
    }

    inactive.sort_unstable_by_key(|inactive| (Reverse(inactive.missed), inactive.member));
    inactive
        .into_iter()
        .map(|inactive| inactive.member)
        .collect()
}

fn occurrences(member: ValidatorIndex, list: &[ValidatorIndex]) -> usize {
    list.iter().filter(|listed| **listed == member).count()
}

/// A validator that has missed at least half of its turns in a window.
struct Inactive {
    member: ValidatorIndex,
    missed: usize,
}

/// The blocks of a chain in one window.
struct WindowBlocks {
    left_out: IndexSet,
    /// The proposer of each block.
    proposers: Vec<ValidatorIndex>,
}

/// Returns the blocks of a window, or `None` if the chain has no block in that window.
fn blocks_of(n: usize, window: u64, chain: &[LeaderRecord]) -> Option<WindowBlocks> {
    let mut blocks = chain
        .iter()
        .filter(|block| self::window(n, block.view) == window)
        .peekable();
    let left_out = blocks.peek()?.left_out;
    let proposers = blocks.map(|block| block.proposer).collect();
    Some(WindowBlocks {
        left_out,
        proposers,
    })
}

/// Returns the leader of each view of a window. View 0 has no leader.
fn leaders_of(n: usize, window: u64, left_out: IndexSet) -> Vec<ValidatorIndex> {
    let length = window_views(n);
    let first = window.saturating_mul(length);
    let views = first.max(1)..first.saturating_add(length);
    views
        .filter_map(|view| leader(n, View::new(view), left_out))
        .collect()
}

fn members(n: usize) -> impl Iterator<Item = ValidatorIndex> + Clone {
    (0..n).filter_map(ValidatorIndex::new)
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::consensus::IndexSet;
    use cybermesh_proto::{Height, ValidatorIndex, View};

    use super::{LeaderRecord, Quarantine, leader, left_out, window, window_views};

    fn index(number: usize) -> ValidatorIndex {
        ValidatorIndex::new(number).unwrap()
    }

    fn only(number: usize) -> IndexSet {
        [index(number)].into_iter().collect()
    }

    struct Chain {
        blocks: Vec<LeaderRecord>,
        /// The validators that were left out of each window.
        left_out: Vec<IndexSet>,
    }

    /// Builds a chain in which the `silent` validators never propose. The anchor of each block has
    /// the number of the block's view.
    fn chain(n: usize, windows: u64, silent: &[usize]) -> Chain {
        let mut chain = Chain {
            blocks: Vec::new(),
            left_out: Vec::new(),
        };
        for number in 0..windows {
            let left_out = left_out(n, number, &chain.blocks, Height::ZERO, &[]);
            chain.left_out.push(left_out);

            for view in (number * window_views(n)).max(1)..(number + 1) * window_views(n) {
                let proposer = leader(n, View::new(view), left_out).unwrap();
                if !silent.contains(&proposer.as_usize()) {
                    let anchor = Height::new(view);
                    chain.blocks.push(LeaderRecord {
                        view: View::new(view),
                        proposer,
                        left_out,
                        anchor,
                    });
                }
            }
        }
        chain
    }

    #[test]
    fn r12_active_validators_lead_in_turn() {
        for n in [4, 5, 7, 10, 31, 100] {
            let chain = chain(n, 6, &[]);
            assert!(chain.left_out.iter().all(IndexSet::is_empty), "n = {n}");

            // Each validator has two turns in each of the six windows, but view 0 has no leader.
            for member in 0..n {
                let turns = chain
                    .blocks
                    .iter()
                    .filter(|block| block.proposer == index(member))
                    .count();
                assert_eq!(
                    turns,
                    if member == 0 { 11 } else { 12 },
                    "validator {member} of {n}"
                );
            }
        }
    }

    #[test]
    fn r12_a_silent_member_leads_in_two_windows_of_eleven() {
        for n in [4, 7, 10] {
            let chain = chain(n, 34, &[1]);

            let leads: Vec<_> = (0..34)
                .filter(|window| !chain.left_out[*window].contains(index(1)))
                .collect();
            assert_eq!(leads, [0, 1, 11, 12, 22, 23, 33], "n = {n}");
        }
    }

    #[test]
    fn r12_never_more_than_f_are_left_out() {
        // Four of seven validators are silent, but f is 2.
        let chain = chain(7, 30, &[0, 1, 2, 3]);

        assert_eq!(chain.left_out.iter().map(IndexSet::len).max(), Some(2));
    }

    #[test]
    fn r12_the_longest_quarantine_comes_first_and_counts_at_the_anchor() {
        let quarantines = [
            Quarantine {
                validator: index(3),
                begin: Height::new(5),
                end: None,
            },
            Quarantine {
                validator: index(2),
                begin: Height::new(9),
                end: None,
            },
            Quarantine {
                validator: index(1),
                begin: Height::new(2),
                end: Some(Height::new(20)),
            },
        ];

        let window_0 = left_out(4, 0, &[], Height::ZERO, &quarantines);
        assert!(window_0.is_empty(), "no quarantine applies at height 0");

        // Two validators are quarantined at the relevant anchor, but only f = 1 can be left out.
        let window_2 = left_out(4, 2, &chain(4, 2, &[]).blocks, Height::ZERO, &quarantines);
        assert_eq!(window_2, only(1), "at anchor 7 the oldest quarantine wins");

        let window_5 = left_out(4, 5, &chain(4, 5, &[]).blocks, Height::ZERO, &quarantines);
        assert_eq!(
            window_5,
            only(3),
            "at anchor 31 the oldest quarantine has ended"
        );
    }

    #[test]
    fn leader_schedule_equal_on_all_replicas_and_seeds() {
        let whole = chain(4, 9, &[2]).blocks;
        let (without_tip, tip): (Vec<LeaderRecord>, Vec<LeaderRecord>) =
            whole.iter().partition(|block| window(4, block.view) < 7);
        let mut other_tip = without_tip.clone();
        other_tip.extend(tip.into_iter().step_by(2));

        // The two newest windows do not count, so nodes with different tips find the same leader.
        assert_eq!(left_out(4, 8, &whole, Height::ZERO, &[]), only(2));
        assert_eq!(left_out(4, 8, &other_tip, Height::ZERO, &[]), only(2));
        assert_eq!(left_out(4, 8, &without_tip, Height::ZERO, &[]), only(2));
    }
}
