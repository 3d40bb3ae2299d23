//! Finds the newest finding and the newest automatic ban, whose ages show at a glance whether the
//! whole path works.
//!
//! Each search reads one page of the blocks since the previous search. After a start, a result that
//! lies beyond the first page stays unknown until a newer one comes.

use cybermesh_executor::tree::TreeView as _;
use cybermesh_node_api::health::monitor::Newest;
use cybermesh_proto::Code;
use cybermesh_proto::event_type::{is_evidence, is_exempt};
use cybermesh_state::store::search::{
    Column, Condition, Hit, Order, Paging, Query, SLICE_BYTES, Table, events, rules,
};
use cybermesh_state::{StateError, StateReader};

/// An automatic ban is found behind up to 1,000 newer ones by operators.
const BANS_MAX: usize = 1000;

#[derive(Default)]
pub(super) struct Search {
    pub(super) found: Newest,
    /// The time of the newest block that the last search has covered.
    searched_ms: u64,
}

impl Search {
    /// `chain_ms` is the time of a block that the state has.
    pub(super) fn update(&mut self, state: &StateReader, chain_ms: u64) -> Result<(), StateError> {
        let is_finding = Condition::new(events::TYPE, |_, kind| {
            str::from_utf8(kind).is_ok_and(|kind| !is_exempt(kind) && !is_evidence(kind))
        });
        let applied = [Code::EventApplied, Code::EventAppliedLate];
        let is_applied = Condition::one_of(
            events::OUTCOME,
            applied.map(|code| code.number().to_be_bytes()),
        );
        let findings = self.page(state, Table::Events, vec![is_finding, is_applied], &[], 1)?;
        if let Some(hit) = findings.first() {
            self.found.newest_finding_ms = Some(hit.stamp.time_ms);
        }

        let is_ban = vec![rules::new_blocks()];
        for hit in self.page(state, Table::Rules, is_ban, &rules::COLUMNS, BANS_MAX)? {
            if rules::changed_rule(&hit)?.rule.origin.is_automatic() {
                self.found.newest_ban_ms = Some(hit.stamp.time_ms);
                break;
            }
        }
        self.searched_ms = chain_ms;
        Ok(())
    }

    fn page(
        &self,
        state: &StateReader,
        table: Table,
        conditions: Vec<Condition>,
        columns: &[Column],
        limit: usize,
    ) -> Result<Vec<Hit>, StateError> {
        let query = Query {
            table,
            tenants: state
                .current()
                .tree()
                .tenants()
                .map(str::to_owned)
                .collect(),
            times_ms: self.searched_ms..u64::MAX,
            newest: state.newest().height,
            conditions,
        };
        let paging = Paging {
            order: Order::NewestFirst,
            from: None,
            limit,
            budget: SLICE_BYTES,
            columns,
        };
        Ok(state.find(&query, &paging)?.hits)
    }
}
