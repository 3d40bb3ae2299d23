//! Computes a subject's score from the findings about it.
//!
//! - The score is at most 10,000 basis points and decays with time.
//! - Only the strongest finding of each producer counts.
//! - A refuted finding counts as if its weight had always been 0.
//! - A producer that floods a subject evicts its own findings, not the findings of producers that have fewer.
//!
//! A row stores at most [`CONTRIBUTIONS_MAX`] findings. Evicted findings are *folded*: the largest evicted
//! weight remains as the *residue*.
//!
//! The caller passes the block time. Arithmetic saturates if parameters exceed the bounds in
//! `docs/reference/effects.md`, section 9.

use std::sync::Arc;

use cybermesh_proto::scope::binds;
use cybermesh_proto::wire::{Text, Wire};
use cybermesh_proto::{Code, Digest, ItemId, Kid, Refusal, numbered};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use crate::counter::Counter;
pub use crate::flat::Few;
use crate::flat::{self, Buffer, Flat, take};
pub use crate::published::PublishedScore;

/// The maximum number of findings for a subject. The limit fits five findings of a dozen producers in a row
/// below 10 KiB.
pub const CONTRIBUTIONS_MAX: usize = 64;
/// The maximum number of findings that an automatic rule cites.
pub const REASONS_MAX: usize = 16;

/// The value 1 in basis points.
pub const BP_SCALE: u64 = 10_000;
/// The fixed-point scale of the product over all producers.
const BP_SCALE_SQUARED: u64 = BP_SCALE * BP_SCALE;
/// The number of half-lives after which a weight of 10,000 reaches 0.
pub const HALVINGS_MAX: u64 = 14;

/// A producer with a finding in this row, as registered at its latest contribution.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Contributor {
    /// The producer's key id.
    pub kid: Kid,
    /// The producer's tenant.
    pub tenant: Text<64>,
    /// Whether the producer can trigger a rule without corroboration.
    pub denies_alone: bool,
}

numbered! {
    /// The result of the latest verdict on a finding.
    ReviewStatus {
        /// No analyst has reviewed the finding.
        None = 0 "none",
        /// The finding is correct.
        Confirmed = 1 "confirmed",
        /// The finding is wrong.
        Refuted = 2 "refuted",
        /// The finding is wrong, and its producer should have known.
        FalsePositive = 3 "false positive",
    }
}

/// One finding about the subject.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Contribution {
    /// The producer's index in [`ScoreRow::contributors`].
    pub contributor: u8,
    /// The id of the finding.
    pub event: ItemId,
    /// The initial weight, in basis points.
    pub weight: u16,
    /// The time from which the weight decays.
    pub at_ms: u64,
    /// The latest verdict on the finding.
    pub verdict: ReviewStatus,
}

/// The state row of a subject.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct ScoreRow {
    /// The time from which the row ages: that of its last change, or a later one if its offences must be kept longer.
    pub ages_from_ms: u64,
    /// The scope of the automatic rule that this score holds, if any. Such a score is never deleted.
    pub rule: Option<Text<64>>,
    /// The contributing producers, sorted by key id.
    #[serde(with = "flat")]
    pub contributors: Few<Contributor>,
    /// The contributions, in the order in which they were applied.
    #[serde(with = "flat")]
    pub contributions: Few<Contribution>,
    /// The largest weight among the folded contributions.
    pub residue: u16,
    /// The time from which the residue decays.
    pub residue_at_ms: u64,
    /// Whether any contribution has been folded.
    pub folded: bool,
    /// The score as it was last published.
    pub published: PublishedScore,
    /// The time of the last lift. Events that are dated earlier do not count.
    pub counts_from_ms: u64,
    /// The counters of policy rules, ascending by id. The bounds of policies limit them. Clones of the row share them.
    pub counters: Arc<[Counter]>,
}

/// The producers whose findings about a subject are heavy enough to count.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Corroboration {
    /// The corroboration points of the counting producers.
    pub points: u32,
    /// Whether a counting producer needs no corroboration.
    pub alone: bool,
    /// The distinct tenants of the producers that contribute to the score, sorted.
    pub tenants: Vec<Text<64>>,
    /// The decayed weight, event id and key id of each counting producer's strongest finding, heaviest first,
    /// then by event id.
    pub counting: Vec<(u16, ItemId, Kid)>,
}

/// The strongest of one producer's contributions.
#[derive(Clone, Copy, Default)]
struct Peak {
    weight: u16,
    /// The position of that contribution, unless the weight is 0.
    position: u8,
    confirmed: bool,
}

/// The peaks of a row's contributors at one time, from which its score and its corroboration follow.
pub struct Peaks<'r> {
    row: &'r ScoreRow,
    peaks: [Peak; CONTRIBUTIONS_MAX],
    residue: u16,
}

/// A [`Corroboration`] without the list of findings, which only a new rule needs.
pub struct Support {
    /// The points of corroboration.
    pub points: u32,
    /// Whether a producer needs no corroboration.
    pub alone: bool,
    /// The tenants of the producers.
    pub tenants: Few<Text<64>>,
}

/// Returns the initial weight of a finding. All values are in basis points.
#[must_use]
pub fn weight(severity_weight: u64, confidence_bp: u64, registered_bp: u64, conduct_bp: u64) -> u16 {
    let standing = registered_bp.saturating_mul(conduct_bp) / BP_SCALE;
    let weight = severity_weight.saturating_mul(confidence_bp).saturating_mul(standing) / BP_SCALE_SQUARED;
    basis_points(weight)
}

/// Returns a weight after decay. The weight halves with each half-life and is interpolated linearly in
/// between.
#[must_use]
pub fn decayed(weight: u16, age_ms: u64, half_life_ms: u64) -> u16 {
    // Most findings of a busy subject are young, and need no division here.
    let (halvings, rest) = match age_ms.checked_sub(half_life_ms) {
        None => (Some(0), Some(age_ms)),
        Some(_) => (age_ms.checked_div(half_life_ms), age_ms.checked_rem(half_life_ms)),
    };
    let (Some(halvings), Some(rest)) = (halvings, rest) else { return 0 };
    if halvings >= HALVINGS_MAX {
        return 0;
    }
    let base = u64::from(weight).checked_shr(u32::try_from(halvings).unwrap_or(u32::MAX)).unwrap_or(0);
    let lost = base.saturating_mul(rest).checked_div(half_life_ms.saturating_mul(2)).unwrap_or(base);
    basis_points(base.saturating_sub(lost))
}

impl ScoreRow {
    /// Returns the time from which an encoded row ages, unless the score holds a rule. The tree calls this
    /// function for every written score, and decoding the whole row would cost as much as the finding.
    pub fn peek_unheld(value: &[u8]) -> Option<u64> {
        const CBOR_NULL: u8 = 0xf6;
        let [_array, head, rest @ ..] = value else { return None };
        // A number below 24 is its own head. The heads 24 to 27 announce 1, 2, 4 or 8 bytes.
        let (number, rest) = match head.checked_sub(24) {
            None => (std::slice::from_ref(head), rest),
            Some(size) => rest.split_at_checked(1_usize.checked_shl(size.into())?)?,
        };
        let time_ms = number.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        (rest.first() == Some(&CBOR_NULL)).then_some(time_ms)
    }

    /// Adds a finding. A full row folds one contribution first.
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
        self.keep_from(now_ms);
        let at_ms = at_ms.min(now_ms);
        self.contributions.push(Contribution {
            contributor,
            event,
            weight,
            at_ms,
            verdict: ReviewStatus::None,
        });
    }

    /// Lets the row age from this time at the earliest.
    pub fn keep_from(&mut self, time_ms: u64) {
        self.ages_from_ms = self.ages_from_ms.max(time_ms);
    }

    /// Forgets the weights of a tenant or of `*`. The findings stay, so that analysts can still judge them.
    pub fn forget(&mut self, tenant: &str, now_ms: u64) {
        self.keep_from(now_ms);
        for contribution in &mut self.contributions {
            let contributor = self.contributors.get(usize::from(contribution.contributor));
            if contributor.is_some_and(|contributor| binds(tenant, contributor.tenant.as_str())) {
                contribution.weight = 0;
            }
        }
    }

    /// The score in basis points.
    #[must_use]
    pub fn score(&self, now_ms: u64, half_life_ms: u64) -> u16 {
        self.peaks(now_ms, half_life_ms).score()
    }

    /// Computes the corroboration from the producers whose decayed weight is at least `floor`.
    #[must_use]
    pub fn corroboration(&self, now_ms: u64, half_life_ms: u64, floor: u64) -> Corroboration {
        let peaks = self.peaks(now_ms, half_life_ms);
        let Support { points, alone, tenants } = peaks.support(floor);
        Corroboration { points, alone, tenants: tenants.into_vec(), counting: peaks.strongest(floor) }
    }

    /// Returns the position of an event's contribution.
    #[must_use]
    pub fn find(&self, event: ItemId) -> Option<usize> {
        self.contributions.iter().position(|contribution| contribution.event == event)
    }

    /// Returns the producer of the contribution at `position`.
    #[must_use]
    pub fn contributor_of(&self, position: usize) -> Option<&Contributor> {
        self.contributors.get(usize::from(self.contributions.get(position)?.contributor))
    }

    /// Sets the verdict on the contribution at `position` and returns the previous verdict.
    pub fn set_verdict(&mut self, position: usize, verdict: ReviewStatus) -> Option<ReviewStatus> {
        let contribution = self.contributions.get_mut(position)?;
        Some(core::mem::replace(&mut contribution.verdict, verdict))
    }

    fn decayed_residue(&self, now_ms: u64, half_life_ms: u64) -> u16 {
        decayed(self.residue, now_ms.saturating_sub(self.residue_at_ms), half_life_ms)
    }

    /// Finds the strongest contribution of each contributor.
    pub fn peaks(&self, now_ms: u64, half_life_ms: u64) -> Peaks<'_> {
        let mut peaks = [Peak::default(); CONTRIBUTIONS_MAX];
        for (contribution, position) in self.contributions.iter().zip(0..=u8::MAX) {
            let peak = peaks.get_mut(usize::from(contribution.contributor));
            let Some(peak) = peak.filter(|_| !contribution.verdict.refutes()) else { continue };
            peak.confirmed |= contribution.verdict == ReviewStatus::Confirmed;
            // Decay only lowers a weight, so this contribution cannot exceed the peak. Skipping it saves a
            // division.
            if contribution.weight <= peak.weight {
                continue;
            }
            let left = contribution.decayed_weight(now_ms, half_life_ms);
            if left > peak.weight {
                (peak.weight, peak.position) = (left, position);
            }
        }
        Peaks { row: self, peaks, residue: self.decayed_residue(now_ms, half_life_ms) }
    }

    /// Inserts or updates a contributor and returns its index.
    fn insert_contributor(&mut self, contributor: Contributor) -> u8 {
        let found = self.contributors.binary_search_by(|other| other.kid.cmp(&contributor.kid));
        let position = found.unwrap_or_else(|position| position);
        // The index fits, because a row has no more contributors than contributions.
        let index = u8::try_from(position).unwrap_or(u8::MAX);
        if let Some(known) = self.contributors.get_mut(position).filter(|_| found.is_ok()) {
            *known = contributor;
            return index;
        }
        self.contributors.insert(position, contributor);
        for contribution in self.contributions.iter_mut().filter(|one| one.contributor >= index) {
            contribution.contributor = contribution.contributor.saturating_add(1);
        }
        index
    }

    /// Evicts the oldest contribution among the producers with the most contributions.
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
            self.contributors.remove(index.into());
        }
        for contribution in self.contributions.iter_mut().filter(|one| one.contributor > index) {
            contribution.contributor = contribution.contributor.saturating_sub(1);
        }
    }
}

impl Peaks<'_> {
    /// Returns the score in basis points.
    pub fn score(&self) -> u16 {
        let peaks = self.peaks.iter().take(self.row.contributors.len());
        let complement = peaks.fold(BP_SCALE_SQUARED, |complement, peak| {
            complement.saturating_mul(BP_SCALE.saturating_sub(peak.weight.into())) / BP_SCALE
        });
        basis_points(BP_SCALE_SQUARED.saturating_sub(complement) / BP_SCALE).max(self.residue)
    }

    /// Sums up the producers whose decayed weight is at least `floor`.
    pub fn support(&self, floor: u64) -> Support {
        let mut found = Support { points: 0, alone: false, tenants: Few::new() };
        for (contributor, peak) in self.counting(floor) {
            let first = found.tenants.binary_search(&contributor.tenant);
            if let Err(position) = first {
                found.tenants.insert(position, contributor.tenant.clone());
            }
            let points = 1_u32.saturating_add(first.is_err().into()).saturating_add(peak.confirmed.into());
            found.points = found.points.saturating_add(points);
            found.alone |= contributor.denies_alone;
        }
        found
    }

    fn strongest(&self, floor: u64) -> Vec<(u16, ItemId, Kid)> {
        let mut findings = Vec::with_capacity(self.row.contributors.len());
        for (contributor, peak) in self.counting(floor) {
            let finding = self.row.contributions.get(usize::from(peak.position));
            findings.extend(finding.map(|finding| (peak.weight, finding.event, contributor.kid)));
        }
        findings.sort_unstable_by(|(a, event_a, _), (b, event_b, _)| b.cmp(a).then(event_a.cmp(event_b)));
        findings
    }

    fn counting(&self, floor: u64) -> impl Iterator<Item = (&Contributor, &Peak)> {
        let peaks = self.row.contributors.iter().zip(&self.peaks);
        peaks.filter(move |(_, peak)| u64::from(peak.weight) >= floor.max(1))
    }
}

impl Contribution {
    fn decayed_weight(&self, now_ms: u64, half_life_ms: u64) -> u16 {
        decayed(self.weight, now_ms.saturating_sub(self.at_ms), half_life_ms)
    }
}

impl Corroboration {
    /// Returns the events that a new automatic rule cites.
    pub fn reasons(&self) -> impl Iterator<Item = ItemId> {
        self.counting.iter().take(REASONS_MAX).map(|(_, event, _)| *event)
    }
}

impl ReviewStatus {
    /// Returns whether this status cancels the contribution's weight.
    #[must_use]
    pub fn refutes(self) -> bool {
        matches!(self, Self::Refuted | Self::FalsePositive)
    }
}

impl Wire for ScoreRow {
    const NAME: &'static str = "score row";
    /// The size limit: 64 contributors of at most 98 bytes, 64 contributions of 44 bytes, 128
    /// counters of 30 bytes with 1,600 times of 15 bytes, and 200 other bytes.
    const BYTES_MAX: usize = 40 * 1024;

    fn check_shape(&self) -> Result<(), Refusal> {
        let ascending = self.contributors.is_sorted_by(|a, b| a.kid < b.kid);
        let in_range =
            self.contributions.iter().all(|one| usize::from(one.contributor) < self.contributors.len());
        let valid = ascending
            && in_range
            && self.contributors.len().max(self.contributions.len()) <= CONTRIBUTIONS_MAX;
        if valid {
            Ok(())
        } else {
            Err(Refusal::new(Code::WireMalformed, "contributors are unsorted, missing or too many"))
        }
    }
}

impl Flat for Contributor {
    fn write(&self, out: &mut Buffer) {
        let tenant = self.tenant.as_str().as_bytes();
        out.extend_from_slice(self.kid.0.as_bytes());
        out.extend_from_slice(&[self.denies_alone.into(), u8::try_from(tenant.len()).unwrap_or(u8::MAX)]);
        out.extend_from_slice(tenant);
    }

    fn read(rest: &mut &[u8]) -> Option<Self> {
        let kid = Kid(Digest::new(take(rest)?));
        let [denies_alone, length] = take(rest)?;
        let tenant = Text::new(std::str::from_utf8(rest.split_off(..usize::from(length))?).ok()?)?;
        Some(Self { kid, tenant, denies_alone: denies_alone != 0 })
    }
}

impl Flat for Contribution {
    fn write(&self, out: &mut Buffer) {
        // One append costs a quarter of four.
        let mut bytes = [0; 44];
        bytes[..2].copy_from_slice(&[self.contributor, self.verdict.into()]);
        bytes[2..34].copy_from_slice(self.event.0.as_bytes());
        bytes[34..36].copy_from_slice(&self.weight.to_be_bytes());
        bytes[36..].copy_from_slice(&self.at_ms.to_be_bytes());
        out.extend_from_slice(&bytes);
    }

    fn read(rest: &mut &[u8]) -> Option<Self> {
        let [contributor, verdict] = take(rest)?;
        Some(Self {
            contributor,
            verdict: verdict.try_into().ok()?,
            event: ItemId(Digest::new(take(rest)?)),
            weight: u16::from_be_bytes(take(rest)?),
            at_ms: u64::from_be_bytes(take(rest)?),
        })
    }
}

fn basis_points(number: u64) -> u16 {
    u16::try_from(number.min(BP_SCALE)).unwrap_or(u16::MAX)
}
