//! `cybermesh status --hello`: prints the addresses and credentials of the cluster of
//! `compose.yaml`.

use std::path::Path;

use cybermesh_local::compose::{GRAFANA_PASSWORD, PUBLISHED_BROKER, published};
use cybermesh_server::home::CLIENT_TOKEN;
use cybermesh_service::Failure;

use crate::shared::nodes::{read_endpoints, read_token};
use crate::terminal::Answer;

const FIRST_COMMANDS: [&str; 4] = [
    "docker compose run --rm cli status",
    "docker compose run --rm client wget -qO- -T 3 http://web",
    "docker compose run --rm cli rule deny 203.0.113.7 --ttl 1m --reason test",
    "docker compose run --rm cli event sign --help",
];

pub(super) fn introduce(directory: &Path) -> Result<Answer, Failure> {
    let remedy =
        "run `docker compose up --wait`, and then `docker compose run --rm cli status --hello`";
    let password = read_token(&directory.join(GRAFANA_PASSWORD))
        .map_err(|failure| failure.with_remedy(remedy))?;
    let token = read_token(&directory.join(CLIENT_TOKEN))?;
    let genesis = read_endpoints(directory)?.genesis;
    let grpc: Vec<_> = published()
        .iter()
        .map(|node| node.grpc.to_string())
        .collect();
    let http: Vec<_> = published()
        .iter()
        .map(|node| format!("https://{}", node.http))
        .collect();
    let commands = FIRST_COMMANDS.map(|command| vec![command.to_owned()]);

    let headline = "four validators, their services and Apache Kafka, on this machine's loopback";
    let note = "the browser warns, because it does not know the cluster's CA; that page asks for the token";
    Ok(Answer::new(headline)
        .field("genesis", genesis.to_string())
        .field("token", token)
        .field_as("gRPC", grpc.join("  "), grpc)
        .field_as("HTTP", http.join("  "), http)
        .field("console", "echo http://$(docker compose port console 7480)")
        .field(
            "console code",
            "docker compose exec console cybermesh console --code",
        )
        .field(
            "read only",
            format!("https://127.0.0.1:7402/#genesis={genesis}"),
        )
        .field("note", note)
        .field("Kafka", PUBLISHED_BROKER)
        .field(
            "monitoring",
            "docker compose --profile monitoring up --wait",
        )
        .field("Prometheus", "http://127.0.0.1:9090")
        .field("Grafana", "http://127.0.0.1:3000")
        .field("Grafana user", "admin")
        .field("Grafana password", password)
        .table("commands", &["first commands"], commands.into()))
}
