//! What a node keeps in mind: the newest certificates it was shown, and that it forgot, for as long as that matters.

use std::collections::BTreeMap;

use cybermesh_consensus::{Load, Message, RecordState, SafetyRecord};
use cybermesh_proto::limits::RESPONSE_BLOCKS_MAX;
use cybermesh_proto::{Epoch, View};

use super::Checker;

/// 18 views of statements are kept: one behind the present one, and 16 ahead.
const VIEWS_KEPT: usize = 18;
/// 4 kinds of statements at most in a view: proposal, vote, timeout, and one to spare.
const KINDS: usize = 4;

/// Views of the newest QC that each node was shown in its present incarnation, by epoch.
#[derive(Debug, Default)]
pub(super) struct ReceivedQcs(BTreeMap<(u32, u32), (Epoch, View)>);

impl Checker {
    /// A message that shows a QC which its receiver must keep (R6), whatever else it thinks of the message.
    pub(super) fn observe_qc(&mut self, node: u32, incarnation: u32, current: Epoch, message: &Message) {
        let qc = match message {
            Message::Timeout(one) => Some(&one.get().high_qc),
            Message::CatchUpResponse(one) => one.get().qc.as_ref(),
            _ => None,
        };
        if let Some(qc) = qc.filter(|qc| qc.epoch == current) {
            let shown = self.shown.0.entry((node, incarnation)).or_insert((qc.epoch, qc.view));
            *shown = (*shown).max((qc.epoch, qc.view));
        }
    }

    /// How much a core holds, in an epoch of n validators: whatever is sent to it, the bounds of its memory hold.
    pub fn loaded(&mut self, node: u32, n: usize, load: Load) {
        // Execution may lag behind by 4 K, and two answers of blocks more.
        let decided = 4 * self.chain.anchor_lag as usize + 2 * RESPONSE_BLOCKS_MAX;
        let bounds = [
            ("statements", load.statements, VIEWS_KEPT * KINDS * n),
            ("candidates", load.candidates, n),
            ("waiting", load.waiting, 16),
            ("decided blocks", load.decided, decided),
        ];
        for (what, count, most) in bounds {
            if count > most {
                self.violation(node, "memory-is-bounded", &format!("{count} {what}, at most {most}"));
            }
        }
    }

    /// A node writes its safety record.
    pub fn recorded(
        &mut self,
        node: u32,
        incarnation: u32,
        before: Option<&SafetyRecord>,
        record: &SafetyRecord,
        executed: Option<(Epoch, View)>,
    ) {
        let shown = self.shown.0.get(&(node, incarnation)).filter(|shown| shown.0 == record.epoch);
        if let Some((_, view)) = shown.filter(|shown| shown.1 > record.high_qc.view) {
            let what = format!("was shown a QC of view {view}, records {}", record.high_qc.view);
            self.violation(node, "the-newest-certificate-is-kept", &what);
        }
        let key = self.keys[node as usize];
        if let Some((_, view)) =
            self.last_view_before_loss(&key).filter(|forgotten| forgotten.0 == record.epoch)
            && record.state == RecordState::Fenced
            && record.fence < view
        {
            let what = format!("fence {}, and it signed in view {view} before it forgot", record.fence);
            self.violation(node, "fence-covers-signed-views", &what);
        }
        let Some(before) = before.filter(|before| before.state != RecordState::Intact) else {
            return;
        };
        if record.state != RecordState::Intact {
            return;
        }
        // R15: only an executed block of this epoch above the fence ends it, never another epoch.
        let ends = before.state == RecordState::Fenced
            && record.epoch == before.epoch
            && executed.is_some_and(|(epoch, view)| epoch == before.epoch && view > before.fence);
        if !ends {
            let what = format!("the mark goes: fence {}, {:?} before", before.fence, before.state);
            self.violation(node, "fence-is-not-lifted-early", &what);
        }
    }
}
