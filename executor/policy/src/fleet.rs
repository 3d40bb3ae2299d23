//! Shows what several hosts gain by deciding together: it rehearses their events once together, and
//! once for each host.
//!
//! An *attempt* is any event but a detector's ban. An attempt during a block counts as dropped. The
//! joint rehearsal does not see it, because a host that drops the packets logs nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use cybermesh_model::chain::Chain;
use cybermesh_model::policy::Policy;
use cybermesh_model::protected::Protected;
use cybermesh_model::rows::KeyRow;
use cybermesh_model::subject::Subject;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::wire::Text;

use crate::rehearsal::{ROWS_MAX, Rehearsal};
use crate::whatif::WhatIfError;

/// The type with which a detector reports that it has banned the subject on its own host.
const BAN: &str = "Ban.Requested.v1";
/// A block drops packets after 1 s. Agents need less, but many logs have only whole seconds.
const ENFORCEMENT_MS: u64 = 1000;
/// At most 1,000 hosts are rehearsed alone, because each rehearsal has its own copy of the
/// policies.
pub const HOSTS_MAX: usize = 1000;

/// What one subject has done.
#[derive(Clone, Debug, Default)]
pub struct Attacker {
    /// The number of its attempts.
    pub attempts: u64,
    /// The number of its attempts during a block.
    pub dropped: u64,
    /// Whether one host would have blocked it without the others, or has banned it.
    pub is_stopped_alone: bool,
    /// The numbers of the hosts that have seen it.
    pub hosts: BTreeSet<usize>,
}

/// The joint rehearsal, and that of each host.
pub struct Fleet<'a> {
    /// The rehearsal of all hosts together.
    pub together: Rehearsal<'a>,
    /// Each subject with an event.
    pub attackers: BTreeMap<Subject, Attacker>,
    /// The number of each host, by name.
    pub hosts: BTreeMap<String, usize>,
    /// The rehearsal of each host, or `None` if they have outgrown their limits.
    alone: Option<Vec<Rehearsal<'a>>>,
    /// The rows of these rehearsals.
    rows_alone: usize,
    chain: &'a Chain,
    policies: Vec<Policy>,
    key: KeyRow,
}

impl<'a> Fleet<'a> {
    /// Prepares rehearsals in which one key sends all events. If it is a host key, each host gets
    /// one like it.
    pub fn new(chain: &'a Chain, policies: Vec<Policy>, key: KeyRow) -> Result<Self, WhatIfError> {
        let keys = if key.role == Role::Host {
            let of_host = |number: usize| {
                let subject = Text::new(&number.to_string())?;
                Some(KeyRow {
                    subject,
                    ..key.clone()
                })
            };
            (0..HOSTS_MAX).filter_map(of_host).collect()
        } else {
            vec![key.clone()]
        };
        Ok(Self {
            together: Rehearsal::new(chain, policies.clone(), keys)?,
            attackers: BTreeMap::new(),
            hosts: BTreeMap::new(),
            alone: Some(Vec::new()),
            rows_alone: 0,
            chain,
            policies,
            key,
        })
    }

    /// Returns whether [`Attacker::is_stopped_alone`] is known.
    #[must_use]
    pub fn compares_hosts(&self) -> bool {
        self.alone.is_some()
    }

    /// Returns whether the `never_block` of a policy lists one of the subjects.
    #[must_use]
    pub fn has_spared_subject(&self) -> bool {
        let listed = self
            .policies
            .iter()
            .flat_map(|policy| policy.never_block.iter().cloned());
        let spared = Protected::of(listed.collect());
        self.attackers.keys().any(|subject| spared.lists(subject))
    }

    /// Rehearses the next event, which this host has seen. An *echo* is the second report of one
    /// attempt.
    pub fn event(&mut self, event: Event, host: &str, is_echo: bool) -> Result<(), WhatIfError> {
        let Some(subject) = Subject::parse(&event.entity_kind, &event.entity_value) else {
            return Ok(());
        };
        if self.attackers.len() > ROWS_MAX {
            return Err(WhatIfError::TooLarge(ROWS_MAX));
        }
        let host = self.number_of(host)?;
        let key = match self.key.role {
            // The hosts beyond the limit share the last key.
            Role::Host => host.unwrap_or(HOSTS_MAX - 1),
            _ => 0,
        };

        let is_ban = event.r#type == BAN;
        let is_dropped = !is_ban && self.is_dropped(&subject, key, event.created_at_ms);
        let attacker = self.attackers.entry(subject.clone()).or_default();
        if let Some(host) = host {
            attacker.hosts.insert(host);
        }
        if is_ban {
            attacker.is_stopped_alone = true;
        } else if !is_echo {
            attacker.attempts += 1;
            attacker.dropped += u64::from(is_dropped);
        }

        // Encoding an event costs as much as applying it, so both rehearsals share that work.
        let signed = self.together.sign(event, key)?;

        // Once one host has stopped the subject, its further events cannot change that answer.
        if !attacker.is_stopped_alone
            && let Some(host) = host
            && let Some(rehearsals) = &mut self.alone
            && let Some(alone) = rehearsals.get_mut(host)
        {
            self.rows_alone -= alone.rows;
            let fits = alone.apply(&signed).is_ok();
            self.rows_alone += alone.rows;
            attacker.is_stopped_alone = alone.blocks_of(&subject).is_some();

            // Beyond the limit only the comparison is given up. The joint rehearsal goes on.
            if !fits || self.rows_alone > ROWS_MAX {
                self.alone = None;
            }
        }

        // A host that drops the packets logs nothing, so the policies would not see this event.
        if !is_dropped {
            self.together.apply(&signed)?;
            attacker.is_stopped_alone |= self.together.host_blocks_of(&subject).is_some();
        }
        Ok(())
    }

    /// Returns the number of a host, or `None` if too many came before it.
    fn number_of(&mut self, host: &str) -> Result<Option<usize>, WhatIfError> {
        if let Some(number) = self.hosts.get(host) {
            return Ok(Some(*number));
        }
        let number = self.hosts.len();
        if number == HOSTS_MAX {
            self.alone = None;
            return Ok(None);
        }

        self.hosts.insert(host.to_owned(), number);
        // With host keys, the joint rehearsal has each host's own rules.
        if let Some(alone) = &mut self.alone
            && self.key.role != Role::Host
        {
            alone.push(Rehearsal::new(
                self.chain,
                self.policies.clone(),
                vec![self.key.clone()],
            )?);
        }
        Ok(Some(number))
    }

    /// Returns whether the agent of the host with this key drops the subject's packets at this
    /// time. Only addresses send packets.
    fn is_dropped(&self, subject: &Subject, key: usize, time_ms: u64) -> bool {
        let of_tenant = self
            .together
            .blocks_of(subject)
            .and_then(|blocks| blocks.periods_ms.values().next());
        let of_host = self.together.host_blocks_of(subject).and_then(|blocks| {
            blocks
                .periods_ms
                .get(&Text::new(&format!("{}/{key}", self.key.tenant))?)
        });
        let is_enforced = |period_ms: &Range<u64>| {
            (period_ms.start.saturating_add(ENFORCEMENT_MS)..period_ms.end).contains(&time_ms)
        };
        subject.net().is_some() && of_tenant.into_iter().chain(of_host).any(is_enforced)
    }
}
