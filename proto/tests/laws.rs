//! Property tests of encodings and index sets.

use cybermesh_proto::consensus::{Decision, IndexSet, LogState, Outbox};
use cybermesh_proto::wire::{decode_canonical, encode_canonical};
use cybermesh_proto::*;
use proptest::prelude::*;

fn digest() -> impl Strategy<Value = Digest> {
    any::<[u8; 32]>().prop_map(Digest::new)
}

prop_compose! {
    fn log_state()(size in any::<u64>(), root in digest()) -> LogState {
        LogState { size: Count::new(size), root }
    }
}

prop_compose! {
    fn decision()(
        (chain, block, previous, history_root) in (digest(), digest(), digest(), digest()),
        (epoch, height, time_us, count) in any::<(u64, u64, u64, u64)>(),
        (tx, audit_log) in (log_state(), log_state()),
        (state_root, heads_hash, set, next) in (digest(), digest(), digest(), digest()),
        (protocol_version, next_protocol_version) in any::<(u32, u32)>(),
    ) -> Decision {
        Decision {
            version: Decision::VERSION,
            chain: ChainId(chain),
            epoch: Epoch::new(epoch),
            view: cybermesh_proto::View::new(height),
            height: Height::new(height),
            block: BlockId(block),
            time_us: TimeUs::new(time_us),
            previous: DecisionHash(previous),
            history_root,
            tx,
            state_root,
            audit_log,
            outbox: Outbox { count: Count::new(count), root: tx.root, heads_hash, previous: DecisionHash(set) },
            validator_set_hash: set,
            next_validator_set_hash: next,
            protocol_version,
            next_protocol_version,
        }
    }
}

proptest! {
    #[test]
    fn decision_round_trips_and_bit_flip_changes_hash(decision in decision(), at in any::<prop::sample::Index>(), bit in 0..8_u8) {
        let bytes = encode_canonical(&decision);
        prop_assert_eq!(&decode_canonical::<Decision>(&bytes).unwrap(), &decision);
        let mut altered = bytes.clone();
        altered[at.index(bytes.len())] ^= 1 << bit;
        if let Ok(other) = decode_canonical::<Decision>(&altered) {
            prop_assert_ne!(other.hash(), decision.hash());
            prop_assert_eq!(encode_canonical(&other), altered);
        }
    }

    #[test]
    fn a_set_of_validators_keeps_its_members(indexes in prop::collection::btree_set(0_usize..128, 0..128)) {
        let set: IndexSet = indexes.iter().filter_map(|index| ValidatorIndex::new(*index)).collect();
        prop_assert_eq!(set.len(), indexes.len());
        let members: Vec<_> = set.iter().map(ValidatorIndex::as_usize).collect();
        prop_assert_eq!(members, indexes.into_iter().collect::<Vec<_>>());
        let bytes = encode_canonical(&set);
        prop_assert!(bytes.len() <= 17 && (set.is_empty() || bytes.last() != Some(&0)));
    }
}
