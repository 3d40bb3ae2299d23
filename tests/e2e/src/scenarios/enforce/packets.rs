//! Changes rules with the commands of an operator, and watches the packets through a host with
//! `--nftables`.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, TcpStream};
use std::time::Duration;

use cybermesh_proto::message::pb::event::v1::{Event, Label};
use serde_json::Value;

use super::network::{gateway, v4, v6};
use super::site::{self, AGENT, GROUP, LONG_QUIET_MS, PATH, Site, now};
use super::{Table, violation};
use crate::error::ensure;
use crate::figures::{self, Figure};
use crate::load::finding;
use crate::machines::shell;
use crate::operator::{metric_at, run_cli};
use crate::{Plan, TestError};

/// The address of the agent's metrics.
const METRICS: &str = "127.0.0.1:7480";
/// A short rule lasts 5 s times the slack, in which the agent must get it.
const SHORT_SECONDS: u32 = 5;

/// Denies and lifts addresses of both families, takes two false positives back, and then kills the
/// agent.
pub async fn drop_and_lift(plan: &Plan, slack: u32) -> Result<Table, TestError> {
    site::run(plan, async |site| {
        site.set_periods(LONG_QUIET_MS).await?;
        site.enrol(&["--nftables", "--metrics", METRICS]).await?;
        let (attackers, neighbours) = ([v4(7), v6(7)], [v4(6), v4(8), v6(6), v6(8)]);
        expect(site, true, &attackers)?;
        let mut connections = Vec::new();
        for (attacker, scope) in attackers.into_iter().zip([GROUP, "*"]) {
            connections.push(site.network.connection(attacker).await?);
            site.rule(&format!("deny {attacker} --scope {scope}"))
                .await?;
        }
        for attacker in attackers {
            site.await_coverage(attacker, "enforcing").await?;
        }
        // An agent acknowledges only what its kernel has, so this check needs no wait.
        for (outside, _) in &mut connections {
            outside.write_all(b"x")?;
        }
        expect(site, false, &attackers)?;
        expect(site, true, &neighbours)?;
        for (_, host) in &connections {
            ensure(!has_data(host)?, || {
                "an open connection passes the block".into()
            })?;
        }
        check_metrics(site).await?;

        for (attacker, scope) in attackers.into_iter().zip([GROUP, "*"]) {
            site.rule(&format!("lift {attacker} --scope {scope}"))
                .await?;
        }
        await_all(site, true, &attackers).await?;
        for (_, host) in &connections {
            site.until("the open connection continues", async |_| has_data(host))
                .await?;
        }

        false_positives_pass_again(site).await?;

        site.rule(&format!("deny {} --scope {PATH}", v6(9))).await?;
        site.rule(&format!("deny {} --ttl {}s", v4(9), SHORT_SECONDS * slack))
            .await?;
        await_all(site, false, &[v4(9), v6(9)]).await?;
        site.processes.kill(AGENT);
        let figures = await_expiry(site, v4(9), true).await?;
        expect(site, false, &[v6(9)])?;
        figures::check(figures, slack).map(|()| Vec::new())
    })
    .await
}

/// Returns a finding about an address. The labels must ascend by name.
fn detection(
    event_type: &str,
    address: IpAddr,
    severity_id: u32,
    labels: &[(&str, &str)],
) -> Event {
    Event {
        r#type: event_type.into(),
        entity_value: address.to_string(),
        severity_id,
        confidence_bp: 7500,
        labels: labels
            .iter()
            .map(|&(name, value)| Label {
                name: name.into(),
                value: value.into(),
            })
            .collect(),
        ..finding(0)
    }
}

/// The built-in policies block one address after five failed logins, and another after one alert of
/// Suricata.
async fn false_positives_pass_again(site: &mut Site<'_>) -> Result<(), TestError> {
    let (customer, scanner) = (v4(22), v4(80));
    let login = [("detector", "sshd"), ("service", "ssh"), ("user", "alice")];
    site.report("sshd", 5, detection("Login.Fail.v1", customer, 2, &login))
        .await?;
    let alert = [
        ("detector", "suricata"),
        ("handshake", "true"),
        ("role", "attacker"),
    ];
    site.report("suricata", 1, detection("Ids.Alert.v1", scanner, 4, &alert))
        .await?;
    // The agent acknowledges automatic rules only once in the quiet period.
    await_all(site, false, &[customer, scanner]).await?;

    let rules = site.rules().await?;
    let rule = rules
        .iter()
        .find(|rule| rule.subject.value.as_str() == customer.to_string());
    let cited = rule
        .and_then(|rule| rule.rests_on.first())
        .ok_or_else(|| violation("no rule cites a login"))?;
    site.operate(&format!("event judge {cited} false-positive"))
        .await?;
    await_all(site, true, &[customer]).await?;
    expect(site, false, &[scanner])?;

    site.operate(&format!("rule lift {scanner} --false-positive"))
        .await?;
    await_all(site, true, &[scanner]).await
}

/// Checks the metrics of an agent that has acknowledged two rules.
async fn check_metrics(site: &mut Site<'_>) -> Result<(), TestError> {
    let address = METRICS.parse().map_err(violation)?;
    let read = async |name: &str| metric_at(address, &format!("cybermesh_agent_{name}")).await;
    site.until(
        "the agent has counted the receipts of two acknowledgements",
        async |_| Ok(read(r#"acknowledgements_total{code="agent.applied"}"#).await? >= Some(2)),
    )
    .await?;
    let rules = site.rules().await?;
    let height = rules
        .iter()
        .map(|rule| rule.height.get())
        .max()
        .expect("the chain has no rule");
    let made_s = rules
        .iter()
        .map(|rule| rule.made_ms / 1000)
        .max()
        .expect("the chain has no rule");
    // The upper bounds leave room for the blocks that follow during the check.
    let expected = [
        ("rules", 2..=2),
        ("prefixes", 2..=2),
        ("connected", 1..=1),
        ("failures", 0..=0),
        ("paused", 0..=0),
        ("table_repairs_total", 0..=0),
        ("received_rows_total", 2..=100),
        ("apply_seconds_count", 2..=100),
        ("height", height..=height + 1000),
        ("proof_time_seconds", made_s..=now().as_secs() + 600),
    ];
    for (name, range) in expected {
        let value = read(name).await?;
        ensure(value.is_some_and(|value| range.contains(&value)), || {
            format!("the agent's metric {name} is {value:?}, and not in {range:?}")
        })?;
    }
    Ok(())
}

/// Gives the agent an `nft` that refuses each script with one address, and passes all others to the
/// real one.
pub async fn refused_rule(plan: &Plan) -> Result<Table, TestError> {
    site::run(plan, async |site| {
        site.set_periods(LONG_QUIET_MS).await?;
        let (refused, others, later) = (v4(77), [v4(7), v4(99), v6(77)], v4(55));
        let wrapper = format!(
            r#"#!/bin/sh
            script=$(cat)
            case $script in *'{refused} '*) echo 'Error: No buffer space available' >&2; exit 1 ;; esac
            printf '%s\n' "$script" | PATH=${{PATH#*:}} nft "$@""#
        );
        site.write("nft", &wrapper)?;
        shell(&format!("chmod +x '{}'", site.file("nft").display()))?;
        // The rules precede the agent, so that its first transaction has all of them.
        site.ticket(GROUP, 1, &[]).await?;
        for address in others.into_iter().chain([refused]) {
            site.rule(&format!("deny {address}")).await?;
        }
        let (directory, path) =
            (site.cluster.local.directory.display(), std::env::var("PATH").map_err(violation)?);
        let agent = site.host_cli("agent").env("PATH", format!("{directory}:{path}"));
        site.start_agent_as(agent, PATH, &["--nftables"])?;

        let cause = cause_in(&site.await_coverage(refused, "failed").await?);
        ensure(cause == format!("nftables, ip {refused}: nft: No buffer space available"), || {
            format!("the coverage names the cause `{cause}`")
        })?;
        expect(site, false, &others)?;
        site.rule(&format!("deny {later}")).await?;
        for address in others.into_iter().chain([later]) {
            site.await_coverage(address, "enforcing").await?;
            expect(site, false, &[address])?;
        }
        expect(site, true, &[refused])?;
        Ok(vec![("cause", cause_in(&site.await_coverage(refused, "failed").await?))])
    })
    .await
}

/// Describes the failure in an agent's coverage.
fn cause_in(coverage: &Value) -> String {
    let [output, kind, value, reason] = ["output", "kind", "value", "reason"].map(|name| {
        coverage["failure"][name]
            .as_str()
            .unwrap_or_else(|| panic!("the failure has no {name}: {coverage}"))
    });
    format!("{output}, {kind} {value}: {reason}")
}

/// Ends the only exception with `command` while the agent is dead, and starts the agent again.
async fn end_without_agent(
    site: &mut Site<'_>,
    command: &str,
    address: IpAddr,
) -> Result<(), TestError> {
    site.until("the agent has acknowledged the exception", async |site| {
        let last = site.agent(PATH).await?.and_then(|agent| agent.last);
        Ok(last.is_some_and(|last| last.enforcement.exceptions == 1))
    })
    .await?;
    site.processes.kill(AGENT);
    site.rule(command).await?;
    // The last acknowledgement is newer than the blocking rule, but the kernel still has the
    // exception.
    site.await_coverage(address, "pending").await?;
    expect(site, true, &[address])?;
    site.start_agent(PATH, &["--nftables"])?;
    site.await_coverage(address, "enforcing").await?;
    expect(site, false, &[address])
}

/// Opens a block with a kill switch, with a pause, and with an `allow`. Each of them ends without
/// the agent.
pub async fn exceptions(plan: &Plan, slack: u32) -> Result<Table, TestError> {
    site::run(plan, async |site| {
        site.set_periods(LONG_QUIET_MS).await?;
        site.enrol(&["--nftables"]).await?;
        let (reported, denied, allowed) = (v4(300), v4(1), v4(2));
        site.report(
            "anomalies",
            1,
            detection("Anomaly.Detected.v1", reported, 6, &[]),
        )
        .await?;
        site.rule(&format!("deny {}/24", v4(0))).await?;
        await_all(site, false, &[reported, denied, allowed]).await?;

        site.rule(&format!("suspend --scope {GROUP} --ttl 1h"))
            .await?;
        await_all(site, true, &[reported]).await?;
        expect(site, false, &[denied])?;
        site.await_coverage(reported, "suspended").await?;
        site.rule(&format!("resume --scope {GROUP}")).await?;
        await_all(site, false, &[reported]).await?;
        site.await_coverage(reported, "enforcing").await?;

        site.rule(&format!("suspend --scope {GROUP} --ttl 1h"))
            .await?;
        end_without_agent(site, &format!("resume --scope {GROUP}"), reported).await?;
        site.rule(&format!("allow {allowed} --priority 600 --ttl 1h"))
            .await?;
        end_without_agent(site, &format!("lift {allowed} --action allow"), allowed).await?;

        let home = site.file(AGENT).display().to_string();
        run_cli(
            site.cluster,
            &["agent", "--home", &home, "pause", "--ttl", "15m"],
        )
        .await?;
        expect(site, true, &[reported, denied])?;
        site.await_coverage(denied, "paused").await?;
        // The commands on the host need neither a node nor the agent.
        site.cluster.kill_all()?;
        run_cli(site.cluster, &["agent", "--home", &home, "resume"]).await?;
        expect(site, false, &[reported, denied])?;
        site.processes.kill(AGENT);
        run_cli(
            site.cluster,
            &["agent", "--home", &home, "pause", "--ttl", "3s"],
        )
        .await?;
        expect(site, true, &[denied])?;
        await_all(site, false, &[reported, denied]).await?;
        site.cluster.start_all()?;
        site.cluster.ready().await?;
        site.start_agent(PATH, &["--nftables"])?;
        site.await_coverage(denied, "enforcing").await?;

        site.rule(&format!(
            "allow {allowed} --priority 600 --ttl {}s",
            SHORT_SECONDS * slack
        ))
        .await?;
        await_all(site, true, &[allowed]).await?;
        site.processes.kill(AGENT);
        expect(site, false, &[denied, v4(3)])?;
        figures::check(await_expiry(site, allowed, false).await?, slack).map(|()| Vec::new())
    })
    .await
}

/// Denies the agent's nodes, host and gateways, and destroys its table.
pub async fn self_defence(plan: &Plan) -> Result<Table, TestError> {
    site::run(plan, async |site| {
        site.set_periods(LONG_QUIET_MS).await?;
        site.enrol(&["--nftables", "--never-block", &format!("{}/30", v4(4))])
            .await?;
        let wide = ["10.77.0.0/24", "10.78.0.0/24", "fd78::/64", "198.18.0.0/24"];
        for prefix in wide {
            site.rule(&format!("deny {prefix} --yes")).await?;
        }
        // Every probe needs the host's addresses and the gateways.
        await_all(site, false, &[v4(3), v4(8)]).await?;
        expect(site, true, &[v4(4), v4(7), gateway(v4(0)), gateway(v6(0))])?;
        site.cluster.ready().await?;
        site.await_coverage("10.77.0.1", "failed").await?;
        site.await_coverage("198.18.0.0/24", "failed").await?;
        site.await_coverage(v4(3), "enforcing").await?;
        site.rule(&format!("deny {}", v6(1))).await?;
        site.await_coverage(v6(1), "enforcing").await?;

        let damages = [
            "flush ruleset",
            "flush chain inet cybermesh input",
            "flush set inet cybermesh block6_128",
        ];
        for damage in damages {
            shell(&format!("nft {damage}"))?;
            await_all(site, false, &[v4(3), v6(1)]).await?;
        }
        Ok(damages
            .map(|damage| ("repaired after", format!("nft {damage}")))
            .into())
    })
    .await
}

/// Checks that the packets of these addresses pass on every way, or with `false` on none.
pub(super) fn expect(site: &Site<'_>, pass: bool, addresses: &[IpAddr]) -> Result<(), TestError> {
    let wrong = if pass { "are dropped" } else { "pass" };
    ensure(site.network.all(pass, addresses)?, || {
        format!("packets of {addresses:?} {wrong}")
    })
}

/// Waits until [`expect`] would pass.
pub(super) async fn await_all(
    site: &mut Site<'_>,
    pass: bool,
    addresses: &[IpAddr],
) -> Result<(), TestError> {
    let what = format!(
        "the packets of {addresses:?} {}",
        if pass { "pass" } else { "stop" }
    );
    site.until(&what, async |site| site.network.all(pass, addresses))
        .await
}

/// Waits for the end of the rule about an address, after which its packets pass or stop.
async fn await_expiry(
    site: &mut Site<'_>,
    address: IpAddr,
    pass: bool,
) -> Result<[Figure; 2], TestError> {
    let expiry = Duration::from_millis(site.expiry_ms(address).await?);
    expect(site, !pass, &[address])?;
    site.until("the rule ends", async |site| {
        Ok(site.network.passes(address)? == pass)
    })
    .await?;
    let ended = now();
    expect(site, pass, &[address])?;
    Ok([
        // The kernel counts in ticks of up to 10 ms.
        Figure::ms(
            "without an agent, the rule ended early by",
            expiry.saturating_sub(ended),
            20,
        ),
        Figure::ms(
            "without an agent, the rule ended late by",
            ended.saturating_sub(expiry),
            500,
        ),
    ])
}

fn has_data(mut connection: &TcpStream) -> Result<bool, TestError> {
    match connection.read(&mut [0]) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
        read => Ok(read? > 0),
    }
}
