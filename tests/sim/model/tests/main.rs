//! Runs a short model check, and tests that its reductions lose no behaviour.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::collections::HashSet;
use std::hash::Hash;
use std::sync::{Arc, Mutex};

use cybermesh_checker::blocks::BlockNo;
use cybermesh_checker::keys::short;
use cybermesh_checker::local::{Local, Sent};
use cybermesh_checker::model::{State, World};
use cybermesh_checker::pool::Pool;
use cybermesh_checker::run::explore;
use cybermesh_checker::setting::{Search, Setting, States};
use cybermesh_checker::steps::{Step, turn_of};
use cybermesh_checker::worlds;
use stateright::{Checker, Model, Property};

#[test]
fn four_validators_with_one_byzantine_never_fork() {
    for faulty in 0..4 {
        let outcome = explore(&Setting::new(4, &[faulty], 3));
        assert!(
            outcome.passed() && outcome.complete,
            "{}\n{:#?}",
            outcome.summary(),
            outcome.schedule
        );
    }
}

#[test]
fn message_by_message_in_any_order_nothing_breaks() {
    let outcome = explore(&Setting::new(4, &[1], 2).in_any_order(5));
    assert!(
        outcome.passed(),
        "{}\n{:#?}",
        outcome.summary(),
        outcome.schedule
    );
}

#[test]
fn too_many_byzantine_validators_fork() {
    let outcome = explore(&worlds::too_many_byzantine());
    assert!(outcome.passed(), "{}", outcome.summary());
    let decisions = outcome
        .schedule
        .iter()
        .filter(|line| line.contains("DECIDES"));
    assert!(decisions.count() >= 2, "{:#?}", outcome.schedule);
}

/// A model that records a projection of each visited state.
struct Recording<T> {
    world: World,
    note: fn(&World, &State) -> T,
    seen: Arc<Mutex<HashSet<T>>>,
}

impl<T: Hash + Eq> Model for Recording<T> {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let first = self.world.init_states();
        self.seen
            .lock()
            .unwrap()
            .extend(first.iter().map(|state| (self.note)(&self.world, state)));
        first
    }

    fn actions(&self, state: &State, actions: &mut Vec<Step>) {
        self.world.actions(state, actions);
    }

    fn next_state(&self, last: &State, step: Step) -> Option<State> {
        let next = self.world.next_state(last, step)?;
        self.seen
            .lock()
            .unwrap()
            .insert((self.note)(&self.world, &next));
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        // An unreachable property keeps the search from ending early.
        vec![Property::sometimes("the end", |_, _| false)]
    }
}

fn recorded<T: Hash + Eq + Send + 'static>(
    world: World,
    note: fn(&World, &State) -> T,
) -> HashSet<T> {
    let seen = Arc::new(Mutex::new(HashSet::new()));
    let depth = world.setting.depth;
    let mut builder = Recording {
        world,
        note,
        seen: seen.clone(),
    }
    .checker();
    if let Some(depth) = depth {
        builder = builder.target_max_depth(depth + 2);
    }
    drop(builder.spawn_bfs().join());
    core::mem::take(&mut *seen.lock().unwrap())
}

fn locals(world: &World, state: &State) -> Vec<Arc<Local>> {
    let arena = world.arena();
    state
        .locals
        .iter()
        .map(|local| arena.get(*local).clone())
        .collect()
}

/// Returns the key that a state has if no further validator acts in its view. Interchangeable
/// validators act in the order of their indexes, so two merged states may pass through different
/// keys within a view.
fn short_key(world: &World, state: &State) -> Vec<u16> {
    let locals = locals(world, state);
    let arena = world.arena();
    let pool = Pool::of(&world.setting, arena.quorum, &locals, &arena.blocks);
    let after_all = turn_of(&world.setting, state.turn.view(), world.setting.n);
    short(&world.setting, &locals, after_all, &pool, &arena.blocks, 0)
}

/// Returns each validator's proposals, votes and timeouts, and the blocks that are decidable in
/// either way.
fn sent(world: &World, state: &State) -> (Vec<Vec<Sent>>, Vec<BlockNo>) {
    let locals = locals(world, state);
    let arena = world.arena();
    let pool = Pool::of(&world.setting, arena.quorum, &locals, &arena.blocks);
    let history = |local: &Arc<Local>| {
        local
            .sent
            .iter()
            .copied()
            .filter(|sent| !matches!(sent, Sent::Attested(_)))
            .collect()
    };
    (
        locals.iter().map(history).collect(),
        pool.decidable().collect(),
    )
}

#[test]
fn state_reduction_reaches_the_same_keys() {
    for faulty in [0, 1, 2] {
        let shortened = Setting::new(4, &[faulty], 2);
        let full = Setting {
            states: States::Full,
            ..shortened.clone()
        };
        let world = World::new(shortened);
        let by_full = recorded(world.with_setting(full), short_key);
        let by_short = recorded(world, short_key);
        assert!(
            by_short.len() > 100 && by_short == by_full,
            "{} and {}",
            by_short.len(),
            by_full.len()
        );
    }
}

#[test]
fn order_by_view_reaches_all_sent_statements() {
    // In one fully explored view, both searches send the same statements.
    for faulty in [0, 2, 3] {
        let by_view = Setting {
            states: States::Full,
            ..Setting::new(4, &[faulty], 1)
        };
        let any = Setting {
            search: Search::AnyCertified,
            ..by_view.clone()
        };
        let world = World::new(by_view);
        let (in_any_order, in_order) = (
            recorded(world.with_setting(any), sent),
            recorded(world, sent),
        );
        assert!(
            in_order.len() > 20 && in_order == in_any_order,
            "{} histories",
            in_order.len()
        );
        assert!(
            in_order.iter().any(|(_, decidable)| !decidable.is_empty()),
            "attestations must decide a block"
        );
    }
    // In two views, the depth-limited unordered search finds no additional history.
    let by_view = Setting {
        states: States::Full,
        symmetric: false,
        ..Setting::new(4, &[1], 2)
    };
    let any = Setting {
        symmetric: false,
        ..by_view.clone().in_any_order(5)
    };
    let certified = Setting {
        search: Search::AnyCertified,
        depth: Some(6),
        ..any.clone()
    };
    let world = World::new(by_view);
    let mut in_any_order = recorded(world.with_setting(any), sent);
    in_any_order.extend(recorded(world.with_setting(certified), sent));
    let in_order = recorded(world, sent);
    let new = in_any_order.difference(&in_order).next();
    assert!(
        in_any_order.len() > 1000 && new.is_none(),
        "{} histories; missing from the ordered search: {new:?}",
        in_any_order.len()
    );
}
