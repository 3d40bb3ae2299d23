//! Tests the Kafka settings of a home. Missing or unsafe settings are refused before the node starts.

use crate::common::{Workspace, run};
use cybermesh_ingest::kafka::EmbeddedBroker;
use cybermesh_server::home::{ClusterPlan, Home};

const CHECK: [&str; 4] = ["config", "check", "--home", "cluster/node-1"];

fn workspace() -> Workspace {
    Workspace::of(&ClusterPlan { partitions: Some(3), ..ClusterPlan::local(4, 7400) })
}

#[test]
fn chain_with_a_bus_requires_brokers() {
    let (_, line, code) = workspace().fails(&CHECK, &[]);
    assert_eq!((line.as_str(), code.as_str()), ("kafka.brokers is missing", "config.field"));
}

#[test]
fn inline_secret_is_refused_and_secret_file_is_accepted() {
    let workspace = workspace();
    let brokers = ("CYBERMESH_KAFKA__BROKERS", "kafka-1:9092,kafka-2:9092");
    let secret = ("CYBERMESH_KAFKA__CLIENT", "sasl.username=node-1,sasl.password=hunter2");
    let (_, line, code) = workspace.fails(&CHECK, &[brokers, secret]);
    assert_eq!((line.as_str(), code.as_str()), ("kafka.client has sasl.password", "config.unsafe"));

    std::fs::write(workspace.home(1).join("password"), "hunter2\n").unwrap();
    let flags = [brokers.1, "password", "security.protocol=SASL_SSL", "ssl.keystore.password=password"];
    let names = ["kafka.brokers", "kafka.password_file", "kafka.client", "kafka.secret_files"];
    let flags: Vec<_> = names.into_iter().zip(flags).map(|(name, text)| (name.into(), text.into())).collect();
    let connection = Home::open(&workspace.home(1), &flags).unwrap().brokers().unwrap().unwrap();
    assert_eq!(connection.bootstrap, brokers.1);
    let more: Vec<_> =
        connection.properties.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    assert_eq!(
        more,
        [
            ("sasl.password", "hunter2"),
            ("security.protocol", "SASL_SSL"),
            ("ssl.keystore.password", "hunter2")
        ]
    );
}

#[test]
fn init_makes_a_chain_with_a_bus() {
    let folder = tempfile::TempDir::new().unwrap();
    let init = ["init", "--dir", "net", "--open-keys", "--bus", "kafka", "--broker", "kafka-1:9092"];
    let created = run(folder.path(), &init, &[]);
    assert!(created.status.success(), "{}", String::from_utf8_lossy(&created.stderr));
    let home = Home::open(&folder.path().join("net/node-1"), &[]).unwrap();
    assert_eq!(home.brokers().unwrap().unwrap().bootstrap, "kafka-1:9092");
    let partitions: Vec<_> = home.genesis.genesis().topics.iter().map(|topic| topic.partitions).collect();
    assert_eq!(partitions, [12, 1, 12, 1, 12, 12, 12, 12, 12]);
}

#[test]
fn embedded_broker_is_refused_outside_dev() {
    let workspace = workspace();
    let broker = EmbeddedBroker::start().unwrap();
    let listeners = ["api.listen", "http.listen", "admin.listen", "network.listen"]
        .map(|listener| format!("{listener}=127.0.0.1:0"));
    let brokers = format!("kafka.brokers={}", broker.address());
    let settings = listeners.iter().chain([&brokers]).flat_map(|setting| ["--set", setting]);
    let arguments: Vec<_> = ["start", "--home", "cluster/node-1"].into_iter().chain(settings).collect();
    let output = workspace.run(&arguments, &[]);
    let printed = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && printed.contains("does not store records durably"), "{printed}");
}

#[test]
fn secrets_of_the_client_are_refused_and_never_printed() {
    let workspace = workspace();
    for (name, refused) in [
        ("sasl.password", true),
        ("ssl.key.password", true),
        ("ssl.key.pem", true),
        ("ssl.keystore.password", true),
        ("sasl.oauthbearer.config", true),
        ("sasl.oauthbearer.client.secret", true),
        ("sasl.oauthbearer.client.credentials.client.secret", true),
        ("sasl.oauthbearer.assertion.private.key.pem", true),
        ("sasl.oauthbearer.assertion.private.key.passphrase", true),
        ("sasl.misspelt", false),
    ] {
        let rest = if refused { ",hunter2=" } else { "" };
        let client = format!("security.protocol=SASL_SSL,{name}=hunter2{rest}");
        let variables = [("CYBERMESH_KAFKA__BROKERS", "127.0.0.1:1"), ("CYBERMESH_KAFKA__CLIENT", &client)];
        if refused {
            assert_eq!(workspace.fails(&CHECK, &variables).2, "config.unsafe", "{name}");
        }
        for command in [&["config", "show"][..], &["debug", "bundle", "--out", "-"]] {
            let output = run(&workspace.home(1), command, &variables);
            let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            assert!(
                printed.contains("security.protocol=SASL_SSL") && !printed.contains("hunter2"),
                "{printed}"
            );
        }
    }
}

#[test]
fn init_with_invalid_peers_or_brokers_creates_nothing() {
    let workspace = workspace();
    let join = format!("--join cluster/genesis.cbor --genesis {}", workspace.genesis());
    for (options, named) in [
        (format!("{join} --peer node-1=a:1"), "--broker"),
        (format!("{join} --peer node-9=a:1 --broker b:1"), "node-9"),
        (format!("{join} --peer node-1=a --broker b:1"), "network.peers"),
        ("--bus kafka".to_owned(), "--broker"),
        ("--broker b:1".to_owned(), "--bus"),
    ] {
        let init: Vec<_> =
            ["init", "--dir", "new", "--open-keys"].into_iter().chain(options.split(' ')).collect();
        let (exit, line, _) = workspace.fails(&init, &[]);
        assert!(exit == 2 && line.contains(named), "{options}: {line}");
        assert!(!workspace.folder.path().join("new").exists());
    }
}
