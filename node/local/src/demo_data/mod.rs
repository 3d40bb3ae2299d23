//! The last step of the demo: data that answers each of an analyst's daily questions.
//!
//! Three detectors report several attackers. The analyst alice works on a case and judges two
//! findings, which lifts a rule. A shadow policy proposes another rule.

use std::collections::BTreeMap;
use std::time::Duration;

use cybermesh_client::{Cluster, Delivery, Vote};
use cybermesh_keys::KeyRole;
use cybermesh_model::rows::Mode;
use cybermesh_operator::motion::apply_now;
use cybermesh_producer::Draft;
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::genesis::STANDING_MAX;
use cybermesh_proto::message::pb::control::v1::RegisterKey;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::{Code, ItemId, Outcome};
use cybermesh_server::home::KeyProtection;
use cybermesh_service::Failure;
use futures::future::try_join_all;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::cluster::{LocalCluster, TENANT};
use crate::demo::{failed, output, run};
use crate::first_changes::{add_policy, new_key, open_all};
use crate::presets::parse;

const ANALYST: &str = "alice";
/// The daily questions, each with its command. A false positive has blocked 192.0.2.10.
pub const QUESTIONS: &str = "  What happened, from whom, when?        cybermesh event list --since 24h
  Who are the worst?                     cybermesh event top subjects --since 24h --kind ip --severity 1
  What is this subject's story?          cybermesh rule history 192.0.2.10
  Are my detectors alive, and any good?  cybermesh gateway list
  Where does this case stand?            cybermesh event list --timeline INC-1042";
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
pub async fn add(local: &LocalCluster) -> Result<(), Failure> {
    println!(
        "\n11 ▸ More detectors report, and the analyst alice works on a case and takes a false positive back"
    );
    let cluster = local.to_cluster();
    govern(local, &cluster).await?;
    for (id, verdict) in report(&cluster).await? {
        output(
            local,
            &format!("event judge {id} {verdict} --key {ANALYST}.key"),
        )
        .await?;
    }
    run(
        local,
        "event top subjects --since 24h --kind ip --severity 1 --limit 5",
    )
    .await
}

/// Registers the analyst's key, and adds a shadow policy and a quota.
async fn govern(local: &LocalCluster, cluster: &Cluster) -> Result<(), Failure> {
    let analyst = RegisterKey {
        types: ["Case.*", "Rule.*", "Verdict.*"].map(String::from).into(),
        standing_bp: STANDING_MAX.into(),
        ..new_key(&local.directory, ANALYST, KeyRole::Producer)?
    };
    let actions = [
        Action::RegisterKey(analyst),
        add_policy(&parse(include_str!("scans.yaml"))?, Mode::Shadow),
        add_policy(&parse(include_str!("limits.yaml"))?, Mode::Enabled),
    ];

    let administrators = open_all(&local.administrators, &KeyProtection::Unencrypted)?;
    let apply = |action| apply_now(cluster, &administrators, "cybermesh dev", action);
    try_join_all(actions.into_iter().map(apply)).await.map(drop)
}

/// Submits the events in their order, waits until they are applied, and returns the findings that
/// get a verdict.
async fn report(cluster: &Cluster) -> Result<Vec<(ItemId, String)>, Failure> {
    let network = cluster.genesis().await?.genesis().network.to_string();
    let mut numbers = BTreeMap::new();
    let mut ids = Vec::new();
    let mut bundles = Vec::new();
    let mut verdicts = Vec::new();
    for line in include_str!("events.jsonl").lines() {
        let Line {
            key,
            times,
            verdict,
            mut event,
        } = serde_json::from_str(line)
            .map_err(|error| failed(&format!("its data is invalid: {error}")))?;
        event["network"] = json!(network);
        event["tenant"] = json!(TENANT);
        event["stream"] = json!(STREAM);

        let keys =
            open_all(&[cluster.directory.join(&key)], &KeyProtection::Unencrypted)?.remove(0);
        let seq = numbers.entry(key).or_insert(0_u64);
        for _ in 0..times.unwrap_or(1) {
            *seq += 1;
            event["seq"] = json!(seq);
            let signed = Draft::sign_for(
                None,
                vec![Draft::parse(event.to_string().as_bytes())?],
                &keys,
                &Default::default(),
            )?;
            ids.push(signed.first().id());
            bundles.push(signed.received().to_vec());
        }
        verdicts.extend(ids.last().copied().zip(verdict));
    }
    // One node gets all events, because the story depends on their order.
    let (ids, bundles) = (&ids, &bundles);
    let submitted = cluster.submit_by(async |client| {
        for bytes in bundles {
            let item = ItemKind::Event.item(bytes.clone());
            client
                .submit(&item.ok_or_else(|| client.mismatch("an event is too large"))?)
                .await?;
        }
        Ok(Vote::reported(
            client.outcomes(ids.iter().copied(), TIMEOUT).await,
        ))
    });
    let Ok(Delivery::Decided(outcomes)) = tokio::time::timeout(TIMEOUT, submitted).await else {
        return Err(failed("the nodes have not decided its events"));
    };
    match ids
        .iter()
        .find(|id| outcomes.get(id) != Some(&Ok(Outcome::of(Code::EventApplied))))
    {
        Some(id) => Err(failed(&format!(
            "event {id} was not applied: {:?}",
            outcomes.get(id)
        ))),
        None => Ok(verdicts),
    }
}
