//! Syncs lists, and shows how the other `rule` commands treat entries, offers and risky subjects.

use cybermesh_harness::{Dev, Request};
use insta::assert_snapshot;
use serde_json::{Value, json};

use super::column;
use super::pending_rules::{act, administer, approve, register, send_finding};
use super::{VOLATILE, explanation, status_of};

/// Runs `rule sync` for a file that has each word of `entries` on a line.
#[track_caller]
fn sync(dev: &Dev, exit: i32, arguments: &str, entries: &str) -> Value {
    std::fs::write(dev.path("list.txt"), entries.replace(' ', "\n")).unwrap();
    dev.cli(format!("rule sync {arguments} list.txt"))
        .json_exits(exit)
}

/// Returns the sorted subjects of a list.
fn entries_of(dev: &Dev, list: &str) -> String {
    let answer = dev.cli("rule list").json();
    let own = answer["rules"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|rule| rule["list"] == list);
    let mut values: Vec<_> = own.map(|rule| rule["value"].as_str().unwrap()).collect();
    values.sort_unstable();
    values.join(" ")
}

fn set_parameter(dev: &Dev, name: &str, value: u64) {
    dev.govern(format!("gov set {name}={value}"));
    dev.cli("proof show parameters")
        .until_json(|shown| shown["numbers"][name] == value);
}

fn counts(answer: &Value) -> [u64; 4] {
    ["remove", "add", "renew", "unchanged"].map(|name| answer[name].as_u64().unwrap())
}

#[test]
fn lists_follow_their_files() {
    let dev = Dev::start_with("--bus none");
    register(
        &dev,
        "feed",
        "producer",
        "--owner feed --type Rule.DenyList.v1",
    );
    administer(
        &dev,
        "authz role create lists --permissions chain,rules,submit",
    );
    administer(&dev, "auth register feed --role lists --tenant acme");

    sync_sends_only_differences_and_renewals(&dev);
    assert_eq!(
        Request::get("/v1/top/blocks?step_ms=3600000")
            .send(dev.http(0))
            .json()["groups"],
        json!([]),
        "an entry is no new block"
    );
    doubtful_file_changes_nothing(&dev);
    yes_confirms_a_doubtful_file(&dev);
    wide_entries_are_skipped_and_the_rest_is_synced(&dev);
    large_total_is_confirmed_once(&dev);
    other_commands_name_the_list_and_leave_it_alone(&dev);
    key_of_a_feed_changes_only_deny_lists_of_its_tenant(&dev);
    pending_entry_is_sent_once_and_can_be_removed(&dev);
    full_list_takes_only_replacements(&dev);
}

fn sync_sends_only_differences_and_renewals(dev: &Dev) {
    let file = "192.0.2.1 192.0.2.2 10.0.0.0/8 nonsense";
    assert_eq!(
        column(&sync(dev, 0, "a --dry-run", file), "changes", "subject"),
        ["192.0.2.1", "192.0.2.2"]
    );
    let first = sync(dev, 0, "a", file);
    assert_eq!(counts(&first), [0, 2, 0, 0]);
    assert_eq!(first["never_blocked"], json!(["10.0.0.0/8"]));
    assert_eq!(first["bad_lines"], json!(["line 4 `nonsense`"]));

    assert_eq!(counts(&sync(dev, 0, "a --for 13d", file)), [0, 0, 0, 2]);
    assert_eq!(counts(&sync(dev, 0, "a --for 15d", file)), [0, 0, 2, 0]);
    assert_eq!(counts(&sync(dev, 0, "b", "192.0.2.2")), [0, 1, 0, 0]);
    assert_eq!(
        counts(&sync(dev, 0, "b --scope acme/edge", "192.0.2.3")),
        [0, 1, 0, 0]
    );
    assert_eq!(
        counts(&sync(dev, 0, "a", "192.0.2.1 *.bad.example")),
        [1, 1, 0, 1]
    );
    assert_eq!(entries_of(dev, "b"), "192.0.2.2 192.0.2.3");
    dev.cli("rule history 192.0.2.2")
        .until_json(|story| story.to_string().contains("list a: its list no longer"));
}

fn doubtful_file_changes_nothing(dev: &Dev) {
    let mut transcript = String::new();
    for (arguments, file) in [
        ("a", "#nothing"),
        ("a", "<html> 192.0.2.1"),
        ("a --yes", r#"{"range":"192.0.2.0/24"}"#),
        ("a", "192.0.2.9"),
        ("a", "192.0.2.9 44.0.0.0/11"),
        ("a --allow", "192.0.2.1"),
        ("a --scope *", "192.0.2.1"),
    ] {
        std::fs::write(dev.path("list.txt"), file.replace(' ', "\n")).unwrap();
        let output = dev.cli(format!("rule sync {arguments} list.txt")).exits(2);
        transcript += &format!("$ {arguments}, with {file}\n{}", output.masked());
    }
    assert_snapshot!(transcript, @r#"
    $ a, with #nothing
    list a of tenant acme was not changed
      remove  2
      add  0
      renew  0
      unchanged  0
      because  the list would be empty
      next  check the file; if it is right, repeat the command with --yes
    --- exit code 2
    $ a, with <html> 192.0.2.1
    list a of tenant acme was not changed
      remove  1
      add  0
      renew  0
      unchanged  1
      bad lines  line 1 `<html>`
      because  the file looks like a web page
      next  check the file; if it is right, repeat the command with --yes
    --- exit code 2
    $ a --yes, with {"range":"192.0.2.0/24"}
    --- stderr
    error: list.txt is a web page or has an unknown format: line 1 `{"range":"192.0.2.0/24"}`
      do  use a list with one address, prefix, name or JSON object on each line
    --- exit code 2
    $ a, with 192.0.2.9
    list a of tenant acme was not changed
      remove  2
      add  1
      renew  0
      unchanged  0
      because  the list would lose 2 of its 2 entries
      next  check the file; if it is right, repeat the command with --yes
    --- exit code 2
    $ a, with 192.0.2.9 44.0.0.0/11
    list a of tenant acme was not changed
      remove  2
      add  1
      renew  0
      unchanged  0
      skipped as too wide  44.0.0.0/11
      because  the list would lose 2 of its 2 entries
      next  check the file; if it is right, repeat the command with --yes
    --- exit code 2
    $ a --allow, with 192.0.2.1
    list a of tenant acme was not changed
      remove  2
      add  1
      renew  0
      unchanged  0
      because  the list would change from deny to allow, the list would lose 2 of its 2 entries
      next  check the file; if it is right, repeat the command with --yes
    --- exit code 2
    $ a --scope *, with 192.0.2.1
    --- stderr
    error: a list cannot bind all tenants
      do  sync it once for each tenant
    --- exit code 2
    "#);
    assert_eq!(entries_of(dev, "a"), "*.bad.example 192.0.2.1");
}

fn yes_confirms_a_doubtful_file(dev: &Dev) {
    sync(dev, 0, "wide --yes", "44.0.0.0/11");
    sync(dev, 0, "wide", "44.0.0.0/11 45.0.0.0/12 3fff::/28");
    assert_eq!(
        counts(&sync(dev, 0, "wide --allow --yes", "45.0.0.0/12")),
        [3, 1, 0, 0]
    );
    dev.cli("rule sync wide /dev/null --yes").ok();
    assert_eq!(entries_of(dev, "wide"), "");
    assert_snapshot!(dev.cli("rule sync wide /dev/null --yes").run().masked_with(VOLATILE), @"
    --- stderr
    error: list wide of tenant acme has no entries
      do  check the name and --scope
    --- exit code 5
    ");
}

fn wide_entries_are_skipped_and_the_rest_is_synced(dev: &Dev) {
    sync(dev, 0, "wide", "192.0.2.1");
    let answer = sync(
        dev,
        2,
        "wide --for 15d",
        "192.0.2.1 192.0.2.2 3fff::/27 44.0.0.0/11",
    );
    assert_eq!(
        answer["skipped_as_too_wide"].as_array().unwrap().len(),
        2,
        "{answer}"
    );
    assert_eq!(counts(&answer), [0, 1, 1, 0]);
    assert_eq!(entries_of(dev, "wide"), "192.0.2.1 192.0.2.2");

    let file = "192.0.2.1 192.0.2.2 *.co.uk *.com.br *.example.co.uk *.example.de *.co.example";
    assert_eq!(
        sync(dev, 2, "wide", file)["skipped_as_too_wide"]
            .as_array()
            .unwrap()
            .len(),
        2
    );
    assert!(!entries_of(dev, "wide").contains("*.co.uk"));
    sync(dev, 0, "wide --yes", file);
    assert!(entries_of(dev, "wide").contains("*.co.uk"));
    sync(dev, 0, "wide --yes", "");
}

fn large_total_is_confirmed_once(dev: &Dev) {
    let ipv4 = |count: u32| {
        (0..count)
            .map(|nth| format!("{}.{}.0.0/12 ", 44 + nth / 16, nth % 16 * 16))
            .collect::<String>()
    };
    let ipv6: String = (0..257).map(|nth| format!("2a00:{nth:x}0::/28 ")).collect();
    assert!(
        sync(dev, 2, "total --allow", &ipv6)["because"]
            .to_string()
            .contains("/20")
    );
    for (exit, options, count) in [
        (0, "", 64),
        (2, "", 65),
        (0, "--yes", 65),
        (0, "", 66),
        (2, "", 129),
        (0, "--yes", 0),
    ] {
        sync(dev, exit, &format!("total {options}"), &ipv4(count));
    }
}

fn other_commands_name_the_list_and_leave_it_alone(dev: &Dev) {
    assert_snapshot!(explanation(dev, "www.bad.example"), @"
    host www.bad.example is blocked
      rule  deny host *.bad.example, for tenant acme
      made by  list a
      reason  list a
      since  [TIME]
      until  [TIME] (in [DURATION])
      agents  acme/dev ([STATE])
      proven  height [N], [TIME] ([AGE] ago)
      complete for  every tenant

      event  title  detector  severity  decided at
      [ID]  Rule.DenyList.v1  key operator  unknown  [TIME]
    ");
    assert_snapshot!(dev.cli("rule lift 192.0.2.1 --reason ours").run().masked_with(VOLATILE), @"
    --- stderr
    error: 192.0.2.1 has no rule for tenant acme that a lift ends
      do  list a has 192.0.2.1, and a lift changes no list; use `cybermesh rule allow` with a long --ttl, or sync a file without that entry
    --- exit code 5
    ");
    act(dev, "rule deny 192.0.2.1 --reason test", "rule created");
    let lifted = act(dev, "rule lift 192.0.2.1 --reason ours", "rule lifted");
    assert!(
        lifted["advice"].to_string().contains("rule allow"),
        "{lifted}"
    );

    sync(dev, 0, "cdn --allow", "192.0.2.0/24");
    assert_eq!(status_of(dev, "192.0.2.1"), "ip 192.0.2.1 is allowed");
    act(
        dev,
        "rule deny 192.0.2.1 --priority 0 --reason test",
        "rule created: deny",
    );
    assert_eq!(status_of(dev, "192.0.2.1"), "ip 192.0.2.1 is blocked");
}

fn key_of_a_feed_changes_only_deny_lists_of_its_tenant(dev: &Dev) {
    let feed = "--key feed.key --token-file feed/client.token";
    let file: String = (1..=600)
        .map(|number| format!("host-{number}.example "))
        .collect();
    assert_eq!(
        counts(&sync(dev, 0, &format!("large {feed}"), &file)),
        [0, 600, 0, 0]
    );
    assert_eq!(entries_of(dev, "large").split(' ').count(), 600);
    sync(dev, 0, &format!("large --yes {feed}"), "");

    let foreign = sync(dev, 2, "c --key feed.key --scope globex", "192.0.2.1");
    assert!(
        foreign.to_string().contains("cannot act for globex"),
        "{foreign}"
    );
    let allow = dev.cli(format!("rule sync c list.txt --allow {feed}"));
    assert_eq!(allow.json_exits(4)["code"], "authz.deny.type");
}

fn pending_entry_is_sent_once_and_can_be_removed(dev: &Dev) {
    set_parameter(dev, "approvals", 2);
    let feed = "c --key feed.key";
    let file = "44.0.0.0/15 45.0.0.0/15";
    assert_eq!(
        sync(dev, 0, feed, file)["needs_approval"]
            .as_array()
            .unwrap()
            .len(),
        2
    );
    assert_eq!(counts(&sync(dev, 0, feed, file)), [0, 0, 0, 2]);
    approve(dev, "44.0.0.0/15", "approved");
    assert!(sync(dev, 0, feed, "44.0.0.0/15")["needs_approval"].is_null());
    assert_eq!(entries_of(dev, "c"), "44.0.0.0/15");
}

fn full_list_takes_only_replacements(dev: &Dev) {
    set_parameter(dev, "rules_max", 8);
    sync(dev, 0, "cdn --allow", "192.0.2.0/24 a.example");
    let refused = sync(dev, 2, "cdn --allow", "192.0.2.0/24 b.example c.example");
    assert!(
        refused
            .to_string()
            .contains("room for 1 of its 2 new entries"),
        "{refused}"
    );
    assert_eq!(
        counts(&sync(dev, 0, "cdn --allow", "192.0.2.0/24 b.example")),
        [1, 1, 0, 1]
    );
}

const SHARING: &str = r#"policy:
  name: sharing
  version: 1.0.0
  tenant: acme
  share_with: [globex]
  rules:
    - {name: ask, condition: event.labels.service == "crm", action: propose, for: 1h}
"#;

#[test]
fn operator_learns_what_a_deny_reaches_and_can_take_it_back() {
    let dev = Dev::start_with("--bus none");
    std::fs::write(dev.path("sharing.yaml"), SHARING).unwrap();
    administer(&dev, "policy add sharing.yaml");

    spared_or_wide_subject_needs_yes(&dev);
    address_finds_the_rules_of_its_64(&dev);
    lift_withdraws_the_offer_of_an_expired_rule(&dev);
}

fn spared_or_wide_subject_needs_yes(dev: &Dev) {
    assert_snapshot!(dev.cli("rule deny 10.0.0.5 --reason test").run().masked_with(VOLATILE), @"
    --- stderr
    error: no rule was made, because 10.0.0.5 overlaps a policy's never_block
      do  to block it all the same, repeat the command with --yes
    --- exit code 2
    ");
    assert_snapshot!(dev.cli("rule deny --quarantine 198.18.0.0/15 --reason test").run().masked_with(VOLATILE), @"
    --- stderr
    error: no rule was made, because 198.18.0.0/15 is wider than /16 (IPv6: /48)
      do  to block it all the same, repeat the command with --yes
    --- exit code 2
    ");
    act(
        dev,
        "rule deny 10.0.0.0/8 --reason test --yes",
        "rule created",
    );
    act(dev, "rule allow 10.0.0.0/8 --reason test", "rule created");
    act(
        dev,
        "rule deny *.bad.example --reason test",
        "deny host *.bad.example",
    );
}

fn address_finds_the_rules_of_its_64(dev: &Dev) {
    send_finding(dev, 1, "2001:db8:7::/64", "crm");
    assert_snapshot!(explanation(dev, "2001:db8:7::9"), @"
    ip 2001:db8:7::9 is not blocked
      because  its rule is pending (proposed by its policy); see `cybermesh rule approve`
      score  [SCORE]
      producers  0
      score of  tenant acme
      proven  height [N], [TIME] ([AGE] ago)
      complete for  every tenant

      policy  clause  counted  within  last rule ended
      acme/sharing  ask  0 of 1  –

      id  pending rule  because  proposed by
      [ID]  deny cidr 2001:db8:7::/64, for tenant acme, priority 100, lasting [DURATION]  proposed by its policy  policy acme/sharing
    ");
    approve(dev, "2001:db8:7::9", "approved: deny cidr 2001:db8:7::/64");
    act(
        dev,
        "rule lift 2001:db8:7::9 --reason ours",
        "lifted: deny cidr 2001:db8:7::/64",
    );
    assert_eq!(
        status_of(dev, "2001:db8:7::9"),
        "ip 2001:db8:7::9 is not blocked"
    );
}

fn lift_withdraws_the_offer_of_an_expired_rule(dev: &Dev) {
    assert!(
        act(
            dev,
            "rule deny 192.0.2.1 --tlp amber --reason test",
            "created"
        )["offered_to"]
            .is_null()
    );
    assert_eq!(
        act(dev, "rule deny 192.0.2.2 --ttl 1s --reason test", "created")["offered_to"],
        "globex"
    );
    dev.cli("rule list")
        .until_json(|list| !column(list, "rules", "value").contains(&"192.0.2.2"));
    act(dev, "rule lift 192.0.2.2 --reason ours", "rule lifted");
    assert_snapshot!(dev.cli("rule lift 192.0.2.2 --reason ours").run().masked_with(VOLATILE), @"
    --- stderr
    error: 192.0.2.2 has no rule for tenant acme that a lift ends
      do  `cybermesh rule explain` shows the rules that cover it; name a rule's prefix instead, or its scope with --scope
    --- exit code 5
    ");
}
