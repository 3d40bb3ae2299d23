//! Enumerates the enabled steps of a state: message deliveries and timer expiries.
//!
//! # Why the order by view is complete
//!
//! A step belongs to the view that its validator is in afterwards. A step depends only on messages of earlier
//! views, and on the proposal that the leader of its own view sends first. Every schedule can therefore be
//! sorted by (view, leader first, index) without changing the sequence of any validator's inputs and outputs.
//! The sorted schedules reach every combination of local histories.
//!
//! A step in which a validator neither sends nor decides only adds knowledge. Such a step can be delayed
//! until just before the validator's next statement. For the same reason, deciding steps can follow all
//! sending steps.

use crate::arena::{Arena, LocalNo};
use crate::blocks::{BlockNo, TcSummary};
use crate::local::{Event, Timeout};
use crate::pool::Pool;
use crate::setting::{Search, Setting};

/// The position of a step in the order (view, leader first, index).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Turn {
    view: u8,
    rank: u8,
}

impl Turn {
    /// The view.
    #[must_use]
    pub const fn view(self) -> u8 {
        self.view
    }
}

/// The turn of a validator in a view.
#[must_use]
pub fn turn_of(setting: &Setting, view: u8, member: usize) -> Turn {
    let leads = view <= setting.views && setting.leader(view) == member;
    let rank = if leads { 0 } else { u8::try_from(member).unwrap_or(u8::MAX).saturating_add(1) };
    Turn { view, rank }
}

/// A transition of one honest validator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Step {
    /// The position of the validator among the honest validators.
    pub validator: usize,
    /// The inputs, in order.
    pub events: Vec<Event>,
    /// The resulting local state.
    pub to: LocalNo,
    /// The position of the step in the order by view.
    pub turn: Turn,
}

/// Finds the steps of one state.
pub struct Finder<'a> {
    /// The parameters of the model.
    pub setting: &'a Setting,
    /// The local states.
    pub arena: &'a mut Arena,
    /// The messages sent so far.
    pub pool: &'a Pool,
    /// The honest validators' states.
    pub locals: &'a [LocalNo],
    /// The position of the last step.
    pub turn: Turn,
}

impl Finder<'_> {
    /// Appends all enabled steps.
    pub fn all(&mut self, steps: &mut Vec<Step>) {
        for validator in 0..self.locals.len() {
            if self.arena.get(self.locals[validator]).stopped {
                continue;
            }
            match self.setting.search {
                Search::ByView => self.by_view(validator, steps),
                Search::Any | Search::AnyCertified => self.any(validator, steps),
            }
        }
    }

    fn by_view(&mut self, validator: usize, steps: &mut Vec<Step>) {
        let local = self.arena.get(self.locals[validator]).clone();
        let last = self.setting.views;
        for view in local.view().max(self.turn.view)..=last {
            let turn = turn_of(self.setting, view, local.me);
            if turn < self.turn {
                continue;
            }
            for (block, tc) in self.proposals(view, local.me) {
                self.try_sending(validator, vec![Event::Proposal(block, tc)], turn, steps);
            }
            for mut events in self.ways_into(view) {
                if self.setting.leader(view) == local.me {
                    let events = [events.as_slice(), &[Event::ProposeTimer]].concat();
                    self.try_sending(validator, events, turn, steps);
                }
                events.push(Event::ViewTimer);
                self.try_sending(validator, events, turn, steps);
            }
        }
        self.try_deciding(validator, steps);
    }

    /// Returns the sequences of certificates with which a validator can enter a view.
    fn ways_into(&self, view: u8) -> Vec<Vec<Event>> {
        let mut ways = vec![Vec::new()];
        let certified = |below: u8| {
            let blocks = &self.arena.blocks;
            let fits = move |block: &&BlockNo| **block != BlockNo::ROOT && blocks.view(**block) < below;
            self.pool.certified.iter().filter(fits).copied()
        };
        ways.extend(certified(view).map(|block| vec![Event::Certificate(block)]));
        for tc in self.pool.tcs_of(view.saturating_sub(1), &self.arena.blocks) {
            let claim = self.arena.blocks.view(tc.claim);
            ways.push(vec![Event::Tc(tc)]);
            let newer = certified(view).filter(|block| self.arena.blocks.view(*block) > claim);
            ways.extend(newer.map(|block| vec![Event::Certificate(block), Event::Tc(tc)]));
        }
        ways
    }

    /// Adds a step if the validator ends in the view of `turn` and sends a new statement.
    fn try_sending(&mut self, validator: usize, events: Vec<Event>, turn: Turn, steps: &mut Vec<Step>) {
        let from = self.locals[validator];
        let to = self.arena.after_all(from, &events);
        let (before, after) = (self.arena.get(from), self.arena.get(to));
        let sent = after.sent.len() > before.sent.len() || after.stopped;
        if sent
            && after.view() == turn.view
            && steps.iter().all(|step| (step.validator, step.to) != (validator, to))
        {
            steps.push(Step { validator, events, to, turn });
        }
    }

    /// Adds the final steps, in which a validator decides a block that no validator has decided yet.
    fn try_deciding(&mut self, validator: usize, steps: &mut Vec<Step>) {
        let from = self.locals[validator];
        let turn = turn_of(self.setting, self.setting.views.saturating_add(1), self.arena.get(from).me);
        if turn < self.turn {
            return;
        }
        let decided: Vec<_> =
            self.locals.iter().flat_map(|local| self.arena.get(*local).decided.clone()).collect();
        for block in self.pool.certified.iter().filter(|block| **block != BlockNo::ROOT) {
            let events = vec![Event::Certificate(*block)];
            let to = self.arena.after_all(from, &events);
            let new = self.arena.get(to).decided.iter().any(|block| !decided.contains(block));
            if new && steps.iter().all(|step| (step.validator, step.to) != (validator, to)) {
                steps.push(Step { validator, events, to, turn });
            }
        }
    }

    /// Returns the honest leader's proposals of a view, or all proposals that a Byzantine leader can build.
    fn proposals(&mut self, view: u8, to: usize) -> Vec<(BlockNo, Option<TcSummary>)> {
        let leader = self.setting.leader(view);
        if leader == to {
            return Vec::new();
        }
        if !self.setting.byzantine.contains(&leader) {
            let of_view = |block: BlockNo| self.arena.blocks.view(block) == view;
            return self.pool.proposed.iter().filter(|(block, _)| of_view(*block)).copied().collect();
        }
        let entries = self.pool.tcs_of(view.saturating_sub(1), &self.arena.blocks);
        let mut found = Vec::new();
        for parent in self.pool.certified.clone() {
            let at = self.arena.blocks.view(parent);
            if at >= view {
                continue;
            }
            for variant in 0..self.setting.variants {
                let block = self.arena.forge(parent, view, leader, variant);
                if at.saturating_add(1) == view {
                    found.push((block, None));
                } else {
                    found.extend(entries.iter().map(|tc| (block, Some(*tc))));
                }
                // Variants are interchangeable, so the next variant is offered only after this variant has a
                // vote.
                if self.setting.symmetric && !self.pool.votes.contains_key(&block) {
                    break;
                }
            }
        }
        found
    }

    fn any(&mut self, validator: usize, steps: &mut Vec<Step>) {
        let from = self.locals[validator];
        let local = self.arena.get(from).clone();
        let mut events = Vec::new();
        if local.view() <= self.setting.views {
            events.push(Event::ViewTimer);
            if self.setting.leader(local.view()) == local.me {
                events.push(Event::ProposeTimer);
            }
        }
        for view in 1..=self.setting.views {
            events.extend(
                self.proposals(view, local.me).into_iter().map(|(block, tc)| Event::Proposal(block, tc)),
            );
            events.extend(self.pool.tcs_of(view, &self.arena.blocks).into_iter().map(Event::Tc));
        }
        let certified = self.pool.certified.iter().filter(|block| **block != BlockNo::ROOT);
        events.extend(certified.map(|block| Event::Certificate(*block)));
        if self.setting.search == Search::Any {
            self.votes_and_timeouts(local.me, &mut events);
        }
        for event in events {
            let to = self.arena.after(from, event);
            if to != from && steps.iter().all(|step| (step.validator, step.to) != (validator, to)) {
                steps.push(Step { validator, events: vec![event], to, turn: Turn::default() });
            }
        }
    }

    /// Adds the individual honest votes and timeouts, and the statements that Byzantine validators can add.
    fn votes_and_timeouts(&self, me: usize, events: &mut Vec<Event>) {
        let member = |index: &usize| u8::try_from(*index).unwrap_or(u8::MAX);
        for (block, voters) in &self.pool.votes {
            let honest = voters.iter().filter(|voter| **voter != me);
            let all = honest.chain(&self.setting.byzantine);
            events.extend(all.map(|voter| Event::Vote(member(voter), *block)));
        }
        let others = self.pool.timeouts.iter().filter(|(author, _)| *author != me);
        events.extend(others.map(|(author, timeout)| Event::Timeout(member(author), *timeout)));
        for view in 1..=self.setting.views {
            for timeout in self.forged_timeouts(view) {
                events.extend(
                    self.setting.byzantine.iter().map(|faulty| Event::Timeout(member(faulty), timeout)),
                );
            }
        }
    }

    /// Returns a timeout for each combination of a certified claim and an entry certificate.
    fn forged_timeouts(&self, view: u8) -> Vec<Timeout> {
        let blocks = &self.arena.blocks;
        let entries = self.pool.tcs_of(view.saturating_sub(1), blocks);
        let mut found = Vec::new();
        for claim in self.pool.certified.iter().filter(|block| blocks.view(**block) < view) {
            if blocks.view(*claim).saturating_add(1) == view {
                found.push(Timeout { view, claim: *claim, entry: None });
            } else {
                let with = |entry: &TcSummary| Timeout { view, claim: *claim, entry: Some(*entry) };
                found.extend(entries.iter().map(with));
            }
        }
        found
    }
}
