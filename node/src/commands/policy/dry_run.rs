//! `cybermesh policy test`: runs the tests of a file, or one event, in the executor on an empty
//! state.

use std::path::Path;

use clap::Args;
use cybermesh_answers::{Error, State, plural};
use cybermesh_model::policy::Policy;
use cybermesh_model::rows::KeyRow;
use cybermesh_policy::{TestResult, run_test};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_service::{Exit, Failure};
use serde_json::{Value, json};

use super::show::Name;
use crate::shared::nodes::NodeArgs;
use crate::shared::policy_file::{load, run_tests};
use crate::terminal::Answer;

const PAYLOAD_REMEDY: &str = r#"write an event, such as {"type":"Login.Fail.v1","entity_kind":"user","entity_value":"ann","labels":{"pii":"true"}}"#;

#[derive(Args)]
pub(super) struct Test {
    /// The policy file, a preset such as sshd, or `-` for stdin.
    ///
    /// With --payload, a name that isn't a file refers to a policy on the chain, such as ssh or
    /// acme/ssh.
    policy: String,
    /// Evaluate this event instead of running the file's tests.
    ///
    /// The event takes the same fields as a test's `event`: `type`, `entity_kind`, `entity_value`
    /// and others such as `labels`. It is evaluated against an empty state, so clauses that count
    /// multiple events won't trigger.
    #[arg(long, value_name = "JSON", value_parser = str::parse::<Value>)]
    payload: Option<Value>,
    /// Producer of the --payload event.
    ///
    /// For a policy on the chain, the event uses the groups and standing of this owner's registered
    /// key.
    #[arg(
        long,
        value_name = "NAME",
        default_value = "test",
        requires = "payload"
    )]
    agent: String,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(super) async fn run(
    Test {
        policy,
        payload,
        agent,
        nodes,
    }: &Test,
) -> Result<Answer, Failure> {
    let path = Path::new(policy);
    let Some(event) = payload else {
        return test_file(path);
    };
    if (path.exists() && !path.is_dir()) || policy == "-" {
        return test_event(&load(path)?.policy, event, agent, None);
    }

    let name = Name::parse(policy)
        .map_err(|why| Failure::usage(format!("found no file {policy}"), why.to_string()))?;
    let cluster = nodes.find()?;
    let proven = cluster
        .state(|state| state.all_policies(name.tenant.as_deref()))
        .await?;
    let policy = &name.find("policy", proven.current())?.policy;
    let key = cluster
        .state(|state| key_of(state, agent, policy.id.tenant.as_str()))
        .await?;
    test_event(policy, event, agent, key.as_ref())
}

/// Finds a valid key of this owner to which the policies of `tenant` apply.
fn key_of(state: &mut State<'_>, owner: &str, tenant: &str) -> Result<Option<KeyRow>, Error> {
    let mut keys = state.rows::<KeyRow>(ALL_TENANTS)?;
    keys.retain(|key| key.subject.as_str() == owner && key.at(state.decision.height).is_some());
    Ok(keys
        .into_iter()
        .find(|key| [ALL_TENANTS, key.tenant.as_str()].contains(&tenant)))
}

fn test_event(
    policy: &Policy,
    event: &Value,
    owner: &str,
    key: Option<&KeyRow>,
) -> Result<Answer, Failure> {
    let mut test = json!({ "event": event, "producer": owner, "expect": "nothing" });
    if let Some(terms) = key.and_then(|key| key.terms.last()) {
        test["groups"] = terms.groups.iter().map(|group| group.as_str()).collect();
        test["standing"] = terms.standing_bp.into();
    }
    let TestResult { name, got, .. } = run_test(policy, &test.to_string())
        .map_err(|error| Failure::usage(format!("--payload: {}", error.message), PAYLOAD_REMEDY))?;

    let terms = if key.is_some() {
        "with the groups of its registered key"
    } else {
        "without groups"
    };
    Ok(
        Answer::new(format!("ran {name} through the policy {}", policy.id))
            .field("outcome", got)
            .field("producer", format!("{owner}, {terms}")),
    )
}

fn test_file(path: &Path) -> Result<Answer, Failure> {
    let file = load(path)?;
    let results = run_tests(path, &file)?;
    let passed = results.iter().filter(|test| test.passed()).count();

    let Policy {
        id,
        version,
        clauses,
        quotas,
        ..
    } = &file.policy;
    let headline = match results.len() {
        0 => format!("valid: the policy {id} {version}, which has no tests"),
        tests => format!("{passed} of {} passed", plural(tests, "test")),
    };
    let line = |test: &TestResult| {
        let result = if test.passed() { "passed" } else { "FAILED" };
        vec![
            result.into(),
            test.name.clone(),
            test.expected.into(),
            test.got.into(),
        ]
    };

    let answer = Answer::new(headline)
        .json_field("clauses", clauses.len())
        .json_field("quotas", quotas.len())
        .table(
            "tests",
            &["result", "test", "expected", "got"],
            results.iter().map(line).collect(),
        );
    Ok(if passed == results.len() {
        answer
    } else {
        answer.with_exit(Exit::Error)
    })
}
