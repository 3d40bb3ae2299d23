//! Runs a policy about SSH logins on four nodes with an agent, and then replays that history with
//! `policy whatif`.
//!
//! The agent writes its blocks to a file, so the scenario needs no privileges. An agent applies
//! heights in order, so a later block in that file shows that an earlier rule does not exist.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs;

use cybermesh_client::{Detail, ReadHeights as _, read_row};
use cybermesh_harness::Process;
use cybermesh_local::produce::Producer;
use cybermesh_model::rows::{Held, PendingRule, Space, keys};
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::event::Demand;
use cybermesh_proto::message::pb::control::v1::RuleRecord;
use cybermesh_proto::message::pb::event::v1::{Event, Label};
use cybermesh_proto::{Height, ItemId};
use cybermesh_server::home::ProducerPlan;
use cybermesh_service::time::{now_ms, utc_from_ms};
use prost::Message as _;
use serde_json::{Value, json};

use crate::cluster::TENANT;
use crate::error::ensure;
use crate::load::finding;
use crate::operator::{administer, path, run_cli};
use crate::producers::is_applied;
use crate::{Plan, TestCluster, TestError};

const SSH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/ssh.yaml");
const FATAL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/fatal.yaml");
const MINUTE_MS: u64 = 60_000;
/// A rule that the scenario outlasts stands for 8 s, in which even a busy machine decides its last
/// event.
const BRIEF_MS: u64 = 8000;
const AGENT_FILE: &str = "blocks.json";

/// The scenario's cluster and detector.
struct Site<'a> {
    cluster: &'a mut TestCluster,
    detector: Producer,
}

/// Runs the scenario, and returns the summary of a replay with a new policy.
pub async fn run(plan: &Plan) -> Result<String, TestError> {
    let key = |name| ProducerPlan {
        demand: Demand::Ed25519,
        ..ProducerPlan::detector(name, TENANT)
    };
    let operator = ProducerPlan {
        types: vec!["Rule.*".into(), "Verdict.*".into()],
        ..key("operator")
    };
    let plan = Plan {
        producers: 0,
        keys: vec![key("detector"), operator],
        ..plan.clone()
    };
    TestCluster::run(&plan, async |cluster| {
        let detector = cluster
            .producers()?
            .into_iter()
            .next()
            .ok_or_else(|| violation("no detector"))?;
        let mut site = Site { cluster, detector };
        let _agent = site.start_agent().await?;
        administer(site.cluster, &["policy", "add", SSH]).await?;
        administer(site.cluster, &["policy", "add", FATAL]).await?;
        let brief = site.policy(
            "ftp",
            "count: 20, within: 1m, action: block, for: [8s, 9s, 1d]",
        )?;
        let shadow = site.policy("smtp", "action: block, for: 1h")?;
        let proposing = site.policy("imap", "action: propose, for: 1h")?;
        administer(site.cluster, &["policy", "add", &brief]).await?;
        administer(site.cluster, &["policy", "add", &shadow, "--shadow"]).await?;
        administer(site.cluster, &["policy", "add", &proposing]).await?;
        blocks_at_the_twentieth_event(&mut site).await?;
        escalates(&mut site).await?;
        replay_gives_the_real_rules(&mut site).await?;
        replay_warns_of_a_false_positive(&mut site).await
    })
    .await
}

async fn blocks_at_the_twentieth_event(site: &mut Site<'_>) -> Result<(), TestError> {
    let first_ms = now_ms();
    site.fail_logins(19, "ssh", "203.0.113.7", first_ms).await?;
    for (service, subject) in [
        ("ssh", "192.0.2.7"),
        ("ssh", "breakglass"),
        ("smtp", "203.0.113.25"),
        ("imap", "203.0.113.143"),
    ] {
        site.fail_logins(20, service, subject, first_ms).await?;
    }
    site.fail_logins(20, "ssh", "mallory", first_ms).await?;
    let blocks = site
        .await_block("mallory", first_ms + 10 * MINUTE_MS)
        .await?;
    ensure(blocks.len() == 1, || {
        format!("the agent blocks more than mallory: {blocks:?}")
    })?;
    let mut held = Vec::new();
    for (_, value) in site
        .cluster
        .client()
        .await?
        .subtree(&keys::subtree(Space::Pending, TENANT), 0)
        .await?
        .rows
    {
        let pending: PendingRule = read_row(&value).map_err(violation)?;
        held.push((pending.held, pending.rule.subject.value.to_string()));
    }
    held.sort();
    let expected = [
        (Held::Policy, "203.0.113.143".to_owned()),
        (Held::Shadow, "203.0.113.25".to_owned()),
    ];
    ensure(held == expected, || {
        format!("the pending rules are {held:?}")
    })?;
    site.fail_logins(1, "ssh", "203.0.113.7", first_ms + 1)
        .await?;
    site.await_block("203.0.113.7", first_ms + 1 + 10 * MINUTE_MS)
        .await
        .map(drop)
}

/// Only a first offence can be backdated, so the policy `ssh` shows two steps, and a copy with
/// short times shows all three.
async fn escalates(site: &mut Site<'_>) -> Result<(), TestError> {
    let (ssh, ftp) = ("198.51.100.22", "198.51.100.21");
    site.offend(
        "ssh",
        ssh,
        now_ms() + BRIEF_MS - 10 * MINUTE_MS,
        10 * MINUTE_MS,
    )
    .await?;
    site.offend("ftp", ftp, now_ms(), BRIEF_MS).await?;
    site.await_no_rule(ftp).await?;
    site.offend("ftp", ftp, now_ms(), BRIEF_MS + 1000).await?;
    site.await_no_rule(ssh).await?;
    site.offend("ssh", ssh, now_ms(), 60 * MINUTE_MS).await?;
    site.await_no_rule(ftp).await?;
    site.offend("ftp", ftp, now_ms(), 24 * 60 * MINUTE_MS).await
}

async fn replay_gives_the_real_rules(site: &mut Site<'_>) -> Result<(), TestError> {
    let fatal = Event {
        entity_value: "198.18.0.66".into(),
        severity_id: 6,
        confidence_bp: 10_000,
        ..finding(0)
    };
    site.send(vec![fatal]).await?;
    site.operate(&[
        "rule",
        "lift",
        "203.0.113.7",
        "--action",
        "deny",
        "--reason",
        "a colleague",
    ])
    .await?;
    site.operate(&["rule", "deny", "198.18.0.99", "--reason", "by hand"])
        .await?;
    let answer = site.whatif(&[SSH, "--from-height", "1"]).await?;
    let real = site
        .real_rules(
            answer["to"]
                .as_u64()
                .expect("the replay names no last height"),
        )
        .await?;
    ensure(
        real.iter().any(|rule| rule["cause"]["policy"] == "*/fatal"),
        || "no rule rests on a score".into(),
    )?;
    for origin in ["policy", "requested"] {
        ensure(real.iter().any(|rule| rule["origin"] == origin), || {
            format!("no rule has the origin {origin}")
        })?;
    }
    for run in ["present", "candidate"] {
        ensure(
            answer[run] == json!({ "rules": real, "complete": true }),
            || {
                format!(
                    "the {run} run has {}, but the real rules are {}",
                    answer[run],
                    json!(real)
                )
            },
        )?;
    }
    ensure(answer["from"] == 1 && answer["differing"] == 0, || {
        format!("the replay differs: {answer}")
    })
}

async fn replay_warns_of_a_false_positive(site: &mut Site<'_>) -> Result<String, TestError> {
    site.fail_logins(3, "rdp", "198.18.0.1", now_ms()).await?;
    let since_ms = now_ms();
    site.fail_logins(3, "rdp", "198.18.0.2", now_ms()).await?;
    let judged = site.fail_logins(3, "rdp", "198.18.0.3", now_ms()).await?;
    site.operate(&["event", "judge", &judged.to_string(), "false-positive"])
        .await?;
    let candidate = site.policy("rdp", "count: 3, within: 1m, action: block, for: 1h")?;
    let recent = site
        .whatif(&[&candidate, "--since", &utc_from_ms(since_ms)])
        .await?;
    ensure(
        recent["events"] == 7 && recent["blocks"]["added"] == 2,
        || format!("--since gives {recent}"),
    )?;
    let text = run_cli(
        site.cluster,
        &["policy", "whatif", &candidate, "--since", "7d"],
    )
    .await?;
    let summary = "+3 blocks, −0 blocks; 1 new block hits a judged false positive";
    ensure(
        text.lines().last() == Some(summary) && text.contains("ip 198.18.0.3"),
        || text.clone(),
    )?;
    let (directory, token) = (
        path(site.cluster, "soc"),
        path(site.cluster, "soc/client.token"),
    );
    administer(
        site.cluster,
        &[
            "auth", "register", "soc", "--role", "auditor", "--tenant", TENANT, "--out", &directory,
        ],
    )
    .await?;
    let whatif = site
        .cluster
        .cli("policy whatif")
        .args([&candidate, "--token-file", &token]);
    let is_refused = async |_: &TestCluster| {
        let refusal = whatif.run_async().await.stderr;
        // A node may not know the new key yet.
        (!refusal.contains("authn.")).then_some(refusal)
    };
    let refusal = site
        .cluster
        .until_some("the node knows the auditor of one tenant", is_refused)
        .await?;
    ensure(refusal.contains("the role auditor for `*`"), || {
        format!("one tenant's auditor got: {refusal}")
    })?;
    Ok(summary.to_owned())
}

fn violation(cause: impl Display) -> TestError {
    TestError::Violation(cause.to_string())
}

impl Site<'_> {
    async fn operate(&self, words: &[&str]) -> Result<(), TestError> {
        let key = self
            .cluster
            .local
            .producers
            .last()
            .and_then(|key| key.to_str())
            .expect("the plan has no operator");
        run_cli(self.cluster, &[words, &["--key", key]].concat())
            .await
            .map(drop)
    }

    async fn whatif(&self, words: &[&str]) -> Result<Value, TestError> {
        let text = run_cli(
            self.cluster,
            &[&["policy", "whatif", "--output", "json"], words].concat(),
        )
        .await?;
        serde_json::from_str(&text).map_err(violation)
    }

    /// Writes a policy about the failed logins of one service, and returns its file.
    fn policy(&self, service: &str, fields: &str) -> Result<String, TestError> {
        let file = path(self.cluster, &format!("{service}.yaml"));
        let clause = format!(
            r#"{{name: logins, condition: 'event.labels.service == "{service}"', {fields}}}"#
        );
        fs::write(
            &file,
            format!(
                "policy: {{name: {service}, version: 1.0.0, tenant: {TENANT}, rules: [{clause}]}}\n"
            ),
        )?;
        Ok(file)
    }

    async fn start_agent(&self) -> Result<Process, TestError> {
        let ticket = path(self.cluster, "edge.ticket");
        administer(
            self.cluster,
            &[
                "agent",
                "ticket",
                "--scope",
                "acme/edge",
                "--count",
                "1",
                "--ttl",
                "1d",
                "--out",
                &ticket,
            ],
        )
        .await?;
        let line = format!(
            "agent --home fra-7 --name fra-7 --join edge.ticket --file {AGENT_FILE} --format json"
        );
        let mut command = self
            .cluster
            .cli_in(&self.cluster.local.directory, line)
            .command();
        Ok(Process::spawn_with_log(
            &mut command,
            &self.cluster.local.path("agent.log"),
        ))
    }

    /// Sends events, waits until all are applied, and returns the id of the last one.
    async fn send(&mut self, events: Vec<Event>) -> Result<ItemId, TestError> {
        let mut client = self.cluster.client().await?;
        let mut ids = Vec::new();
        for event in events {
            let item = ItemKind::Event.item(self.detector.sign(event).map_err(violation)?);
            ids.push(
                client
                    .submit(&item.ok_or_else(|| violation("an event is too large"))?)
                    .await?,
            );
        }
        for id in &ids {
            let outcome = client
                .item(*id, 30_000)
                .await?
                .and_then(|item| item.verified.outcome.code());
            ensure(outcome.is_some_and(is_applied), || {
                format!("an event ended with {outcome:?}")
            })?;
        }
        ids.pop().ok_or_else(|| violation("no event was sent"))
    }

    /// Sends failed logins of an address or a user, all dated `at_ms`.
    async fn fail_logins(
        &mut self,
        count: usize,
        service: &str,
        subject: &str,
        at_ms: u64,
    ) -> Result<ItemId, TestError> {
        let event = Event {
            r#type: "Login.Fail.v1".into(),
            created_at_ms: at_ms,
            entity_kind: if subject.contains('.') { "ip" } else { "user" }.into(),
            entity_value: subject.into(),
            labels: vec![Label {
                name: "service".into(),
                value: service.into(),
            }],
            ..finding(0)
        };
        self.send(vec![event; count]).await
    }

    /// Sends 20 failed logins, and waits until the agent blocks their address for `for_ms`.
    async fn offend(
        &mut self,
        service: &str,
        address: &str,
        at_ms: u64,
        for_ms: u64,
    ) -> Result<(), TestError> {
        self.fail_logins(20, service, address, at_ms).await?;
        self.await_block(address, at_ms + for_ms).await.map(drop)
    }

    /// Waits until the agent blocks a subject until this time, and returns all its blocks with
    /// their ends.
    async fn await_block(
        &mut self,
        subject: &str,
        until_ms: u64,
    ) -> Result<BTreeMap<String, u64>, TestError> {
        let file = path(self.cluster, AGENT_FILE);
        let read_blocks = async |_: &TestCluster| {
            // The agent may not have written its first list yet.
            let list: Value = serde_json::from_slice(&fs::read(&file).ok()?).ok()?;
            let entry = |block: &Value| {
                (
                    block["value"].as_str().unwrap().to_owned(),
                    block["until_ms"].as_u64().unwrap(),
                )
            };
            let blocks: BTreeMap<_, _> = list["blocks"].as_array()?.iter().map(entry).collect();
            blocks.contains_key(subject).then_some(blocks)
        };
        let blocks = self
            .cluster
            .until_some(&format!("the agent blocks {subject}"), read_blocks)
            .await?;
        ensure(blocks.get(subject) == Some(&until_ms), || {
            format!("{subject} must end at {until_ms}: {blocks:?}")
        })?;
        Ok(blocks)
    }

    /// Waits until the chain has lifted the rule of an address, and the agent no longer blocks it.
    async fn await_no_rule(&mut self, address: &str) -> Result<(), TestError> {
        let file = path(self.cluster, AGENT_FILE);
        let has_ended = async |cluster: &TestCluster| {
            let listed = run_cli(cluster, &["rule", "list"]).await;
            [listed.ok(), fs::read_to_string(&file).ok()]
                .iter()
                .all(|text| text.as_ref().is_some_and(|text| !text.contains(address)))
        };
        self.cluster
            .until(&format!("the rule of {address} has ended"), has_ended)
            .await
    }

    /// Returns the verified records of `control.policy.v1` up to a height, as JSON.
    async fn real_rules(&self, last: u64) -> Result<Vec<Value>, TestError> {
        let local = &self.cluster.local;
        let mut source = local.to_cluster().follow("test", Detail::Records);
        let (mut next, mut rules) = (Height::new(1), Vec::new());
        while next.get() <= last {
            for height in source.read(next).await.map_err(violation)? {
                next = height.decision.height.next();
                let leaves = height
                    .leaves
                    .iter()
                    .filter(|leaf| leaf.topic == "control.policy.v1");
                for leaf in leaves.filter(|_| height.decision.height.get() <= last) {
                    let record = RuleRecord::decode(leaf.value.as_slice()).map_err(violation)?;
                    rules.push(json!(cybermesh_api::pb::Rule::from(record)));
                }
            }
        }
        Ok(rules)
    }
}
