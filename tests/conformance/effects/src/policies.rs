//! Sets the policies of a test chain from the text of their files.

use cybermesh_model::policy::Policy;
use cybermesh_model::rows::Mode;
use cybermesh_proto::Code;

use crate::chain::TestChain;
use crate::items::governance;
use crate::system_items::set_policy;
use crate::trap;

/// A policy under which each strong finding of a key in the group `trusted` makes a rule for an
/// hour.
pub const TRUSTED: &str = r#"
policy:
  name: trusted
  version: 1
  tenant: "*"
  rules:
    - name: address
      condition: subject.score >= 8000 && "trusted" in producer.groups && subject.kind in ["ip", "cidr"]
      action: block
      for: 1h
    - name: other
      condition: subject.score >= 8000 && "trusted" in producer.groups && !(subject.kind in ["ip", "cidr"])
      action: quarantine
      for: 1h
"#;

/// Compiles a valid policy file.
#[must_use]
pub fn compiled(yaml: &str) -> Policy {
    match cybermesh_policy::parse(yaml) {
        Ok(file) => file.policy,
        Err(error) => panic!(
            "line {}, column {}: {}\n{yaml}",
            error.line, error.column, error.message
        ),
    }
}

impl TestChain {
    /// Decides a block after which every event of [`trap::EVENT_TYPE`] panics.
    pub fn set_trap(&mut self, now_ms: u64) {
        let outcome = self.set_policy(now_ms, &trap::policy(), Mode::Enabled);
        assert_eq!(outcome, Code::GovernanceApplied);
    }

    /// Decides a block that creates or replaces the policy of this file, and returns the outcome.
    pub fn set_policy(&mut self, now_ms: u64, yaml: &str, mode: Mode) -> Code {
        let policy = compiled(yaml);
        let action = set_policy(&policy, self.revision_of(&policy.id), mode);
        let height = self.parent.height.get();
        let item = governance(
            self.chain.id,
            self.until_ms(),
            u64::MAX - height,
            action,
            &["admin-1", "admin-2"],
        );
        self.block(now_ms, vec![item])[0]
    }
}
