//! Tests the commands that have several forms: each form refuses the options of the others.

use crate::common::run;

#[test]
fn option_of_another_form_is_refused_and_nothing_is_written() {
    let folder = tempfile::TempDir::new().unwrap();
    let local = "cluster init --dir net --open-keys";
    let cards = "cluster init a.card --dir net --open-keys --administrator a.pub";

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
        ("cluster init --dir net --join g --genesis 0 --peer a=b:1", "--tenant acme"),
        ("cluster init --volumes .", "--nodes 7"),
        ("cluster certify a.card --dir net", "--host a"),
        ("node doctor --report r", "--metrics 127.0.0.1:1"),
        ("node config --example", "--set a.b=c"),
        ("status --peers", "--validators"),
    ] {
        let options = Vec::from_iter(options.split(' '));
        let output = run(folder.path(), &Vec::from_iter(command.split(' ').chain(options.clone())), &[]);

        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && error.contains(options[0]), "{command}: {error}");
        assert_eq!(folder.path().read_dir().unwrap().count(), 0, "{command}");
    }
}

#[test]
fn help_lists_the_steps_that_replace_a_validator() {
    let help = String::from_utf8(run(&std::env::temp_dir(), &["cluster", "-h"], &[]).stdout).unwrap();
    let steps =
        ["cluster card node-5", "cluster certify", "cluster install", "gov validators", "start --home"];
    assert!(steps.map(|step| help.find(step).expect(step)).is_sorted(), "{help}");
}
