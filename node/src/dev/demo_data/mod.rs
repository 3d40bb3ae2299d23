//! The last step of the demo: data that answers each of an analyst's daily questions.
//!
//! Three detectors report several attackers. The analyst alice works on a case and judges two findings, which lifts a rule. A
//! shadow policy proposes another rule.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use cybermesh_client::{Cluster, Draft};
use cybermesh_keys::{KeyRole, Signer as _};
use cybermesh_local::LocalCluster;
use cybermesh_local::demo::{failed, output, run};
use cybermesh_model::rows::Mode;
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::genesis::STANDING_MAX;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{RegisterKey, Role, SetPolicy};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{Code, ItemId, Outcome};
use cybermesh_server::home::{KeyProtection, new_keys};
use cybermesh_service::Failure;
use futures::future::try_join_all;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::gov::apply_early;
use crate::policy::parse_policy;
use crate::program::help::questions;
use crate::shared::first_changes::open_all;

const TENANT: &str = "acme";
const ANALYST_KEY: &str = "alice.key";
/// The address that a false positive has blocked.
const SCANNER: &str = "192.0.2.10";
const CASE: &str = "INC-1042";
/// The events use a stream of their own, so a user's first event still has `seq` 1.
const STREAM: u32 = 1;
/// The events have 90 s for their outcomes. A longer wait indicates a fault.
const TIMEOUT: Duration = Duration::from_secs(90);

/// A line of `events.jsonl`.
#[derive(Deserialize)]
struct Line {
    key: String,
    times: Option<u64>,
    /// The analyst's verdict on the last of the events.
    verdict: Option<String>,
    event: Value,
}

/// Adds the data to the cluster of the demo, and shows the worst attackers.
pub(crate) async fn add(local: &LocalCluster) -> Result<(), Failure> {
    println!(
        "\n7 ▸ More detectors report, and the analyst alice works on a case and takes a false positive back"
    );
    let cluster = local.to_cluster();
    govern(local, &cluster).await?;
    for (id, verdict) in report(&cluster).await? {
        output(local, &format!("event judge {id} {verdict} --key {ANALYST_KEY}")).await?;
    }
    run(local, "top subjects --since 24h --kind ip --severity 1 --limit 5").await
}

/// Prints the commands that answer the daily questions about the data.
pub(crate) fn print_questions() {
    println!(
        "\nAsk about the demo's data:\n{}",
        questions().replace("SUBJECT", SCANNER).replace("CASE", CASE)
    );
}

/// Registers the analyst's key, and adds a shadow policy and a quota.
async fn govern(local: &LocalCluster, cluster: &Cluster) -> Result<(), Failure> {
    let open = KeyProtection::Unencrypted;
    let (analyst, _) =
        new_keys(&local.folder.join(ANALYST_KEY), KeyRole::Producer, Algorithm::MlDsa44, &open)?;
    let mut actions = vec![Action::RegisterKey(RegisterKey {
        role: Role::Producer.into(),
        key_list: encode_canonical(analyst.key_list()),
        tenant: TENANT.into(),
        subject: "alice".into(),
        types: ["Case.*", "Rule.*", "Verdict.*"].map(String::from).into(),
        standing_bp: STANDING_MAX.into(),
        ..RegisterKey::default()
    })];
    for (text, mode) in
        [(include_str!("scans.yaml"), Mode::Shadow), (include_str!("limits.yaml"), Mode::Enabled)]
    {
        let policy = encode_canonical(&parse_policy(Path::new("demo"), text)?.policy);
        actions.push(Action::SetPolicy(SetPolicy { policy, revision: 0, mode: u8::from(mode).into() }));
    }
    let administrators = open_all(&local.administrators, &open)?;
    let apply = |action| apply_early(cluster, &administrators, "cybermesh dev", action);
    try_join_all(actions.into_iter().map(apply)).await.map(drop)
}

/// Submits the events in their order, waits until they are applied, and returns the findings that get a verdict.
async fn report(cluster: &Cluster) -> Result<Vec<(ItemId, String)>, Failure> {
    let client = cluster.client().await?;
    let network = client.light_client().genesis().genesis().network.to_string();
    let mut numbers = BTreeMap::new();
    let mut ids = Vec::new();
    let mut verdicts = Vec::new();
    for line in include_str!("events.jsonl").lines() {
        let Line { key, times, verdict, mut event } =
            serde_json::from_str(line).map_err(|error| failed(&format!("its data is invalid: {error}")))?;
        let keys = open_all(&[cluster.folder.join(&key)], &KeyProtection::Unencrypted)?.remove(0);
        let seq = numbers.entry(key).or_insert(0_u64);
        for _ in 0..times.unwrap_or(1) {
            *seq += 1;
            for (name, value) in [
                ("network", json!(network)),
                ("tenant", json!(TENANT)),
                ("stream", json!(STREAM)),
                ("seq", json!(seq)),
            ] {
                event[name] = value;
            }
            let signed = Draft::sign(vec![Draft::from_value(event.clone())?], &keys, &Default::default())?;
            let item = ItemKind::Event.item(signed.received().to_vec());
            ids.push(client.submit(&item.ok_or_else(|| failed("an event is too large"))?).await?);
        }
        verdicts.extend(ids.last().copied().zip(verdict));
    }
    let outcomes = client.outcomes(ids.iter().copied(), TIMEOUT).await;
    match ids.iter().find(|id| outcomes.get(id) != Some(&Ok(Outcome::of(Code::EventApplied)))) {
        Some(id) => Err(failed(&format!("event {id} was not applied: {:?}", outcomes.get(id)))),
        None => Ok(verdicts),
    }
}
