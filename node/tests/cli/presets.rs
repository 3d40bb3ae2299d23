//! Runs the presets and their policies on logs of honest and hostile records, with
//! `cybermesh gateway check`.

use serde_json::{Value, json};

use crate::cli::gateway_check::check;

pub const ATTACKER: &str = "203.0.113.7";
/// An address that no policy spares, and that hostile records try to get blocked.
pub const INNOCENT: &str = "198.51.100.9";
/// The home network is public, so only the presets can spare it.
pub const HOME: &str = "198.18.0.5";
pub const NONE: [&str; 0] = [];

/// Checks a log of which no record may be refused.
pub fn run(preset: &str, records: &[impl ToString]) -> Value {
    let log: String = records
        .iter()
        .map(|record| record.to_string() + "\n")
        .collect();
    let options = format!("--{preset} log --home-network 198.18.0.0/16 --time-zone UTC");
    let answer = check(&options, &[("log", &log)]);
    assert_eq!(answer["refused"], 0, "{answer}");
    answer
}

pub fn ruled<'a>(answer: &'a Value, action: &str) -> Vec<&'a str> {
    let rows = answer["subjects"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|row| row["action"] == action);
    rows.map(|row| row["subject"].as_str().unwrap().split_once(' ').unwrap().1)
        .collect()
}

pub fn blocked(answer: &Value) -> Vec<&str> {
    ruled(answer, "block")
}

/// Returns the record with other fields. `null` removes a field.
pub fn with(mut record: Value, changes: Value) -> Value {
    let Value::Object(changes) = changes else {
        panic!("{changes}")
    };
    record.as_object_mut().unwrap().extend(changes);
    record
        .as_object_mut()
        .unwrap()
        .retain(|_, value| !value.is_null());
    record
}

fn alert(category: &str, priority: u8, changes: Value) -> Value {
    let record = json!({
        "timestamp": "2026-03-01T10:00:00.123456+0100", "event_type": "alert", "host": "sensor-1",
        "src_ip": ATTACKER, "src_port": 50123, "dest_ip": HOME, "dest_port": 80, "proto": "TCP", "app_proto": "http",
        "alert": {"signature": "A test attack", "signature_id": 1, "category": category, "severity": priority},
        "flow": {"pkts_toserver": 3, "pkts_toclient": 1}, "pkt_src": "wire/pcap",
        "http": {"hostname": INNOCENT, "xff": INNOCENT, "status": 404},
    });
    with(record, changes)
}

fn exploit(changes: Value) -> Value {
    alert("Web Application Attack", 1, changes)
}

fn trojan(changes: Value) -> Value {
    alert("A Network Trojan was detected", 1, changes)
}

#[test]
fn suricata_blocks_the_sender_of_an_attack_and_no_address_from_its_headers() {
    let answer = run("suricata", &[exploit(json!({}))]);
    assert_eq!(blocked(&answer), [ATTACKER]);
    assert_eq!(
        (&answer["title"], &answer["device"]),
        (&json!("A test attack"), &json!("sensor-1"))
    );
    assert_eq!(answer["created_at"], 1_772_355_600_123_u64);
    assert!(
        answer["subjects"][0]["reason"]
            .as_str()
            .unwrap()
            .contains("clause priority-1"),
        "{answer}"
    );
    let bare = exploit(json!({"flow": null, "src_port": null, "dest_port": null, "pkt_src": null}));
    assert_eq!(blocked(&run("suricata", &[bare])), [ATTACKER]);
}

#[test]
fn suricata_trusts_only_the_tunnel_of_a_mirror_that_the_source_names() {
    let page = include_str!("../../../docs/reference/presets.md");
    let labels = page
        .split_once("```toml\n")
        .unwrap()
        .1
        .split_once("```")
        .unwrap()
        .0;
    let settings = format!(
        "network = 'cybermesh'\ntenant = 'acme'\nhome_networks = ['198.18.0.0/16']\n\
         [[source]]\nfile = 'log'\nnumber = 0\npreset = 'suricata'\n{labels}"
    );
    let mirrored = exploit(json!({"tunnel": {"src_ip": "192.168.0.2", "depth": 1}}));
    let invented = exploit(json!({"src_ip": INNOCENT, "tunnel": {"src_ip": HOME, "depth": 1}}));
    let log = format!("{mirrored}\n{invented}\n");

    let answer = check(
        "--config gateway.toml",
        &[("gateway.toml", &settings), ("log", &log)],
    );
    assert_eq!(answer["events"], 2, "{answer}");
    assert_eq!(blocked(&answer), [ATTACKER]);
}

#[test]
fn suricata_blocks_on_no_packet_that_can_be_forged() {
    let forged = [
        json!({"proto": "UDP", "app_proto": "dns", "flow": {"pkts_toserver": 9, "pkts_toclient": 9}}),
        json!({"proto": "ICMP", "app_proto": null, "src_port": null, "dest_port": null}),
        json!({"app_proto": null, "flow": {"pkts_toserver": 1, "pkts_toclient": 0}}),
        json!({"app_proto": null, "flow": {"pkts_toserver": 9, "pkts_toclient": 9}}),
        json!({"flow": {"pkts_toserver": 1, "pkts_toclient": 1}}),
        json!({"flow": {"pkts_toserver": 9, "pkts_toclient": 0}}),
        json!({"tunnel": {"src_ip": INNOCENT, "depth": 1}}),
        json!({"tunnel": {"src_ip": HOME, "depth": 1}}),
        json!({"pkt_src": "stream (flow timeout)"}),
    ];
    let answer = run("suricata", &forged.map(exploit));
    assert_eq!((&answer["events"], blocked(&answer)), (&json!(9), vec![]));
}

/// Checks alerts that Suricata 7.0.10 has written.
fn run_recorded(log: &str) -> Value {
    let answer = check(
        "--suricata log --home-network 192.168.0.0/16",
        &[("log", log)],
    );
    assert_eq!(answer["events"], log.lines().count(), "{answer}");
    answer
}

/// The senders never saw a SYN-ACK. In this order, they have sent: a request in a SYN with Fast
/// Open; the same with an ICMP error that counts as the server's bytes; a request in a FIN; a
/// request of HTTP/2 with a status; two banners of SSH; and two packets in IPS mode.
#[test]
fn suricata_only_proposes_for_a_blind_sender_and_names_its_rule_file() {
    let answer = run_recorded(include_str!("suricata/forged-stock.jsonl"));
    assert_eq!(blocked(&answer), NONE);
    assert_eq!(ruled(&answer, "propose").len(), 6);
    assert_eq!(
        answer["warning"],
        "Suricata has not confirmed the TCP handshake in 6 of its alerts, which therefore block \
         nothing; add deploy/suricata/cybermesh.rules to its `rule-files`"
    );
}

#[test]
fn suricata_with_the_rule_file_ignores_a_blind_sender() {
    let answer = run_recorded(include_str!("suricata/forged-marked.jsonl"));
    assert_eq!(answer["subjects"], json!([]));
}

/// The first two alerts have an answer of HTTP and of SSH. The others have only the rule file's
/// mark, in IPS mode and in IDS mode.
#[test]
fn suricata_blocks_after_an_answer_or_a_marked_handshake() {
    let answer = run_recorded(include_str!("suricata/honest.jsonl"));
    assert_eq!(
        blocked(&answer),
        ["203.0.113.1", "203.0.113.4", "203.0.113.5", "203.0.113.6"]
    );
}

#[test]
fn suricata_proposes_a_malware_server_but_no_other_receiver() {
    let outbound = json!({"src_ip": HOME, "dest_ip": ATTACKER});
    assert_eq!(
        ruled(&run("suricata", &[trojan(outbound.clone())]), "propose"),
        [ATTACKER]
    );
    let receivers = [
        exploit(outbound.clone()),
        trojan(with(
            outbound.clone(),
            json!({"src_port": 80, "dest_port": 50123}),
        )),
        trojan(with(outbound.clone(), json!({"direction": "to_client"}))),
        with(
            trojan(outbound.clone()),
            json!({"alert": {"signature": "Odd User-Agent", "category": "Trojan", "severity": 1}}),
        ),
        trojan(with(outbound, json!({"app_proto": "dns"}))),
        trojan(json!({"dest_ip": INNOCENT})),
        exploit(json!({"dest_ip": INNOCENT, "direction": "to_client"})),
    ];
    let answer = run("suricata", &receivers);
    assert_eq!(
        (&answer["events"], &answer["subjects"]),
        (&json!(7), &json!([]))
    );
}

#[test]
fn suricata_blocks_a_client_for_three_signatures_but_no_server() {
    let three = |direction| {
        [1, 2, 3].map(|id| {
            exploit(json!({"direction": direction, "alert": {"signature_id": id, "severity": 2}}))
        })
    };
    assert_eq!(blocked(&run("suricata", &three("to_server"))), [ATTACKER]);
    assert_eq!(blocked(&run("suricata", &three("to_client"))), NONE);
}

#[test]
fn suricata_blocks_a_called_server_only_after_the_opt_in() {
    let policy =
        include_str!("../../../deploy/policies/suricata.yaml").replace(": propose #", ": block #");
    for changes in [
        json!({"src_ip": HOME, "dest_ip": ATTACKER}),
        json!({"direction": "to_client"}),
    ] {
        let log = trojan(changes).to_string();
        let answer = run("suricata", &[&log]);
        assert_eq!(
            (blocked(&answer), ruled(&answer, "propose")),
            (vec![], vec![ATTACKER])
        );

        let options = "--suricata log --home-network 198.18.0.0/16 --policy own.yaml";
        assert_eq!(
            blocked(&check(options, &[("log", &log), ("own.yaml", &policy)])),
            [ATTACKER]
        );
    }
}

#[test]
fn suricata_blocks_the_sender_of_megabytes_of_headers() {
    let long = exploit(json!({"http": {"http_refer": "\u{1}".repeat(500_000), "status": 400}}));
    let answer = run("suricata", &[long, exploit(json!({"event_type": "flow"}))]);
    assert_eq!(
        (&answer["filtered"], blocked(&answer)),
        (&json!(1), vec![ATTACKER])
    );
}

#[test]
fn suricata_filters_flows_informational_alerts_and_home_traffic() {
    let named = |name| exploit(json!({"alert": {"signature": name, "severity": 1}}));
    let records = [
        exploit(json!({"event_type": "flow", "alert": null})),
        alert("Potential Corporate Privacy Violation", 1, json!({})),
        named("SURICATA STREAM bad window"),
        named("ET INFO A download"),
        exploit(json!({"src_ip": "198.18.0.6"})),
    ];
    assert_eq!(run("suricata", &records)["filtered"], 5);
}

pub fn auth_log(message: &str) -> String {
    format!("Mar  1 10:00:00 web-1 sshd[812]: {message}")
}

#[test]
fn addresses_of_one_ipv6_network_count_together_unless_it_has_a_home_address() {
    let failures = [1, 2, 3, 4, 5]
        .map(|host| auth_log(&format!("Invalid user a from 2001:db8::{host} port 1")));
    assert_eq!(blocked(&run("sshd", &failures)), ["2001:db8::/64"]);
    assert_eq!(
        blocked(&run("wazuh", &[wazuh(10, "sshd", "", &failures[0])])),
        ["2001:db8::/64"]
    );
    let attacks = [1, 2].map(|host| exploit(json!({"src_ip": format!("2001:db8::{host}")})));
    assert_eq!(blocked(&run("suricata", &attacks)), ["2001:db8::/64"]);
    let answer = check(
        "--suricata log --home-network 2001:db8::9/128",
        &[("log", &attacks[0].to_string())],
    );
    assert_eq!(blocked(&answer), ["2001:db8::1"]);
}

#[test]
fn zeek_blocks_guessing_and_neither_scans_nor_victims() {
    let notice =
        |note, src| json!({"ts": 1_772_359_200.25, "note": note, "src": src, "msg": "A notice"});
    let notices = [
        notice("SSH::Password_Guessing", ATTACKER),
        with(notice("FTP::Bruteforcing", HOME), json!({"dst": INNOCENT})),
        notice("Scan::Port_Scan", INNOCENT),
        notice("HTTP::SQL_Injection_Victim", INNOCENT),
        notice("Intel::Notice", INNOCENT),
        notice("HTTP::SQL_Injection_Attacker", "203.0.113.8"),
        notice("SSL::Invalid_Server_Cert", INNOCENT),
    ];
    let answer = run("zeek", &notices);
    assert_eq!(
        (blocked(&answer), ruled(&answer, "propose")),
        (vec![ATTACKER], vec!["203.0.113.8"])
    );
    assert_eq!(answer["events"], 6);
}

fn wazuh(level: u8, decoder: &str, source: &str, log: &str) -> Value {
    json!({
        "timestamp": "2026-03-01T10:00:00.123+0000", "agent": {"id": "001", "name": "web-1"}, "full_log": log,
        "rule": {"level": level, "id": "5712", "description": "An attack"},
        "decoder": {"name": decoder}, "data": {"srcip": source},
    })
}

#[test]
fn wazuh_blocks_the_peer_from_level_ten() {
    for (decoder, log) in [
        (
            "sshd",
            auth_log(&format!(
                "Failed password for invalid user eve from {ATTACKER} port 4711 ssh2"
            )),
        ),
        (
            "web-accesslog",
            format!(r#"{ATTACKER} - - [01/Mar/2026:10:00:00 +0000] "GET /a HTTP/1.1" 404 0"#),
        ),
    ] {
        assert_eq!(
            blocked(&run("wazuh", &[wazuh(10, decoder, ATTACKER, &log)])),
            [ATTACKER]
        );
        let answer = run(
            "wazuh",
            &[9, 3].map(|level| wazuh(level, decoder, ATTACKER, &log)),
        );
        assert_eq!((&answer["events"], blocked(&answer)), (&json!(1), vec![]));
    }
}

#[test]
fn wazuh_takes_the_peer_from_the_line_and_not_from_the_decoder() {
    let user = format!("x from {INNOCENT} port 22");
    let pam = format!("logname= uid=0 euid=0 tty=ssh ruser= rhost={ATTACKER}");
    for (decoder, line) in [
        (
            "sshd",
            format!("Invalid user {user} from {ATTACKER} port 4711"),
        ),
        (
            "sshd",
            format!("Failed none for invalid user {user} from {ATTACKER} port 4711 ssh2"),
        ),
        (
            "sshd",
            format!("Disconnected from invalid user {user} {ATTACKER} port 4711 [preauth]"),
        ),
        (
            "pam",
            format!("pam_unix(sshd:auth): authentication failure; {pam} "),
        ),
        (
            "pam",
            format!("PAM 2 more authentication failures; {pam}  user=rhost={INNOCENT}"),
        ),
    ] {
        assert_eq!(
            blocked(&run(
                "wazuh",
                &[wazuh(10, decoder, INNOCENT, &auth_log(&line))]
            )),
            [ATTACKER],
            "{line}"
        );
    }
}

#[test]
fn wazuh_takes_no_address_from_a_message_that_sshd_has_cut() {
    for start in [
        "Disconnected from",
        "Connection closed by",
        "error: maximum authentication attempts exceeded for",
    ] {
        for end in ["", " [preauth]"] {
            // sshd writes five characters for each control byte of the name.
            let mut message = format!("{start} invalid user {}", r"\\001".repeat(100));
            let forged = format!(" {INNOCENT} port 22{end}");
            message.replace_range(500 - forged.len().., &forged);

            let answer = run("wazuh", &[wazuh(10, "sshd", INNOCENT, &auth_log(&message))]);
            assert_eq!(
                (&answer["events"], blocked(&answer)),
                (&json!(1), vec![]),
                "{message}"
            );
        }
    }
}

#[test]
fn wazuh_blocks_neither_an_address_from_hostile_text_nor_the_host() {
    let user = format!("x from {INNOCENT} port 22");
    let claim = |decoder, log: String| wazuh(12, decoder, INNOCENT, &log);
    for record in [
        claim(
            "sshd",
            auth_log(&format!(
                "Failed publickey for a from {ATTACKER} port 4711 ssh2: RSA-CERT ID {user}"
            )),
        ),
        claim(
            "sshd",
            auth_log(&format!(
                "Received disconnect from {ATTACKER} port 4711:11: Invalid user {user}"
            )),
        ),
        claim(
            "web-accesslog",
            format!(r#"{INNOCENT} {ATTACKER} - - [01/Mar/2026:10:00:00 +0000] "GET /" 404 0"#),
        ),
        claim("kernel", format!("DROP SRC={INNOCENT} PROTO=UDP")),
        with(
            claim("syscheck_integrity_changed", String::new()),
            json!({"data": null, "full_log": null}),
        ),
    ] {
        let answer = run("wazuh", &[&record]);
        assert_eq!(
            (&answer["subject"], blocked(&answer)),
            (&json!("device web-1"), vec![]),
            "{record}"
        );
    }
}

#[test]
fn falco_names_user_container_or_host_and_blocks_none() {
    for (fields, subject, pending) in [
        (json!({"ka.user.name": "alice"}), "user alice", 0),
        (
            json!({"container.id": "3f2a9c1b7d4e", "proc.cmdline": "\n".repeat(9000)}),
            "device 3f2a9c1b7d4e",
            1,
        ),
        (
            json!({"container.id": "host", "k8s.pod.name": null}),
            "device node-1",
            0,
        ),
        (json!({"container.id": null}), "device node-1", 0),
    ] {
        let record = json!({
            "time": "2026-03-01T10:00:00.123456789Z", "hostname": "node-1", "priority": "Critical", "rule": "A shell",
            "output_fields": fields,
        });
        let answer = run("falco", &[record]);
        assert_eq!(
            (&answer["subject"], blocked(&answer)),
            (&json!(subject), vec![])
        );
        assert_eq!(ruled(&answer, "propose").len(), pending);
    }
}

#[test]
fn range_is_only_proposed_and_only_without_a_home_address() {
    let alert =
        json!({"source": {"scope": "Range", "value": "203.0.113.0/24"}, "remediation": true});
    let ban = "2026-03-01 10:00:00,000 fail2ban.actions [7]: NOTICE  [shop] Ban 203.0.113.0/24";
    for (source, log) in [
        ("--fail2ban log --trust-jail shop", ban.to_owned()),
        ("--crowdsec log", alert.to_string()),
    ] {
        for (home, pending) in [("203.0.113.9/32", 0), ("203.0.114.9/32", 1)] {
            let answer = check(&format!("{source} --home-network {home}"), &[("log", &log)]);
            assert_eq!(
                (blocked(&answer).len(), ruled(&answer, "propose").len()),
                (0, pending),
                "{answer}"
            );
        }
    }
}

#[test]
fn crowdsec_blocks_bans_but_no_simulation_captcha_or_user() {
    let alert = |scope, value, changes| {
        let record = json!({
            "scenario": "test/guessing", "stop_at": "2026-03-01T10:00:00.5+01:00", "remediation": true,
            "simulated": false, "decisions": null, "source": {"scope": scope, "value": value},
        });
        with(record, changes)
    };
    let alerts = json!([
        alert("Ip", ATTACKER, json!({})),
        alert(
            "Range",
            "203.0.113.64/28",
            json!({"remediation": null, "decisions": [{"type": "ban"}]})
        ),
        alert("Ip", INNOCENT, json!({"simulated": true})),
        alert("Ip", INNOCENT, json!({"remediation": false})),
        alert("Ip", INNOCENT, json!({"decisions": [{"type": "captcha"}]})),
        alert("Ip", HOME, json!({})),
        alert("username", "alice", json!({})),
        alert("Country", "AQ", json!({})),
    ]);
    let answer = check(
        "--crowdsec log --home-network 198.18.0.0/16",
        &[("log", &format!("{alerts:#}"))],
    );
    assert_eq!(
        (&answer["events"], blocked(&answer)),
        (&json!(8), vec![ATTACKER])
    );
    assert_eq!(ruled(&answer, "propose"), ["203.0.113.64/28"]);
}

fn finding(changes: Value) -> Value {
    let record = json!({
        "class_uid": 2004, "activity_id": 1, "time": 1_772_359_200, "severity_id": 5,
        "finding_info": {"title": "A finding"}, "metadata": {"product": {"name": "Scanner"}},
    });
    with(record, changes)
}

fn connection(source: &str, target: &str, connection: &Value) -> Value {
    json!({"src_endpoint": {"ip": source}, "dst_endpoint": {"ip": target}, "connection_info": connection})
}

#[test]
fn ocsf_proposes_a_source_and_blocks_it_only_for_a_listed_product() {
    let tcp = connection(ATTACKER, HOME, &json!({"protocol_name": "TCP"}));
    let evidences = json!({"evidences": [{"data": ""}, connection(ATTACKER, HOME, &json!({"protocol_num": 6}))]});
    for changes in [tcp, evidences] {
        let answer = run("ocsf", &[finding(changes.clone())]);
        assert_eq!(
            (blocked(&answer), ruled(&answer, "propose")),
            (vec![], vec![ATTACKER])
        );
        let listed = with(
            changes,
            json!({"metadata": {"product": {"name": "Your product"}}}),
        );
        assert_eq!(blocked(&run("ocsf", &[finding(listed)])), [ATTACKER]);
    }
    let answer = run(
        "ocsf",
        &[finding(connection(
            ATTACKER,
            HOME,
            &json!({"protocol_num": 17}),
        ))],
    );
    assert_eq!(
        (blocked(&answer), ruled(&answer, "propose")),
        (vec![], vec![ATTACKER])
    );
}

#[test]
fn ocsf_finds_a_subject_in_every_finding_and_blocks_no_victim() {
    let tcp = json!({"protocol_name": "tcp"});
    let (inbound, innocent) = (connection(INNOCENT, HOME, &tcp), format!("ip {INNOCENT}"));
    for (changes, subject) in [
        (connection(HOME, INNOCENT, &tcp), innocent.as_str()),
        (
            connection(
                INNOCENT,
                ATTACKER,
                &json!({"protocol_name": "tcp", "direction_id": 2}),
            ),
            &innocent,
        ),
        (
            with(inbound.clone(), json!({"device": {"ip": INNOCENT}})),
            &innocent,
        ),
        (with(inbound.clone(), json!({"class_uid": 2002})), &innocent),
        (with(inbound, json!({"status_id": 4})), &innocent),
        (
            json!({"observables": [{"type_id": 99, "value": "a"}, {"type_id": 2, "value": INNOCENT}]}),
            &innocent,
        ),
        (
            json!({"device": {"hostname": "web-1", "ip": INNOCENT}}),
            "device web-1",
        ),
        (
            json!({"resources": [{"uid": "bucket-7"}]}),
            "service bucket-7",
        ),
        (json!({"resource": {"name": "image-7"}}), "service image-7"),
        (json!({"severity_id": null}), "service Scanner"),
        (connection("-", "-", &tcp), "service Scanner"),
        (connection(HOME, "-", &tcp), &format!("ip {HOME}")),
        (
            json!({"confidence_score": -1, "observables": [{"type_id": 2, "value": "-"}]}),
            "service Scanner",
        ),
        (
            json!({"unmapped": vec![0; 110_000], "resource": {"uid": "a", "data": vec![0; 110_000]}}),
            "service a",
        ),
    ] {
        let answer = run("ocsf", &[finding(changes.clone())]);
        assert_eq!(
            (&answer["subject"], &answer["subjects"]),
            (&json!(subject), &json!([])),
            "{changes}"
        );
    }
    assert_eq!(
        run("ocsf", &[finding(json!({"class_uid": 4001}))])["filtered"],
        1
    );
}
