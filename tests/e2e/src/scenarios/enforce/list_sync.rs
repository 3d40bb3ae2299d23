//! Syncs a large list with the real command, and probes every entry in the kernel.

use std::ops::Range;
use std::time::Instant;

use cybermesh_client::next_seq;
use cybermesh_keys::Signer as _;
use cybermesh_model::rows::ProducerId;
use cybermesh_operator::OPERATOR_STREAM;
use rustix::process::Signal;

use super::benchmarks::address;
use super::network::Way;
use super::site::{self, Site};
use super::{Table, violation};
use crate::cluster::{TENANT, producer};
use crate::error::ensure;
use crate::figures::{self, Figure};
use crate::{Plan, TestError};

/// The interrupted sync has several times as many new entries as the command keeps in flight.
const FURTHER: u64 = 8000;

/// Syncs `entries` addresses, changes ten, and then kills a sync halfway.
pub async fn run(plan: &Plan, entries: u64, slack: u32) -> Result<Table, TestError> {
    site::run(plan, async |site| {
        site.enrol(&["--nftables"]).await?;
        let sync = format!("rule sync feed {}", site.file("feed.txt").display());

        write(site, 0..entries)?;
        let started = Instant::now();
        site.operate(&sync).await?;
        await_packets(site, false, 0..entries).await?;
        let time = started.elapsed();

        let before = commands(site).await?;
        write(site, 5..entries + 5)?;
        site.operate(&sync).await?;
        await_packets(site, true, 0..5).await?;
        await_packets(site, false, 5..entries + 5).await?;
        let sent = commands(site).await? - before;
        ensure(sent == 10, || format!("10 changes took {sent} commands"))?;

        let all = 5..entries + 5 + FURTHER;
        write(site, all.clone())?;
        interrupt(site, &sync).await?;
        site.operate(&sync).await?;
        await_packets(site, false, all).await?;

        let name = format!("start of the sync to {entries} enforced and probed entries");
        figures::check([Figure::ms(name, time, 60_000)], slack)?;
        Ok(vec![("commands for 10 changes", sent.to_string())])
    })
    .await
}

fn write(site: &Site<'_>, numbers: Range<u64>) -> Result<(), TestError> {
    site.write(
        "feed.txt",
        &numbers
            .map(|number| format!("{} ; test\n", address(number)))
            .collect::<String>(),
    )
}

async fn await_packets(
    site: &mut Site<'_>,
    pass: bool,
    numbers: Range<u64>,
) -> Result<(), TestError> {
    let addresses: Vec<_> = numbers.map(address).collect();
    site.until("the kernel follows the list", async |site| {
        Ok(!site
            .network
            .passing(Way::Input, &addresses)?
            .contains(&!pass))
    })
    .await
}

/// Returns the proven number of the operator's commands.
async fn commands(site: &Site<'_>) -> Result<u64, TestError> {
    let operator = ProducerId {
        tenant: TENANT,
        kid: producer(site.key_file(0)?)?.keys.key_list().kid(),
    };
    let mut client = site.cluster.client().await?;
    Ok(next_seq(&mut client, operator, OPERATOR_STREAM)
        .await
        .map_err(violation)?
        - 1)
}

/// Starts a sync, and kills it when its first commands are decided.
async fn interrupt(site: &mut Site<'_>, sync: &str) -> Result<(), TestError> {
    let before = commands(site).await?;
    let command = site
        .cluster
        .cli(sync)
        .arg("--key")
        .arg(site.key_file(0)?)
        .command();
    site.processes.spawn("sync", &command, Signal::KILL);
    site.until("the sync has begun", async |site| {
        Ok(commands(site).await? > before)
    })
    .await?;
    site.processes.kill("sync");
    ensure(commands(site).await? < before + FURTHER, || {
        "the sync ended before it was killed".into()
    })
}
