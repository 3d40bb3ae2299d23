//! Stops all nodes under an agent, and an agent under the nodes.

use std::collections::BTreeSet;
use std::net::IpAddr;

use cybermesh_client::{Detail, ReadHeights as _};
use cybermesh_proto::Height;
use cybermesh_proto::audit::{AuditEntry, Reachability};
use cybermesh_proto::message::pb::control::v1::AgentRecord;
use cybermesh_service::time::now_ms;
use prost::Message as _;

use super::lists::{self, FORMATS, KEYS, LISTEN};
use super::network::{v4, v6};
use super::packets::{await_all, expect};
use super::site::{self, AGENT, PATH, Site};
use super::{Table, violation};
use crate::error::ensure;
use crate::machines::shell;
use crate::operator::{get, metric};
use crate::{Plan, TestError};

/// An agent is stale after 2 of these periods, and unreachable after 6.
const QUIET_MS: u64 = 1500;

/// Kills all nodes, and then restarts the agent as after a reboot.
pub async fn nodes_down(plan: &Plan) -> Result<Table, TestError> {
    site::run(plan, async |site| {
        site.write("bouncer.keys", KEYS)?;
        let outputs = [
            "--nftables",
            "--listen",
            LISTEN,
            "--bouncer-keys",
            "bouncer.keys",
        ];
        site.enrol(&outputs).await?;
        let blocked = [v4(1), v6(1)];
        for address in blocked {
            site.rule(&format!("deny {address}")).await?;
        }
        await_all(site, false, &blocked).await?;
        site.until("the agent has stored its rules", async |site| {
            Ok(super::readers::stored(&site.file(AGENT))?
                .is_some_and(|stored| stored.rows.len() == blocked.len()))
        })
        .await?;
        site.cluster.kill_all()?;
        site.until("the agent has lost its node", async |site| {
            Ok(std::fs::read_to_string(site.file(&format!("{AGENT}.log")))?
                .contains("agent_left_node"))
        })
        .await?;
        expect_everywhere(site, &blocked).await?;

        site.processes.kill(AGENT);
        shell("nft flush ruleset")?;
        site.start_agent(PATH, &outputs)?;
        // The first answer after the start must already be complete.
        site.until("the agent listens", async |_| {
            Ok(std::net::TcpStream::connect(LISTEN).is_ok())
        })
        .await?;
        ensure(lists::is_banned(v4(1)).await?, || {
            "a restarted agent answers without its rules".into()
        })?;
        await_all(site, false, &blocked).await?;
        expect_everywhere(site, &blocked).await?;
        Ok(Vec::new())
    })
    .await
}

async fn expect_everywhere(site: &Site<'_>, blocked: &[IpAddr]) -> Result<(), TestError> {
    expect(site, false, blocked)?;
    let expected = blocked
        .iter()
        .map(|address| lists::net(&address.to_string()))
        .collect::<Result<BTreeSet<_>, _>>()?;
    for format in FORMATS {
        ensure(lists::list(format).await? == expected, || {
            format!("the list {format} lacks the last state")
        })?;
    }
    let mut banned = BTreeSet::new();
    lists::follow(&mut banned, true).await?;
    let is_right =
        banned == expected && lists::is_banned(v6(1)).await? && !lists::is_banned(v6(2)).await?;
    ensure(is_right, || "the bouncers lack the last state".into())
}

/// Kills an agent, and reads what the chain has written about it since it was last healthy. Then
/// starts it again.
pub async fn stopped_agent(plan: &Plan) -> Result<Table, TestError> {
    site::run(plan, async |site| {
        site.set_periods(QUIET_MS).await?;
        site.enrol(&["--nftables"]).await?;
        site.rule(&format!("deny {}", v4(1))).await?;
        site.await_coverage(v4(1), "enforcing").await?;
        site.processes.kill(AGENT);
        site.until("the agent is unreachable", async |site| {
            Ok(site
                .agent(PATH)
                .await?
                .is_some_and(|agent| agent.reachability == Reachability::Unreachable))
        })
        .await?;
        let later_us = 1000 * (now_ms() + 2 * QUIET_MS);
        site.await_coverage(v4(1), "silent").await?;
        await_alert(site, true).await?;
        site.until("the chain is two periods further", async |site| {
            Ok(site
                .cluster
                .client()
                .await?
                .block(0, 0, 0)
                .await?
                .decision
                .time_us
                .get()
                > later_us)
        })
        .await?;

        let entries = audit_entries(site).await?;
        let last_heard = entries
            .iter()
            .rposition(|(_, to)| *to == Reachability::Healthy as i32);
        // An agent that has never been silent before has no entry for its health.
        let silence = entries.split_at(last_heard.map_or(0, |index| index + 1)).1;
        let expected = [Reachability::Stale, Reachability::Unreachable].map(|to| to as i32);
        ensure(silence.iter().map(|(_, to)| *to).eq(expected), || {
            format!("the audit log has {entries:?}")
        })?;
        let records = records(site).await?;
        ensure(records == entries, || {
            format!("the records {records:?} differ from the entries {entries:?}")
        })?;

        site.start_agent(PATH, &["--nftables"])?;
        await_alert(site, false).await?;
        Ok(silence
            .iter()
            .map(|(height, _)| ("audit entry and record", format!("height {height}")))
            .collect())
    })
    .await
}

/// Waits until the gauge and the health check of every node show that the only agent is silent, or
/// until both show its end.
async fn await_alert(site: &mut Site<'_>, fires: bool) -> Result<(), TestError> {
    let seen = if fires {
        "every agent is silent"
    } else {
        "no agent is silent"
    };
    site.until(&format!("all nodes report that {seen}"), async |site| {
        for (index, node) in site.cluster.local.nodes.iter().enumerate() {
            let is_shown = get(node.plan.admin, "/v1/health")
                .await?
                .text()
                .contains(seen);
            if !is_shown
                || metric(site.cluster, index, "cybermesh_agents_silent").await? != u64::from(fires)
            {
                return Ok(false);
            }
        }
        Ok(true)
    })
    .await
}

/// Returns the height and the new reachability of each audit entry about an agent.
async fn audit_entries(site: &Site<'_>) -> Result<Vec<(Height, i32)>, TestError> {
    let mut client = site.cluster.client().await?;
    let (mut entries, mut from) = (Vec::new(), 0);
    loop {
        let (_, leaves, _) = client.audit_leaves(from, 0).await?;
        if leaves.is_empty() {
            return Ok(entries);
        }
        from += leaves.len() as u64;
        for leaf in leaves {
            if let AuditEntry::Agent(change) = leaf.entry {
                entries.push((leaf.height, change.to as i32));
            }
        }
    }
}

/// Returns the same for each record of `control.agents.v1`.
async fn records(site: &Site<'_>) -> Result<Vec<(Height, i32)>, TestError> {
    let local = &site.cluster.local;
    let mut source = local.to_cluster().follow("test", Detail::Records);
    let (newest, mut read) = (site.cluster.height().await, 0);
    let mut records = Vec::new();
    while read < newest {
        for height in source
            .read(Height::new(read + 1))
            .await
            .map_err(violation)?
        {
            read = height.decision.height.get();
            for leaf in height
                .leaves
                .iter()
                .filter(|leaf| leaf.topic == "control.agents.v1")
            {
                records.push((
                    height.decision.height,
                    AgentRecord::decode(&*leaf.value).map_err(violation)?.to,
                ));
            }
        }
    }
    Ok(records)
}
