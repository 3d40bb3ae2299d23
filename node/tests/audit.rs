//! Tests the audit log of real nodes: tampering, an unwritable log, queries and exports.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use cybermesh_e2e::launch;
use cybermesh_node_api::audit::{Log, Recorder, Rotation, run_writer};
use cybermesh_proto::merkle::leaf_hash;
use cybermesh_proto::{Code, Digest, Refusal};
use cybermesh_support::Wait;
use serde_json::Value;
use tempfile::TempDir;

use crate::common;

/// The exit codes of an incomplete and of a failed check.
const UNHEALTHY: i32 = 3;
const CHANGED: i32 = 6;

/// Four validators.
struct Cluster {
    local: launch::Nodes,
}

impl Cluster {
    fn new() -> Self {
        let plan = launch::plan(4, &[("core.idle_block_ms", "1000"), ("core.base_idle_ms", "3000")]);
        Self { local: launch::nodes(env!("CARGO_BIN_EXE_cybermesh"), &plan).unwrap() }
    }

    /// The current file of the log of `node-1`.
    fn log(&self) -> PathBuf {
        self.local.nodes[0].home.join("data/audit")
    }

    fn audit(&self, arguments: &str) -> (i32, Value) {
        audit(&self.local.folder, arguments)
    }

    fn export(&self, arguments: &str) -> String {
        let arguments: Vec<_> = ["audit", "export"].into_iter().chain(arguments.split(' ')).collect();
        String::from_utf8(common::run(&self.local.folder, &arguments, &[]).stdout).unwrap()
    }

    fn get(&self, node: usize, path: &str) -> (u16, Value) {
        let (status, body) = get(self.local.nodes[node].plan.http, path, "").unwrap_or_default();
        (status, serde_json::from_str(&body).unwrap_or_default())
    }

    async fn await_height(&self, node: usize, height: u64) -> u64 {
        until("a certified height", || {
            let (_, status) = self.get(node, "/v1/status");
            let has_qcs =
                ["highest_qc", "decided_qc"].iter().all(|qc| status[qc]["height"].as_u64() >= Some(height));
            status["certified"].as_u64().filter(|at| *at >= height && has_qcs)
        })
        .await
    }
}

/// Runs an `audit` command, and returns its exit code and its answer.
fn audit(folder: &Path, arguments: &str) -> (i32, Value) {
    let arguments: Vec<_> = ["--output", "json", "audit"].into_iter().chain(arguments.split(' ')).collect();
    let output = common::run(folder, &arguments, &[]);
    let printed = if output.stdout.is_empty() { output.stderr } else { output.stdout };
    (output.status.code().unwrap(), serde_json::from_slice(&printed).unwrap())
}

fn get(address: SocketAddr, path: &str, headers: &str) -> Option<(u16, String)> {
    let mut socket = TcpStream::connect(address).ok()?;
    socket.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n{headers}\r\n").as_bytes()).ok()?;
    let mut answer = String::new();
    socket.read_to_string(&mut answer).ok()?;
    Some((answer.split(' ').nth(1)?.parse().ok()?, answer.split_once("\r\n\r\n")?.1.to_owned()))
}

async fn until<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let wait = Wait::begin();
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(wait.goes_on().await, "the test waited in vain for {what}");
    }
}

fn assert_answer((exit, answer): (i32, Value), expected_exit: i32, expected: &str) {
    assert!(
        exit == expected_exit && answer.to_string().contains(expected),
        "{expected}: exit {exit}, {answer}"
    );
}

fn json_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Changes the principal of every line, and repairs the hash chain.
fn rewrite(lines: &[String]) -> Vec<String> {
    let mut previous = Digest::ZERO;
    let forge = |mut line: Value| {
        line["principal"] = "key:innocent".into();
        line["previous"] = previous.to_string().into();
        let line = line.to_string();
        previous = leaf_hash(line.as_bytes());
        line
    };
    json_lines(&lines.join("\n")).into_iter().map(forge).collect()
}

#[tokio::test]
async fn verify_names_the_first_wrong_line_or_report() {
    let mut cluster = Cluster::new();
    // Without a quorum the node cannot report yet, so its first report covers at least ten lines.
    cluster.local.start(0).unwrap();
    for number in 0..10 {
        until("the API", || (cluster.get(0, &format!("/v1/identity?n={number}")).0 == 200).then_some(()))
            .await;
    }
    until("ten lines", || cluster.get(0, "/v1/audit").1["size"].as_u64().filter(|size| *size >= 10)).await;
    cluster.local.start_all().unwrap();
    let is_report = |line: &Value| line["kind"] == "node_log" && line["object"] == "node-1";
    let report =
        until("a report", || json_lines(&cluster.export("--node node-2")).into_iter().find(is_report)).await;
    let first_report = format!("the report at height {} ", report["height"]);
    until("an intact cluster", || (cluster.audit("verify").0 == 0).then_some(())).await;

    cluster.local.kill(0).unwrap();
    assert_answer(cluster.audit("verify"), UNHEALTHY, "node-1 is unreachable");
    assert_answer(cluster.audit("list"), UNHEALTHY, "node-1 is unreachable");
    let log = cluster.log();
    let lines: Vec<_> = fs::read_to_string(&log).unwrap().lines().map(str::to_owned).collect();
    let files = "verify --home node-1 --validator node-1 --node node-2";
    let verify_after = |tamper: fn(&mut Vec<String>)| {
        let mut lines = lines.clone();
        tamper(&mut lines);
        lines.push(String::new());
        fs::write(&log, lines.join("\n")).unwrap();
        cluster.audit(files)
    };
    assert_answer(verify_after(|_| {}), 0, "\"reports\":\"1\"");
    assert_answer(
        verify_after(|lines| lines[4] = lines[4].replace("local", "other")),
        CHANGED,
        "line 4 was changed",
    );
    assert_answer(verify_after(|lines| drop(lines.remove(4))), CHANGED, "line 4 was removed");
    assert_answer(verify_after(|lines| lines.swap(4, 6)), CHANGED, "line 4 was removed or moved");
    assert_answer(
        verify_after(|lines| lines.truncate(4)),
        CHANGED,
        &format!("cut off before line 4: {first_report}"),
    );
    fs::remove_file(&log).unwrap();
    assert_answer(cluster.audit(files), CHANGED, "cut off before line 0");
    assert_answer(verify_after(|lines| *lines = rewrite(lines)), CHANGED, &first_report);
    assert_answer(cluster.audit("verify --home node-1"), 0, "could be cut off or rewritten unseen");

    // The node goes on with the rewritten log, and reports it as soon as the chain allows.
    let later = |line: &Value| line["at"].as_str() > report["at"].as_str();
    let later =
        until("a later time", || json_lines(&cluster.export("--node node-2")).into_iter().find(later)).await;
    cluster.local.start(0).unwrap();
    let ignoring = format!("verify --node node-1 --since {}", later["at"].as_str().unwrap());
    until("a new report", || (cluster.audit(&ignoring).1["logs"][0]["reports"] == "1").then_some(())).await;
    assert_answer(cluster.audit(&ignoring), 0, "not protected yet");
    assert_answer(cluster.audit("verify"), CHANGED, &format!("node-1: {first_report}"));
}

#[tokio::test]
async fn verify_tells_a_rotation_from_a_deleted_file() {
    let folder = TempDir::new().unwrap();
    let log = folder.path().join("data/audit");
    fs::create_dir(folder.path().join("data")).unwrap();
    fs::write(folder.path().join("config.toml"), "").unwrap();
    for _ in 0..5 {
        let recorder = Recorder::default();
        recorder.refused("api.listen", [10, 0, 0, 1].into(), Refusal::new(Code::AuthnDenyTls, ""));
        let log = Log::open(&log, Rotation { file_bytes: 1, files_kept: 2, keep_hours: 0 }).unwrap();
        let stopped = tokio::sync::watch::channel(true).1;
        run_writer(log, recorder, prometheus::Registry::new(), stopped).await.unwrap();
    }
    assert_answer(audit(folder.path(), "verify --home ."), 0, "2 deleted lines not checked");
    fs::remove_file(log.with_extension("3")).unwrap();
    assert_answer(audit(folder.path(), "verify --home ."), CHANGED, "lines 2 to 2 were deleted");
}

#[tokio::test]
async fn node_with_an_unwritable_log_answers_503_and_goes_on_voting() {
    let mut cluster = Cluster::new();
    // Three of four validators run, so every block needs the vote of `node-1`.
    (0..3).for_each(|node| cluster.local.start(node).unwrap());
    cluster.await_height(0, 1).await;
    let (log, saved, link) =
        (cluster.log(), cluster.log().with_extension("saved"), cluster.log().with_extension("link"));
    // A link to a folder replaces the file in one step. No user can append to a folder, not even root.
    fs::hard_link(&log, &saved).unwrap();
    std::os::unix::fs::symlink(".", &link).unwrap();
    fs::rename(&link, &log).unwrap();
    until("a refusal", || (cluster.get(0, "/v1/status").0 == 503).then_some(())).await;
    let height = cluster.await_height(1, 1).await;
    cluster.await_height(1, height + 3).await;
    let (status, problem) = cluster.get(0, "/v1/status");
    assert_eq!((status, &problem["code"]), (503, &"node.audit_log".into()));
    assert_answer(cluster.audit("verify --node node-1"), UNHEALTHY, "node.audit_log");
    let metrics = get(cluster.local.nodes[0].plan.admin, "/metrics", "").unwrap().1;
    assert!(metrics.contains("cybermesh_audit_log_failing 1"));

    fs::rename(&saved, &log).unwrap();
    cluster.await_height(0, height + 3).await;
    assert_answer(cluster.audit("verify --node node-1"), 0, "no defect in 1 log");
}

#[tokio::test]
async fn queries_and_exports_cover_the_chain_and_all_nodes() {
    let mut cluster = Cluster::new();
    cluster.local.start_all().unwrap();
    for node in 0..4 {
        cluster.await_height(node, 1).await;
    }
    let key =
        format!("Authorization: Bearer {}\r\n", cybermesh_node_api::access::api_key("mallory", [7; 32]).0);
    assert_eq!(get(cluster.local.nodes[2].plan.http, "/v1/rules", &key).unwrap().0, 401);
    let all = until("lines of every log", || {
        let all = cluster.export("--format json");
        let wanted =
            ["(chain)", "node-1", "node-2", "node-3", "node-4"].map(|log| format!("\"log\":\"{log}\""));
        (wanted.iter().all(|log| all.contains(log)) && all.contains("key:mallory")).then(|| json_lines(&all))
    })
    .await;
    let login = all.iter().find(|line| line["principal"] == "key:mallory").unwrap();
    let at = login["at"].as_str().unwrap();

    let (exit, found) = cluster.audit("list --principal key:mallory");
    assert_eq!((exit, found["lines"].as_array().unwrap().len()), (0, 1), "{found}");
    assert!(
        found["lines"][0]["log"] == "node-3" && found["lines"][0]["result"] == "authn.deny.api_key",
        "{found}"
    );
    assert_answer(cluster.audit(&format!("list --principal key:mallory --since {at}")), 0, "of 1 line");
    assert_answer(cluster.audit(&format!("list --principal key:mallory --until {at}")), 0, "no line matches");
    assert_answer(cluster.audit(&format!("list --agent mallory --since {at}")), 0, "of 1 line");
    assert_eq!(cluster.export(&format!("--agent mallory --since 1h --until {at}")), "");
    assert_answer(cluster.audit("verify --home node-3 --since 1h"), 0, "no defect");
    assert_answer(cluster.audit("stats --principal key:mallory"), 0, "\"refused\":\"1\"");
    assert_answer(cluster.audit("stats"), 0, "may count several requests");
    let over_http = |query: &str| cluster.get(2, &format!("/v1/audit?principal=key:mallory&{query}")).1;
    assert_eq!(over_http(&format!("since={at}"))["lines"][0]["index"], login["index"]);
    assert_eq!(over_http(&format!("until={at}"))["lines"], Value::Array(Vec::new()));
    assert_eq!(over_http("since=yesterday")["code"], "api.argument");
    assert_eq!(cluster.export("--format csv --principal key:mallory").lines().count(), 2);

    assert_answer(cluster.audit("export --format ocsf --out events.json"), 0, "wrote");
    let file = cluster.local.folder.join("events.json");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let events = json_lines(&fs::read_to_string(&file).unwrap());
    assert!([0, 3002, 6003].iter().all(|class| events.iter().any(|event| event["class_uid"] == *class)));
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/support/check-ocsf.sh");
    assert!(Command::new("sh").arg(script).stdin(fs::File::open(&file).unwrap()).status().unwrap().success());
}
