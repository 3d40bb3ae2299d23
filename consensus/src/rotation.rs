//! Who leads (R12): a function of the chain that is extended, never of what one node happened to see.
//!
//! **Promise**: every node that holds a chain names the same leader for a view on top of it. The views of an epoch
//! are cut into windows of 2n. Each window leaves out at most f members; the rest lead in turn.
//!
//! ```text
//!   window    w-9 … w-2          w-1            w
//!             judged: who       one window      these leaders are
//!             led and missed    of distance     now fixed
//! ```
//!
//! The window between makes the answer the same wherever in `w` one asks: nothing of `w-1` or `w` counts. A member
//! left out leads in none of the judged windows for a while, and after nine of them gets another try.

use cybermesh_proto::agree::{Header, IndexSet, faults};
use cybermesh_proto::planted::{Fault, planted, reached};
use cybermesh_proto::{Height, ValidatorIndex, View};

/// 9: the oldest window that is judged lies so many before the one that is led.
const OLDEST: u64 = 9;
/// 2: the newest one.
const NEWEST: u64 = 2;
/// 11 windows of headers, and the newest block before them, are all that leaders can depend on.
pub(crate) const WINDOWS_KEPT: u64 = 11;

/// A validator that may not lead for a while.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Quarantine {
    /// Who.
    pub validator: ValidatorIndex,
    /// The first height whose result has it.
    pub begin: Height,
    /// The first height whose result has it no longer.
    pub end: Option<Height>,
}

/// What the leaders of later windows depend on in one block.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct LeaderRecord {
    pub(crate) view: View,
    pub(crate) proposer: ValidatorIndex,
    pub(crate) left_out: IndexSet,
    pub(crate) anchor: Height,
}

impl From<&Header> for LeaderRecord {
    fn from(header: &Header) -> Self {
        let (view, proposer, left_out) = (header.view, header.proposer, header.left_out);
        Self { view, proposer, left_out, anchor: header.anchor_height }
    }
}

/// The number of views of a window.
pub(crate) fn window_views(n: usize) -> u64 {
    u64::try_from(n).unwrap_or(u64::MAX).saturating_mul(2).max(1)
}

/// The window of a view.
pub(crate) fn window(n: usize, view: View) -> u64 {
    view.get().checked_div(window_views(n)).unwrap_or(0)
}

/// The leader of a view among those who are not left out.
pub(crate) fn leader(n: usize, view: View, left_out: IndexSet) -> Option<ValidatorIndex> {
    let rest = members(n).filter(|member| !left_out.contains(*member));
    let count = u64::try_from(rest.clone().count()).ok()?;
    let turn = view.get().checked_rem(count)?;
    rest.clone().nth(usize::try_from(turn).ok()?)
}

/// R12: who leads in no view of `window`, on a chain of these blocks (ascending, of this epoch) that grows from a
/// root of this height.
pub(crate) fn left_out(
    n: usize,
    window: u64,
    chain: &[LeaderRecord],
    root: Height,
    quarantines: &[Quarantine],
) -> IndexSet {
    // R12: quarantined first, then who missed their turns; never more than f.
    let most = if planted(Fault::ExclusionUncapped) { n.saturating_sub(1) } else { faults(n) };
    let quarantined = quarantined(n, window, chain, root, quarantines);
    let inactive = inactive(n, window, chain);
    let mut out = IndexSet::default();
    for member in quarantined.into_iter().chain(inactive) {
        if out.len() < most {
            reached(12);
            out.insert(member);
        }
    }
    out
}

/// Those in quarantine at the anchor of the chain's last block below the window before, longest first.
fn quarantined(
    n: usize,
    window: u64,
    chain: &[LeaderRecord],
    root: Height,
    quarantines: &[Quarantine],
) -> Vec<ValidatorIndex> {
    let end = window.saturating_sub(1).saturating_mul(window_views(n));
    let last = chain.iter().rev().find(|block| block.view.get() < end);
    let at = last.map_or(root, |block| block.anchor);
    let applies = |one: &&Quarantine| one.begin <= at && one.end.is_none_or(|end| at < end);
    let mut found: Vec<_> =
        quarantines.iter().filter(applies).map(|one| (one.begin, one.validator)).collect();
    found.sort_unstable();
    found.into_iter().map(|(_, member)| member).filter(|member| member.as_usize() < n).collect()
}

/// Those without a block for half of their views in the newest judged window in which they led; most missed first.
fn inactive(n: usize, window: u64, chain: &[LeaderRecord]) -> Vec<ValidatorIndex> {
    let mut assessed = IndexSet::default();
    let mut found = Vec::new();
    for distance in NEWEST..=OLDEST {
        let Some(window) = window.checked_sub(distance) else { break };
        let Some((left_out, blocks)) = blocks_of(n, window, chain) else { continue };
        let led = led(n, window, left_out);
        for member in members(n).filter(|member| !assessed.contains(*member)).collect::<Vec<_>>() {
            let count = |list: &[ValidatorIndex]| list.iter().filter(|one| **one == member).count();
            let (led, proposed) = (count(&led), count(&blocks));
            if led == 0 {
                continue;
            }
            assessed.insert(member);
            if proposed.saturating_mul(2) <= led {
                found.push((core::cmp::Reverse(led.saturating_sub(proposed)), member));
            }
        }
    }
    found.sort_unstable();
    found.into_iter().map(|(_, member)| member).collect()
}

/// The set left out in a window, and the proposers of the chain's blocks in it; none when it has no block there.
fn blocks_of(n: usize, window: u64, chain: &[LeaderRecord]) -> Option<(IndexSet, Vec<ValidatorIndex>)> {
    let within = |block: &&LeaderRecord| self::window(n, block.view) == window;
    let left_out = chain.iter().find(within)?.left_out;
    Some((left_out, chain.iter().filter(within).map(|block| block.proposer).collect()))
}

/// The leaders of all views of a window; nobody leads view 0.
fn led(n: usize, window: u64, left_out: IndexSet) -> Vec<ValidatorIndex> {
    let length = window_views(n);
    let first = window.saturating_mul(length);
    let views = first.max(1)..first.saturating_add(length);
    views.filter_map(|view| leader(n, View::new(view), left_out)).collect()
}

fn members(n: usize) -> impl Iterator<Item = ValidatorIndex> + Clone {
    (0..n).filter_map(ValidatorIndex::new)
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::agree::{IndexSet, faults};
    use cybermesh_proto::{Height, ValidatorIndex, View};

    use super::{LeaderRecord, Quarantine, leader, left_out, window, window_views};

    fn index(number: usize) -> ValidatorIndex {
        ValidatorIndex::new(number).unwrap()
    }

    /// The chain of a cluster in which some never propose, window by window with the sets that follow.
    fn chain(n: usize, windows: u64, silent: &[usize]) -> (Vec<LeaderRecord>, Vec<IndexSet>) {
        let (mut blocks, mut sets) = (Vec::new(), Vec::new());
        for number in 0..windows {
            let out = left_out(n, number, &blocks, Height::ZERO, &[]);
            sets.push(out);
            for view in (number * window_views(n)).max(1)..(number + 1) * window_views(n) {
                let proposer = leader(n, View::new(view), out).unwrap();
                if !silent.contains(&proposer.as_usize()) {
                    let anchor = Height::new(view);
                    blocks.push(LeaderRecord { view: View::new(view), proposer, left_out: out, anchor });
                }
            }
        }
        (blocks, sets)
    }

    #[test]
    fn r12_active_validators_lead_in_turn() {
        for n in [4, 5, 7, 10, 31, 100] {
            let (blocks, sets) = chain(n, 6, &[]);
            assert!(sets.iter().all(IndexSet::is_empty), "n = {n}");
            let led = |member| blocks.iter().filter(|block| block.proposer == index(member)).count();
            assert!((0..n).all(|member| led(member) >= 11), "n = {n}");
        }
    }

    #[test]
    fn r12_a_silent_member_leads_in_two_windows_of_eleven() {
        for n in [4, 7, 10] {
            let (_, sets) = chain(n, 34, &[1]);
            let leads =
                |from: usize| sets[from..from + 11].iter().filter(|set| !set.contains(index(1))).count();
            assert!((0..22).all(|from| leads(from + 2) <= 2 + usize::from(from == 0)), "n = {n}: {sets:?}");
            assert!((3..22).all(|from| leads(from) == 2), "n = {n}: {sets:?}");
        }
    }

    #[test]
    fn r12_never_more_than_f_are_left_out() {
        let silent = [0, 1, 2, 3];
        let (_, sets) = chain(7, 30, &silent);
        assert!(sets.iter().all(|set| set.len() <= faults(7)));
        assert!(sets.iter().any(|set| set.len() == faults(7)));
    }

    #[test]
    fn r12_the_longest_quarantine_comes_first_and_counts_at_the_anchor() {
        let quarantine = |member, begin, end: Option<u64>| Quarantine {
            validator: index(member),
            begin: Height::new(begin),
            end: end.map(Height::new),
        };
        let quarantines = [quarantine(3, 5, None), quarantine(2, 9, None), quarantine(1, 2, Some(20))];
        // The last block below window 2 of a set of four anchors at 15: two are quarantined longest first.
        let (blocks, _) = chain(4, 2, &[]);
        let at = |window| left_out(4, window, &blocks, Height::ZERO, &quarantines);
        assert_eq!(at(2), IndexSet::from_iter([index(1)]), "anchor 7: begun at 2 and 5, the first one first");
        let (blocks, _) = chain(4, 5, &[]);
        let late = left_out(4, 5, &blocks, Height::ZERO, &quarantines);
        assert_eq!(late, IndexSet::from_iter([index(3)]), "anchor 31: the first one has ended");
        assert!(left_out(4, 0, &[], Height::ZERO, &quarantines).is_empty(), "at the root, height 0");
    }

    #[test]
    fn leader_schedule_equal_on_all_replicas_and_seeds() {
        // Whatever lies in the two newest windows changes nothing: nodes that hold different tips name one leader.
        let (blocks, _) = chain(4, 9, &[2]);
        let fixed: Vec<_> = blocks.iter().copied().filter(|block| window(4, block.view) < 7).collect();
        let mut other = fixed.clone();
        other.extend(blocks.iter().copied().filter(|block| window(4, block.view) >= 7).step_by(2));
        let set = left_out(4, 8, &blocks, Height::ZERO, &[]);
        assert_eq!(left_out(4, 8, &other, Height::ZERO, &[]), set);
        assert_eq!(left_out(4, 8, &fixed, Height::ZERO, &[]), set);
    }
}
