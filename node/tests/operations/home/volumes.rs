//! Runs the commands of `compose.yaml` on directories that stand for its volumes.

use std::fs;

use cybermesh_agent::Ticket;
use cybermesh_client::Endpoints;
use cybermesh_harness::cli;
use cybermesh_proto::hash::sha256;
use cybermesh_server::home::Home;
use insta::assert_snapshot;
use serde_json::Value;
use tempfile::TempDir;

const COMPOSE: &str = include_str!("../../../../compose.yaml");
const BRIDGES: [&str; 4] = ["bridge-1", "bridge-2", "bridge-3", "bridge-4"];

struct Volumes(TempDir);

impl Volumes {
    fn empty() -> Self {
        let directory = TempDir::new().unwrap();
        for name in [
            "node-1", "node-2", "node-3", "node-4", "grafana", "gateway", "forward", "console",
            "grpcurl", "agent",
        ]
        .into_iter()
        .chain(BRIDGES)
        {
            fs::create_dir(directory.path().join(name)).unwrap();
        }
        Self(directory)
    }

    fn init(&self) -> Value {
        cli(&self.0, "cluster init --volumes").json()
    }

    fn hello(&self) -> Value {
        cli(&self.0, "status --hello").json()
    }

    fn home(&self, name: &str) -> Home {
        Home::open(&self.0.path().join(name), &[]).unwrap()
    }

    fn clear(&self, name: &str) {
        fs::remove_dir_all(self.0.path().join(name)).unwrap();
        fs::create_dir(self.0.path().join(name)).unwrap();
    }
}

#[test]
fn introduction_has_the_token_of_the_genesis_and_the_published_ports() {
    let volumes = Volumes::empty();
    assert_snapshot!(cli(&volumes.0, "status --hello").run().masked(), @"
    --- stderr
    error: ./grafana/password: No such file or directory (os error 2)
      do  run `docker compose up --wait`, and then `docker compose run --rm cli status --hello`
    --- exit code 5
    ");
    volumes.init();
    let (printed, home) = (volumes.hello(), volumes.home("node-3"));
    assert_eq!(printed["genesis"], home.genesis.chain().to_string());
    let hash = sha256(&[printed["token"].as_str().unwrap().as_bytes()]);
    assert!(
        home.genesis
            .genesis()
            .principals
            .iter()
            .any(|principal| principal.api_keys.contains(&hash))
    );
    assert_eq!(home.config.access.local_role, "none");
    assert!(home.tls().unwrap().is_some());
    for rest in printed.to_string().split("127.0.0.1:").skip(1) {
        assert!(
            COMPOSE.contains(&format!("\"127.0.0.1:{}:", &rest[..4])),
            "{rest}"
        );
    }

    let other = Volumes::empty();
    other.init();
    for secret in ["token", "grafana_password"] {
        assert_ne!(other.hello()[secret], printed[secret]);
    }
}

#[test]
fn directory_for_the_host_has_the_published_ports_and_no_key_of_an_administrator() {
    let volumes = Volumes::empty();
    let created = volumes.init();
    let host = volumes.0.path().join("host");
    let ticket: Ticket = fs::read_to_string(host.join("agent.ticket"))
        .unwrap()
        .parse()
        .unwrap();
    assert_eq!(created["genesis"], ticket.info.genesis.to_string());
    assert_eq!(
        ticket.info.authority.unwrap(),
        fs::read_to_string(host.join("client/ca.crt"))
            .unwrap()
            .trim()
    );
    for address in ticket
        .info
        .nodes
        .iter()
        .flat_map(|node| [&node.grpc, &node.http])
    {
        assert!(COMPOSE.contains(&format!("\"{address}:")), "{address}");
    }
    assert!(host.join("producers/sensor.key").exists() && !host.join("administrators").exists());
    let changes = fs::read_dir(volumes.0.path().join("node-1/first-changes")).unwrap();
    assert_eq!(
        changes.count(),
        cybermesh_local::presets::POLICIES.len() + 2
    );
}

#[test]
fn demo_agent_gets_only_a_ticket_with_the_names_of_the_containers() {
    let volumes = Volumes::empty();
    volumes.init();
    let directory = volumes.0.path().join("agent");
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
    let ticket: Ticket = fs::read_to_string(directory.join("agent.ticket"))
        .unwrap()
        .parse()
        .unwrap();
    assert_eq!(ticket.info.nodes[3].grpc, "node-4:7401");
}

#[test]
fn each_bridge_gets_the_addresses_and_a_certificate_with_only_its_role() {
    let volumes = Volumes::empty();
    volumes.init();
    let home = volumes.home("node-3");
    for (bridge, node) in BRIDGES.into_iter().zip(1..) {
        let directory = volumes.0.path().join(bridge);
        assert_eq!(
            fs::read_dir(&directory).unwrap().count(),
            3,
            "a certificate, the genesis and the addresses"
        );
        let listed =
            Endpoints::from_json(&fs::read(directory.join(Endpoints::FILE)).unwrap()).unwrap();
        assert!(COMPOSE.contains(&format!("CONTAINERS://{},", listed.brokers[0])));
        let name = &listed.nodes[node - 1].name;
        assert!(COMPOSE.contains(&format!(
            "[bridge, --node, {name}, --metrics, \"0.0.0.0:7403\"]\n    volumes: [\"{bridge}:/srv/client:ro"
        )));
        let principals = &home.genesis.genesis().principals;
        let principal = principals
            .iter()
            .find(|found| found.name.as_str() == format!("cert:{bridge}"))
            .unwrap();
        assert_eq!(
            principal
                .grants
                .iter()
                .map(|grant| grant.role.as_str())
                .collect::<Vec<_>>(),
            ["bridge"]
        );
    }
}

#[test]
fn console_gets_only_the_key_and_the_role_of_an_operator() {
    let volumes = Volumes::empty();
    volumes.init();
    let directory = volumes.0.path().join("console");
    assert!(directory.join("operator.key").exists());
    assert_eq!(
        fs::read_dir(&directory).unwrap().count(),
        4,
        "the key, and the three entries of a bridge"
    );

    let home = volumes.home("node-3");
    let principals = &home.genesis.genesis().principals;
    let principal = principals
        .iter()
        .find(|found| found.name.as_str() == "cert:console")
        .unwrap();
    assert_eq!(
        principal
            .grants
            .iter()
            .map(|grant| grant.role.as_str())
            .collect::<Vec<_>>(),
        ["operator"]
    );
}

#[test]
fn second_init_keeps_the_chain_even_if_a_node_and_cli_have_lost_their_files() {
    let volumes = Volumes::empty();
    let created = volumes.init();
    volumes.clear("node-1");
    fs::remove_file(volumes.0.path().join("endpoints.json")).unwrap();
    assert_eq!(volumes.init()["result"], "kept the existing chain");
    assert_eq!(
        created["genesis"],
        volumes.home("node-2").genesis.chain().to_string()
    );
}

#[test]
fn interrupted_init_begins_again() {
    let volumes = Volumes::empty();
    let first = volumes.init();
    let marker = volumes.0.path().join("init-volumes.unfinished");
    fs::write(&marker, "").unwrap();
    let second = volumes.init();
    assert_ne!(second["genesis"], first["genesis"]);
    assert_eq!(
        second["genesis"],
        volumes.home("node-4").genesis.chain().to_string()
    );
    assert!(!marker.exists());
}

#[test]
fn init_begins_a_new_chain_if_only_the_volumes_of_cli_are_left() {
    let volumes = Volumes::empty();
    let first = volumes.init();
    for name in ["node-1", "node-2", "node-3", "node-4"] {
        volumes.clear(name);
    }
    let second = volumes.init();
    assert_ne!(second["genesis"], first["genesis"]);
    assert_eq!(
        second["genesis"],
        volumes.home("node-1").genesis.chain().to_string()
    );
}

#[test]
fn init_refuses_a_directory_with_other_files_and_deletes_none() {
    let volumes = Volumes::empty();
    let notes = volumes.0.path().join("notes");
    fs::write(&notes, "").unwrap();
    assert_snapshot!(cli(&volumes.0, "cluster init --volumes").run().masked(), @"
    --- stderr
    error: . is not empty, and grafana/password cannot be removed: No such file or directory (os error 2)
      do  run `docker compose --profile monitoring down -v --remove-orphans`, and then `docker compose up --wait`
    --- exit code 2
    ");
    assert!(notes.exists());
}
