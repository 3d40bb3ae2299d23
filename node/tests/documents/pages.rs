//! Follows the README, the tutorials and the guides. These tests need namespaces with nftables, so
//! the gate runs them.

mod operating;

use std::process::Command;

use cybermesh_harness::{Need, needs};

use super::reader::{Block, DocumentReader, blocks};
use super::{Mark, ROOT, blocks_with, read};

/// The README's commands before this heading use compose, and those after it use the installed
/// binary.
const OWN_LOGS: &str = "\n## Try it on your own logs\n";
/// The logs of three hosts. One attacker tries twice on each, and another tries 100 times on one.
const WRITE_LOGS: &str = r#"
    fail() { echo "2026-03-01T10:0$(($3 / 60)):$(printf %02d $(($3 % 60)))Z $1 sshd[7]: Failed password for root from $2 port 1 ssh2"; }
    for host in 1 2 3; do
        mkdir -p logs/web-$host
        fail web-$host 203.0.113.7 $host | gzip >logs/web-$host/auth.log.1.gz
        fail web-$host 203.0.113.7 1$host >logs/web-$host/auth.log
    done
    for second in $(seq 20 119); do fail web-1 198.51.100.66 $second; done >>logs/web-1/auth.log"#;

/// Follows a page on a new machine, and returns that machine.
fn follow(page: &str) -> DocumentReader {
    let mut reader = DocumentReader::on_own_machine();
    follow_part(&mut reader, page, &read(page));
    reader
}

/// Follows the unmarked blocks of `text`, which is a part of the page.
fn follow_part(reader: &mut DocumentReader, page: &str, text: &str) {
    println!("== {page}");
    for block in blocks_with(text, None) {
        reader.follow(&block);
    }
}

/// Returns a reader for whom `make` only looks its target up.
///
/// `make test` would start this test again, and `make demo` would replace the binary under test.
/// The test `deploy::demo` runs the demo's binary.
fn reader_of_the_readme() -> DocumentReader {
    let mut reader = DocumentReader::on_own_machine();
    reader.run(&format!(
        r#"make() {{ command make --dry-run -C '{ROOT}' "$@"; }}"#
    ));
    reader
}

/// Writes the alert of the start page, and waits until `rule explain` shows the line.
fn expect_block_after_alert(reader: &mut DocumentReader, line: &str) {
    let start = read("docs/start/block.md");
    reader.follow(
        blocks(&start)
            .iter()
            .find(|block| block.commands.contains(">>eve.json"))
            .unwrap(),
    );
    reader.follow(&Block {
        commands: "cybermesh rule explain 203.0.113.66",
        shown: Some(line),
    });
}

/// Returns a reader at the root of a clone, whose `docker` is the stand-in.
fn reader_with_compose() -> DocumentReader {
    let mut reader = reader_of_the_readme();
    let [cache, python] = ["CYBERMESH_CACHE", "PY"].map(|name| std::env::var(name).unwrap());
    reader.run(&format!(
        "export PY='{python}' ROOT='{ROOT}' CYBERMESH_CACHE='{cache}'"
    ));
    reader.run(r#"ln -s "$ROOT"/{compose.yaml,deploy,proto} .; docker() { "$PY" "$ROOT/tests/e2e/compose/docker.py" "$@"; }"#);
    reader
}

/// Gives the reader the toolchain and the caches that the setup has prepared for Go, because the
/// reader's machine has no network and an empty home directory.
fn share_go(reader: &mut DocumentReader) {
    let output = Command::new("go")
        .args(["env", "GOROOT", "GOMODCACHE", "GOCACHE"])
        .current_dir(format!("{ROOT}/deploy/model/go"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");

    let printed = String::from_utf8(output.stdout).unwrap();
    let paths: Vec<_> = printed.lines().collect();
    let [toolchain, modules, builds] = <[&str; 3]>::try_from(paths).unwrap();
    reader.run(&format!(
        "export PATH='{toolchain}/bin':$PATH GOMODCACHE='{modules}' GOCACHE='{builds}'"
    ));
}

#[test]
fn guide_connects_a_model() {
    needs(&[
        Need::Namespaces,
        Need::Network,
        Need::Guides,
        Need::Python,
        Need::Kafka,
        Need::Clients,
        Need::Model,
        Need::Go,
    ]);
    let mut reader = reader_with_compose();
    share_go(&mut reader);
    // The machine has no network, so the packages are installed already. The broker's jars include
    // its client.
    reader.run(
        r#"pip() { [ "$*" = 'install scikit-learn ./ingest/sdk[kafka]' ]; }
        python() { PYTHONPATH=$ROOT/ingest/sdk:$ROOT/tests/support "$CYBERMESH_CACHE/venv-model/bin/python" -B "$@"; }
        KAFKA_HOME=.; ln -s "$CYBERMESH_CACHE/kafka-$(sed -n 's|.*apache/kafka:||p' compose.yaml)-tools" libs"#,
    );
    follow_part(
        &mut reader,
        "docs/guides/model.md",
        &read("docs/guides/model.md"),
    );
    reader.run(r#"python "$ROOT/tests/e2e/compose/model.py""#);
}

#[test]
fn compose_serves_the_three_main_uses_to_stock_tools() {
    needs(&[
        Need::Namespaces,
        Need::Network,
        Need::Guides,
        Need::Python,
        Need::Kafka,
        Need::Clients,
    ]);
    let mut reader = reader_with_compose();
    follow_part(
        &mut reader,
        "README.md",
        read("README.md").split_once(OWN_LOGS).unwrap().0,
    );
    reader.run("docker compose cp init:/srv/cluster/host/. cluster");
    reader.run(r#"PYTHONPATH=$ROOT/tests/support "$PY" -B "$ROOT/tests/e2e/compose/clients.py""#);

    // The last of those checks has killed three nodes.
    reader.run("docker compose up --wait");
    let this_test = Mark::RunsIn("compose_serves_the_three_main_uses_to_stock_tools");
    for block in blocks_with(&read("docs/start/block.md"), Some(this_test)) {
        reader.follow(&block);
    }
    expect_block_after_alert(&mut reader, "ip 203.0.113.66 is blocked");
    reader.follow(&Block {
        commands: "ping -c 1 -W 1 203.0.113.66",
        shown: Some("… 0 received, …"),
    });
    reader.run(r#"kill "${terminals[@]}"; unset CYBERMESH_HOME"#);

    follow_part(
        &mut reader,
        "docs/start/compose.md",
        &read("docs/start/compose.md"),
    );
}

#[test]
fn readme_gets_the_attacker_dropped_and_spares_its_neighbour() {
    needs(&[Need::Namespaces, Need::Network, Need::Guides]);
    let mut reader = reader_of_the_readme();
    reader.run(WRITE_LOGS);
    follow_part(
        &mut reader,
        "README.md",
        read("README.md").split_once(OWN_LOGS).unwrap().1,
    );
    reader.run("cd /var/log/suricata");
    expect_block_after_alert(&mut reader, "agents acme/dev (enforcing)");
    reader.run("ping -c 1 203.0.113.67\nif ping -c 1 -W 1 203.0.113.66; then false; fi");
}

#[test]
fn start_page_blocks_and_lifts() {
    needs(&[Need::Namespaces, Need::Network, Need::Guides]);
    follow("docs/start/block.md");
}

#[test]
fn guide_connects_a_detector() {
    needs(&[Need::Namespaces, Need::Network, Need::Guides]);
    follow("docs/guides/gateway.md");
}

#[test]
fn guide_writes_a_policy() {
    needs(&[Need::Namespaces, Need::Network, Need::Guides]);
    follow("docs/guides/policies.md");
}

#[test]
fn guide_enforces_rules() {
    needs(&[Need::Namespaces, Need::Network, Need::Guides]);
    follow("docs/guides/agent.md");
}

#[test]
fn guide_imports_a_list() {
    needs(&[Need::Namespaces, Need::Network, Need::Guides]);
    follow("docs/guides/lists.md");
}

#[test]
fn guide_protects_a_web_and_a_mail_server() {
    needs(&[Need::Namespaces, Need::Network, Need::Guides]);
    // The tests `fail2ban`, `mail` and `recipes` run the page's jails and CrowdSec, with real servers.
    let (page, mut reader) = (
        "docs/guides/web-and-mail.md",
        DocumentReader::on_own_machine(),
    );
    reader.run(
        r#"cybermesh dev --dir cluster --bus none
        KEYS='--key cluster/administrators/admin-1.key --key cluster/administrators/admin-2.key'
        found() { date "+%F %T,000 fail2ban.filter [7]: INFO    [$1] Found 203.0.113.66 - %F %T" >>/var/log/fail2ban.log; }
        found nginx-login"#,
    );
    let text = read(page);
    let (_, text) = text.split_once("## Block password guessing").unwrap();
    let (policies, rest) = text.split_once("```toml\n").unwrap();
    let (jails, result) = rest.split_once("```\n").unwrap();
    follow_part(&mut reader, page, policies);

    // Both servers read this machine's log.
    reader.run("cybermesh agent ticket --scope acme/edge --count 2 --ttl 1h --detect fail2ban --out edge.ticket $KEYS");
    for name in ["web", "mail"] {
        start_host(
            &mut reader,
            name,
            &format!("preset = \"fail2ban\"\nfile = \"/var/log/fail2ban.log\"\n{jails}"),
        );
    }
    reader.run("for attempt in 1 2 3; do found nginx-login; found postfix-login; done");
    follow_part(&mut reader, page, result);
}

/// Enrols a host with `edge.ticket`, and starts its gateway with one source.
fn start_host(reader: &mut DocumentReader, name: &str, source: &str) {
    let settings = format!(
        "network = \"cybermesh\"\ntenant = \"acme\"\n[[source]]\nnumber = 1\nbegin = \"oldest\"\n{source}"
    );
    reader.run(&format!("cybermesh agent enrol edge.ticket --keep-ticket --name {name} --home {name}/agent --gateway-home {name}"));
    reader.run(&format!(
        "printf '{}' >{name}/gateway.toml",
        settings.replace('\n', "\\n")
    ));
    reader.run(&format!(
        "unset 'terminals[gateway]'; cybermesh gateway --host {name}"
    ));
}

#[test]
fn guide_protects_servers() {
    needs(&[Need::Namespaces, Need::Network, Need::Guides]);
    let (page, mut reader) = ("docs/guides/hosts.md", DocumentReader::on_own_machine());
    reader.run(
        r#"cybermesh dev --dir cluster --bus none
        cp cluster/administrators/admin-?.key .; mkdir -p logs/web-2
        for port in 1 2 3 4 5; do echo "$(date -Is) web-2 sshd[$port]: Failed password for root from 203.0.113.7 port $port ssh2"; done >logs/web-2/auth.log"#,
    );
    // The enrolment must not start the services of the developer's machine.
    reader.run("[ ! -d /run/systemd ] || mount -t tmpfs systemd /run/systemd");
    let text = read(page);
    let (ticket, rest) = text.split_once("\nCopy the ticket to each host").unwrap();
    let (enrolment, rest) = rest.split_once("\n## See where").unwrap();
    follow_part(&mut reader, page, ticket);

    start_host(
        &mut reader,
        "web-2",
        "preset = \"sshd\"\nfile = \"../logs/web-2/auth.log\"\n",
    );
    reader.run("cp edge.ticket copy.ticket");
    follow_part(&mut reader, page, enrolment);
    reader.run("[ ! -e edge.ticket ] && mv copy.ticket edge.ticket");
    follow_part(&mut reader, page, rest);

    let report = reader.run("cybermesh gateway check --host-keys --sshd logs/*/auth.log*");
    assert!(
        report.contains("block 0 subjects everywhere and 1 only on the hosts that saw them"),
        "{report}"
    );
}

#[test]
fn guide_feeds_a_siem_and_a_chat() {
    needs(&[Need::Namespaces, Need::Network, Need::Guides]);
    let (page, mut reader) = ("docs/guides/forward.md", DocumentReader::on_own_machine());
    // The page's SIEM also takes the messages for the chat.
    reader.run(&format!(
        "cp '{ROOT}/deploy/forward/chat.toml' .; echo http://127.0.0.1:8088/hook >webhook.url"
    ));
    follow_part(&mut reader, page, &read(page));

    reader.follow(&Block {
        commands: "cybermesh rule deny 198.51.100.8 --reason 'port scan'; jq -r .text siem.json",
        shown: Some("Rule: deny ip `198.51.100.8` for `acme` until …: `port scan`"),
    });
}

#[test]
fn guide_investigates() {
    needs(&[Need::Namespaces, Need::Network, Need::Guides]);
    follow("docs/guides/on-call.md");
}

#[test]
fn guide_encrypts_payloads_and_erases_a_person() {
    needs(&[Need::Namespaces, Need::Network, Need::Guides]);
    let (page, mut reader) = (
        "docs/guides/encryption.md",
        DocumentReader::on_own_machine(),
    );
    let text = read(page);
    let (encryption, erasure) = text.split_once("\n### Erase a data subject\n").unwrap();
    follow_part(&mut reader, page, encryption);

    reader.run("ID=$(cybermesh event list --subject 203.0.113.8 --output jsonl | jq -r .event.id)");
    let decrypt = "cybermesh event show $ID --reader-key soc.key || true";
    assert!(reader.run(decrypt).contains("Failed password for alice"));

    follow_part(&mut reader, page, erasure);
    assert!(!reader.run(decrypt).contains("alice"));
}

/// Starts the witness whose database the page has filled, and writes a policy that demands it.
const WITNESS: &str = r#"
    eval "$(ssh-agent -s -a agent.sock)"
    ssh-keygen -q -t ed25519 -N '' -f witness.key
    ssh-add witness.key
    litewitness -name insurer -db litewitness.db -listen 127.0.0.1:7380 -ssh-agent agent.sock \
        -key "$(ssh-keygen -lf witness.key | cut -d ' ' -f 2)" >witness.log 2>&1 &
    until curl -s 127.0.0.1:7380; do kill -0 $!; sleep 0.1; done
    printf 'log %s\nwitness insurer %s http://127.0.0.1:7380\nquorum insurer\n' \
        "$VERIFIER_KEY" "$(grep -m 1 -oP 'vkey=\K\S+' witness.log)" >witnesses.txt"#;

#[test]
fn guide_audits_with_witnesses() {
    needs(&[
        Need::Namespaces,
        Need::Network,
        Need::Guides,
        Need::Witnesses,
    ]);
    let (page, mut reader) = ("docs/guides/audit.md", DocumentReader::on_own_machine());
    let text = read(page);
    let (audit, witnesses) = text.split_once("\n## Cosign the history").unwrap();
    let (enrolment, cosigning) = witnesses
        .split_once("\n### Collect cosignatures\n")
        .unwrap();
    follow_part(&mut reader, page, audit);

    let key = reader
        .transcript
        .split_once("verifier key")
        .unwrap()
        .1
        .split_whitespace()
        .next()
        .unwrap();
    let variables = format!(
        "VERIFIER_KEY='{key}' ORIGIN='{}'",
        key.split_once('+').unwrap().0
    );
    reader.run(&variables);
    follow_part(&mut reader, page, enrolment);

    reader.run(WITNESS);
    follow_part(&mut reader, page, cosigning);
}
