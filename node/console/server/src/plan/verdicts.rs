//! Plans an analyst's verdict on one event.
//!
//! The request has only the event's id. Its subject and tenant come from its receipt, so neither a
//! page nor a node can steer the verdict to another subject.

use cybermesh_answers::pb;
use cybermesh_model::rows::RuleRow;
use cybermesh_operator::{Session, Verdict, creator, summary};
use cybermesh_proto::{Digest, ItemId};
use cybermesh_service::Failure;
use tokio::time::timeout;

use super::{COMPARISON_TIMEOUT, Plan, Verb};

/// The effect in the preview of a verdict.
pub(super) const EFFECT: &str = "verdict";

impl Plan {
    /// Adds the verdict on the event with this id, and the rules that it ends.
    pub(super) async fn judge(
        &mut self,
        session: &mut Session,
        id: Option<&str>,
    ) -> Result<(), Failure> {
        let Some(id) = id.and_then(Digest::from_hex).map(ItemId) else {
            return Err(Failure::usage(
                "a verdict needs the whole id of an event",
                "open the event's page",
            ));
        };
        // A verdict acts in its key's whole tenant, so a narrower scope would hide rules that end.
        session.set_scope(None)?;
        self.subject = session.subject_of_finding(id).await?;
        self.cited = Some(id);
        self.preview.effect = EFFECT;

        let (verb, verdict) = if self.preview.action == Verb::ConfirmEvent {
            ("confirm", Verdict::CONFIRM)
        } else {
            let ended = session.ended_by_verdict(&self.subject, id).await?;
            self.preview.ends.extend(ended);
            ("refute", Verdict::FALSE_POSITIVE)
        };
        self.steps
            .push((format!("{verb} {id}"), verdict.event(&self.subject, id)));
        Ok(())
    }

    /// Warns of a rule that still blocks the subject after a false positive.
    pub(super) async fn add_hints_for_verdict(&mut self, session: &mut Session) {
        let (Verb::FalsePositiveEvent, Some(id)) = (self.preview.action, self.cited) else {
            return;
        };
        let stays = |rule: &RuleRow| rule.key_of_cited(id).is_none();
        match timeout(COMPARISON_TIMEOUT, session.strongest(&self.subject, stays)).await {
            Ok(Ok(Some(rule))) if rule.action.blocks() => {
                let rule = pb::Rule::from(&rule);
                self.warn(&format!(
                    "Still active, because it doesn't cite this event: {}, from {}.",
                    summary(&rule),
                    creator(&rule)
                ));
            }
            Ok(Ok(_)) => {}
            _ => self
                .warn("The other rules could not be read in time. One of them may still decide."),
        }
    }
}
