//! Compares a list's file with its entries on the chain.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_model::protected::{ipv4_length, is_wider};
use cybermesh_model::rows::{Held, PendingRule, RuleAction, RuleRow};
use cybermesh_model::subject::Subject;

/// Countries commonly register domains below these labels, as in `co.uk`. This is no full list of public suffixes.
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
    has_grown_much: bool,
}

impl Plan {
    /// Takes the rows of one list. The plan repeats no pending change, because its approval names the row.
    pub(super) fn new(
        wanted: &BTreeSet<Entry>,
        rules: &[RuleRow],
        pending: &[PendingRule],
        renew_until_ms: u64,
        accepts_wide: bool,
    ) -> Self {
        let mut expiries = BTreeMap::from_iter(rules.iter().map(|rule| (entry_of(rule), rule.expires_ms)));
        for PendingRule { rule, held, .. } in pending {
            if *held != Held::Lift {
                expiries.entry(entry_of(rule)).or_insert(u64::MAX);
            } else if !wanted.contains(&entry_of(rule)) {
                expiries.remove(&entry_of(rule));
            }
        }

        let before = extent(expiries.keys());
        let mut plan = Self::default();
        for entry in wanted {
            match expiries.remove(entry) {
                None if !accepts_wide && is_too_wide(&entry.1) => plan.too_wide.push(entry.1.clone()),
                None => plan.add.push(entry.clone()),
                Some(expires_ms) if expires_ms <= renew_until_ms => plan.renew.push(entry.clone()),
                Some(_) => plan.unchanged += 1,
            }
        }

        let after = extent(wanted.iter().filter(|entry| plan.too_wide.binary_search(&entry.1).is_err()));
        plan.has_grown_much = after.0 > before.0 || after.1 > before.1;
        Self { remove: expiries.into_keys().collect(), ..plan }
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

        if let Some((other, _)) = self.remove.iter().find(|entry| entry.0 != action) {
            doubts.push(format!("the list would change from {} to {}", other.name(), action.name()));
        }
        if kept == 0 && self.add.is_empty() {
            doubts.push("the list would be empty".into());
        } else if removed > kept {
            doubts.push(format!("the list would lose {removed} of its {} entries", removed + kept));
        }
        if self.has_grown_much {
            doubts.push("the list's addresses would exceed a further /6 (IPv6: /20) in all".into());
        }
        doubts
    }
}

fn is_too_wide(subject: &Subject) -> bool {
    match Vec::from_iter(subject.value.as_str().split('.'))[..] {
        ["*", label, country] => country.len() == 2 && REGISTRY_LABELS.split(' ').any(|known| known == label),
        _ => is_wider(subject, 12, 28),
    }
}

/// Returns how many /6 of IPv4 and /20 of IPv6 the entries need, at least one each. Fixed steps let a confirmed list
/// change a little, but let no list grow unnoticed over many syncs.
fn extent<'a>(entries: impl Iterator<Item = &'a Entry>) -> (u128, u128) {
    let mut addresses = 0_u128;
    let mut subnets = 0_u128;
    for net in entries.filter_map(|(_, subject)| subject.net()) {
        match ipv4_length(net) {
            Some(length) => addresses += 1_u128 << (32 - length),
            None => subnets += 1_u128 << 64_u8.saturating_sub(net.length),
        }
    }
    (addresses.div_ceil(1 << (32 - 6)).max(1), subnets.div_ceil(1 << (64 - 20)).max(1))
}

fn entry_of(rule: &RuleRow) -> Entry {
    (rule.action, rule.subject.clone())
}
