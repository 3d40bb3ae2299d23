//! Reads and tests a policy file, without a node.

use std::path::Path;

use cybermesh_local::presets::POLICIES;
use cybermesh_model::condition::{Node, NumberField};
use cybermesh_model::policy::Policy;
use cybermesh_policy::{FILE_BYTES_MAX, FileError, PolicyFile, TestResult};
use cybermesh_service::{Exit, Failure, files};
use cybermesh_stores::persons::KEEP_MAX;

use super::person::PersonsArg;

/// Reads and checks a policy file. An error shows the line of the mistake.
pub(crate) fn load(path: &Path) -> Result<PolicyFile, Failure> {
    parse_policy(path, &read(path)?)
}

fn read(path: &Path) -> Result<String, Failure> {
    if let Some((_, text)) = POLICIES
        .iter()
        .find(|(preset, _)| path == Path::new(preset))
    {
        return Ok((*text).to_owned());
    }
    String::from_utf8(files::read(path, FILE_BYTES_MAX)?).map_err(|error| {
        Failure::usage(
            format!("{}: {error}", path.display()),
            "save the file as UTF-8",
        )
    })
}

/// Reads a policy, with the present pseudonyms in place of the names of persons.
pub(crate) fn translated_policy(path: &Path, persons: &PersonsArg) -> Result<Policy, Failure> {
    let text = read(path)?;
    let tenant = parse_policy(path, &text)?.policy.id.tenant;
    Ok(parse_policy(path, &persons.policy(&text, tenant.as_str(), None)?)?.policy)
}

pub(crate) fn parse_policy(path: &Path, text: &str) -> Result<PolicyFile, Failure> {
    let file = cybermesh_policy::parse(text).map_err(
        |FileError {
             line,
             column,
             message,
         }| {
            let source = text
                .lines()
                .nth(line.saturating_sub(1))
                .unwrap_or_default()
                .replace(char::is_control, " ");
            let indent = " ".repeat(column.saturating_sub(1));
            let what = format!(
                "{}:{line}:{column}: {message}\n  | {source}\n  | {indent}^",
                path.display()
            );
            Failure::usage(
                what,
                "correct the file; docs/reference/policies.md lists the fields",
            )
        },
    )?;

    // People read scores as percentages, and `subject.score >= 80` would block almost every
    // subject.
    let conditions = file
        .policy
        .clauses
        .iter()
        .flat_map(|clause| clause.require.iter().chain([&clause.condition]));
    for node in conditions
        .chain(&file.policy.propose_if)
        .flat_map(|condition| &condition.0)
    {
        let Node::Number((field, _, number @ (2..=100 | 10_001..))) = node else {
            continue;
        };
        if matches!(field, NumberField::Score | NumberField::Conduct) {
            let name = field.name();
            let what = format!(
                "{}: {name} is in basis points, so {number} looks like a mistake",
                path.display()
            );
            return Err(Failure::usage(what, "write 8000 for 80 %"));
        }
    }
    Ok(file)
}

/// Runs the tests of a file in the executor.
pub(crate) fn run_tests(path: &Path, file: &PolicyFile) -> Result<Vec<TestResult>, Failure> {
    file.run_tests().map_err(
        |FileError {
             line,
             column,
             message,
         }| {
            Failure::usage(
                format!("{}:{line}:{column}: {message}", path.display()),
                "correct the test's event",
            )
        },
    )
}

/// Reads a policy file, and refuses it if one of its tests fails. The persons that it names, of
/// `tenant` or else of the file's tenant, become pseudonyms, and keep their secrets until they are
/// erased.
pub(crate) fn tested_policy(
    path: &Path,
    persons: &PersonsArg,
    tenant: Option<&str>,
) -> Result<Policy, Failure> {
    let text = read(path)?;
    let file = parse_policy(path, &text)?;
    if let Some(test) = run_tests(path, &file)?.iter().find(|test| !test.passed()) {
        let what = format!("a test of {} fails: {test}", path.display());
        let remedy = "correct the policy or the test; `cybermesh policy test` shows all results";
        return Err(Failure {
            exit: Exit::Error,
            ..Failure::usage(what, remedy)
        });
    }

    let text = persons.policy(
        &text,
        tenant.unwrap_or(file.policy.id.tenant.as_str()),
        Some(KEEP_MAX),
    )?;
    Ok(parse_policy(path, &text)?.policy)
}
