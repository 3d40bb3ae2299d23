//! Compares a list's file with its entries on the chain.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_model::protected::{ipv4_length, is_wider};
use cybermesh_model::rows::{Held, PendingRule, RuleAction, RuleRow};
use cybermesh_model::subject::Subject;

/// Countries commonly register domains below these labels, as in `co.uk`. This is no full list of
/// public suffixes.
const REGISTRY_LABELS: &str = "ac ad biz co com ed edu gc gen go gob gouv gov govt gv in info ltd me mil ne net nhs \
    nic nom or org plc sch web";

/// An entry of a list.
type Entry = (RuleAction, Subject);

/// The commands that make a list equal to its file.
#[derive(Default)]
pub struct Plan {
    /// The entries that the file lacks.
    pub remove: Vec<Entry>,
    /// The entries that the chain lacks.
    pub add: Vec<Entry>,
    /// The entries that expire soon.
    pub renew: Vec<Entry>,
    /// The number of the other entries.
    pub unchanged: usize,
    /// The new entries that are left out for their width, ascending.
    pub too_wide: Vec<Subject>,
    /// Whether the list would cover more steps of [`Extent`] than before.
    has_grown_much: bool,
}

impl Plan {
    /// Takes the rows of one list. The plan repeats no pending change, because its approval names
    /// the row.
    pub(super) fn new(
        wanted: &BTreeSet<Entry>,
        rules: &[RuleRow],
        pending: &[PendingRule],
        renew_until_ms: u64,
        accepts_wide: bool,
    ) -> Self {
        // The entries on the chain, as they will be once the pending changes are approved.
        let mut expiries: BTreeMap<_, _> = rules
            .iter()
            .map(|rule| (entry_of(rule), rule.expires_ms))
            .collect();
        for PendingRule { rule, held, .. } in pending {
            if *held != Held::Lift {
                // A pending new entry is neither added again nor renewed.
                expiries.entry(entry_of(rule)).or_insert(u64::MAX);
            } else if !wanted.contains(&entry_of(rule)) {
                // A pending removal is not sent again.
                expiries.remove(&entry_of(rule));
            }
        }
        let before = Extent::of(expiries.keys());

        let mut plan = Self::default();
        for entry in wanted {
            let (_, subject) = entry;
            match expiries.remove(entry) {
                None if !accepts_wide && is_too_wide(subject) => {
                    plan.too_wide.push(subject.clone())
                }
                None => plan.add.push(entry.clone()),
                Some(expires_ms) if expires_ms <= renew_until_ms => plan.renew.push(entry.clone()),
                Some(_) => plan.unchanged += 1,
            }
        }
        // The loop has taken out every wanted entry, so the file lacks the rest.
        plan.remove = expiries.into_keys().collect();

        let accepted = wanted
            .iter()
            .filter(|(_, subject)| plan.too_wide.binary_search(subject).is_err());
        let after = Extent::of(accepted);
        plan.has_grown_much =
            after.ipv4_steps > before.ipv4_steps || after.ipv6_steps > before.ipv6_steps;
        plan
    }

    /// Returns the number of commands.
    pub fn commands(&self) -> usize {
        self.remove.len() + self.add.len() + self.renew.len()
    }

    /// Returns the reasons why the plan looks like a mistake.
    pub fn doubts(&self, action: RuleAction) -> Vec<String> {
        let mut doubts = Vec::new();
        let removed = self.remove.len();
        let kept = self.renew.len() + self.unchanged;

        if let Some((other, _)) = self.remove.iter().find(|(other, _)| *other != action) {
            doubts.push(format!(
                "the list would change from {} to {}",
                other.name(),
                action.name()
            ));
        }
        if kept == 0 && self.add.is_empty() {
            doubts.push("the list would be empty".into());
        } else if removed > kept {
            doubts.push(format!(
                "the list would lose {removed} of its {} entries",
                removed + kept
            ));
        }
        if self.has_grown_much {
            doubts.push("the list's addresses would exceed a further /6 (IPv6: /20) in all".into());
        }
        doubts
    }
}

/// Returns whether a subject is a wildcard such as `*.co.uk`, or is wider than /12 (IPv6: /28).
fn is_too_wide(subject: &Subject) -> bool {
    let labels: Vec<_> = subject.value.as_str().split('.').collect();
    match labels[..] {
        ["*", label, country] => {
            country.len() == 2 && REGISTRY_LABELS.split(' ').any(|known| known == label)
        }
        _ => is_wider(subject, 12, 28),
    }
}

/// The address space that a list covers, in whole steps, and at least one of each kind. Fixed steps
/// let a confirmed list change a little, but let no list grow unnoticed over many syncs.
struct Extent {
    /// One step is a /6.
    ipv4_steps: u128,
    /// One step is a /20.
    ipv6_steps: u128,
}

impl Extent {
    const IPV4_ADDRESSES_PER_STEP: u128 = 1 << (32 - 6);
    const IPV6_SUBNETS_PER_STEP: u128 = 1 << (64 - 20);

    fn of<'a>(entries: impl Iterator<Item = &'a Entry>) -> Self {
        let mut ipv4_addresses = 0_u128;
        let mut ipv6_subnets = 0_u128;
        for net in entries.filter_map(|(_, subject)| subject.net()) {
            match ipv4_length(net) {
                Some(length) => ipv4_addresses += 1_u128 << (32 - length),
                // IPv6 is counted in /64 subnets, and a longer prefix counts as a whole one.
                None => ipv6_subnets += 1_u128 << 64_u8.saturating_sub(net.length),
            }
        }

        Self {
            ipv4_steps: ipv4_addresses
                .div_ceil(Self::IPV4_ADDRESSES_PER_STEP)
                .max(1),
            ipv6_steps: ipv6_subnets.div_ceil(Self::IPV6_SUBNETS_PER_STEP).max(1),
        }
    }
}

fn entry_of(rule: &RuleRow) -> Entry {
    (rule.action, rule.subject.clone())
}
