//! `compose.yaml` isolates its services from the network and from each other, and agrees with the
//! Dockerfile.

use std::collections::BTreeMap;
use std::fs;

use crate::tree::{assert_no_findings, root};

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

/// Returns the entries of the list `key` for each service that has the list, in either notation of
/// YAML.
fn lists(key: &str) -> BTreeMap<String, Vec<String>> {
    let text = read("compose.yaml");
    let services = text
        .split_once("\nservices:\n")
        .unwrap()
        .1
        .split_once("\nvolumes:\n")
        .unwrap()
        .0;
    let mut found: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let (mut service, mut in_list) = ("", false);
    for line in services
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'))
    {
        let content = line.trim_start();
        let entries = match line.len() - content.len() {
            2 => {
                service = content.trim_end_matches(':');
                continue;
            }
            4 => {
                let (name, value) = content.split_once(':').unwrap();
                in_list = name == key;
                value
            }
            _ => content.trim_start_matches("- "),
        };
        if in_list {
            let entries = entries
                .split(',')
                .map(|entry| entry.trim_matches([' ', '[', ']', '"']));
            let list = found.entry(service.to_owned()).or_default();
            list.extend(entries.filter(|entry| !entry.is_empty()).map(str::to_owned));
        }
    }
    assert!(!found.is_empty(), "no service has `{key}`");
    found
}

#[test]
fn only_the_apis_the_console_kafka_and_monitoring_are_published_and_only_on_loopback() {
    let mut findings = Vec::new();
    for (service, ports) in lists("ports") {
        for port in ports {
            let inner = port.rsplit(':').next().unwrap();
            if !port.starts_with("127.0.0.1:")
                || !["7401", "7402", "7480", "9092", "9090", "3000"].contains(&inner)
            {
                findings.push(format!("{service} publishes {port}"));
            }
        }
    }
    assert_no_findings(&findings, "Publish it on 127.0.0.1, or not at all.");
}

#[test]
fn the_console_has_no_port_that_another_user_could_foresee() {
    assert_eq!(lists("ports")["console"], ["127.0.0.1::7480"]);
}

#[test]
fn only_the_agent_shares_a_network_and_none_uses_that_of_the_host() {
    let mut modes = lists("network_mode");
    modes.retain(|_, mode| mode != &["none"]);
    assert_eq!(
        modes,
        [("agent".to_owned(), vec!["service:web".to_owned()])].into()
    );
}

#[test]
fn monitoring_and_tools_start_only_on_request() {
    let profiles = lists("profiles");
    assert_eq!(
        profiles.keys().collect::<Vec<_>>(),
        [
            "cli",
            "client",
            "grafana",
            "grpcurl",
            "produce",
            "prometheus"
        ]
    );
}

#[test]
fn the_volume_of_a_node_or_bridge_is_mounted_only_by_that_service_and_by_init() {
    let mut findings = Vec::new();
    for (service, mounts) in lists("volumes")
        .into_iter()
        .filter(|(service, _)| service != "init")
    {
        for mount in mounts {
            let volume = mount.split(':').next().unwrap();
            let is_single = |name: &str| {
                name.starts_with("node-")
                    || name.starts_with("bridge-")
                    || ["gateway", "forward", "console", "grpcurl"].contains(&name)
            };
            let has_keys = |name: &str| is_single(name) || name == "cli";
            // `cli` has the administrators' keys anyway, and lists these services' dead letters.
            let reads_letters = service == "cli"
                && ["gateway", "forward"].contains(&volume)
                && mount.ends_with(":ro");
            if (has_keys(volume) || is_single(&service))
                && !reads_letters
                && volume != service
                && mount != "settings:/srv/settings:ro"
            {
                findings.push(format!("{service} mounts {mount}"));
            }
        }
    }
    assert_no_findings(&findings, "Keep the keys of a service in its own volume.");
}

#[test]
fn only_the_service_that_copies_the_settings_mounts_files_of_the_clone() {
    let mut findings = Vec::new();
    for (service, mounts) in lists("volumes") {
        for mount in mounts {
            if mount.starts_with('.') && service != "settings" {
                findings.push(format!("{service} mounts {mount}"));
            }
        }
    }
    assert_no_findings(
        &findings,
        "Let `settings` copy it, because a clone may be readable only by its owner.",
    );
}

#[test]
fn up_builds_only_a_missing_image_and_so_restarts_no_node() {
    assert_eq!(lists("pull_policy")["init"], ["${CYBERMESH_PULL:-never}"]);
}

#[test]
fn the_image_is_built_with_the_rust_and_from_all_members_of_the_workspace() {
    let manifest: toml::Table = read("Cargo.toml").parse().unwrap();
    let workspace = &manifest["workspace"];
    let version = workspace["package"]["rust-version"].as_str().unwrap();
    assert!(read("deploy/image/Dockerfile").contains(&format!("FROM rust:{version}-")));
    let context = read(".dockerignore");
    let members = workspace["members"]
        .as_array()
        .unwrap()
        .iter()
        .map(|member| member.as_str().unwrap());
    let lines = members.map(|member| format!("!{}", member.split('/').next().unwrap()));
    let missing: Vec<_> = lines
        .filter(|wanted| context.lines().all(|line| line != wanted))
        .collect();
    assert_no_findings(&missing, "Add this line to .dockerignore.");
}
