//! Tests the commands that have several forms: each form refuses the options of the others.

use cybermesh_harness::cli;
use insta::assert_snapshot;

#[test]
fn option_of_another_form_is_refused_and_nothing_is_written() {
    let directory = tempfile::TempDir::new().unwrap();
    let local = "cluster init --dir net --open-keys";
    let cards = "cluster init a.card --dir net --open-keys --administrator a.pub";

    let mut transcript = String::new();
    for (command, options) in [
        (local, "--administrator a.pub"),
        (local, "--operator a.pub"),
        (local, "--bridge b"),
        (local, "--volumes"),
        (local, "--peer a=b:1 --tenant acme"),
        (cards, "--operator"),
        (cards, "--policy all"),
        (cards, "--nodes 4"),
        (cards, "--host a"),
        (
            "cluster init --dir net --join g --genesis 0 --peer a=b:1",
            "--tenant acme",
        ),
        ("cluster init --volumes .", "--nodes 7"),
        ("cluster certify a.card --dir net", "--host a"),
        ("node doctor --report r", "--metrics 127.0.0.1:1"),
        ("node config --example", "--set a.b=c"),
        ("status --peers", "--validators"),
    ] {
        let error = cli(&directory, format!("{command} {options}"))
            .exits(2)
            .stderr;
        assert_eq!(directory.path().read_dir().unwrap().count(), 0, "{command}");
        // The usage line that follows repeats the command.
        let message = error.split("\n\n").next().unwrap().trim_end();
        transcript += &format!("{options}: {message}\n");
    }
    assert_snapshot!(transcript, @"
    --administrator a.pub: error: --administrator, --bridge and the file of --operator need cards
      do       name the card of each validator, or leave these out
    --operator a.pub: error: --administrator, --bridge and the file of --operator need cards
      do       name the card of each validator, or leave these out
    --bridge b: error: --administrator, --bridge and the file of --operator need cards
      do       name the card of each validator, or leave these out
    --volumes: error: the argument '--dir <DIR>' cannot be used with '--volumes [<DIRECTORY>]'
    --peer a=b:1 --tenant acme: error: the argument '--peer <NAME=HOST:PORT>' cannot be used with:
      --nodes <NODES>
      --administrator <FILE>
      --administrators <ADMINISTRATORS>
      --admin-passphrase-file <FILE>
      --threshold <THRESHOLD>
      --network <NETWORK>
      --tenant <TENANT>
      --producer <NAME[:GROUPS]>
      --operator [<FILE>]
      --policy <NAME|FILE>
      --broker <HOST:PORT>
      --bridge <NAME>
      --scheme <SCHEME>
      --protect <KIND=VALUE>
      --partitions <PARTITIONS>
    --operator: error: with cards, --operator needs a file
      do       name the operator's .pub file
    --policy all: error: the argument '[CARDS]...' cannot be used with '--policy <NAME|FILE>'
    --nodes 4: error: the argument '[CARDS]...' cannot be used with '--nodes <NODES>'
    --host a: error: the argument '[CARDS]...' cannot be used with '--host <HOST>'
    --tenant acme: error: the argument '--join <FILE>' cannot be used with:
      --nodes <NODES>
      --administrator <FILE>
      --administrators <ADMINISTRATORS>
      --admin-passphrase-file <FILE>
      --threshold <THRESHOLD>
      --network <NETWORK>
      --tenant <TENANT>
      --producer <NAME[:GROUPS]>
      --operator [<FILE>]
      --policy <NAME|FILE>
      --broker <HOST:PORT>
      --bridge <NAME>
      --scheme <SCHEME>
      --protect <KIND=VALUE>
      --partitions <PARTITIONS>
    --nodes 7: error: the argument '--volumes [<DIRECTORY>]' cannot be used with:
      --nodes <NODES>
      --administrator <FILE>
      --administrators <ADMINISTRATORS>
      --admin-passphrase-file <FILE>
      --threshold <THRESHOLD>
      --network <NETWORK>
      --tenant <TENANT>
      --producer <NAME[:GROUPS]>
      --operator [<FILE>]
      --policy <NAME|FILE>
      --broker <HOST:PORT>
      --bridge <NAME>
      --scheme <SCHEME>
      --protect <KIND=VALUE>
      --partitions <PARTITIONS>
    --host a: error: the argument '[CARD]' cannot be used with '--host <HOST>'
    --metrics 127.0.0.1:1: error: the argument '--report [<FILE>]' cannot be used with '--metrics <IP:PORT>'
    --set a.b=c: error: the argument '--example' cannot be used with '--set <KEY=VALUE>'
    --validators: error: the argument '--peers' cannot be used with '--validators'
    ");
}

#[test]
fn help_lists_the_steps_that_replace_a_validator() {
    assert_snapshot!(cli(std::env::temp_dir(), "cluster -h").ok(), @r"
    Set up a cluster, prepare a new node or recover from quorum loss

    Usage: cybermesh cluster <COMMAND>

    Commands:
      card     Create a node's keys on its machine and write its public card to NAME.card
      init     Create a chain from validator cards, or with new keys on this machine
      certify  Use the CA to certify a joining node's card or issue a certificate
      install  Verify the genesis and finish setting up a node's home on its machine
      recover  Recover a chain from a snapshot after losing quorum

    Options:
      -h, --help  Print help

    To add or replace a validator (for a cluster without cards, `init --join` replaces steps 1 to 3):
      1. new machine:    cybermesh cluster card node-5 --host HOST --network NETWORK --home node
      2. with the CA:    cybermesh cluster certify node-5.card --dir chain
      3. new machine:    cybermesh cluster install chain/public --join node-5 --genesis HASH --home node
      4. administrators: cybermesh gov validators --add node-5=node/keys/validator.key.pub \
                           --remove node-2 --key admin-1.key --key admin-2.key
      5. new machine:    cybermesh start --home node

    Example:
      cybermesh cluster init --dir net --producer sensor:suricata --tenant acme --policy suricata
    Common options (--output): see `cybermesh --help`.
    ");
}
