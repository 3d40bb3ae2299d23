//! Compiles policy files for the executor, prints them again, and runs their tests. See
//! `docs/reference/policies.md`.
//!
//! No validator runs this crate: the chain stores and evaluates only the compiled [`Policy`].
//!
//! ```
//! let file = cybermesh_policy::parse("policy: {name: lan, version: 1, tenant: acme, never_block: [10.0.0.0/8]}")?;
//! assert_eq!(cybermesh_policy::parse(&cybermesh_policy::print(&file.policy))?.policy, file.policy);
//! # Ok::<(), cybermesh_policy::FileError>(())
//! ```

mod compile;
mod file;
pub mod fleet;
pub mod rehearsal;
mod test_case;
pub mod whatif;
mod yaml;

pub use compile::{ConditionError, compile};
pub use cybermesh_answers::policy_text::{duration, print, print_condition, print_rate};
use cybermesh_model::policy::Policy;
pub use test_case::TestResult;
use test_case::{EVENTS_MAX, TestCase};
pub use yaml::{FILE_BYTES_MAX, FileError};

/// A file has at most 256 tests.
const TESTS_MAX: usize = 256;

/// A policy with its tests.
#[derive(Clone, Debug)]
pub struct PolicyFile {
    /// The policy, which has passed [`Policy::check`].
    pub policy: Policy,
    tests: Vec<TestCase>,
}

/// Reads and checks a policy file.
pub fn parse(yaml: &str) -> Result<PolicyFile, FileError> {
    let root = yaml::read(yaml)?;
    root.allow("policy")?;
    let fields = root.required("policy")?;
    let policy = file::policy(fields)?;
    let tests = fields.each("tests", |test| TestCase::read(test, &policy))?;

    let events = tests
        .iter()
        .map(|test| test.repeat)
        .fold(0, u64::saturating_add);
    if tests.len() > TESTS_MAX || events > EVENTS_MAX {
        return Err(fields
            .required("tests")?
            .error("a file has at most 256 tests, with 100,000 events in all"));
    }
    Ok(PolicyFile { policy, tests })
}

/// Runs one entry of `tests`, in YAML or JSON, against a compiled policy.
pub fn run_test(policy: &Policy, test: &str) -> Result<TestResult, FileError> {
    TestCase::read(&yaml::read(test)?, policy)?.run(policy)
}

impl PolicyFile {
    /// Runs the file's tests in the executor. Fails if the executor rejects an event for a reason
    /// other than a policy.
    pub fn run_tests(&self) -> Result<Vec<TestResult>, FileError> {
        self.tests
            .iter()
            .map(|test| test.run(&self.policy))
            .collect()
    }
}
