//! Tests the commands for tickets, agents, scopes and coverage with real agents.

use std::os::unix::fs::PermissionsExt as _;
use std::process::{Child, Command};

use cybermesh_support::Wait;
use serde_json::{Value, json};

use super::Dev;

pub(super) const ONE_KEY: &str = "--key administrators/admin-1.key";
pub(super) const TWO_KEYS: &str = "--key administrators/admin-1.key --key administrators/admin-2.key";

pub(super) struct Agent(pub(super) Child);

impl Drop for Agent {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

impl Dev {
    /// Runs an agent with the home `name`, which writes its list to `name.txt`.
    pub(super) fn agent(&self, name: &str, options: &str) -> Agent {
        let line = format!("agent --home {name} --file {name}.txt --format plain --log warn {options}");
        let mut command = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
        Agent(command.args(line.split_whitespace()).current_dir(self.path("")).spawn().unwrap())
    }

    #[track_caller]
    pub(super) fn exits(&self, exit: i32, line: &str) -> Value {
        let (found, answer) = self.ask_with_exit(&line.split_whitespace().collect::<Vec<_>>());
        assert_eq!(found, Some(exit), "{line}: {answer}");
        answer
    }

    pub(super) fn until_line(&self, line: &str, condition: impl Fn(&Value) -> bool) -> Value {
        self.until(&line.split_whitespace().collect::<Vec<_>>(), condition)
    }

    /// Waits until the list of the agent with the home `name` has an address, or lacks it.
    pub(super) fn until_listed(&self, name: &str, address: &str, is_listed: bool) {
        let wait = Wait::begin();
        let file = self.path(&format!("{name}.txt"));
        while !std::fs::read_to_string(&file).is_ok_and(|list| list.contains(address) == is_listed) {
            wait.pause(format_args!("{name} and {address}"));
        }
    }
}

pub(super) fn column<'a>(answer: &'a Value, table: &str, name: &str) -> Vec<&'a str> {
    answer[table]
        .as_array()
        .unwrap_or_else(|| panic!("{answer}"))
        .iter()
        .map(|row| row[name].as_str().unwrap())
        .collect()
}

#[test]
fn administrators_enrol_watch_and_remove_a_fleet() {
    let dev = Dev::start_with(&["--bus", "none"]);
    assert!(dev.printed.contains("cybermesh agent --file denied.txt"), "{}", dev.printed);
    let ready = dev.agent("agent", "");
    ticket_waits_for_its_quorum(&dev);
    refused_ticket_leaves_no_file(&dev);
    let edge = dev.agent("fra", "--join edge.ticket --name fra-7 --attribute mesh_ip=10.1.0.7");
    dev.until_line("agent list", |list| list["agents"][1].is_object());
    rule_of_a_path_binds_only_its_agents(&dev);
    kill_switch_suspends_automatic_rules_of_its_scope(&dev);
    pause_shows_in_coverage(&dev);
    drop(edge);
    stopped_agent_falls_silent(&dev);
    drop(ready);
    allow_that_loses_names_the_priority_that_wins(&dev);
    one_administrator_removes_agents_and_tickets(&dev);
}

fn ticket_waits_for_its_quorum(dev: &Dev) {
    let issue =
        "agent ticket --scope acme/edge --count 2 --ttl 1h --peers --out edge.ticket --motion edge.gov";
    let proposed = dev.expect(&format!("{issue} {ONE_KEY} --node node-2"), "result", "not in force yet");
    assert_eq!(column(&proposed, "nodes", "node"), ["node-1", "node-2", "node-3", "node-4"]);
    for file in ["edge.ticket", "agent.ticket"] {
        assert_eq!(std::fs::metadata(dev.path(file)).unwrap().permissions().mode() & 0o777, 0o600);
    }
    let shown = dev.expect("gov show edge.gov", "result", "issue a ticket for 2 agents below acme/edge");
    assert_eq!((&shown["peers"], &shown["ticket_id"]), (&json!(true), &proposed["ticket_id"]));
    dev.expect("agent list --tickets --scope acme/edge", "result", "0 tickets");
    dev.exits(0, "gov sign edge.gov --key administrators/admin-2.key");
    let list = dev.until_line("agent list --tickets --scope acme/edge", |list| list["result"] == "1 ticket");
    assert_eq!(
        (&list["tickets"][0]["id"], &list["tickets"][0]["state"]),
        (&shown["ticket_id"], &json!("open"))
    );
}

fn refused_ticket_leaves_no_file(dev: &Dev) {
    for (exit, options, error) in [
        (5, "--scope acne/edge", "no tenant acne"),
        (2, "--scope acme --node-address node-9=127.0.0.1:1,127.0.0.1:2", "no node node-9"),
        (2, "--scope acme --node-address node-1=192.0.2.1:1,192.0.2.1:2", "needs the nodes' CA"),
        (2, "--scope acme --key operator.key", "contains producer keys"),
    ] {
        let answer =
            dev.exits(exit, &format!("agent ticket --count 1 --ttl 1h --out no.ticket {TWO_KEYS} {options}"));
        assert!(answer.to_string().contains(error), "{answer}");
        assert!(!dev.path("no.ticket").exists());
    }
}

fn rule_of_a_path_binds_only_its_agents(dev: &Dev) {
    let created =
        dev.expect("rule deny 198.51.100.7 --scope acme/edge --reason test", "result", "for scope acme/edge");
    assert!(created["warning"].is_null(), "{created}");
    let covered = dev.exits(0, "rule explain --coverage 198.51.100.7 --scope acme/edge --wait 120s");
    assert_eq!(
        column(&dev.read("rule explain --coverage 198.51.100.7"), "rows", "agent"),
        ["acme/edge/fra-7"]
    );
    assert!(
        covered["agents"][0]["coverage"]["state"] == "enforcing"
            && covered["as_of"]["height"].as_u64() > created["height"].as_u64(),
        "{covered}"
    );
    dev.until_listed("fra", "198.51.100.7", true);

    let id = covered["agents"][0]["last"]["id"].as_str().unwrap();
    assert_eq!(dev.exits(0, &format!("proof save {id} --out ack.cmr"))["outcome"], "agent.applied");
    assert_eq!(dev.exits(0, "proof verify ack.cmr")["outcome"], "agent.applied");
    let signed = dev.exits(0, &format!("event show {id}"));
    assert!(
        signed["details"]["acknowledgement"]["height"].as_u64() >= created["height"].as_u64(),
        "{signed}"
    );
    let shown = dev.exits(0, "agent list acme/edge/fra-7");
    assert_eq!(shown["attributes"], json!({"mesh_ip": "10.1.0.7"}));

    dev.expect("rule deny 198.51.100.8 --scope acme/edge-2 --reason typo", "warning", "binds no agent");
    dev.exits(3, "rule explain --coverage 198.51.100.8 --wait 1s");
    let both = ["acme/edge", "acme/edge-2"];
    for (scope, expected) in
        [("acme", &both[..]), ("acme/edge/fra-7", &both[..1]), ("acme/dev", &[]), ("*", &[])]
    {
        let list = dev.exits(0, &format!("rule list --scope {scope}"));
        assert!(
            column(&list, "rules", "scope") == expected && list["as_of"]["height"].is_u64(),
            "{scope}: {list}"
        );
    }
    assert_eq!(column(&dev.line("rule list"), "rules", "scope"), both);
    dev.says("rule explain 198.51.100.7", "result", "is blocked only for scope acme/edge");
    dev.says("rule explain 198.51.100.7 --scope acme/edge/fra-7", "result", "is blocked");
    let wider = dev.expect("rule explain 198.51.100.7 --scope acme", "summary", "only for scope acme/edge");
    assert_eq!(wider["blocked"], false);
    dev.expect("rule lift 198.51.100.8 --scope acme/edge-2 --reason typo", "result", "lifted");
}

fn kill_switch_suspends_automatic_rules_of_its_scope(dev: &Dev) {
    dev.report("edge-1", "acme");
    dev.report("edge-2", "acme");
    dev.says("rule explain --coverage 203.0.113.7 --wait 120s", "result", "by 2 of 2");
    dev.exits(0, "rule suspend --scope acme/edge --ttl 1h");
    dev.until_listed("fra", "203.0.113.7", false);
    dev.until_line("agent status --home fra", |status| {
        status["kill_switch"].to_string().contains("acme/edge")
    });
    dev.until_listed("fra", "198.51.100.7", true);
    let covered = dev.says("rule explain --coverage 203.0.113.7 --wait 120s", "result", "by 1 of 1");
    assert_eq!(column(&covered, "rows", "state"), ["enforcing", "suspended"]);
    dev.says("rule explain 203.0.113.7 --scope acme/edge", "because", "a kill switch suspends");
    assert_eq!(
        dev.expect("rule explain 203.0.113.7 --scope acme", "summary", "but not for acme/edge")["blocked"],
        false
    );
    let elsewhere = dev.says("rule explain 203.0.113.7 --scope acme/dev", "result", "is blocked");
    assert!(!elsewhere.to_string().contains("kill switch"), "{elsewhere}");
    let list = dev.line("rule list");
    assert_eq!(column(&list, "kill_switches", "scope"), ["acme/edge"]);
    assert_eq!(
        [0, 1].map(|at| list["rules"][at]["suspended_for"].clone()),
        [json!(["acme/edge"]), json!([])]
    );

    dev.exits(0, "rule suspend --scope * --reason everywhere");
    dev.expect("rule resume --scope acme/edge", "still_in_force", "the kill switch for all tenants");
    dev.exits(0, "rule resume --scope *");
    let again = dev.exits(1, "rule resume --scope *");
    assert_eq!(again["outcome"], "rule.unknown");
    assert_eq!(again["result"], "no kill switch stands for all tenants");
    dev.until_line("agent status --home fra", |status| status["kill_switch"].is_null());
    dev.until_listed("fra", "203.0.113.7", true);
}

fn pause_shows_in_coverage(dev: &Dev) {
    dev.exits(0, "agent pause --ttl 15m --home fra");
    dev.until_line("rule explain --coverage 198.51.100.7 --scope acme/edge", |covered| {
        covered["agents"][0]["coverage"]["state"] == "paused"
    });
    dev.exits(0, "agent resume --home fra");
    dev.exits(0, "rule explain --coverage 198.51.100.7 --scope acme/edge --wait 120s");
}

fn stopped_agent_falls_silent(dev: &Dev) {
    dev.until_line("rule explain --coverage 198.51.100.7 --scope acme/edge", |covered| {
        covered["agents"][0]["coverage"]["state"] == "silent"
    });
    dev.exits(3, "rule explain --coverage 198.51.100.7 --scope acme/edge --wait 1s");
    let audit = dev.line("audit list --limit 100000");
    let lines = audit["lines"].as_array().unwrap().iter();
    let lines: Vec<_> =
        lines.filter(|line| line["log"] == "(chain)" && line["object"] == "acme/edge/fra-7").collect();
    assert!(lines[0].to_string().contains("agent.enrolled"), "{lines:?}");
    let is_transition = |line: &String| {
        line.contains("node_reachability.transition") && line.contains("healthy to stale, by silence")
    };
    assert!(lines.iter().map(ToString::to_string).any(|line| is_transition(&line)), "{lines:?}");
}

fn allow_that_loses_names_the_priority_that_wins(dev: &Dev) {
    dev.exits(0, "rule deny 192.0.2.0/24 --reason test");
    dev.expect("rule allow 192.0.2.9 --reason test", "result", "--priority 501");
    dev.expect("rule allow 192.0.2.9 --reason test --priority 501", "result", "rule created: allow");
}

fn one_administrator_removes_agents_and_tickets(dev: &Dev) {
    let removed = dev.expect(
        &format!("agent remove acme/dev {ONE_KEY}"),
        "result",
        "applied: remove the agent acme/dev",
    );
    assert!(removed["warning"].to_string().contains("agent pause"), "{removed}");
    dev.exits(5, "agent list acme/dev");
    assert!(dev.exits(0, &format!("agent remove --ticket agent.ticket {ONE_KEY}"))["warning"].is_null());
    assert_eq!(column(&dev.line("agent list"), "agents", "path"), ["acme/edge/fra-7"]);
    let id =
        dev.line("agent list --tickets --scope acme/edge")["tickets"][0]["id"].as_str().unwrap().to_owned();
    let withdrawn = dev.exits(0, &format!("agent remove --ticket {id} --with-agents {ONE_KEY}"));
    assert!(withdrawn["warning"].to_string().contains("until they expire"), "{withdrawn}");
    dev.says("agent list", "result", "0 agents");
    assert_eq!(column(&dev.line("agent list --tickets"), "tickets", "state"), ["withdrawn", "withdrawn"]);
}
