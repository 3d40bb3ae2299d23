//! Tests the service `Bridge` of four running nodes: by hand, and with a bridge at the embedded broker.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use cybermesh_api::pb::Finality;
use cybermesh_api::pb::bridge_client::BridgeClient;
use cybermesh_api::{OUTCOMES_MAX, pb, status};
use cybermesh_client::{Channels, NodeChannel};
use cybermesh_fixtures::events::{anomaly, bundle};
use cybermesh_ingest::bridge::{self, Settings, inbound_topics, outbound_topics};
use cybermesh_ingest::kafka::{Connection, EmbeddedBroker, Sender, TopicPartition};
use cybermesh_ingest::source::{Record, bundle_meta};
use cybermesh_proto::Code;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_server::home::{ClusterPlan, ProducerPlan, open_keys};
use cybermesh_service::SetupError;
use cybermesh_service::time::now_ms;
use cybermesh_support::{Wait, reserve_ports};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::common::Workspace;
use crate::test_node::endpoint_at;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Four nodes that expect their bridges at the API.
struct Nodes {
    processes: Vec<Child>,
    workspace: Workspace,
}

fn start_node(workspace: &Workspace, node: usize) -> Child {
    let mut command = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
    command.args(["start", "--set", "storage.reserve_mib=256", "--set", "kafka.bridge_apart=local"]);
    command.arg("--home").arg(workspace.home(node)).stderr(Stdio::null()).spawn().unwrap()
}

impl Nodes {
    fn start() -> Self {
        let plan = ClusterPlan {
            network: "vectors".into(),
            producers: vec![ProducerPlan::detector("det-1", "acme")],
            ..ClusterPlan::local(4, reserve_ports())
        };
        let workspace = Workspace::of(&plan);
        Self { processes: (1..=4).map(|node| start_node(&workspace, node)).collect(), workspace }
    }

    /// Connects to the first node, as soon as it listens.
    async fn channel(&self) -> NodeChannel {
        let endpoint = endpoint_at(&self.workspace.cluster.nodes[0].node.grpc.to_string());
        let wait = Wait::begin();
        loop {
            match Channels::new(None).unwrap().open(&endpoint).await {
                Ok(channel) => return channel,
                Err(_) => assert!(wait.goes_on().await, "the node does not answer"),
            }
        }
    }

    fn bundle(&self, seqs: &[u64]) -> Vec<u8> {
        let keys = open_keys::<SetupError>(&self.workspace.cluster.producers[0], || unreachable!()).unwrap();
        let events = seqs.iter().map(|seq| Event { created_at_ms: now_ms(), ..anomaly(&keys, *seq) });
        bundle(&keys, &Vec::from_iter(events))
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for process in &mut self.processes {
            drop(process.kill());
            drop(process.wait());
        }
    }
}

/// An `Attach` call.
struct Call {
    requests: mpsc::Sender<pb::AttachRequest>,
    replies: Streaming<pb::AttachReply>,
}

impl Call {
    async fn begin(channel: &NodeChannel) -> Self {
        let (requests, queued) = mpsc::channel(1);
        let replies = BridgeClient::new(channel.clone()).attach(ReceiverStream::new(queued)).await.unwrap();
        Self { requests, replies: replies.into_inner() }
    }

    async fn submit(&self, bundles: Vec<Vec<u8>>) {
        self.requests.send(pb::AttachRequest { bundles, report: None }).await.unwrap();
    }

    /// Returns the replies up to the first one that meets the condition.
    async fn until(
        &mut self,
        is_last: impl Fn(&pb::AttachReply) -> bool,
    ) -> Result<Vec<pb::AttachReply>, Status> {
        let mut replies = Vec::new();
        while !replies.last().is_some_and(&is_last) {
            replies.push(self.replies.message().await?.expect("a call ends with an error"));
        }
        Ok(replies)
    }
}

/// Names the last event of a bundle.
fn name_of(bundle: &[u8]) -> pb::EventName {
    let bundle = bundle_meta(&Record { value: Some(bundle.to_vec()), ..Record::default() }).unwrap();
    let meta = bundle.events.last().unwrap();
    pb::EventName {
        id: meta.id.0.as_bytes().to_vec(),
        producer: meta.producer.0.as_bytes().to_vec(),
        stream: meta.stream,
        seq: meta.seq,
        created_at_ms: meta.created_at_ms,
    }
}

async fn are_final(channel: &NodeChannel, events: Vec<pb::EventName>) -> Result<Vec<bool>, Status> {
    let reply = BridgeClient::new(channel.clone()).outcomes(pb::OutcomesRequest { events }).await?;
    Ok(reply.into_inner().events().map(|found| found == Finality::Decided).collect())
}

/// Returns whether the node's metrics have all these lines.
fn has_metrics(admin: SocketAddr, wanted: &[&str]) -> bool {
    let (mut stream, mut page) = (TcpStream::connect(admin).unwrap(), String::new());
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    stream.read_to_string(&mut page).unwrap();
    wanted.iter().all(|wanted| page.lines().any(|line| line == *wanted))
}

fn code_of(failed: &Status) -> Code {
    status::to_refusal(failed).unwrap().code
}

#[tokio::test(flavor = "multi_thread")]
async fn attached_bridge_gets_answers_final_ids_and_ticks_until_another_replaces_it() {
    let test = async {
        let nodes = Nodes::start();
        let channel = nodes.channel().await;
        let mut call = Call::begin(&channel).await;
        let first = call.until(|reply| reply.idle).await.unwrap().remove(0);
        let (welcome, standing) = (first.welcome.unwrap(), first.standing.unwrap());
        assert_eq!((welcome.node.as_str(), standing.validators), ("node-1", 4));
        assert!(standing.index < 4);

        let (event, unsent) = (nodes.bundle(&[1, 2, 3]), nodes.bundle(&[4]));
        let names = vec![name_of(&event), name_of(&unsent)];
        assert_eq!(are_final(&channel, names.clone()).await.unwrap(), [false, false]);
        call.submit(vec![event.clone(), b"no event".to_vec()]).await;
        let has_event = |block: &pb::CertifiedBlock| block.final_ids.chunks(32).any(|id| id == names[0].id);
        let replies = call.until(|reply| reply.blocks.iter().any(has_event)).await.unwrap();
        let refused: Vec<_> =
            replies.iter().flat_map(|reply| &reply.refused).map(|answer| answer.number).collect();
        assert_eq!(refused, [1]);
        assert_eq!(are_final(&channel, names.clone()).await.unwrap(), [true, false]);
        let height =
            replies.iter().flat_map(|reply| &reply.blocks).find(|block| has_event(block)).unwrap().height;
        let records_after = async |skip| {
            let request = pb::OutboxRecordsRequest { from_height: height, skip };
            let mut page = BridgeClient::new(channel.clone()).records(request).await.unwrap().into_inner();
            assert!(!page.continues);
            page.heights.swap_remove(0).records
        };
        let records = records_after(0).await;
        for skip in [1, 2, records.len()] {
            assert_eq!(records_after(skip as u64).await, records[skip..]);
        }
        call.submit(vec![event]).await;
        let again = call.until(|reply| reply.answered == 3).await.unwrap().pop().unwrap();
        assert_eq!(again.known, [2]);

        let too_many = are_final(&channel, vec![names[0].clone(); OUTCOMES_MAX + 1]).await.unwrap_err();
        let malformed = are_final(&channel, vec![pb::EventName::default()]).await.unwrap_err();
        assert_eq!([code_of(&too_many), code_of(&malformed)], [Code::ApiArgument; 2]);

        let mut second = Call::begin(&channel).await;
        let replaced = call.until(|_| false).await.unwrap_err();
        assert!(replaced.message().contains("another bridge"), "{replaced}");

        second.until(|reply| reply.idle).await.unwrap();
        second.submit(vec![Vec::new(); 100_000]).await;
        assert_eq!(code_of(&second.until(|_| false).await.unwrap_err()), Code::ApiArgument);
    };
    timeout(TIMEOUT, test).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn lone_bridge_takes_over_all_partitions_and_its_positions_reach_the_node() {
    let test = async {
        let nodes = Nodes::start();
        let (broker, genesis) = (EmbeddedBroker::start().unwrap(), &nodes.workspace.cluster.genesis);
        broker.create(&[inbound_topics(genesis), outbound_topics(genesis)].concat()).unwrap();
        let connection = Connection { bootstrap: broker.address(), embedded: true, ..Connection::default() };
        // The node is first in at most one of the two partitions.
        let at = |partition| TopicPartition { topic: "ai.policy.v1".into(), partition };
        let records = [
            (at(0), nodes.bundle(&[1, 2])),
            (at(1), nodes.bundle(&[3, 4, 5])),
            (at(1), b"no event".to_vec()),
        ];
        Sender::new(&connection).unwrap().write_all(&records).unwrap();

        let channel = nodes.channel().await;
        let names = vec![name_of(&records[0].1), name_of(&records[1].1)];
        let admin = nodes.workspace.cluster.nodes[0].node.admin;
        let is_reported = async {
            let wait = Wait::begin();
            while !has_metrics(admin, &["cybermesh_bus_source_read 3", "cybermesh_bus_source_pending 0"]) {
                assert!(wait.goes_on().await, "the bridge reports no progress");
            }
        };
        bridge::run(channel.clone(), Settings { connection, ready: None }, is_reported).await.unwrap();

        assert_eq!(are_final(&channel, names).await.unwrap(), [true, true]);
        let first = Call::begin(&channel).await.until(|_| true).await.unwrap().remove(0);
        let saved = first.welcome.unwrap().positions.unwrap().sources;
        let (empty, saved): (Vec<_>, Vec<_>) = saved.iter().partition(|saved| saved.hash.is_empty());
        assert_eq!(empty.len(), 4, "the node keeps the beginning of each empty partition");
        let saved: Vec<_> = saved.iter().map(|saved| (saved.topic, saved.partition, saved.offset)).collect();
        assert_eq!(saved, [(2, 0, 0), (2, 1, 1)], "a position also passes a dead letter");
    };
    timeout(TIMEOUT, test).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn node_keeps_the_true_part_of_a_report_until_the_operator_resets_it() {
    let test = async {
        let mut nodes = Nodes::start();
        let (home, admin) = (nodes.workspace.home(1), nodes.workspace.cluster.nodes[0].node.admin);
        let mut call = Call::begin(&nodes.channel().await).await;
        call.until(|reply| reply.idle).await.unwrap();
        let record = |topic, seq| pb::RecordPosition { topic, partition: 0, seq, bookmark: vec![7] };
        let gap = |topic| pb::SourceGap { topic, partition: 1, from: 5, until: 9 };
        let report = pb::BridgeReport {
            positions: Some(pb::Positions {
                sources: Vec::new(),
                records: vec![record(0, 0), record(1, u64::MAX), record(99, 0)],
            }),
            inbound: Some(pb::InboundReport { gaps: vec![gap(2), gap(99)], ..pb::InboundReport::default() }),
            ..pb::BridgeReport::default()
        };
        call.requests.send(pb::AttachRequest { bundles: Vec::new(), report: Some(report) }).await.unwrap();
        let has = |file: &str, wanted: &[u8]| {
            let bytes = std::fs::read(home.join(file)).unwrap_or_default();
            bytes.windows(wanted.len()).any(|window| window == wanted)
        };
        let wait = Wait::begin();
        while !(has("data/audit", b"ai.policy.v1/1") && has("data/positions", &record(0, 0).encode_to_vec()))
        {
            assert!(wait.goes_on().await, "the report is not stored");
        }
        assert!(has_metrics(admin, &["cybermesh_bus_source_gaps_total 1"]));
        drop(call);
        while !has_metrics(admin, &["cybermesh_bus_bridge_up 0"]) {
            assert!(wait.goes_on().await, "the bridge stays up");
        }

        let reset = || {
            let mut command = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
            command.args(["debug", "reset-positions", "--hours", "48", "--home"]).arg(&home);
            command.output().unwrap().status.success()
        };
        assert!(!reset(), "the running node would overwrite the file");
        let mut welcomes = Vec::new();
        for is_reset in [false, true] {
            nodes.processes[0].kill().unwrap();
            nodes.processes[0].wait().unwrap();
            assert!(!is_reset || reset());
            nodes.processes[0] = start_node(&nodes.workspace, 1);
            let mut call = Call::begin(&nodes.channel().await).await;
            welcomes.push(call.until(|_| true).await.unwrap().remove(0).welcome.unwrap());
        }
        assert_eq!(welcomes[0].positions.as_ref().unwrap().records, [record(0, 0)]);
        assert_eq!(welcomes[1].positions, None);
        assert!(welcomes[1].duty_since_ms <= now_ms() - 48 * 3_600_000);
    };
    timeout(TIMEOUT, test).await.unwrap();
}
