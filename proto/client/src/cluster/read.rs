//! Runs a query on one node after another, until [`Reading`] accepts a reply.
//!
//! A read that runs in a spawned task needs `|client| async move { … }` as its query. With an async
//! closure, the compiler can't prove that the future is `Send`.

use std::future::ready;
use std::time::Duration;

use cybermesh_answers::{Error, Question, State};
use cybermesh_api::pb;
use cybermesh_model::rows::Row;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_service::time::now_ms;
use cybermesh_service::{Exit, Failure};
use tokio::time::{Instant, timeout_at};

use super::reading::{Reading, Reply, Step, Verdict, is_conclusion, is_refusal};
use super::{Cluster, Notice};
use crate::error::reply_of;
use crate::race::Race;
use crate::traffic::{Position, Traffic};
use crate::{Backoff, Client, ClientError, Endpoint, ProvenRow};

/// The nodes have 2 s to reach a state that one of them has already proven.
const CATCH_UP: Duration = Duration::from_secs(2);

/// How many nodes a read begins with.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Begin {
    OneNode,
    AllNodes,
}

/// The result of a query on one node, with what the node has shown besides.
pub(super) type Attempt<T> = (Result<T, Failure>, Reply);

impl Cluster {
    /// Runs a query, and returns a result that no single node can have forged or delayed.
    ///
    /// The query may run on several nodes at once, and may be cancelled, so it must have no side
    /// effects. Its state is at most 15 s old, unless a [`Notice::Old`] says otherwise. It also
    /// includes whatever this cluster has read or submitted before.
    pub async fn read<T, F>(&self, query: impl Fn(Client) -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let attempt = |node, traffic| self.attempt(node, traffic, &query);
        self.read_by(Begin::OneNode, attempt).await
    }

    /// Works like [`Self::read`], but always takes the newest of n − f answers, so that the result
    /// depends neither on a single node nor on the local clock.
    pub async fn read_newest<T, F>(&self, query: impl Fn(Client) -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let attempt = |node, traffic| self.attempt(node, traffic, &query);
        self.read_by(Begin::AllNodes, attempt).await
    }

    /// Repeats a read until it succeeds, for a daemon that has nothing else to do meanwhile.
    pub async fn retry<T, F>(&self, read: impl Fn() -> F) -> T
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let mut backoff = Backoff::default();
        loop {
            match read().await {
                Ok(answer) => return answer,
                Err(failure) => self.report(&Notice::Retrying(failure)),
            }
            backoff.wait().await;
        }
    }

    /// Sends a query of the service `Query`, and fetches all pages of a list.
    pub async fn ask<Q: Question>(&self, question: Q) -> Result<Q::Answer, Failure> {
        self.read(async |mut client| client.ask_all(question.clone()).await)
            .await
    }

    /// Reads the result of a function over the state, as [`Client::read`] does.
    pub async fn state<T>(
        &self,
        build: impl Fn(&mut State<'_>) -> Result<T, Error>,
    ) -> Result<T, Failure> {
        self.read(async |mut client| client.read(&build).await)
            .await
    }

    /// Reads a row with its proof.
    pub async fn row(&self, key: Vec<u8>) -> Result<ProvenRow, Failure> {
        let key = &key;
        self.read(|mut client| async move { Ok(client.row(key.clone(), 0).await?) })
            .await
    }

    /// Reads and decodes a row.
    pub async fn get<R: Row>(&self, key: Vec<u8>) -> Result<Option<R>, Failure> {
        self.row(key).await?.read()
    }

    /// Reads the genesis.
    pub async fn genesis(&self) -> Result<TrustedGenesis, Failure> {
        self.read(|client| ready(Ok(client.light_client().genesis().clone())))
            .await
    }

    /// Returns the newest certified decision of n − f nodes.
    pub async fn newest_decision(&self) -> Result<Decision, Failure> {
        self.read_newest(|mut client| async move { Ok(client.newest_decision().await?) })
            .await
    }

    /// Returns a node's name, with its unproven report about this client's credential.
    pub async fn identity(&self) -> Result<(String, pb::IdentityReply), Failure> {
        let ask = async |node: Endpoint| {
            let mut calls = pb::node_client::NodeClient::new(self.channels.open(&node).await?);
            let reply = calls.identity(pb::IdentityRequest {}).await;
            Ok((node.name.clone(), reply_of(&node.name, reply)?))
        };
        // A credential without rights can read nothing else, not even the genesis.
        let first = self.read_unproven(ask).await?;
        if first.1.permissions.is_empty() {
            return Ok(first);
        }
        self.read(async |mut client| Ok((client.name().to_owned(), client.identity().await?)))
            .await
    }

    /// Sends a request whose reply this process can't verify or date. Failover and refusals work
    /// as in [`Self::read`], but the first answer is believed.
    pub async fn read_unproven<T, F>(&self, request: impl Fn(Endpoint) -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let request = &request;
        let attempt = |node: usize, _| async move {
            let result = request(self.nodes[node].clone()).await;
            let reply = Reply {
                // The reading must accept the answer, so it counts as one of this moment.
                position: result.is_ok().then(|| Position {
                    time_ms: now_ms(),
                    ..Position::default()
                }),
                ..self.reply_of(node, result.as_ref().err())
            };
            (result, reply)
        };
        let reading = Reading::new(self.nodes.len(), Position::default(), now_ms(), false);
        let (verdict, mut results) = self.round(Begin::OneNode, reading, &attempt).await;
        results.swap_remove(verdict.winner?)
    }

    /// Reads by an attempt that brings its own connection.
    pub(super) async fn read_by<T, F>(
        &self,
        begin: Begin,
        attempt: impl Fn(usize, Traffic) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Attempt<T>>,
    {
        // The floor is read first, so that a height which another request proves meanwhile does
        // not make an honest answer look old.
        let floor = self.known().position;
        let until = Instant::now() + CATCH_UP;
        let mut backoff = Backoff::default();
        loop {
            let asks_all = begin == Begin::AllNodes;
            let reading = Reading::new(self.nodes.len(), floor, now_ms(), asks_all);
            let (verdict, mut results) = self.round(begin, reading, &attempt).await;

            if verdict.position.is_some_and(|position| position < floor) && Instant::now() < until {
                backoff.wait().await;
                continue;
            }
            return results.swap_remove(self.accept(verdict, floor)?);
        }
    }

    /// Asks each node at most once. Returns the results in the order of their arrival.
    async fn round<T, F>(
        &self,
        begin: Begin,
        mut reading: Reading,
        attempt: &impl Fn(usize, Traffic) -> F,
    ) -> (Verdict, Vec<Result<T, Failure>>)
    where
        F: Future<Output = Attempt<T>>,
    {
        let mut race = Race::new(&self.shared.order, attempt).once();
        if begin == Begin::AllNodes {
            race.ask_all();
        }

        let began = Instant::now();
        let mut deadline = None;
        let (mut nodes, mut results) = (Vec::new(), Vec::new());
        while nodes.len() < self.nodes.len() {
            let (node, (result, reply)) = match deadline {
                None => race.next().await,
                Some(deadline) => match timeout_at(deadline, race.next()).await {
                    Ok(answer) => answer,
                    Err(_elapsed) => break,
                },
            };
            nodes.push(node);
            results.push(result);

            match reading.add(reply, now_ms()) {
                Step::Finish => break,
                Step::AskAll => race.ask_all(),
                Step::AskNext => {}
            }
            // A slow query is slow on every node, so the others get as much time again.
            deadline = reading
                .patience()
                .map(|least| Instant::now() + least.max(began.elapsed()));
        }

        let verdict = reading.verdict();
        self.report_verdict(&verdict, &nodes, race.silent());
        (verdict, results)
    }

    fn report_verdict(&self, verdict: &Verdict, nodes: &[usize], silent: Vec<usize>) {
        for node in silent {
            self.skip_silent(node);
        }
        for (index, why) in &verdict.skipped {
            // A node that lacks old data is still the best choice for everything else.
            if why.exit == Exit::NotFound {
                self.report_skipped(nodes[*index], why.clone());
            } else {
                self.skip_node(nodes[*index], why.clone());
            }
        }

        if let Some(ahead_ms) = verdict.clock_ahead_ms {
            self.known().clock_ahead_ms = ahead_ms;
            if ahead_ms != 0 {
                self.report(&Notice::Clock { ahead_ms });
            }
        }
    }

    /// Returns the index of the winning result, and remembers its state.
    fn accept(&self, verdict: Verdict, floor: Position) -> Result<usize, Failure> {
        self.known().may_have_stopped = verdict.lacks_quorum || verdict.old_ms.is_some();
        if let Some(age_ms) = verdict.old_ms {
            self.report(&Notice::Old { age_ms });
        }

        let winner = verdict.winner?;
        let position = verdict.position.unwrap_or_default();
        if position >= floor {
            self.note_proven(position);
        } else if verdict.is_confirmed {
            // A quorum has had time to catch up, so the floor came from retired keys.
            self.known().position = position;
        } else {
            let what = format!(
                "the nodes that answer show height {}, but height {} is decided",
                position.height, floor.height
            );
            return Err(Failure::unhealthy(what, "see `cybermesh status`"));
        }
        Ok(winner)
    }

    /// Runs a query on one node, and dates its result.
    async fn attempt<T, F>(
        &self,
        node: usize,
        traffic: Traffic,
        query: &impl Fn(Client) -> F,
    ) -> Attempt<T>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        match self.connection(node, &traffic).await {
            Ok(client) => {
                let result = Box::pin(query(client.clone())).await;
                let reply = self
                    .finish(node, client, &traffic, result.as_ref().err().cloned())
                    .await;
                (result, reply)
            }
            Err(error) => {
                let failure = Failure::from(error);
                let reply = Reply {
                    clock_ahead_ms: traffic.lock().clock_ahead_ms,
                    ..self.reply_of(node, Some(&failure))
                };
                (Err(failure), reply)
            }
        }
    }

    /// Describes an attempt that has ended, and keeps its connection if the node works.
    async fn finish(
        &self,
        node: usize,
        mut client: Client,
        traffic: &Traffic,
        mut failure: Option<Failure>,
    ) -> Reply {
        client.catch_up();
        let is_orderly = |failure: &Failure| {
            is_conclusion(failure) || (is_refusal(failure) && failure.exit != Exit::Access)
        };

        // Searches, receipts and refusals come without a current state, so the node must show one.
        let is_undated = traffic.lock().position.is_none();
        if is_undated
            && failure.as_ref().is_none_or(is_orderly)
            && let Err(error) = Box::pin(client.status()).await
            && !failure.as_ref().is_some_and(is_refusal)
        {
            failure = Some(error.into());
        }

        let observed = traffic.lock();
        let reply = Reply {
            position: observed.position,
            ends: client.light_client().memory().ends.into_vec(),
            faults: client.light_client().committee().set.f(),
            was_denied: observed.was_denied,
            clock_ahead_ms: observed.clock_ahead_ms,
            ..self.reply_of(node, failure.as_ref())
        };
        drop(observed);
        if failure.as_ref().is_none_or(is_orderly) {
            self.keep(node, client);
        }
        reply
    }

    pub(super) fn reply_of(&self, node: usize, failure: Option<&Failure>) -> Reply {
        Reply {
            node: self.nodes[node].name.clone(),
            failure: failure.cloned(),
            ..Reply::default()
        }
    }

    pub(super) fn skip_silent(&self, node: usize) {
        let why = ClientError::unreachable(&self.nodes[node].name, "it has not answered in time");
        self.skip_node(node, why.into());
    }
}
