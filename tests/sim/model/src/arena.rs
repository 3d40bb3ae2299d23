//! Interns local states and memoizes the transitions between them.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::sync::Arc;

use cybermesh_proto::consensus::Committee;

use crate::blocks::Blocks;
use crate::local::{Event, Local, StepContext};
use crate::messages::{committee, first_header};
use crate::setting::Setting;

/// The index of a local state in the arena.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LocalNo(u32);

/// Local states, the steps between them, and the blocks that they know.
#[derive(Debug)]
pub struct Arena {
    /// The blocks.
    pub blocks: Blocks,
    /// The quorum size of the code under test.
    pub quorum: usize,
    committee: Arc<Committee>,
    locals: Vec<Arc<Local>>,
    /// The local states by their hash. A core is large, so it is hashed only once.
    numbers: HashMap<u64, Vec<LocalNo>>,
    steps: HashMap<(LocalNo, Event), LocalNo>,
}

impl Arena {
    /// Creates the arena for a setting, and returns it with the initial states of the honest
    /// validators.
    #[must_use]
    pub fn new(setting: &Setting) -> (Self, Vec<LocalNo>) {
        let committee = Arc::new(committee(setting.n));
        let quorum = committee.quorum();
        let mut arena = Self {
            blocks: Blocks::new(first_header()),
            quorum,
            committee,
            locals: Vec::new(),
            numbers: HashMap::new(),
            steps: HashMap::new(),
        };
        let mut first = Vec::new();
        for member in setting.honest() {
            let local = Local::first(member, &mut arena.context());
            first.push(arena.number(local));
        }
        (arena, first)
    }

    fn context(&mut self) -> StepContext<'_> {
        StepContext {
            committee: &self.committee,
            blocks: &mut self.blocks,
        }
    }

    fn number(&mut self, local: Local) -> LocalNo {
        let hash = self.numbers.hasher().hash_one(&local);
        let mut same_hash = self.numbers.get(&hash).into_iter().flatten();
        if let Some(known) = same_hash.find(|known| **self.get(**known) == local) {
            return *known;
        }
        let number = LocalNo(u32::try_from(self.locals.len()).unwrap());
        self.locals.push(Arc::new(local));
        self.numbers.entry(hash).or_default().push(number);
        number
    }

    /// A local state by its number.
    #[must_use]
    pub fn get(&self, number: LocalNo) -> &Arc<Local> {
        &self.locals[usize::try_from(number.0).unwrap()]
    }

    /// Returns the number of local states.
    #[must_use]
    pub fn len(&self) -> usize {
        self.locals.len()
    }

    /// Returns whether the arena has no local state.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.locals.is_empty()
    }

    /// Returns the number of distinct transitions.
    #[must_use]
    pub fn steps(&self) -> usize {
        self.steps.len()
    }

    /// The local state after an event.
    pub fn after(&mut self, from: LocalNo, event: Event) -> LocalNo {
        if let Some(known) = self.steps.get(&(from, event)) {
            return *known;
        }
        let local = self.get(from).clone();
        let next = local.after(event, &mut self.context());
        let next = self.number(next);
        self.steps.insert((from, event), next);
        next
    }

    /// The local state after these events.
    pub fn after_all(&mut self, from: LocalNo, events: &[Event]) -> LocalNo {
        events.iter().fold(from, |at, event| self.after(at, *event))
    }

    /// Creates a block that a Byzantine leader could propose.
    pub fn forge(
        &mut self,
        parent: crate::blocks::BlockNo,
        view: u8,
        faulty: usize,
        variant: u8,
    ) -> crate::blocks::BlockNo {
        let make = crate::messages::MessageBuilder {
            committee: &self.committee,
            blocks: &self.blocks,
            to: faulty,
        };
        let header = make.header(parent, view, faulty, variant);
        self.blocks.add(&header, variant)
    }
}
