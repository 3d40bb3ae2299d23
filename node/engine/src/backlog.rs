//! Reads the backlog of outbound records after a height, by which leaders and voters limit a block.

use std::collections::BTreeMap;

use cybermesh_executor::parameters::Parameters;
use cybermesh_executor::publisher;
use cybermesh_executor::rows::{Space, keys, read};
use cybermesh_executor::view::View;
use cybermesh_mempool::Backlog;
use cybermesh_proto::Height;
use cybermesh_proto::genesis::Bus;
use cybermesh_state::StateError;

use crate::shared::Shared;

/// Returns the backlog of outbound records after a height. The backlog counts as empty if this node lacks
/// that state.
pub(crate) fn backlog(shared: &Shared, height: Height) -> Backlog {
    if shared.chain.bus == Bus::None {
        return Backlog::Empty;
    }
    let rows = shared.state.rows_at(height);
    or_empty(shared, rows.and_then(|rows| read_backlog(shared, height, &rows)))
}

/// Returns the backlogs after the heights from `oldest` to `newest`. One walk back reads each undo record once.
pub(crate) fn backlogs(shared: &Shared, oldest: Height, newest: Height) -> BTreeMap<Height, Backlog> {
    let mut backlogs = BTreeMap::new();
    if shared.chain.bus == Bus::None {
        return backlogs;
    }
    let mut rows = shared.state.rows_at(newest);
    for height in (oldest.get()..=newest.get()).rev().map(Height::new) {
        if height < newest {
            rows = rows.and_then(|rows| shared.state.rows_before(rows, height.next()));
        }
        let backlog = rows.as_ref().map_err(Clone::clone).and_then(|rows| read_backlog(shared, height, rows));
        backlogs.insert(height, or_empty(shared, backlog));
    }
    backlogs
}

fn or_empty(shared: &Shared, backlog: Result<Backlog, StateError>) -> Backlog {
    match backlog {
        Err(StateError::Ahead { .. } | StateError::Pruned { .. }) => Backlog::Empty,
        result => shared.or_halt(result).unwrap_or(Backlog::Empty),
    }
}

fn read_backlog(shared: &Shared, height: Height, rows: &dyn View) -> Result<Backlog, StateError> {
    let epoch = shared.state.decision(height)?.map(|decision| decision.epoch).unwrap_or_default();
    let parameters: Parameters = read(rows, &keys::single(Space::Parameters))?.unwrap_or_default();
    Ok(Backlog::new(publisher::backlog(&shared.chain, rows, epoch)?, parameters.backlog))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::test_node::TestNode;

    #[test]
    fn walk_back_gives_each_height_its_own_backlog() {
        let mut node = TestNode::new();
        let batch = node.batch(1, 1, &node.producer);
        node.apply_first_with(&Arc::default(), &[batch]);
        let found = backlogs(&node.shared, Height::ZERO, Height::new(1));
        assert_eq!(Vec::from_iter(found.into_values()), [Backlog::Empty, Backlog::Normal]);
    }
}
