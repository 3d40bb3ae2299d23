//! Enforces the default quota and the quotas of policies: rates, the most urgent lane, and the
//! weights of tenants.
//!
//! The chain counts the decided events. [`Allowances`] attaches this usage to each submitted event,
//! and the pool adds its own undecided events ([`Undecided`]). The usage must come from the height
//! that the pool has applied last, so that every event counts exactly once.
//!
//! A bundle passes a quota if the first event to which the quota applies fits. The pool then
//! charges all such events, so a bundle may overdraw a quota once.
//!
//! Commands count like findings, except lifts and kill switches, which no quota refuses.
//!
//! Only checked items get here, so a forged event uses no quota. A restart forgets the undecided
//! events. The chain still counts them, and the producer repays the excess.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use cybermesh_executor::charged_bytes;
use cybermesh_model::active_policies::ActivePolicies;
use cybermesh_model::condition::Facts;
use cybermesh_model::parameters::{HOST_RATE, Parameters};
use cybermesh_model::policy::{Priority, Quota, Rate};
use cybermesh_model::rows::{Account, Key, KeyRow, Meter, Policies, Row, Space, Usage, keys, read};
use cybermesh_model::subject::Subject;
use cybermesh_model::view::{View, ViewError};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::event_type::{REMEDIES, is_reserved, is_unnumbered};
use cybermesh_proto::{Code, Height, Refusal};

use crate::checked::{Charge, ChargedEvent, CheckedItem, Lane, Owner};
use crate::rules::Size;

/// The cache is emptied at 4,096 tenants. A tenant without quotas takes about 400 bytes.
const TENANTS_MAX: usize = 4096;

/// The outcomes of events that were ordered, but used no sequence number. The chain does not count
/// them against a quota, because anyone could replay such an event.
const UNBILLED_OUTCOMES: [Code; 4] = [
    Code::EventSeqUsed,
    Code::EventSeqTaken,
    Code::EventWindowFull,
    Code::EventTooManyStreams,
];

/// The cached default quota, and the policies that have quotas or a weight. The owner resets the
/// cache when governance has changed the state.
#[derive(Debug, Default)]
pub(crate) struct Allowances {
    /// The parameters and the row of `*`, which all tenants share.
    shared: Option<(Parameters, Policies)>,
    tenants: BTreeMap<Arc<str>, Arc<TenantLimits>>,
}

#[derive(Debug)]
struct TenantLimits {
    parameters: Parameters,
    policies: ActivePolicies,
}

impl Allowances {
    /// Gives each item its tenant's weight, and each limited bundle its lane and its charges.
    /// `view` shows the state after `applied`.
    pub(crate) fn attach(
        &mut self,
        view: &dyn View,
        applied: Height,
        now_ms: u64,
        items: &mut [CheckedItem],
    ) -> Result<(), ViewError> {
        let mut key_rows = BTreeMap::new();
        let mut usages = BTreeMap::new();
        for item in items {
            let Owner::Key(tenant, kid) = item.info().owner.clone() else {
                continue;
            };
            let limits = self.limits_of(view, &tenant)?;
            let TenantLimits {
                parameters,
                policies,
            } = &*limits;
            let bundle = item.item().bundle().cloned();
            let info = item.info_mut();
            info.weight = policies.weight();
            let Some(bundle) = bundle else { continue };

            // The executor refuses the event of a key that has ended, and charges nothing.
            let key_row =
                read_once::<KeyRow>(view, &mut key_rows, keys::by_kid(Space::Keys, &kid))?;
            let Some(key_row) = key_row else { continue };
            let Some(terms) = key_row.at(applied.next()) else {
                continue;
            };

            let default_quota = &parameters.default_quota(key_row.role);
            for signed in bundle.events() {
                // No quota refuses the events of agents and sources, a lift or the kill switch.
                let event = signed.event();
                if is_unnumbered(&event.r#type) || REMEDIES.contains(&event.r#type.as_str()) {
                    continue;
                }

                let is_command = is_reserved(&event.r#type);
                let subject = Subject::parse(&event.entity_kind, &event.entity_value);
                // A rejected event costs more bytes, for its dead letter. An invalid subject is the
                // only rejection that admission foresees.
                let charged = ChargedEvent {
                    index: signed.index(),
                    bytes: charged_bytes(signed, subject.is_some()),
                };

                let producer = key_row.subject.as_str();
                let facts = Facts::new(
                    event,
                    subject.as_ref(),
                    producer,
                    &terms.groups,
                    terms.standing_bp,
                );
                for (account, quota) in
                    policies.quotas(default_quota, &facts, (kid, key_row.role), is_command)
                {
                    if !is_command {
                        // The strictest priority applies to the whole bundle. Otherwise, one event
                        // could carry all others into a lane that their quota forbids.
                        info.lane = info.lane.max(most_urgent_lane(quota.priority));
                    }

                    // All events of the bundle that use the same account share one charge.
                    match info
                        .charges
                        .iter_mut()
                        .find(|charge| charge.usage.account == account)
                    {
                        Some(charge) => charge.events.push(charged),
                        None => {
                            let key = keys::usage(&tenant, &account);
                            let stored = read_once::<Usage>(view, &mut usages, key.clone())?;
                            let usage = current_usage(account, quota, stored);
                            info.charges.push(Charge {
                                key,
                                usage,
                                now_ms,
                                events: vec![charged],
                            });
                        }
                    }
                }
            }
        }
        Ok(())
    }

    fn limits_of(
        &mut self,
        view: &dyn View,
        tenant: &Arc<str>,
    ) -> Result<Arc<TenantLimits>, ViewError> {
        if let Some(limits) = self.tenants.get(tenant) {
            return Ok(Arc::clone(limits));
        }
        if self.tenants.len() >= TENANTS_MAX {
            self.tenants.clear();
        }

        let (parameters, of_all) = match &self.shared {
            Some(shared) => shared.clone(),
            None => {
                let parameters: Parameters =
                    read(view, &keys::single(Space::Parameters))?.unwrap_or_default();
                let of_all = read_limiting(view, ALL_TENANTS)?;
                self.shared.insert((parameters, of_all)).clone()
            }
        };
        let limits = Arc::new(TenantLimits {
            parameters,
            policies: ActivePolicies::new([of_all, read_limiting(view, tenant)?]),
        });
        self.tenants.insert(Arc::clone(tenant), Arc::clone(&limits));
        Ok(limits)
    }
}

/// Reads those policies of a tenant, or of `*`, that have quotas or a weight.
fn read_limiting(view: &dyn View, tenant: &str) -> Result<Policies, ViewError> {
    let mut row =
        read::<Policies>(view, &keys::subtree(Space::Policies, tenant))?.unwrap_or_default();
    row.current
        .retain(|revision| !revision.policy.quotas.is_empty() || revision.policy.weight.is_some());
    Ok(row)
}

/// Reads a row, unless an earlier item of the same group has read it.
fn read_once<'a, R: Row>(
    view: &dyn View,
    rows: &'a mut BTreeMap<Key, Option<R>>,
    key: Key,
) -> Result<Option<&'a R>, ViewError> {
    let row = match rows.entry(key) {
        Entry::Occupied(known) => known.into_mut(),
        Entry::Vacant(new) => {
            let row = read(view, new.key())?;
            new.insert(row)
        }
    };
    Ok(row.as_ref())
}

/// Returns the usage with one meter for each limit that the quota has now.
fn current_usage(account: Account, quota: &Quota, stored: Option<&Usage>) -> Usage {
    let stored_events = stored.and_then(|usage| usage.events);
    let stored_bytes = stored.and_then(|usage| usage.bytes);
    Usage {
        account,
        events: quota.events.map(|rate| Meter::of(rate, stored_events)),
        bytes: quota.bytes.map(|rate| Meter::of(rate, stored_bytes)),
    }
}

/// Returns the most urgent lane that the events of a quota may take. A greater lane is less urgent.
const fn most_urgent_lane(priority: Option<Priority>) -> Lane {
    match priority {
        None | Some(Priority::Critical) => Lane::Critical,
        Some(Priority::High) => Lane::High,
        Some(Priority::Normal) => Lane::Normal,
        Some(Priority::Low) => Lane::Low,
    }
}

/// The usage of quotas that this node knows and the chain has not counted.
#[derive(Clone, Debug, Default)]
pub(crate) struct Undecided {
    /// The size of the pool's events, by the key of their usage. An event adds at most two entries.
    pooled: BTreeMap<Key, Size>,
    /// The map has at most one entry for each possible row of usage.
    unbilled: BTreeMap<Key, Unbilled>,
}

/// The usage of the events that got one of the [`UNBILLED_OUTCOMES`].
#[derive(Clone, Copy, Debug, Default)]
struct Unbilled {
    events: Option<Meter>,
    bytes: Option<Meter>,
}

/// One of the two limits of a quota, with everything that counts against it.
struct Limit {
    unit: &'static str,
    /// The usage that the chain has counted, or `None` if the quota does not limit this unit.
    decided: Option<Meter>,
    unbilled: Option<Meter>,
    pooled: u64,
    /// The amount that must fit for the bundle to pass.
    needed: u64,
}

/// A limit that a bundle exceeds.
struct Exceeded<'a> {
    charge: &'a Charge,
    rate: Rate,
    unit: &'static str,
    /// The time until the bundle fits.
    wait_ms: u64,
}

impl Exceeded<'_> {
    fn refusal(&self) -> Refusal {
        let Account {
            policy,
            kid,
            is_for_commands,
            ..
        } = &self.charge.usage.account;
        let holder = match kid {
            Some(_) if *is_for_commands => "key's commands have",
            Some(_) => "producer has",
            None => "tenant has",
        };

        let Self {
            rate,
            unit,
            wait_ms,
            ..
        } = *self;
        let amount = rate.amount;
        let seconds = rate.period_ms / 1000;
        let origin = if rate == HOST_RATE && self.charge.usage.account.is_default() {
            "the limit of every host key".to_owned()
        } else if self.charge.usage.account.is_default() {
            "the parameter key_bytes_per_hour".to_owned()
        } else {
            format!("policy {} of {}", policy.name, policy.tenant)
        };
        let note = format!(
            "the {holder} used up its quota of {amount} {unit} in {seconds} s ({origin}); the event fits in {wait_ms} ms"
        );
        Refusal {
            retry_after_ms: Some(wait_ms),
            ..Refusal::new(Code::QuotaExceeded, note)
        }
    }
}

impl Undecided {
    /// Refuses a bundle with an event that exceeds a quota. The refusal names the limit with the
    /// longest wait.
    pub(crate) fn check(&self, item: &CheckedItem) -> Result<(), Refusal> {
        let mut longest: Option<Exceeded<'_>> = None;
        for charge in &item.info().charges {
            let now_ms = charge.now_ms;
            for limit in self.limits(charge) {
                let Some(decided) = limit.decided else {
                    continue;
                };
                let unbilled = Meter::of(decided.rate, limit.unbilled).used(now_ms);
                let total = decided.charged(limit.pooled.saturating_add(unbilled), now_ms);

                let wait_ms = total.wait_ms(limit.needed, now_ms);
                if wait_ms > 0
                    && longest
                        .as_ref()
                        .is_none_or(|longest| wait_ms >= longest.wait_ms)
                {
                    longest = Some(Exceeded {
                        charge,
                        rate: total.rate,
                        unit: limit.unit,
                        wait_ms,
                    });
                }
            }
        }

        match longest {
            Some(exceeded) => {
                Err(item.blame(exceeded.refusal(), exceeded.charge.first_event().index))
            }
            None => Ok(()),
        }
    }

    /// Returns the limit of events and the limit of bytes. Only the first charged event must fit.
    fn limits(&self, charge: &Charge) -> [Limit; 2] {
        let pooled = self.pooled.get(&charge.key).copied().unwrap_or_default();
        let unbilled = self.unbilled.get(&charge.key).copied().unwrap_or_default();
        [
            Limit {
                unit: "events",
                decided: charge.usage.events,
                unbilled: unbilled.events,
                pooled: pooled.transactions,
                needed: 1,
            },
            Limit {
                unit: "bytes",
                decided: charge.usage.bytes,
                unbilled: unbilled.bytes,
                pooled: pooled.bytes,
                needed: charge.first_event().bytes,
            },
        ]
    }

    /// Counts the events of an item that enters the pool.
    pub(crate) fn charge(&mut self, item: &CheckedItem) {
        for charge in &item.info().charges {
            let pooled = self.pooled.entry(charge.key.clone()).or_default();
            *pooled = pooled.plus(total(&charge.events));
        }
    }

    /// Remembers the events that the chain has ordered without counting them. `codes` are the
    /// bundle's outcomes.
    pub(crate) fn bill(&mut self, item: &CheckedItem, codes: &[Code]) {
        for Charge {
            key,
            usage,
            now_ms,
            events,
        } in &item.info().charges
        {
            let size = total(events.iter().filter(|event| {
                codes
                    .get(usize::from(event.index))
                    .is_some_and(|code| UNBILLED_OUTCOMES.contains(code))
            }));
            if size.transactions == 0 {
                continue;
            }

            let unbilled = self.unbilled.entry(key.clone()).or_default();
            unbilled.events = usage.events.map(|limit| {
                Meter::of(limit.rate, unbilled.events).charged(size.transactions, *now_ms)
            });
            unbilled.bytes = usage
                .bytes
                .map(|limit| Meter::of(limit.rate, unbilled.bytes).charged(size.bytes, *now_ms));
        }
    }

    /// Stops counting the events of an item that leaves the pool.
    pub(crate) fn release(&mut self, item: &CheckedItem) {
        for charge in &item.info().charges {
            let Some(pooled) = self.pooled.get_mut(&charge.key) else {
                continue;
            };
            *pooled = pooled.minus(total(&charge.events));
            if pooled.transactions == 0 {
                self.pooled.remove(&charge.key);
            }
        }
    }
}

/// Sums the events of a [`Charge`].
fn total<'a>(events: impl IntoIterator<Item = &'a ChargedEvent>) -> Size {
    let mut total = Size::default();
    for event in events {
        total = total.plus(Size {
            transactions: 1,
            bytes: event.bytes,
        });
    }
    total
}
