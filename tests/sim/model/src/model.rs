//! The `stateright` model: states, transitions and properties.

use std::hash::{Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard};

use stateright::{Model, Property};

use crate::arena::{Arena, LocalNo};
use crate::keys::{Key, short};
use crate::local::Local;
use crate::pool::Pool;
use crate::properties::{self, Finding};
use crate::setting::{Setting, States};
use crate::steps::{Finder, Step, Turn};

/// The local states of the honest validators, which also determine all sent messages.
#[derive(Clone, Debug)]
pub struct State {
    /// The local state of each honest validator.
    pub locals: Vec<LocalNo>,
    /// The position of the last step in the order by view.
    pub turn: Turn,
    /// The key by which states are compared.
    pub key: Key,
    findings: u16,
}

impl PartialEq for State {
    fn eq(&self, other: &Self) -> bool {
        self.key == other.key
    }
}

impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.key.hash(hasher);
    }
}

impl State {
    /// Returns whether `finding` applies to this state.
    #[must_use]
    pub fn has(&self, finding: Finding) -> bool {
        self.findings & finding.bit() != 0
    }
}

/// A bounded model of a cluster.
#[derive(Debug)]
pub struct World {
    /// The parameters of the model.
    pub setting: Setting,
    arena: Arc<Mutex<Arena>>,
    first: Vec<LocalNo>,
}

impl World {
    /// Creates a model in its initial state.
    #[must_use]
    pub fn new(setting: Setting) -> Self {
        let (arena, first) = Arena::new(&setting);
        Self {
            setting,
            arena: Arc::new(Mutex::new(arena)),
            first,
        }
    }

    /// Returns the same model with other search settings. Both models share an arena, so their
    /// state numbers are comparable.
    #[must_use]
    pub fn with_setting(&self, setting: Setting) -> Self {
        let same = |setting: &Setting| (setting.n, setting.byzantine.clone());
        assert_eq!(
            same(&setting),
            same(&self.setting),
            "the settings must have the same validators"
        );
        Self {
            setting,
            arena: self.arena.clone(),
            first: self.first.clone(),
        }
    }

    /// Local states, steps and blocks found so far.
    pub fn arena(&self) -> MutexGuard<'_, Arena> {
        self.arena.lock().unwrap()
    }

    fn state(&self, arena: &Arena, locals: Vec<LocalNo>, turn: Turn) -> State {
        let all = resolved(arena, &locals);
        let pool = Pool::of(&self.setting, arena.quorum, &all, &arena.blocks);
        let findings = properties::evaluate(&all, &pool, &arena.blocks);
        let key = match self.setting.states {
            States::Full => Key::Full(locals.clone(), turn),
            States::Short => Key::Short(short(
                &self.setting,
                &all,
                turn,
                &pool,
                &arena.blocks,
                findings,
            )),
        };
        State {
            locals,
            turn,
            key,
            findings,
        }
    }
}

fn resolved(arena: &Arena, locals: &[LocalNo]) -> Vec<Arc<Local>> {
    locals
        .iter()
        .map(|local| arena.get(*local).clone())
        .collect()
}

impl Model for World {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![self.state(&self.arena(), self.first.clone(), Turn::default())]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Step>) {
        let mut arena = self.arena();
        let pool = Pool::of(
            &self.setting,
            arena.quorum,
            &resolved(&arena, &state.locals),
            &arena.blocks,
        );
        let (locals, turn) = (state.locals.as_slice(), state.turn);
        Finder {
            setting: &self.setting,
            arena: &mut arena,
            pool: &pool,
            locals,
            turn,
        }
        .all(actions);
    }

    fn next_state(&self, last: &State, step: Step) -> Option<State> {
        let mut locals = last.locals.clone();
        *locals.get_mut(step.validator)? = step.to;
        Some(self.state(&self.arena(), locals, step.turn))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(Finding::Fork.name(), |_, state: &State| {
                !state.has(Finding::Fork)
            }),
            Property::always(Finding::TwoVotes.name(), |_, state: &State| {
                !state.has(Finding::TwoVotes)
            }),
            Property::always(Finding::LockLost.name(), |_, state: &State| {
                !state.has(Finding::LockLost)
            }),
            Property::always(Finding::AttestedAfterTimeout.name(), |_, state: &State| {
                !state.has(Finding::AttestedAfterTimeout)
            }),
            Property::always(Finding::Overruled.name(), |_, state: &State| {
                !state.has(Finding::Overruled)
            }),
            Property::always(Finding::Stopped.name(), |_, state: &State| {
                !state.has(Finding::Stopped)
            }),
            Property::sometimes(Finding::Decided.name(), |_, state: &State| {
                state.has(Finding::Decided)
            }),
            Property::sometimes(Finding::DecidedByAll.name(), |_, state: &State| {
                state.has(Finding::DecidedByAll)
            }),
            Property::sometimes(Finding::DecidedAfterTimeout.name(), |_, state: &State| {
                state.has(Finding::DecidedAfterTimeout)
            }),
            Property::sometimes(Finding::DecidedByQcs.name(), |_, state: &State| {
                state.has(Finding::DecidedByQcs)
            }),
            Property::sometimes(Finding::DecidedByAttestations.name(), |_, state: &State| {
                state.has(Finding::DecidedByAttestations)
            }),
            Property::sometimes(Finding::AttestedOnAttested.name(), |_, state: &State| {
                state.has(Finding::AttestedOnAttested)
            }),
        ]
    }
}
