//! Names events and keys by their first digits, and makes the usual mistakes with rules and proofs.

use super::Dev;

#[test]
fn prefixes_name_events_and_keys_and_mistakes_name_their_remedy() {
    let dev = Dev::start();
    let refuses = |line: &str, part: &str| {
        let (exit, failure) = dev.ask_with_exit(&Vec::from_iter(line.split_whitespace()));
        assert!(exit == Some(2) && failure.to_string().contains(part), "{line}: {failure}");
    };
    let sent = dev.send_finding(1, "203.0.113.7", "ssh");
    let id = sent["item"].as_str().unwrap();

    let shown = dev.expect(&format!("event show {id:.8}"), "id", id);
    dev.expect(&format!("proof save {id:.9} --out event.cmr"), "item", id);
    assert_eq!(dev.ask_with_exit(&["proof", "save", "0000000000000000", "--out", "none.cmr"]).0, Some(5));
    let kid = shown["event"]["producer"].as_str().unwrap();
    assert_eq!(dev.line(&format!("proof show key {kid:.8}"))["registration"]["tenant"], "acme");

    refuses(&format!("event judge {id:.15} confirm"), "16 hex digits");
    dev.expect(&format!("event judge {id:.16} confirm"), "result", id);

    refuses("rule deny 203.0.113.7 --reason scan --key administrators/admin-1.key", "role administrator");
    refuses("proof show block --raw", "only a row");
    refuses("proof show parameters --limit 1", "only a block");
    refuses("proof verify producers", "--records");
    dev.line("node backup backup");
    refuses("proof verify backup", "--snapshot");
}
