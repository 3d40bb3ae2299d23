//! The numbers of nodes that a client needs.

use cybermesh_proto::consensus::quorum;

/// How many nodes must give an unverified report before a client believes it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quorums {
    /// Any set of this many nodes includes an honest one: f + 1.
    pub(super) honest: usize,
    /// Any set of this many nodes includes an honest one that has executed every certified block:
    /// 2f + 1 in a cluster of 3f + 1.
    pub(super) current: usize,
}

impl Quorums {
    /// Computes the quorums from the number of nodes that the client lists, and from the number of
    /// faulty validators that a proven epoch tolerates.
    pub(super) fn new(listed: usize, faults: usize) -> Self {
        // A liar may show an early epoch with few validators, so the number of listed nodes counts
        // too.
        let listed_faults = quorum::faults(listed);
        // No quorum exceeds the list: a client that lists too few nodes has chosen to trust them.
        let honest = (faults.max(listed_faults) + 1).min(listed);
        // The faulty nodes may never answer, so the larger quorum does without them if it can.
        let current = (listed - listed_faults).min(2 * honest).max(honest);
        Self { honest, current }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_of_four_needs_two_nodes_for_an_honest_one_and_three_for_a_current_one() {
        assert!(matches!(
            Quorums::new(4, 1),
            Quorums {
                honest: 2,
                current: 3
            }
        ));
    }

    #[test]
    fn spare_nodes_raise_the_larger_quorum_only_to_twice_the_smaller() {
        assert!(matches!(
            Quorums::new(6, 1),
            Quorums {
                honest: 2,
                current: 4
            }
        ));
    }

    #[test]
    fn quorums_follow_the_list_if_the_epoch_tolerates_fewer_faults() {
        assert!(matches!(
            Quorums::new(7, 0),
            Quorums {
                honest: 3,
                current: 5
            }
        ));
    }

    #[test]
    fn quorums_follow_the_epoch_if_the_list_is_short() {
        assert!(matches!(
            Quorums::new(4, 2),
            Quorums {
                honest: 3,
                current: 3
            }
        ));
    }

    #[test]
    fn quorums_never_exceed_the_list() {
        assert!(matches!(
            Quorums::new(2, 1),
            Quorums {
                honest: 2,
                current: 2
            }
        ));
        assert!(matches!(
            Quorums::new(1, 1),
            Quorums {
                honest: 1,
                current: 1
            }
        ));
    }
}
