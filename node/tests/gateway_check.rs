//! Tests `cybermesh gateway check` with the example from docs/guides/gateway.md.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use serde_json::Value;

/// Extracts `gateway.toml` from the document.
fn example() -> String {
    let document = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guides/gateway.md");
    let text = fs::read_to_string(document).unwrap();
    let (_, file) = text.split_once("cat > gateway.toml <<'END'\n").unwrap();
    file.split_once("END\n").unwrap().0.to_owned()
}

fn check(record: &str) -> Output {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("gateway.toml"), example()).unwrap();
    fs::write(folder.path().join("record.json"), record).unwrap();
    let arguments = ["--output", "json", "gateway", "check", "--config", "gateway.toml", "record.json"];
    Command::new(env!("CARGO_BIN_EXE_cybermesh")).args(arguments).current_dir(folder.path()).output().unwrap()
}

#[test]
fn documented_example_maps_a_record_and_reports_a_missing_field() {
    let record =
        r#"{"src": {"ip": "203.0.113.9"}, "level": "high", "score": 0.87, "when": "2026-12-17T15:59:24Z"}"#;
    let shown: Value = serde_json::from_slice(&check(record).stdout).unwrap();
    assert_eq!((&shown["subject"], &shown["confidence"]), (&"ip 203.0.113.9".into(), &8700.into()));
    assert_eq!(shown["created_at"], 1_797_523_164_000_u64);

    let refused = check(r#"{"src": {"ip": "203.0.113.9"}}"#);
    let why: Value = serde_json::from_slice(&refused.stderr).unwrap();
    assert_eq!((refused.status.code(), &why["code"]), (Some(6), &"event.field".into()));
    assert_eq!(why["because"], "confidence_bp has no usable value at /score");
}
