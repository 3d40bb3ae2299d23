//! The score of a subject: what the findings about it weigh together, now.
//!
//! **Promises**: the score is at most 10,000 basis points and falls with time; many findings of one producer
//! weigh what its strongest weighs; a refuted finding weighs nothing, as if it had never weighed anything; a
//! producer that floods displaces its own findings, not those of producers that have fewer.
//!
//! **Limits**: [`CONTRIBUTIONS_MAX`] findings; of those that had to go, the strongest remains as *residue*.
//!
//! Time comes in as an argument and is that of the block. Numbers of the parameters are at most those of
//! `docs/effects.md`, §9; beyond them sums are cut off, not wrapped.

use std::sync::Arc;

use cybermesh_proto::wire::{List, Text, Wire};
use cybermesh_proto::{Code, ItemId, Kid, Refusal};
use serde::{Deserialize, Deserializer};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

/// 64 findings for a subject: enough for a dozen producers with their last five each, and a row below 10 KiB.
pub const CONTRIBUTIONS_MAX: usize = 64;
/// 16 findings are named as the reasons of an automatic rule.
pub const REASONS_MAX: usize = 16;

/// 10,000 basis points.
pub(crate) const BP_SCALE: u64 = 10_000;
/// A whole of a whole: the product over the producers is kept in this unit.
const BP_SCALE_SQUARED: u64 = BP_SCALE * BP_SCALE;
/// After 14 half-lives nothing of 10,000 is left.
const HALVINGS_MAX: u64 = 14;
/// 500 basis points: consumers are never further from the score than a band of this width.
const BAND: u16 = 500;
/// 16 scores: after 14 half-lives nothing is left.
const SCORES_MAX: usize = 16;

/// A producer with a finding here, as it was registered when it last contributed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Contributor {
    /// Its key.
    pub kid: Kid,
    /// The tenant it speaks for.
    pub tenant: Text<64>,
    /// Whether it needs nobody else to agree.
    pub denies_alone: bool,
}

/// What analysts say of a finding.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, serde::Serialize, serde::Deserialize,
)]
#[serde(try_from = "u8", into = "u8")]
#[repr(u8)]
pub enum ReviewStatus {
    /// Nothing.
    #[default]
    None = 0,
    /// It is true.
    Confirmed = 1,
    /// It does not hold.
    Refuted = 2,
    /// It does not hold, and its producer should have known.
    FalsePositive = 3,
}

/// One finding about the subject.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Contribution {
    /// Whose it is: a place among the backers.
    pub contributor: u8,
    /// The event.
    pub event: ItemId,
    /// What it weighed when it was new, in basis points.
    pub weight: u16,
    /// From when on it decays.
    pub at_ms: u64,
    /// What analysts say of it.
    pub verdict: ReviewStatus,
}

/// The state row of a subject.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct ScoreRow {
    /// Producers with a contribution here, ascending by kid. They change seldom: a copy of the record shares them.
    #[serde(deserialize_with = "shared")]
    pub contributors: Arc<Vec<Contributor>>,
    /// The contributions, in the order in which they were applied.
    #[serde(deserialize_with = "bounded")]
    pub contributions: Vec<Contribution>,
    /// The strongest of what was folded.
    pub residue: u16,
    /// From when on it decays.
    pub residue_at_ms: u64,
    /// Whether anything was ever folded.
    pub folded: bool,
    /// The score as it was last published.
    pub published: PublishedScore,
}

/// Who agrees about a subject.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Corroboration {
    /// What those who count come to.
    pub points: u32,
    /// Whether one of them needs nobody else.
    pub alone: bool,
    /// The tenants they speak for, ascending, each once.
    pub tenants: Vec<Text<64>>,
    /// Decayed weight, event and producer of the strongest finding of each, heaviest first, then by event.
    pub counting: Vec<(u16, ItemId, Kid)>,
}

/// The strongest of one producer's contributions.
#[derive(Clone, Copy, Default)]
struct Peak {
    weight: u16,
    event: Option<ItemId>,
    confirmed: bool,
}

/// What a finding weighs when it is new. Each number is in basis points.
#[must_use]
pub fn weight(severity_weight: u64, confidence_bp: u64, registered_bp: u64, conduct_bp: u64) -> u16 {
    let standing = registered_bp.saturating_mul(conduct_bp) / BP_SCALE;
    let weight = severity_weight.saturating_mul(confidence_bp).saturating_mul(standing) / BP_SCALE_SQUARED;
    basis_points(weight)
}

/// What is left of a weight at an age: half after each half-life, along straight lines in between.
#[must_use]
pub fn decayed(weight: u16, age_ms: u64, half_life_ms: u64) -> u16 {
    let (Some(halvings), Some(rest)) = (age_ms.checked_div(half_life_ms), age_ms.checked_rem(half_life_ms))
    else {
        return 0;
    };
    if halvings >= HALVINGS_MAX {
        return 0;
    }
    let base = u64::from(weight).checked_shr(u32::try_from(halvings).unwrap_or(u32::MAX)).unwrap_or(0);
    let lost = base.saturating_mul(rest).checked_div(half_life_ms.saturating_mul(2)).unwrap_or(base);
    basis_points(base.saturating_sub(lost))
}

impl ScoreRow {
    /// Adds a finding; one of those here is folded first when there is no room.
    pub fn add(
        &mut self,
        contributor: Contributor,
        event: ItemId,
        weight: u16,
        at_ms: u64,
        now_ms: u64,
        half_life_ms: u64,
    ) {
        if self.contributions.len() >= CONTRIBUTIONS_MAX {
            self.fold(now_ms, half_life_ms);
        }
        let contributor = self.insert_contributor(contributor);
        let at_ms = at_ms.min(now_ms);
        self.contributions.push(Contribution {
            contributor,
            event,
            weight,
            at_ms,
            verdict: ReviewStatus::None,
        });
    }

    /// The score in basis points.
    #[must_use]
    pub fn score(&self, now_ms: u64, half_life_ms: u64) -> u16 {
        let peaks = self.peaks(now_ms, half_life_ms);
        let complement =
            peaks.iter().take(self.contributors.len()).fold(BP_SCALE_SQUARED, |complement, peak| {
                complement.saturating_mul(BP_SCALE.saturating_sub(peak.weight.into())) / BP_SCALE
            });
        let combined = basis_points(BP_SCALE_SQUARED.saturating_sub(complement) / BP_SCALE);
        combined.max(self.decayed_residue(now_ms, half_life_ms))
    }

    /// Which producers count, those of at least this weight, and what they come to.
    #[must_use]
    pub fn corroboration(&self, now_ms: u64, half_life_ms: u64, floor: u64) -> Corroboration {
        let peaks = self.peaks(now_ms, half_life_ms);
        let mut found = Corroboration { points: 0, alone: false, tenants: Vec::new(), counting: Vec::new() };
        for (contributor, peak) in self.contributors.iter().zip(peaks) {
            let Some(event) = peak.event.filter(|_| u64::from(peak.weight) >= floor) else { continue };
            let first = found.tenants.binary_search(&contributor.tenant);
            if let Err(position) = first {
                found.tenants.insert(position, contributor.tenant.clone());
            }
            let points = 1_u32.saturating_add(first.is_err().into()).saturating_add(peak.confirmed.into());
            found.points = found.points.saturating_add(points);
            found.alone |= contributor.denies_alone;
            found.counting.push((peak.weight, event, contributor.kid));
        }
        found
            .counting
            .sort_unstable_by(|(a, event_a, _), (b, event_b, _)| b.cmp(a).then(event_a.cmp(event_b)));
        found
    }

    /// The place of an event's contribution.
    #[must_use]
    pub fn find(&self, event: ItemId) -> Option<usize> {
        self.contributions.iter().position(|contribution| contribution.event == event)
    }

    /// Whose contribution stands at this place.
    #[must_use]
    pub fn contributor_of(&self, position: usize) -> Option<&Contributor> {
        self.contributors.get(usize::from(self.contributions.get(position)?.contributor))
    }

    /// Sets what analysts say of the contribution at this place, and gives what they said before.
    pub fn set_verdict(&mut self, position: usize, verdict: ReviewStatus) -> Option<ReviewStatus> {
        let contribution = self.contributions.get_mut(position)?;
        Some(core::mem::replace(&mut contribution.verdict, verdict))
    }

    fn decayed_residue(&self, now_ms: u64, half_life_ms: u64) -> u16 {
        decayed(self.residue, now_ms.saturating_sub(self.residue_at_ms), half_life_ms)
    }

    /// The strongest contribution of each backer, in the backers' order.
    fn peaks(&self, now_ms: u64, half_life_ms: u64) -> [Peak; CONTRIBUTIONS_MAX] {
        let mut peaks = [Peak::default(); CONTRIBUTIONS_MAX];
        for contribution in self.contributions.iter().filter(|one| !one.verdict.refutes()) {
            let Some(peak) = peaks.get_mut(usize::from(contribution.contributor)) else { continue };
            peak.confirmed |= contribution.verdict == ReviewStatus::Confirmed;
            // Decay only takes: one that weighed no more when it was new is not worth the division.
            if contribution.weight <= peak.weight {
                continue;
            }
            let left = contribution.decayed_weight(now_ms, half_life_ms);
            if left > peak.weight {
                (peak.weight, peak.event) = (left, Some(contribution.event));
            }
        }
        peaks
    }

    /// The place of a backer among those here, made for it if it has none.
    fn insert_contributor(&mut self, contributor: Contributor) -> u8 {
        let found = self.contributors.binary_search_by(|other| other.kid.cmp(&contributor.kid));
        let position = found.unwrap_or_else(|position| position);
        // There are no more backers than contributions.
        let index = u8::try_from(position).unwrap_or(u8::MAX);
        if self.contributors.get(position) == Some(&contributor) {
            return index;
        }
        let contributors = Arc::make_mut(&mut self.contributors);
        if let Some(known) = contributors.get_mut(position).filter(|_| found.is_ok()) {
            *known = contributor;
            return index;
        }
        contributors.insert(position, contributor);
        for contribution in self.contributions.iter_mut().filter(|one| one.contributor >= index) {
            contribution.contributor = contribution.contributor.saturating_add(1);
        }
        index
    }

    /// Lets the oldest contribution go of those whose producers have the most.
    fn fold(&mut self, now_ms: u64, half_life_ms: u64) {
        let mut counts = [0_usize; CONTRIBUTIONS_MAX];
        for contribution in &self.contributions {
            if let Some(count) = counts.get_mut(usize::from(contribution.contributor)) {
                *count = count.saturating_add(1);
            }
        }
        let most = counts.into_iter().max();
        let count = |one: &Contribution| counts.get(usize::from(one.contributor)).copied();
        let Some(position) = self.contributions.iter().position(|one| count(one) == most) else { return };
        let evicted = self.contributions.remove(position);
        let left = if evicted.verdict.refutes() { 0 } else { evicted.decayed_weight(now_ms, half_life_ms) };
        if left > self.decayed_residue(now_ms, half_life_ms) {
            (self.residue, self.residue_at_ms) = (left, now_ms);
        }
        self.folded = true;
        if most == Some(1) {
            self.remove_contributor(evicted.contributor);
        }
    }

    fn remove_contributor(&mut self, index: u8) {
        if usize::from(index) < self.contributors.len() {
            Arc::make_mut(&mut self.contributors).remove(index.into());
        }
        for contribution in self.contributions.iter_mut().filter(|one| one.contributor > index) {
            contribution.contributor = contribution.contributor.saturating_sub(1);
        }
    }
}

impl Contribution {
    fn decayed_weight(&self, now_ms: u64, half_life_ms: u64) -> u16 {
        decayed(self.weight, now_ms.saturating_sub(self.at_ms), half_life_ms)
    }
}

impl Corroboration {
    /// The events that a rule made now rests on.
    pub fn reasons(&self) -> impl Iterator<Item = ItemId> {
        self.counting.iter().take(REASONS_MAX).map(|(_, event, _)| *event)
    }
}

impl ReviewStatus {
    /// Whether a contribution of this standing weighs nothing.
    #[must_use]
    pub fn refutes(self) -> bool {
        matches!(self, Self::Refuted | Self::FalsePositive)
    }
}

/// A score as it was last published.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct PublishedScore {
    /// When, in ms.
    pub at_ms: u64,
    /// The score at that time, and after each half-life since. Behind the last one it is below 500 basis points.
    pub scores: List<u16, SCORES_MAX>,
}

impl PublishedScore {
    /// How a score stands now, and how it fades if nothing more is found. `score_at` gives it for a time in ms.
    #[must_use]
    pub fn new(now_ms: u64, half_life_ms: u64, score_at: impl Fn(u64) -> u16) -> Self {
        let after = |halvings: u64| now_ms.saturating_add(half_life_ms.saturating_mul(halvings));
        let scores = (0..).take(SCORES_MAX).map(|halvings| score_at(after(halvings)));
        let scores = scores.take_while(|score| *score >= BAND).collect();
        Self { at_ms: now_ms, scores: List::new(scores).unwrap_or_default() }
    }

    /// The score that consumers compute now: between two half-lives it falls along a straight line.
    #[must_use]
    pub fn expected(&self, now_ms: u64, half_life_ms: u64) -> u16 {
        let age = now_ms.saturating_sub(self.at_ms);
        let (Some(halvings), Some(rest)) = (age.checked_div(half_life_ms), age.checked_rem(half_life_ms))
        else {
            return 0;
        };
        let after = |halvings: u64| {
            let index = usize::try_from(halvings).unwrap_or(usize::MAX);
            u64::from(self.scores.get(index).copied().unwrap_or_default())
        };
        let before = after(halvings);
        let next = after(halvings.saturating_add(1));
        let lost =
            before.saturating_sub(next).saturating_mul(rest).checked_div(half_life_ms).unwrap_or(before);
        u16::try_from(before.saturating_sub(lost)).unwrap_or(u16::MAX)
    }

    /// Whether a score has to be sent out: it lies in another band than the one that consumers expect.
    #[must_use]
    pub fn is_outdated(&self, score: u16, now_ms: u64, half_life_ms: u64) -> bool {
        score / BAND != self.expected(now_ms, half_life_ms) / BAND
    }

    /// The score as it was last sent out.
    #[must_use]
    pub fn score(&self) -> u16 {
        self.scores.first().copied().unwrap_or_default()
    }
}

impl Wire for ScoreRow {
    const NAME: &'static str = "subject record";
    /// 12 KiB: 64 backers of at most 104 bytes, 64 contributions of at most 51, and 96 bytes.
    const BYTES_MAX: usize = 12 * 1024;

    fn check_shape(&self) -> Result<(), Refusal> {
        let ascending = self.contributors.is_sorted_by(|a, b| a.kid < b.kid);
        let in_range =
            self.contributions.iter().all(|one| usize::from(one.contributor) < self.contributors.len());
        let valid = ascending && in_range;
        if valid { Ok(()) } else { Err(Refusal::new(Code::WireMalformed, "backers out of order or missing")) }
    }
}

impl From<ReviewStatus> for u8 {
    fn from(standing: ReviewStatus) -> Self {
        standing as Self
    }
}

impl TryFrom<u8> for ReviewStatus {
    type Error = &'static str;

    fn try_from(number: u8) -> Result<Self, Self::Error> {
        match number {
            0 => Ok(Self::None),
            1 => Ok(Self::Confirmed),
            2 => Ok(Self::Refuted),
            3 => Ok(Self::FalsePositive),
            _ => Err("unknown standing of a finding"),
        }
    }
}

fn bounded<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    List::<T, CONTRIBUTIONS_MAX>::deserialize(deserializer).map(List::into_vec)
}

fn shared<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Arc<Vec<T>>, D::Error> {
    bounded(deserializer).map(Arc::new)
}

fn basis_points(number: u64) -> u16 {
    u16::try_from(number.min(BP_SCALE)).unwrap_or(u16::MAX)
}
