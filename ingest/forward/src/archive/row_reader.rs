//! Decides for each height how `state_kv` is brought to that height.
//!
//! Nodes keep past states for a much shorter time than blocks. A height whose state no node keeps is archived without
//! rows. The first later height with a state gets a full load, and the heights after it get only their changes.

use std::collections::VecDeque;

use cybermesh_client::{RowChange, RowCursor, RowPage, RowSource, SourceError};
use cybermesh_proto::Height;
use cybermesh_proto::consensus::Decision;

use crate::sink::SinkError;

/// The first distance in heights between the oldest state and a repeated load. The distance doubles whenever pruning
/// overtakes a load, so a load of any duration below the retention ends at last.
const MARGIN_MIN: u64 = 64;

/// The source of one height's rows in `state_kv`.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum RowPlan {
    /// The height's changes.
    Changes(Vec<RowChange>),
    /// A full load that begins with this page.
    Load(RowPage),
    /// No node keeps the state.
    Skip,
}

pub(crate) struct RowReader<R> {
    source: R,
    /// The changes of the next heights of the batch. The source bounds their size.
    fetched: VecDeque<(Height, Vec<RowChange>)>,
    /// The lowest height at which a load is worth trying.
    load_from: Height,
    margin: u64,
}

impl<R: RowSource> RowReader<R> {
    pub(crate) fn new(source: R) -> Self {
        Self { source, fetched: VecDeque::new(), load_from: Height::ZERO, margin: 0 }
    }

    /// Supplies the changes of the next height, so that [`Self::plan`] need not fetch them.
    pub(crate) fn supply(&mut self, height: Height, changes: Vec<RowChange>) {
        self.fetched = VecDeque::from([(height, changes)]);
    }

    /// Plans the first of these consecutive decisions. `exact` says that `state_kv` is exact directly before it.
    pub(crate) async fn plan(&mut self, decisions: &[Decision], exact: bool) -> Result<RowPlan, SinkError> {
        let Some(decision) = decisions.first() else { return Ok(RowPlan::Skip) };
        if exact {
            self.margin = 0;
            match self.changes(decision.height, decisions).await {
                Ok(changes) => return Ok(RowPlan::Changes(changes)),
                Err(SourceError::Pruned { oldest }) => self.load_from = oldest,
                Err(error) => return Err(unavailable(decision, &error)),
            }
        }
        if decision.height < self.load_from {
            return Ok(RowPlan::Skip);
        }
        Ok(self.page(decision, None).await?.map_or(RowPlan::Skip, RowPlan::Load))
    }

    /// Returns a page of a load, or `None` if the nodes have pruned the state.
    pub(crate) async fn page(
        &mut self,
        decision: &Decision,
        from: Option<RowCursor>,
    ) -> Result<Option<RowPage>, SinkError> {
        match self.source.page(decision, from).await {
            Ok(page) => Ok(Some(page)),
            Err(SourceError::Pruned { oldest }) => {
                if from.is_some() {
                    self.margin = self.margin.saturating_mul(2).max(MARGIN_MIN);
                }
                self.load_from = Height::new(oldest.get().saturating_add(self.margin));
                Ok(None)
            }
            Err(error) => Err(unavailable(decision, &error)),
        }
    }

    async fn changes(
        &mut self,
        height: Height,
        decisions: &[Decision],
    ) -> Result<Vec<RowChange>, SourceError> {
        if self.fetched.front().is_none_or(|(first, _)| *first != height) {
            let lists = self.source.changes(decisions).await?;
            self.fetched = decisions.iter().map(|decision| decision.height).zip(lists).collect();
        }
        match self.fetched.pop_front() {
            Some((_, changes)) => Ok(changes),
            None => Err(SourceError::Unavailable("the answer is empty".to_owned())),
        }
    }
}

fn unavailable(decision: &Decision, error: &SourceError) -> SinkError {
    SinkError::Unavailable(format!(
        "no node proves the rules and scores of height {}: {error}",
        decision.height
    ))
}
