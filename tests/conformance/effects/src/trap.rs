//! Makes the executor panic in the middle of an event, from outside.
//!
//! An event is charged to its quotas last, after all its other writes. A policy gives one type of
//! event a quota, and the store panics when the executor reads that quota's row.

use cybermesh_executor::tree::memory::MemoryStore;
use cybermesh_executor::tree::{Tree, TreeView};
use cybermesh_model::rows::Space;
use cybermesh_model::view::{RawRow, Result, View};

/// The type of the events that panic once the trap is set.
pub const EVENT_TYPE: &str = "Test.Panic.v1";
/// The message of the panic.
pub const MESSAGE: &str = "the test's trap has sprung";

/// The name of the policy, which is part of the key of its quota's row.
const POLICY: &str = "a-trap";

/// Returns the policy file that sets the trap.
pub(crate) fn policy() -> String {
    format!(
        r#"policy: {{name: {POLICY}, version: 1, tenant: "*",
            quotas: [{{per: producer, condition: 'event.type == "{EVENT_TYPE}"', events: 1/s}}]}}"#
    )
}

/// A store that panics at a read of the trap's row.
pub(crate) struct Trapped<'a>(pub(crate) &'a MemoryStore);

impl View for Trapped<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        if Space::of(key) == Some(Space::Usage) && String::from_utf8_lossy(key).contains(POLICY) {
            std::panic::panic_any(MESSAGE);
        }
        self.0.get(key)
    }

    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<RawRow>> {
        self.0.first(from, below)
    }
}

impl TreeView for Trapped<'_> {
    fn tree(&self) -> &Tree {
        self.0.tree()
    }
}
