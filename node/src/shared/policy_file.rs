//! `cybermesh policy validate|test`: reads a policy file, without a node.

use std::path::{Path, PathBuf};

use clap::Args;
use cybermesh_answers::plural;
use cybermesh_local::presets::POLICIES;
use cybermesh_model::condition::{Node, NumberField};
use cybermesh_model::policy::Policy;
use cybermesh_policy::{FILE_BYTES_MAX, FileError, PolicyFile, TestResult};
use cybermesh_service::persons::KEEP_MAX;
use cybermesh_service::{Exit, Failure, files};
use cybermesh_terminal::Answer;

use super::person::PersonsArg;

#[derive(Args)]
pub(crate) struct FileArgs {
    /// The policy file, or the name of a preset such as sshd; `-` is standard input.
    pub(crate) file: PathBuf,
}

/// Reads and checks a policy file. An error shows the line of the mistake.
fn load(path: &Path) -> Result<PolicyFile, Failure> {
    parse_policy(path, &read(path)?)
}

fn read(path: &Path) -> Result<String, Failure> {
    if let Some((_, text)) = POLICIES.iter().find(|(preset, _)| path == Path::new(preset)) {
        return Ok((*text).to_owned());
    }
    String::from_utf8(files::read(path, FILE_BYTES_MAX)?)
        .map_err(|error| Failure::usage(format!("{}: {error}", path.display()), "save the file as UTF-8"))
}

/// Reads a policy, with the present pseudonyms in place of the names of persons.
pub(crate) fn translated_policy(path: &Path, persons: &PersonsArg) -> Result<Policy, Failure> {
    let text = read(path)?;
    let tenant = parse_policy(path, &text)?.policy.id.tenant;
    Ok(parse_policy(path, &persons.policy(&text, tenant.as_str(), None)?)?.policy)
}

pub(crate) fn parse_policy(path: &Path, text: &str) -> Result<PolicyFile, Failure> {
    let file = cybermesh_policy::parse(text).map_err(|FileError { line, column, message }| {
        let source =
            text.lines().nth(line.saturating_sub(1)).unwrap_or_default().replace(char::is_control, " ");
        let indent = " ".repeat(column.saturating_sub(1));
        let what = format!("{}:{line}:{column}: {message}\n  | {source}\n  | {indent}^", path.display());
        Failure::usage(what, "correct the file; docs/reference/policies.md lists the fields")
    })?;

    // People read scores as percentages, and `subject.score >= 80` would block almost every subject.
    let conditions =
        file.policy.clauses.iter().flat_map(|clause| clause.require.iter().chain([&clause.condition]));
    for node in conditions.chain(&file.policy.propose_if).flat_map(|condition| &condition.0) {
        if let Node::Number((
            field @ (NumberField::Score | NumberField::Conduct),
            _,
            number @ (2..=100 | 10_001..),
        )) = node
        {
            let what = format!(
                "{}: {} is in basis points, so {number} looks like a mistake",
                path.display(),
                field.name()
            );
            return Err(Failure::usage(what, "write 8000 for 80 %"));
        }
    }
    Ok(file)
}

/// Runs the tests of a file in the executor.
pub(crate) fn run_tests(path: &Path, file: &PolicyFile) -> Result<Vec<TestResult>, Failure> {
    file.run_tests().map_err(|FileError { line, column, message }| {
        Failure::usage(format!("{}:{line}:{column}: {message}", path.display()), "correct the test's event")
    })
}

/// Reads a policy file, and refuses it if one of its tests fails. The persons that it names, of `tenant` or else of the
/// file's tenant, become pseudonyms, and keep their secrets until they are erased.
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
        return Err(Failure { exit: Exit::Error, ..Failure::usage(what, remedy) });
    }
    let text = persons.policy(&text, tenant.unwrap_or(file.policy.id.tenant.as_str()), Some(KEEP_MAX))?;
    Ok(parse_policy(path, &text)?.policy)
}

pub(crate) fn validate(FileArgs { file: path }: &FileArgs) -> Result<Answer, Failure> {
    let policy = load(path)?.policy;
    Ok(Answer::new(format!("valid: the policy {} {}", policy.id, policy.version))
        .field_as("clauses", policy.clauses.len().to_string(), policy.clauses.len())
        .field_as("quotas", policy.quotas.len().to_string(), policy.quotas.len()))
}

pub(crate) fn test(FileArgs { file: path }: &FileArgs) -> Result<Answer, Failure> {
    let results = run_tests(path, &load(path)?)?;
    if results.is_empty() {
        let remedy = "add `tests`; docs/guides/policies.md has examples";
        return Err(Failure::usage(format!("{} has no tests", path.display()), remedy));
    }
    let line = |test: &TestResult| {
        let result = if test.passed() { "passed" } else { "FAILED" };
        vec![result.into(), test.name.clone(), test.expected.into(), test.got.into()]
    };
    let passed = results.iter().filter(|test| test.passed()).count();
    let answer = Answer::new(format!("{passed} of {} passed", plural(results.len(), "test")));
    let answer =
        answer.table("tests", &["result", "test", "expected", "got"], results.iter().map(line).collect());
    Ok(if passed == results.len() { answer } else { answer.with_exit(Exit::Error) })
}
