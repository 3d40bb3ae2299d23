//! The demo: from Suricata's alert to a dropped packet on a real local cluster, then a killed
//! leader, a receipt, an anomaly that arrives through Kafka with its evidence, and a compromised
//! host that can block only on itself.
//!
//! The demo runs each command that it prints, so the user can repeat the commands. It needs no
//! root.

use std::fs::File;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use cybermesh_client::Client;
use cybermesh_kafka::source::Record;
use cybermesh_kafka::{Connection, Sender};
use cybermesh_proto::ItemId;
use cybermesh_service::process::blocking;
use cybermesh_service::time::{now_ms, utc_from_ms};
use cybermesh_service::{Failure, files};
use tokio::process::{Child, Command};
use tokio::time::{MissedTickBehavior, interval};

use crate::cluster::{AGENT_HOME, DETECTOR, GATEWAY_KEY, LocalCluster, TENANT, current_exe};
use crate::demo_host::{Host, SERVER};

// The addresses come from a range that is reserved for documentation.
const ATTACKER: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 66);
const NEIGHBOUR: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 67);
const SECOND_ATTACKER: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 99);
const SCANNER: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 150);
const CUSTOMER: Ipv4Addr = NEIGHBOUR;
const GUESSER: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 200);
const EVIDENCE_TYPE: &str = "Evidence.Captured.v1";
const LOG: &str = "eve.json";
const LIST: &str = "denied.txt";
/// Each wait has 90 s. A longer wait indicates a fault.
const TIMEOUT: Duration = Duration::from_secs(90);
/// The demo checks a condition every 100 ms.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// An attacker tries again after 2 s.
const ATTACK_INTERVAL: Duration = Duration::from_secs(2);

/// Runs the demo on a cluster that has the presets' policies and an agent's home.
pub async fn demo(cluster: &mut LocalCluster) -> Result<(), Failure> {
    let binary = current_exe()?;
    let nodes: Vec<_> = cluster.nodes.iter().map(|node| node.plan.grpc).collect();
    let mut host = Host::start(&binary, &nodes).await.ok();

    println!("\n1 ▸ A gateway follows Suricata's log, and an agent guards the web server {SERVER}");
    files::create(&cluster.directory.join(LOG), b"")?;
    let gateway = format!("gateway --suricata {LOG} --home-network 192.168.0.0/16");
    let _gateway = spawn(cluster, Command::new(&binary), &gateway)?;

    let _agent = if let Some(host) = &host {
        println!(
            "  the server has a network namespace of its own, so the firewall of this machine stays as it is"
        );
        spawn(cluster, host.command(&binary), "agent --nftables")?
    } else {
        println!(
            "  this machine allows no network namespace or lacks `nft` or `ip`, so the agent writes a list"
        );
        println!(
            "  Ubuntu allows one after `sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0`"
        );
        spawn(
            cluster,
            Command::new(&binary),
            &format!("agent --file {LIST} --format plain"),
        )?
    };
    if let Some(host) = &mut host {
        visit(host, ATTACKER, true).await?;
    }

    println!("\n2 ▸ Suricata logs an attack, and the gateway signs the alert");
    println!("  {}", alert(ATTACKER));
    let event = attack(cluster, &mut client(cluster, 0).await?, ATTACKER).await?;

    println!("\n3 ▸ The validators apply their policy, and agree on a rule");
    run(cluster, "policy show suricata").await?;

    println!("\n4 ▸ The agent enforces the rule, and signs that it does");
    show_block(cluster, host.as_mut(), ATTACKER).await?;
    run(cluster, &format!("rule explain {ATTACKER}")).await?;

    println!("\n5 ▸ The leader is killed (SIGKILL), and the next attacker is blocked all the same");
    let newest = client(cluster, 0).await?.block(0, 0, 0).await?.block;
    let leader = newest.map_or(0, |block| block.header.proposer.as_usize());
    let name = cluster
        .nodes
        .get(leader)
        .map(|node| node.plan.name.clone())
        .unwrap_or_default();
    let mut survivor = client(cluster, usize::from(leader == 0)).await?;

    let killed = Instant::now();
    cluster
        .kill(leader)
        .map_err(|error| Failure::file(&cluster.directory, &error))?;
    println!("  {name} is down, and Suricata logs an attack from {SECOND_ATTACKER}");
    attack(cluster, &mut survivor, SECOND_ATTACKER).await?;
    println!(
        "  {} ms later the other validators have certified the rule",
        killed.elapsed().as_millis()
    );
    show_block(cluster, host.as_mut(), SECOND_ATTACKER).await?;

    cluster.start(leader)?;
    until("the restarted node", async || {
        Ok(cluster.unready().await.is_none().then_some(()))
    })
    .await?;
    println!("  {name} has restarted and takes part again");

    println!(
        "\n6 ▸ The receipt of the first alert is verified offline, against the genesis hash alone"
    );
    run(cluster, &format!("proof save {event} --out event.cmr")).await?;
    run(
        cluster,
        &format!(
            "proof verify event.cmr --genesis {} --producer {GATEWAY_KEY}.pub",
            cluster.chain
        ),
    )
    .await?;

    println!("\n7 ▸ A model reports an anomaly through Kafka, and then its evidence");
    report_through_kafka(cluster, host.as_mut()).await?;
    compromise_a_host(cluster, host).await
}

/// Shows that a host blocks only on itself, and that two hosts block everywhere.
async fn compromise_a_host(cluster: &LocalCluster, mut host: Option<Host>) -> Result<(), Failure> {
    println!("\n8 ▸ Two more servers enrol with a ticket, and report from their own sshd logs");
    let ticket = format!(
        "agent ticket --scope {TENANT}/web --count 2 --ttl 1h --detect sshd --out web.ticket \
             --key administrators/admin-1.key --key administrators/admin-2.key"
    );
    println!("  $ cybermesh {ticket}");
    output(cluster, &ticket).await?;
    let _gateways = [
        enrol(cluster, "web-1").await?,
        enrol(cluster, "web-2").await?,
    ];

    println!(
        "\n9 ▸ An intruder on web-1 forges failed logins of a customer, and blocks only on web-1"
    );
    guess(cluster, &["web-1"], CUSTOMER, "is blocked on 1 of 2 hosts").await?;
    let line = "agent --home web-1/agent --file web-1/denied.txt --format plain";
    let _agent_of_web = spawn(cluster, Command::new(current_exe()?), line)?;
    until("the block on web-1", async || {
        Ok(lists(cluster, "web-1/denied.txt", CUSTOMER).then_some(()))
    })
    .await?;
    println!("  web-1 blocks {CUSTOMER}, and no other server does");
    if let Some(host) = &mut host {
        visit(host, CUSTOMER, true).await?;
    }

    println!("\n10 ▸ A real attacker tries both servers, and is blocked everywhere");
    guess(cluster, &["web-1", "web-2"], GUESSER, "is blocked\n").await?;
    until("the block", async || {
        let is_blocked = match &mut host {
            Some(host) => host.serves(GUESSER).await.is_ok_and(|is_served| !is_served),
            None => lists(cluster, LIST, GUESSER),
        };
        Ok(is_blocked.then_some(()))
    })
    .await?;
    println!("  {GUESSER} has never tried {SERVER}, which now blocks it too");
    Ok(())
}

/// Enrols a host, and starts its gateway on a log in the gateway's directory.
async fn enrol(cluster: &LocalCluster, name: &str) -> Result<Child, Failure> {
    let line = format!(
        "agent enrol web.ticket --keep-ticket --name {name} --home {name}/agent --gateway-home {name}"
    );
    println!("  $ cybermesh {line}");
    output(cluster, &line).await?;

    let network = client(cluster, 0).await?.genesis().network.to_string();
    let settings = format!(
        "network = \"{network}\"\ntenant = \"{TENANT}\"\n[[source]]\npreset = \"sshd\"\nnumber = 1\nfile = \"auth.log\"\nbegin = \"oldest\"\n"
    );
    let home = cluster.directory.join(name);
    files::create(&home.join("gateway.toml"), settings.as_bytes())?;
    files::create(&home.join("auth.log"), b"")?;
    spawn(
        cluster,
        Command::new(current_exe()?),
        &format!("gateway --host {name}"),
    )
}

/// Logs five failed logins of an address on each host, and shows the explanation once it has the
/// expected words.
async fn guess(
    cluster: &LocalCluster,
    hosts: &[&str],
    address: Ipv4Addr,
    expected: &str,
) -> Result<(), Failure> {
    for host in hosts {
        let time = utc_from_ms(now_ms());
        let line = |port: u16| {
            format!(
                "{time} {host} sshd[{port}]: Failed password for root from {address} port {port} ssh2\n"
            )
        };
        print!("  5 × {}", line(40_001));
        append(
            &cluster.directory.join(host).join("auth.log"),
            &(40_001..=40_005).map(line).collect::<String>(),
        )?;
    }

    let line = format!("rule explain {address}");
    let shown = until("a rule", async || {
        let shown = output(cluster, &line).await?;
        Ok(shown
            .contains(&format!("{address} {expected}"))
            .then_some(shown))
    })
    .await?;
    println!("  $ cybermesh {line}");
    print_indented(&shown);
    Ok(())
}

fn lists(cluster: &LocalCluster, file: &str, address: Ipv4Addr) -> bool {
    let list = std::fs::read_to_string(cluster.directory.join(file)).unwrap_or_default();
    list.lines().any(|line| line == address.to_string())
}

fn append(log: &Path, lines: &str) -> Result<(), Failure> {
    let file = File::options().append(true).open(log);
    let written = file.and_then(|mut file| file.write_all(lines.as_bytes()));
    written.map_err(|error| Failure::file(log, &error))
}

/// Sends an anomaly and its evidence through the broker and the bridges, and shows both.
async fn report_through_kafka(
    cluster: &LocalCluster,
    host: Option<&mut Host>,
) -> Result<(), Failure> {
    let Some(broker) = cluster.broker() else {
        println!("  this cluster has no bus, so the demo leaves this step out");
        return Ok(());
    };

    let anomaly = format!(
        r#"{{"type":"Anomaly.Detected.v1","entity_kind":"ip","entity_value":"{SCANNER}","severity_id":5,"confidence":0.93,"title":"Probes for hidden paths"}}"#
    );
    produce(cluster, broker, "ai.anomalies.v1", "anomaly.json", &anomaly).await?;
    let mut client = client(cluster, 0).await?;
    let id = until("a rule", async || rule_event(&mut client, SCANNER).await).await?;
    show_block(cluster, host, SCANNER).await?;

    let evidence = format!(
        r#"{{"type":"{EVIDENCE_TYPE}","entity_kind":"ip","entity_value":"{SCANNER}","evidence":{{"summary":"400 requests for paths that do not exist","supports":"{id}"}}}}"#
    );
    produce(
        cluster,
        broker,
        "ai.evidence.v1",
        "evidence.json",
        &evidence,
    )
    .await?;

    // The anomaly lists its evidence as soon as the validators have applied that.
    let line = format!("event show {id}");
    let shown = until("the evidence", async || {
        let shown = output(cluster, &line).await?;
        Ok(shown.contains(EVIDENCE_TYPE).then_some(shown))
    })
    .await?;
    println!("  $ cybermesh {line}");
    print_indented(&shown);
    Ok(())
}

/// Saves an event in `file`, signs it with the detector's key, and writes it to a topic. The demo
/// is its own Kafka client, so the user needs no kcat.
async fn produce(
    cluster: &LocalCluster,
    broker: &str,
    topic: &str,
    file: &str,
    event: &str,
) -> Result<(), Failure> {
    println!("  {event}");
    files::create(&cluster.directory.join(file), event.as_bytes())?;
    let line = format!("event sign {file}");
    println!("  $ cybermesh {line}");
    let signed = output(cluster, &line).await?;

    let record = Record {
        key: Some(DETECTOR.as_bytes().to_vec()),
        value: Some(signed.trim_end().as_bytes().to_vec()),
        ..Record::default()
    };
    let records = [(topic.to_owned(), record)];
    let connection = Connection {
        bootstrap: broker.to_owned(),
        embedded: true,
        ..Connection::default()
    };
    let deliver = move || Sender::new(&connection).map(|sender| sender.deliver(&records));
    for delivery in blocking(deliver).await?? {
        delivery?;
    }
    println!("  the signed event is on the topic {topic}, which the bridges read");
    Ok(())
}

/// Returns the line that Suricata would log now.
fn alert(attacker: Ipv4Addr) -> String {
    let time = utc_from_ms(now_ms());
    let server = SERVER.ip();
    format!(
        r#"{{"timestamp":"{time}","host":"fw-1","event_type":"alert","src_ip":"{attacker}","dest_ip":"{server}","proto":"TCP","app_proto":"http","http":{{"status":404}},"alert":{{"signature":"ET EXPLOIT Log4j attempt","category":"Attempted Administrator Privilege Gain","severity":1}}}}"#
    )
}

/// Logs attacks until a rule blocks the attacker, and returns the rule's event. The gateway begins
/// at the end of the log, so it misses an attack that precedes its start.
async fn attack(
    cluster: &LocalCluster,
    client: &mut Client,
    attacker: Ipv4Addr,
) -> Result<ItemId, Failure> {
    let log = cluster.directory.join(LOG);
    let mut last: Option<Instant> = None;

    until("a rule", async || {
        let event = rule_event(client, attacker).await?;
        if event.is_none() && last.is_none_or(|last| last.elapsed() > ATTACK_INTERVAL) {
            last = Some(Instant::now());
            append(&log, &(alert(attacker) + "\n"))?;
        }
        Ok(event)
    })
    .await
}

/// Returns the first event behind the rule for an attacker, if a rule exists.
async fn rule_event(client: &mut Client, attacker: Ipv4Addr) -> Result<Option<ItemId>, Failure> {
    let subject = attacker.to_string();
    let rules = client
        .read(|state| state.rules(None, &|rule| rule.subject.value.as_str() == subject))
        .await?;
    let rule = rules.first();
    Ok(rule.and_then(|rule| rule.rests_on.first().copied()))
}

/// Waits for the agent's acknowledgement, and then shows the connections or the agent's list.
async fn show_block(
    cluster: &LocalCluster,
    host: Option<&mut Host>,
    attacker: Ipv4Addr,
) -> Result<(), Failure> {
    output(
        cluster,
        &format!(
            "rule explain --coverage {attacker} --wait {}s",
            TIMEOUT.as_secs()
        ),
    )
    .await?;
    let Some(host) = host else {
        let list = cluster.directory.join(LIST);
        println!("  $ cat {LIST}");
        print_indented(
            &std::fs::read_to_string(&list).map_err(|error| Failure::file(&list, &error))?,
        );
        return Ok(());
    };
    visit(host, attacker, false).await?;
    visit(host, NEIGHBOUR, true).await
}

async fn visit(host: &mut Host, visitor: Ipv4Addr, is_welcome: bool) -> Result<(), Failure> {
    let is_served = host
        .serves(visitor)
        .await
        .map_err(|error| failed(&format!("its host has ended: {error}")))?;
    let result = if is_served {
        "connected"
    } else {
        "no connection, the kernel drops the packets"
    };
    println!("  {visitor} → {SERVER}  {result}");
    if is_served == is_welcome {
        Ok(())
    } else {
        Err(failed("the firewall does not match the rules"))
    }
}

async fn client(cluster: &LocalCluster, index: usize) -> Result<Client, Failure> {
    cluster
        .client(index)
        .await
        .ok_or_else(|| failed("a node is unreachable"))
}

async fn until<T>(
    what: &str,
    mut look: impl AsyncFnMut() -> Result<Option<T>, Failure>,
) -> Result<T, Failure> {
    let begin = Instant::now();
    let mut ticker = interval(POLL_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while begin.elapsed() < TIMEOUT {
        ticker.tick().await;
        if let Some(found) = look().await? {
            return Ok(found);
        }
    }
    Err(failed(&format!(
        "it has waited {} s for {what}",
        TIMEOUT.as_secs()
    )))
}

/// Returns the failure of a step of the demo.
pub(crate) fn failed(why: &str) -> Failure {
    Failure::unhealthy(
        format!("the demo has failed: {why}"),
        "run it with --dir, and read node.log in each home",
    )
}

/// Gives `command` the words of `line`, and this cluster even if another `dev` runs.
fn in_cluster(cluster: &LocalCluster, mut command: Command, line: &str) -> Command {
    command
        .args(line.split(' '))
        .current_dir(&cluster.directory)
        .env("CYBERMESH_HOME", ".");
    for name in ["CYBERMESH_GENESIS", "CYBERMESH_NODE"] {
        command.env_remove(name);
    }
    // An enrolled agent of this machine would otherwise take precedence.
    command
        .env("CYBERMESH_AGENT_HOME", AGENT_HOME)
        .kill_on_drop(true);
    command
}

/// Starts a command that runs until the returned value is dropped.
fn spawn(cluster: &LocalCluster, command: Command, line: &str) -> Result<Child, Failure> {
    println!("  $ cybermesh {line} &");
    let started = in_cluster(cluster, command, line)
        .args(["--log", "error"])
        .spawn();
    started.map_err(|error| failed(&format!("`{line}` cannot start: {error}")))
}

/// Runs a command, and returns its output.
pub(crate) async fn output(cluster: &LocalCluster, line: &str) -> Result<String, Failure> {
    let done = in_cluster(cluster, Command::new(current_exe()?), line)
        .output()
        .await;
    let done = done.map_err(|error| failed(&format!("`{line}` cannot start: {error}")))?;
    let text = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
    if done.status.success() {
        Ok(text)
    } else {
        Err(failed(&format!("`{line}` printed\n{text}")))
    }
}

/// Prints a command and its output.
pub(crate) async fn run(cluster: &LocalCluster, line: &str) -> Result<(), Failure> {
    println!("  $ cybermesh {line}");
    print_indented(&output(cluster, line).await?);
    Ok(())
}

fn print_indented(text: &str) {
    for line in text.lines() {
        println!("{}", format!("    {line}").trim_end());
    }
}
