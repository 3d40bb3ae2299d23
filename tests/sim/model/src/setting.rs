//! The parameters of a model: validators, views and search strategy.

/// The maximum number of views. The model stays in the first leader window, where leaders rotate by
/// index.
pub const VIEWS_MAX: u8 = 7;

/// The search strategy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Search {
    /// Partial-order reduction: steps are ordered by view, with the leader first. Certificates
    /// arrive as late as possible.
    ByView,
    /// Individual messages arrive in any order.
    Any,
    /// Messages arrive in any order, but votes, timeouts and attestations arrive only as whole
    /// quorums.
    AnyCertified,
}

/// The TCs that Byzantine validators build.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Claims {
    /// Only the TC with the lowest possible claim, which permits the most votes.
    Lowest,
    /// One TC for each claim that has a QC.
    Every,
}

/// The criterion by which two states count as equal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum States {
    /// Two states are equal if all honest cores are equal.
    Full,
    /// Two states are equal if their reduced keys are equal. This mode requires [`Search::ByView`].
    Short,
}

/// The expected result of an exploration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Expected {
    /// No safety property is violated, and blocks are decided.
    Safe,
    /// Two honest validators decide different blocks at one height.
    Fork,
    /// At least one safety property is violated.
    Broken,
    /// No safety property is violated within the depth limit.
    Unbroken,
}

/// The parameters of one model.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Setting {
    /// The name in the result table.
    pub name: String,
    /// The number of validators.
    pub n: usize,
    /// The indexes of the Byzantine validators.
    pub byzantine: Vec<usize>,
    /// The last view in which validators propose, vote and time out.
    pub views: u8,
    /// The order of steps.
    pub search: Search,
    /// The criterion by which two states count as equal.
    pub states: States,
    /// The TCs that Byzantine validators build.
    pub claims: Claims,
    /// The number of blocks that a Byzantine leader proposes per parent and view.
    pub variants: u8,
    /// Whether variants are numbered in the order of their first votes, which removes symmetric
    /// schedules.
    pub symmetric: bool,
    /// The maximum length of a schedule, or `None` for no limit.
    pub depth: Option<usize>,
    /// The expected result.
    pub expected: Expected,
}

impl Setting {
    /// Creates a model that is explored by view without a depth limit.
    #[must_use]
    pub fn new(n: usize, byzantine: &[usize], views: u8) -> Self {
        assert!(
            views <= VIEWS_MAX && n >= 4,
            "a model needs at least 4 validators and must stay in the first leader window"
        );
        assert!(
            byzantine.iter().all(|faulty| *faulty < n),
            "a Byzantine index must be below n"
        );
        Self {
            name: format!("n={n}, Byzantine {byzantine:?}, {views} views"),
            n,
            byzantine: byzantine.to_vec(),
            views,
            search: Search::ByView,
            states: States::Short,
            claims: Claims::Every,
            variants: 2,
            symmetric: true,
            depth: None,
            expected: Expected::Safe,
        }
    }

    /// Sets the name.
    #[must_use]
    pub fn named(mut self, name: &str) -> Self {
        name.clone_into(&mut self.name);
        self
    }

    /// Explores all message orders, up to `depth` steps.
    #[must_use]
    pub fn in_any_order(mut self, depth: usize) -> Self {
        self.name = format!("{}, any order, message by message", self.name);
        (self.search, self.states) = (Search::Any, States::Full);
        (self.depth, self.expected) = (Some(depth), Expected::Unbroken);
        self
    }

    /// Returns the indexes of the honest validators.
    #[must_use]
    pub fn honest(&self) -> Vec<usize> {
        (0..self.n)
            .filter(|member| !self.byzantine.contains(member))
            .collect()
    }

    /// Returns the leader of a view in the first window, which leaves out no validator.
    #[must_use]
    pub fn leader(&self, view: u8) -> usize {
        usize::from(view).checked_rem(self.n).unwrap_or_default()
    }
}
