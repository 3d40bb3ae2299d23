//! The planted faults still fit the code, so the nightly can apply them.

use cybermesh_support::planted::{Detector, changed_files, faults};

use crate::tree::{assert_no_findings, files, root};

#[test]
fn every_planted_fault_applies() {
    assert_no_findings(
        &changed_files(&root()).err().unwrap_or_default(),
        "Update the entry in tests/sim/faults.toml, so that it matches exactly once. Then run `make test ONLY=sim::faults`.",
    );
}

#[test]
fn every_planted_fault_names_a_test_that_exists() {
    let scenarios = files("tests/e2e/tests", "main.rs").remove(0).text;
    let exists = |detector: &Detector| match detector {
        Detector::Plan { plan, .. } => root().join(format!("tests/sim/plans/{plan}.toml")).exists(),
        Detector::Model { .. } => true,
        Detector::Scenario { scenario } => scenarios.contains(&format!("{scenario:?}")),
    };

    let mut findings = Vec::new();
    for (name, fault) in faults() {
        if fault.found_by.is_empty() || !fault.found_by.iter().all(exists) {
            findings.push(name);
        }
    }
    assert_no_findings(&findings, "Correct `found_by` in tests/sim/faults.toml.");
}
