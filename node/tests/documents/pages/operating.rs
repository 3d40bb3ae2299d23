//! Follows the pages of `docs/operating` that need neither a package nor Kubernetes.

use std::fs;

use cybermesh_harness::{Need, needs};
use serde_json::Value;

use super::follow_part;
use crate::documents::reader::{Block, DocumentReader, blocks};
use crate::documents::{ROOT, read};

/// Starts a broker with TLS, passwords and ACLs. The user `owner-1` has no ACL yet.
const SECURE_KAFKA: &str = r#"
ln -s "$ROOT/deploy" .
KAFKA_SECURE=1 "$ROOT/scripts/kafka.sh" start "$PWD/broker"
cp broker/admin.properties .; cp broker/client operator.properties; cp broker/ca.pem kafka-ca.pem
BROKER=$(cat broker/bootstrap)
export CLASSPATH="$("$ROOT/scripts/kafka.sh" fetch)/*"
JAVA='java -XX:TieredStopAtLevel=1 -Dorg.slf4j.simpleLogger.defaultLogLevel=warn'
export KAFKA_ACLS="$JAVA org.apache.kafka.tools.AclCommand"
kafka-console-producer.sh() { $JAVA org.apache.kafka.tools.ConsoleProducer "$@"; }
kafka-consumer-groups.sh() { $JAVA org.apache.kafka.tools.consumer.group.ConsumerGroupCommand "$@" | tee groups.txt; }
$JAVA kafka.admin.ConfigCommand --bootstrap-server $BROKER --command-config admin.properties \
    --alter --user owner-1 --add-config 'SCRAM-SHA-512=[password=PASSWORD]'
"#;

/// Starts four nodes with TLS, and enters their directory. The home of node-1 is where the package
/// has it.
const TLS_CLUSTER: &str = r#"
cybermesh cluster init --dir net --tenant acme --open-keys --host=192.168.0.5{,,,}
cd net
export CYBERMESH_HOME=$PWD
HASH=$(grep -oE '[0-9a-f]{64}' endpoints.json)
KEYS="--key $PWD/administrators/admin-1.key --key $PWD/administrators/admin-2.key"
mkdir /var/lib/cybermesh; mv node-1 /var/lib/cybermesh/node
for home in node-{2..4} /var/lib/cybermesh/node; do cybermesh start --home $home 2>>nodes.log & done
node_1=$!
until cybermesh status | grep '4 of 4 nodes ready'; do sleep 0.2; done
"#;

/// These pages start their own background jobs, which a signal must reach without a shell function
/// in between.
fn operator() -> DocumentReader {
    let mut reader = DocumentReader::on_own_machine();
    reader.run("unset -f cybermesh");
    reader
}

/// Saves the page's first block in this language, as its prose asks.
fn save(reader: &mut DocumentReader, text: &str, language: &str, file: &str) {
    let (_, rest) = text.split_once(&format!("```{language}\n")).unwrap();
    let (content, _) = rest.split_once("```").unwrap();
    reader.run(&format!("cat >{file} <<'END'\n{content}END"));
}

/// Returns the answer of a command that must end with this exit code.
fn answer(reader: &mut DocumentReader, exit: u8, arguments: &str) -> Value {
    reader.run(&format!(
        "code=0; cybermesh --output json {arguments} >~/answer.json || code=$?; [ $code = {exit} ]"
    ));
    serde_json::from_slice(&fs::read(reader.directory.path().join("answer.json")).unwrap()).unwrap()
}

#[test]
fn governance_leads_from_init_to_a_fifth_validator_and_back() {
    needs(&[Need::Namespaces, Need::Network, Need::Guides]);
    let page = "docs/operating/governance.md";
    let text = read(page);
    let (changes, validators) = text.split_once("\n## Add a validator\n").unwrap();
    let [create, add, start, remove] = &blocks(validators)[..] else {
        panic!("{page} has other blocks")
    };
    let mut reader = operator();
    save(&mut reader, &text, "yaml", "rights.yaml");
    follow_part(&mut reader, page, changes);
    reader.run("CYBERMESH_HOME=ci cybermesh auth verify");

    reader.run("mkdir four; cp net/endpoints.json net/client.token four");
    reader.follow(create);
    reader.run("export CYBERMESH_NODE=node-1");
    reader.follow(add);
    // The new epoch has usually certified nothing yet at this point.
    let at_once = reader.run("cybermesh status --validators; unset CYBERMESH_NODE");
    assert!(at_once.starts_with("5 validators"), "{at_once}");
    reader.follow(start);
    let five = answer(&mut reader, 0, "status");
    assert!(
        five["result"]
            .as_str()
            .unwrap()
            .starts_with("the cluster can block: 5 of 5 nodes ready"),
        "{five}"
    );

    // The third motion expires last, so the order in the state differs from the order of decision.
    let list = answer(&mut reader, 0, "gov list");
    let reasons = list["transactions"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|motion| motion["reason"].as_str());
    let given = [
        "fewer rules",
        "new detector",
        "four eyes",
        "fifth validator",
    ];
    assert_eq!(
        reasons
            .filter(|reason| given.contains(reason))
            .collect::<Vec<_>>(),
        given,
        "{list}"
    );

    reader.run("CYBERMESH_HOME=four; cybermesh status --node node-1");
    let four = answer(&mut reader, 0, "status");
    assert!(
        four["result"]
            .as_str()
            .unwrap()
            .contains("needs attention: 4 of 5 nodes ready"),
        "{four}"
    );
    assert_eq!(four["nodes"][4]["node"], "node-5");
    reader.run("rm four/client.token");
    reader.run("code=0; cybermesh status --validators --node node-1 || code=$?; [ $code = 4 ]");

    reader.run("CYBERMESH_HOME=net");
    reader.follow(remove);
    reader.follow(&Block {
        commands: "cybermesh status --validators",
        shown: Some("4 validators…"),
    });
}

#[test]
fn observer_answers_with_a_rule_of_the_validators() {
    needs(&[Need::Namespaces, Need::Network, Need::Guides]);
    let page = "docs/operating/scale.md";
    let mut reader = operator();
    follow_part(&mut reader, page, &read(page));

    // The audit guide relies on these two commands.
    reader.follow(&Block {
        commands: "cybermesh node doctor --home reader || true",
        shown: Some("…checks every block since the genesis…"),
    });
    reader.follow(&Block {
        commands: "cybermesh audit follow history --node 127.0.0.1:7441",
        shown: Some("one history from height 0 to …"),
    });

    // The observer is the newest job. After a dispute, it must not start again.
    reader.run("kill $!; wait $! || true; echo 'height 7 is forged' >reader/data/disputed");
    reader.follow(&Block {
        commands: "timeout 20 cybermesh start --home reader || true",
        shown: Some("…height 7 is forged…"),
    });
}

#[test]
fn home_is_sound_with_a_token_and_a_new_certificate() {
    needs(&[Need::Namespaces, Need::Network, Need::Guides, Need::Softhsm]);
    let (keys, node) = ("docs/operating/keys.md", "docs/operating/node.md");
    let mut reader = operator();
    follow_part(&mut reader, keys, &read(keys));

    reader.run("mkdir /var/lib/cybermesh; mv net/node-1 /var/lib/cybermesh/node");
    reader.run("cybermesh node config --check --home /var/lib/cybermesh/node");
    follow_part(&mut reader, node, &read(node));
}

/// Kafka's tools start Java thirty times, so only `make nightly` runs this test.
#[test]
fn secure_kafka_is_connected_and_runbooks_repair_a_group_and_a_lockout() {
    needs(&[Need::Namespaces, Need::Network, Need::Guides, Need::Kafka]);
    let (kafka, runbooks) = ("docs/operating/kafka.md", "docs/operating/runbooks.md");
    let mut reader = operator();
    let cache = std::env::var("CYBERMESH_CACHE").unwrap();
    reader.run(&format!("export ROOT='{ROOT}' CYBERMESH_CACHE='{cache}'"));
    reader.run(TLS_CLUSTER);
    reader.run(SECURE_KAFKA);
    save(&mut reader, &read(kafka), "ini", "kafka.properties");
    follow_part(&mut reader, kafka, &read(kafka));

    let text = read(runbooks);
    let (lie, lockout) = text
        .split_once("\n### All clients are locked out\n")
        .unwrap();
    reader.run("kill $!; wait $!");
    follow_part(&mut reader, runbooks, lie);
    // Kafka's tool also succeeds for an unknown group.
    reader.run("grep ai.anomalies.v1 groups.txt");

    // A client that revokes itself may be unable to read the outcome.
    reader.run("cybermesh auth revoke cert:client --key administrators/admin-1.key || [ $? = 3 ]");
    reader.run("while cybermesh gov list; do sleep 0.2; done");
    reader.run("kill $node_1; wait $node_1; cd; unset CYBERMESH_HOME");
    follow_part(&mut reader, runbooks, lockout);
    reader.run("cybermesh auth renew client --ca net/administrators/ca.key --out renewed");
    reader.run("cp renewed/client/* net/client/; unset CYBERMESH_NODE");
    reader.run("until CYBERMESH_HOME=net cybermesh gov list --node node-2; do sleep 0.2; done");
}
