//! The clients in the scenario `rolling-upgrade`. They stay at the first release while the chain
//! activates later versions.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use axum::Router;
use cybermesh_harness::Cli;
use cybermesh_local::produce::{Producer, SignatureMode};
use cybermesh_proto::event::event_id;
use cybermesh_proto::message::RULE_REQUEST_TYPE;
use cybermesh_proto::message::pb::event::v1::{Event, RuleRequest};
use cybermesh_support::Wait;
use prost::Message as _;
use rustix::process::Signal;
use tokio::net::TcpListener;
use tokio::process::Command;

use crate::error::ensure;
use crate::load::finding;
use crate::operator::path;
use crate::processes::Processes;
use crate::{TestCluster, TestError, broker, runbook};

const PYTHON_SDK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../ingest/sdk");
/// The agent's list of blocked addresses.
const LIST: &str = "denied.txt";
/// The file that the gateway follows.
const ALERTS: &str = "alerts.jsonl";
const GATEWAY: &str = r#"
network = "cybermesh"
tenant = "acme"

[[source]]
file = "alerts.jsonl"
number = 1
begin = "oldest"

[source.event]
type = "Scan.Detect.v1"
entity_kind = "ip"
entity_value = "${record.src}"
severity_id = 1
confidence_bp = 1000
"#;
/// The field of events that version 2 adds.
const NEW_FIELD: u32 = 26;
/// The receipt of the event with that field.
const NEW_RECEIPT: &str = "extended.cmr";
/// Version 1 applies a command of this age, and version 3 does not.
const COMMAND_AGE_MS: u64 = 150_000;

/// An agent, a forwarder with its sink, a gateway, the command line and the Python SDK.
pub(super) struct OldClients {
    binary: PathBuf,
    running: Processes,
    /// The texts in quotes that the sink has received, among which are the ids and subjects of
    /// events.
    received: Arc<Mutex<BTreeSet<String>>>,
    operator: Producer,
    operator_key: PathBuf,
    gateway_key: PathBuf,
    /// The id of the event with the new field.
    extended_id: String,
}

impl OldClients {
    /// Takes the last three keys of the cluster, of which the last is an operator's, and signs an
    /// event with the new field.
    pub(super) fn take_keys(cluster: &mut TestCluster, binary: &Path) -> Result<Self, TestError> {
        let mut signers = cluster.producers()?;
        let mut take = || {
            signers
                .pop()
                .zip(cluster.local.producers.pop())
                .ok_or_else(|| std::io::Error::other("too few keys"))
        };
        let (operator, operator_key) = take()?;
        let (_, gateway_key) = take()?;
        let (mut detector, _) = take()?;

        let mut extended = detector.complete(finding(0)).encode_to_vec();
        prost::encoding::uint64::encode(NEW_FIELD, &1, &mut extended);
        let extended_id = event_id(&extended).to_string();
        fs::write(
            path(cluster, "extended.bin"),
            detector
                .seal(vec![extended])
                .map_err(std::io::Error::other)?,
        )?;

        Ok(Self {
            binary: binary.to_owned(),
            running: Processes::new(&cluster.local.directory),
            received: Arc::default(),
            operator: Producer {
                signature_mode: SignatureMode::Hybrid,
                ..operator
            },
            operator_key,
            gateway_key,
            extended_id,
        })
    }

    /// Starts the sink, the agent, the forwarder and the gateway.
    pub(super) async fn start(&mut self, cluster: &TestCluster) -> Result<(), TestError> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let settings = format!(
            "[[sink]]\nname = \"siem\"\nhttp = \"http://{}/\"\n",
            listener.local_addr()?
        );
        fs::write(path(cluster, "forward.toml"), settings)?;
        let received = Arc::clone(&self.received);
        let take = move |body: String| {
            received
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .extend(body.split('"').map(str::to_owned));
            std::future::ready(())
        };
        tokio::spawn(cybermesh_service::metrics::serve(
            listener,
            Router::new().fallback(take),
            |_| true,
        ));

        fs::write(path(cluster, "gateway.toml"), GATEWAY)?;
        fs::write(path(cluster, ALERTS), "")?;
        let ticket = "agent ticket --scope acme/edge --count 1 --ttl 1d --out ../edge.ticket";
        runbook::run(
            cluster,
            &format!("cybermesh {ticket} --key admin-1.key --key admin-2.key"),
        )
        .await?;

        for (name, line) in [
            (
                "agent",
                format!(
                    "agent --home fra-7 --name fra-7 --join edge.ticket --file {LIST} --format plain"
                ),
            ),
            (
                "forwarder",
                "forward --config forward.toml --data forwarder".to_owned(),
            ),
            (
                "gateway",
                format!(
                    "gateway --config gateway.toml --key {}",
                    self.gateway_key.display()
                ),
            ),
        ] {
            let command = self.cli(cluster, &line).command();
            self.running.spawn(name, &command, Signal::TERM);
        }
        Ok(())
    }

    pub(super) async fn expect_new_field_refused(
        &self,
        cluster: &TestCluster,
    ) -> Result<(), TestError> {
        expect_code(
            &self.cli(cluster, "event send extended.bin"),
            "event.malformed",
        )
        .await
    }

    /// Sends the event that was refused before, and waits until the sink has it.
    pub(super) async fn expect_new_field_applied(
        &mut self,
        cluster: &TestCluster,
    ) -> Result<(), TestError> {
        let line = format!("event send extended.bin --receipt administrators/{NEW_RECEIPT}");
        expect_code(&self.cli(cluster, &line), "event.applied").await?;

        let id = self.extended_id.clone();
        self.await_forwarded(&[id]).await
    }

    pub(super) async fn expect_rule_enforced(
        &mut self,
        cluster: &TestCluster,
    ) -> Result<(), TestError> {
        let line = format!(
            "rule deny 198.51.100.7 --reason test --key {}",
            self.operator_key.display()
        );
        self.cli(cluster, &line).run_async().await.ok();

        let wait = Wait::begin();
        while !fs::read_to_string(path(cluster, LIST))
            .is_ok_and(|list| list.contains("198.51.100.7"))
        {
            self.running
                .pause(&wait, "the agent has the new rule")
                .await?;
        }
        Ok(())
    }

    /// Gives the gateway an alert about an address, and waits until the sink has its event.
    pub(super) async fn expect_line_forwarded(
        &mut self,
        cluster: &TestCluster,
        address: &str,
    ) -> Result<(), TestError> {
        let line = format!("{{\"src\":\"{address}\"}}\n");
        File::options()
            .append(true)
            .open(path(cluster, ALERTS))?
            .write_all(line.as_bytes())?;
        self.await_forwarded(&[address.to_owned()]).await
    }

    pub(super) async fn await_forwarded(&mut self, texts: &[String]) -> Result<(), TestError> {
        let wait = Wait::begin();
        for text in texts {
            while !self.sink_has(text) {
                self.running
                    .pause(&wait, &format!("the sink has {text}"))
                    .await?;
            }
        }
        Ok(())
    }

    /// Shows that the executor follows a rule which the first release lacks.
    pub(super) async fn expect_aged_command_expired(
        &mut self,
        cluster: &TestCluster,
    ) -> Result<(), TestError> {
        let request = RuleRequest {
            ttl_ms: 3_600_000,
            reason: "test".into(),
            ..RuleRequest::default()
        };
        let fresh = finding(2);
        let aged = Event {
            r#type: "Rule.Deny.v1".into(),
            stream: 77,
            created_at_ms: fresh.created_at_ms - COMMAND_AGE_MS,
            content_type: RULE_REQUEST_TYPE.into(),
            payload: request.encode_to_vec().into(),
            ..fresh
        };
        fs::write(
            path(cluster, "aged.bin"),
            self.operator.sign(aged).map_err(std::io::Error::other)?,
        )?;
        expect_code(&self.cli(cluster, "event send aged.bin"), "command.expired").await
    }

    /// Verifies the receipt with the new field, and then `others` with the memory of the upgrades.
    /// The receipts lie beside the administrators' keys.
    pub(super) async fn verify_receipts(
        &self,
        cluster: &TestCluster,
        others: &[&str],
    ) -> Result<(), TestError> {
        let chain = cluster.local.chain.to_string();
        for name in [NEW_RECEIPT].iter().chain(others) {
            let receipt = path(cluster, &format!("administrators/{name}"));
            let line = format!("proof verify --genesis {chain} --memory rust.memory");
            self.cli(cluster, &line)
                .arg(&receipt)
                .run_async()
                .await
                .ok();

            let mut python =
                Command::new(std::env::var_os("KAFKA_PYTHON").ok_or_else(broker::missing)?);
            python.env("PYTHONPATH", PYTHON_SDK);
            python.args([
                "-m",
                "cybermesh",
                "verify-receipt",
                &receipt,
                "--genesis",
                &chain,
            ]);
            expect_success(python.args(["--memory", &path(cluster, "python.memory")])).await?;
        }
        Ok(())
    }

    fn sink_has(&self, text: &str) -> bool {
        self.received
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .contains(text)
    }

    /// Returns a command of the first release, which runs in the cluster's directory.
    fn cli(&self, cluster: &TestCluster, line: &str) -> Cli {
        cluster.cli(line).binary(&self.binary)
    }
}

async fn expect_success(command: &mut Command) -> Result<(), TestError> {
    let done = command.kill_on_drop(true).output().await?;
    ensure(done.status.success(), || {
        format!("{command:?} failed: {done:?}")
    })
}

async fn expect_code(command: &Cli, code: &str) -> Result<(), TestError> {
    let output = command.run_async().await;
    ensure(output.to_string().contains(code), || {
        format!("expected {code} from {output:?}")
    })
}
