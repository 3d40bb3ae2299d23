//! The gRPC form of the calls.

use std::sync::Arc;
use std::vec;

use cybermesh_answers::{ms, optional, parse_scope, parse_subject};
use cybermesh_api::pb;
use cybermesh_api::pb::query_server::Query;
use cybermesh_model::chain::Topic;
use cybermesh_proto::Refusal;
use futures::stream::{self, BoxStream, StreamExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::Queries;
use super::feed::FeedData;
use super::watch::{Selection, Start, Step, Subscription};
use crate::calls::{RpcResult, extension};
use crate::runtime::refused;
use crate::transport::budget::{Account, Charge};

type Records = BoxStream<'static, Result<pb::Record, Status>>;

macro_rules! service {
    ($($call:ident($request:ident) -> $answer:ident;)*) => {
        #[tonic::async_trait]
        impl Query for Queries {
            type WatchEventsStream = Records;
            type WatchRulesStream = Records;

            $(async fn $call(&self, request: Request<pb::$request>) -> RpcResult<pb::$answer> {
                Self::$call(self, &extension(&request)?, request.into_inner()).await.map(Response::new)
            })*

            async fn watch_events(&self, request: Request<pb::WatchRequest>) -> RpcResult<Records> {
                watch(self, Topic::Events, request).await
            }

            async fn watch_rules(&self, request: Request<pb::WatchRequest>) -> RpcResult<Records> {
                watch(self, Topic::Policy, request).await
            }
        }
    };
}

service! {
    get_subject(GetSubjectRequest) -> Subject;
    list_rules(ListRulesRequest) -> RuleList;
    list_pending_rules(ListPendingRulesRequest) -> PendingRuleList;
    list_rule_changes(ListRuleChangesRequest) -> RuleChangeList;
    list_policies(ListPoliciesRequest) -> PolicyList;
    get_event(GetEventRequest) -> Item;
    list_events(ListEventsRequest) -> EventList;
    count_events(CountEventsRequest) -> Counts;
    list_detectors(ListDetectorsRequest) -> DetectorList;
    list_agents(ListAgentsRequest) -> AgentList;
    list_validators(ListValidatorsRequest) -> ValidatorList;
    get_height(GetHeightRequest) -> Height;
    get_row(GetRowRequest) -> Row;
    get_status(GetStatusRequest) -> Status;
}

fn selection(topic: Topic, request: &pb::WatchRequest) -> Result<Selection, Refusal> {
    let pb::WatchRequest {
        tenant,
        subject,
        kind,
        ..
    } = request;
    let subject = if subject.is_empty() && kind.is_empty() {
        None
    } else {
        Some(parse_subject(subject, kind)?)
    };
    let scope = parse_scope(tenant)?.map(str::to_owned);
    Ok(Selection {
        topic: Some(topic),
        scope,
        subject,
        ..Selection::default()
    })
}

async fn watch(
    queries: &Queries,
    topic: Topic,
    request: Request<pb::WatchRequest>,
) -> RpcResult<Records> {
    let wanted = request.get_ref();
    let selection = selection(topic, wanted).map_err(refused)?;
    let start = match optional(&wanted.after) {
        Some(id) => Start::After(id),
        None if wanted.since.is_some() => Start::Since(ms(wanted.since)),
        None => Start::Next,
    };

    let account: Arc<Account> = extension(&request)?;
    let rights = extension(&request)?;
    let subscription =
        Subscription::open(queries, rights, Arc::clone(&account), selection, start).await?;

    // A read has locks that other streams wait for. The server stops polling a response whose window
    // is full, so the reads need a task of their own.
    let with_proof = wanted.proof;
    let (chunks, sent) = mpsc::channel(1);
    tokio::spawn(async move {
        tokio::select! {
            () = send_chunks(subscription, with_proof, &account, &chunks) => {}
            () = chunks.closed() => {}
        }
    });
    let records = ReceiverStream::new(sent).flat_map(stream::iter);
    Ok(Response::new(records.boxed()))
}

/// Records that count against the client's memory until the last of them is encoded.
struct Chunk {
    records: vec::IntoIter<Result<pb::Record, Status>>,
    _unread: Charge,
}

impl Iterator for Chunk {
    type Item = Result<pb::Record, Status>;

    fn next(&mut self) -> Option<Self::Item> {
        self.records.next()
    }
}

/// Reads the next chunk whenever the connection has taken the previous one.
async fn send_chunks(
    mut subscription: Subscription,
    with_proof: bool,
    account: &Arc<Account>,
    chunks: &mpsc::Sender<Chunk>,
) {
    while let Ok(slot) = chunks.reserve().await {
        let mut records = Vec::new();
        let mut bytes = 0;
        let step = subscription
            .next(&mut |_, data| {
                if let FeedData::Message(record) = data {
                    let proof = record.record.clone().filter(|_| with_proof);
                    records.push(Ok(pb::Record {
                        record: proof,
                        ..pb::Record::clone(record)
                    }));
                    bytes += data.len();
                }
            })
            .await;

        let has_failed = matches!(step, Step::Failed(_));
        match step {
            Step::Entries => {}
            Step::Idle => records.push(Ok(pb::Record {
                record_id: subscription.id(),
                ..Default::default()
            })),
            Step::Failed(status) => records.push(Err(status)),
            Step::Stopped => return,
        }
        slot.send(Chunk {
            records: records.into_iter(),
            _unread: account.charge(bytes),
        });
        if has_failed {
            return;
        }
    }
}
