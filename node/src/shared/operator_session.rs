//! Signs an operator's events, sends them, and waits for their proven outcomes. Network, tenant and sequence number
//! come from the cluster, so the commands keep no state. The events use a reserved stream.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use cybermesh_answers::{ms, pb};
use cybermesh_client::{Backoff, Client, Cluster, ProvenItem, next_seq};
use cybermesh_keys::Signer as _;
use cybermesh_local::produce::{OPERATOR_STREAM, Producer};
use cybermesh_model::policy::DAY_MS;
use cybermesh_model::rows::{KeyRow, Marks, Offer, ProducerId, RuleAction, Space, Stream, keys};
use cybermesh_model::subject::Subject;
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::event::Bundle;
use cybermesh_proto::limits::BUNDLE_EVENTS_MAX;
use cybermesh_proto::message::pb::event::v1::{Event, RuleRequest, SourceReport};
use cybermesh_proto::message::{RULE_REQUEST_TYPE, rule_request, source_event};
use cybermesh_proto::scope::is_tenant;
use cybermesh_proto::{Code, ItemId, Outcome};
use cybermesh_server::home::OPERATOR_KEY;
use cybermesh_service::Failure;
use cybermesh_service::time::{format_duration, now_ms};
use cybermesh_terminal::Answer;
use futures::StreamExt as _;
use prost::Message as _;

use super::nodes::NodeArgs;
use super::passphrase::PassphraseFile;
use super::rows::{parameters, registered};
use super::rule_rows::{HINT_TIMEOUT, about};
use super::{outcome, pending};

/// Maximum number of sequence numbers tried for one event. Up to 8 commands can therefore use one key
/// concurrently.
const ATTEMPTS_MAX: u32 = 8;
/// A node gets 10 s to certify an outcome that another node has proven.
const LAG_MS: u32 = 10_000;
/// 4 bundles in flight keep the nodes busy. With more, a slow cluster would get each bundle through several nodes.
const BUNDLES_IN_FLIGHT: usize = 4;
/// A log gets a line of progress for each 4,096 commands.
const PROGRESS_COMMANDS: usize = 4096;

#[derive(Args)]
pub(crate) struct Operator {
    /// The operator's key file. The default is `operator.key` beside endpoints.json.
    #[arg(long)]
    key: Option<PathBuf>,
    /// Seconds to wait for the outcome.
    #[arg(long, default_value_t = 60)]
    within: u64,
    #[command(flatten)]
    passphrase: PassphraseFile,
    #[command(flatten)]
    nodes: NodeArgs,
}

impl Operator {
    pub(crate) async fn connect(&self) -> Result<OperatorSession, Failure> {
        let cluster = self.nodes.find()?;
        let file = self.key.clone().unwrap_or_else(|| cluster.folder.join(OPERATOR_KEY));
        if !file.exists() {
            let remedy = "pass a registered key with --key; `cybermesh dev` and `init --operator` create one";
            return Err(
                Failure::not_found(format!("no operator key at {}", file.display())).with_remedy(remedy)
            );
        }
        let keys = match self.key {
            Some(_) => self.passphrase.open(&file)?,
            None => self.passphrase.or_of_cluster(&cluster.folder).open(&file)?,
        };
        let mut client = cluster.client().await?;
        let producer = registered(&mut client, keys, &file, OPERATOR_STREAM).await?;
        let chain_ms = parameters(&mut client, 0).await?.0.time_us.ms();
        Ok(OperatorSession { cluster, client, producer, chain_ms, within_s: self.within })
    }
}

/// A decrypted operator key and a connection to its cluster.
pub(crate) struct OperatorSession {
    cluster: Cluster,
    pub(crate) client: Client,
    pub(crate) producer: Producer,
    within_s: u64,
    /// The proven time of the chain. After clocks were set back, a command with this machine's time would have expired.
    chain_ms: u64,
}

impl OperatorSession {
    /// Returns the date for a new command.
    pub(crate) fn now_ms(&self) -> u64 {
        now_ms().max(self.chain_ms)
    }

    /// Refuses a lifetime that the chain would refuse.
    pub(crate) async fn check_ttl(&mut self, option: &str, ttl_ms: u64) -> Result<(), Failure> {
        let ttl_max = parameters(&mut self.client, 0).await?.1.requested_ttl_max_ms;
        if ttl_ms > ttl_max {
            let what = format!("a rule on this chain can last at most {}", format_duration(ttl_max));
            return Err(Failure::usage(what, format!("choose a shorter {option}")));
        }
        Ok(())
    }

    /// Returns the pending rules for exactly this subject and scope.
    pub(crate) async fn pending_rules(
        &mut self,
        subject: &Subject,
        scope: &str,
    ) -> Result<pb::PendingRuleList, Failure> {
        let mut found = self
            .client
            .ask_all(pb::ListPendingRulesRequest { tenant: scope.into(), ..Default::default() })
            .await?;
        let wanted = [subject.kind.as_str(), subject.value.as_str(), scope];
        found.pending_rules.retain(|pending| {
            pending.rule.iter().any(|rule| [&rule.kind, &rule.value, &rule.scope] == wanted)
        });
        Ok(found)
    }

    /// Returns the offer of a subject to the partners of a tenant, if the client may read it.
    pub(crate) async fn offer(&mut self, subject: &Subject, scope: &str) -> Result<Option<Offer>, Failure> {
        if !is_tenant(scope) {
            return Ok(None);
        }
        match self.client.row(keys::offer(scope, subject), 0).await {
            Err(error) if error.is_denial() => Ok(None),
            row => row?.read(),
        }
    }

    /// Names the partners that have an offer of the subject after a command. The text is only a hint.
    async fn receivers_after(&mut self, command: ItemId, subject: &Subject, scope: &str) -> Option<String> {
        self.outcome_at_own_node(command).await.ok()?;
        let offer = self.offer(subject, scope).await.ok()??;
        Some(Vec::from_iter(offer.receivers.iter().map(ToString::to_string)).join(", "))
    }

    /// Sends a request from [`rule_event`]. The answer begins with `done` only if the request needs no approval.
    pub(crate) async fn request(
        &mut self,
        event: Event,
        subject: &Subject,
        scope: &str,
        done: String,
    ) -> Result<Answer, Failure> {
        let has_approvals = parameters(&mut self.client, 0).await?.1.approvals > 1;
        let proven = self.decide(event).await?;
        let receivers = self.receivers_after(proven.id, subject, scope);
        let receivers = tokio::time::timeout(HINT_TIMEOUT, receivers).await.unwrap_or_default();
        let answer = report(&proven, done).optional("offered to", receivers);
        if !has_approvals || !is_applied(&proven) {
            return Ok(answer);
        }
        Ok(match self.proposed_by(&proven, subject, scope).await {
            Ok(None) => answer,
            Ok(Some(pending)) => answer
                .with_headline(format!("pending, not in force: {}", pending::effect(&pending)))
                .field("pending rule", pending::short_id(&pending))
                .field("needs", "the approval of another owner's key, within a day")
                .field("next", pending::approve_command(&pending)),
            Err(failure) => answer
                .with_headline("warning: the request was applied, but may be only a pending rule".into())
                .field("because", format!("cannot read the pending rules: {failure}")),
        })
    }

    /// Returns the pending rule that an applied request has made, if any.
    pub(crate) async fn proposed_by(
        &mut self,
        request: &ProvenItem,
        subject: &Subject,
        scope: &str,
    ) -> Result<Option<pb::PendingRule>, Failure> {
        self.outcome_at_own_node(request.id).await?;
        let kid = self.producer.keys.key_list().kid();
        let expires_ms = (request.verified.time_us.ms()).saturating_add(DAY_MS);
        let is_own = |pending: &pb::PendingRule| {
            pending::rule(pending).by == Some(kid.to_string()) && ms(pending.expires_at) == expires_ms
        };
        let found = self.pending_rules(subject, scope).await?;
        // An older state would hide the pending rule.
        if found.as_of.unwrap_or_default().height < request.verified.height.get() {
            return Err(lags());
        }
        Ok(found.pending_rules.into_iter().find(is_own))
    }

    /// Sends an event. The answer begins with `done` if the event was applied.
    pub(crate) async fn send(&mut self, event: Event, done: String) -> Result<Answer, Failure> {
        Ok(report(&self.decide(event).await?, done))
    }

    /// Sends the last report of a source of the key's owner.
    pub(crate) async fn retire(mut self, source: &str) -> Result<Answer, Failure> {
        // A node may only be behind, so the client would repeat a refused report until its time is over.
        let own = keys::by_kid(Space::Keys, &self.producer.keys.key_list().kid());
        if let Some(KeyRow { tenant, subject: owner, .. }) = self.client.row(own, 0).await?.read()?
            && let Ok(row) = self.client.row(keys::source(tenant.as_str(), owner.as_str(), source), 0).await
            && row.proof.value.is_none()
        {
            let remedy = "pass the gateway's key with --key; `cybermesh producer list` names the producer of each source";
            return Err(Failure::not_found(format!("{owner} has no source {source}")).with_remedy(remedy));
        }

        let chain = self.cluster.chain.0.as_bytes().to_vec();
        let last = SourceReport { chain, retired: true, ..SourceReport::default() };
        let Producer { network, tenant, keys, .. } = &self.producer;
        let event = source_event(network, tenant, keys.key_list().kid(), source, now_ms(), &last);
        self.producer.seq = event.seq;
        let bytes = self.producer.sign(event)?;
        let sent = outcome::deliver(&self.cluster, ItemKind::Event, bytes, self.within_s).await?;
        if sent.proven.verified.outcome != Code::AgentApplied {
            return Ok(outcome::describe(&sent.proven));
        }
        Ok(Answer::new(format!("the source {source} is forgotten")))
    }

    /// Sends an event until it has an outcome.
    pub(crate) async fn decide(&mut self, event: Event) -> Result<ProvenItem, Failure> {
        let event = Event { stream: OPERATOR_STREAM, created_at_ms: self.now_ms(), ..event };
        let mut attempts = 1;
        loop {
            let seq = self.producer.seq;
            let bytes = self.producer.sign(event.clone())?;
            let ids = ids_of(&bytes)?;
            let sent = outcome::deliver(&self.cluster, ItemKind::Event, bytes, self.within_s).await;
            // A node that lied about the number would get a second signed command, which it could release later.
            let code =
                sent.as_ref().map_or_else(Failure::refusal_code, |sent| sent.proven.verified.outcome.code());
            let is_taken = match code {
                Some(Code::EventSeqTaken) => sent.is_ok(),
                Some(Code::EventSeqUsed) => self.is_taken(seq, ids[0]).await?,
                _ => false,
            };
            if !is_taken || attempts == ATTEMPTS_MAX {
                return Ok(sent?.proven);
            }

            attempts += 1;
            self.skip_used_numbers().await?;
        }
    }

    async fn skip_used_numbers(&mut self) -> Result<(), Failure> {
        let producer = ProducerId { tenant: &self.producer.tenant, kid: self.producer.keys.key_list().kid() };
        let next = next_seq(&mut self.client, producer, OPERATOR_STREAM).await?;
        self.producer.seq = self.producer.seq.max(next);
        Ok(())
    }

    /// Returns whether proven rows show that another event has used this number.
    async fn is_taken(&mut self, seq: u64, own: ItemId) -> Result<bool, Failure> {
        let producer = ProducerId { tenant: &self.producer.tenant, kid: self.producer.keys.key_list().kid() };
        let (group, offset) = Marks::place(seq);
        let until = Instant::now() + Duration::from_millis(LAG_MS.into());
        let mut backoff = Backoff::default();
        while Instant::now() < until {
            let stream = self.client.row(keys::stream(producer, OPERATOR_STREAM), 0).await?;
            let marks = match stream.read::<Stream>()? {
                Some(stream) if Marks::place(stream.top).0 == group => stream.newest,
                _ => {
                    let row = self.client.row(keys::marks(producer, OPERATOR_STREAM, group), 0).await?;
                    row.read::<Marks>()?.unwrap_or_default()
                }
            };
            match marks.users.get(offset) {
                None | Some(0) => backoff.wait().await,
                Some(mark) => return Ok(*mark != Marks::of(own)),
            }
        }
        Ok(false)
    }

    /// Sends many commands in any order, and returns their ids when the session's node has all outcomes. The function signs
    /// no command twice, so it omits a bundle that the nodes refuse for its used numbers.
    pub(crate) async fn decide_all(&mut self, events: &[Event]) -> Result<Vec<ItemId>, Failure> {
        self.skip_used_numbers().await?;
        let cluster = &self.cluster.clone();
        let within_s = self.within_s;
        // A bundle is dated when its turn comes, because commands expire.
        let deliveries = events.chunks(BUNDLE_EVENTS_MAX).map(|bundle| {
            let created_at_ms = self.now_ms();
            let dated =
                bundle.iter().map(|event| Event { stream: OPERATOR_STREAM, created_at_ms, ..event.clone() });
            let signed = self.producer.sign_bundle(dated);
            async move {
                let bytes = signed?;
                let ids = ids_of(&bytes)?;
                let sent = outcome::deliver(cluster, ItemKind::Event, bytes, within_s).await?;
                Ok::<_, Failure>((ids, sent.proven.verified))
            }
        });

        let mut deliveries = futures::stream::iter(deliveries).buffer_unordered(BUNDLES_IN_FLIGHT);
        let mut decided: Vec<ItemId> = Vec::new();
        let mut newest = None;
        while let Some(delivery) = deliveries.next().await {
            let (ids, receipt) = match delivery {
                Err(failure) if failure.refusal_code() == Some(Code::EventSeqUsed) => continue,
                delivery => delivery?,
            };
            decided.extend(ids);
            newest = newest.max(Some((receipt.height, receipt.item)));
            if let Some(end) = progress_end(decided.len(), events.len(), std::io::stderr().is_terminal()) {
                eprint!("{} of {} commands are decided{end}", decided.len(), events.len());
            }
        }
        drop(deliveries);

        if let Some((_, Some(id))) = newest {
            self.outcome_at_own_node(id).await?;
        }
        Ok(decided)
    }

    /// Waits for the proven outcome of a decided command.
    pub(crate) async fn outcome_at_own_node(&mut self, id: ItemId) -> Result<Outcome, Failure> {
        Ok(self.client.item(id, LAG_MS).await?.ok_or_else(lags)?.verified.outcome)
    }

    /// Says whether a subject is blocked after a command, and why. The text is only a hint.
    pub(crate) async fn summary_after(
        &mut self,
        command: &ProvenItem,
        subject: &Subject,
        scope: &str,
    ) -> Option<String> {
        self.outcome_at_own_node(command.id).await.ok()?;
        let asked = self.client.ask(about(subject, Some(scope)));
        let answer = tokio::time::timeout(HINT_TIMEOUT, asked).await.ok()?.ok()?;
        if answer.as_of.as_ref()?.height < command.verified.height.get() {
            return None;
        }
        Some(if answer.blocked() { format!("{}: {}", answer.summary, answer.why) } else { answer.summary })
    }
}

/// Returns the last character of the line of progress, if a line is due after this bundle.
fn progress_end(decided: usize, total: usize, is_terminal: bool) -> Option<char> {
    let is_due =
        total > BUNDLE_EVENTS_MAX && (is_terminal || decided % PROGRESS_COMMANDS < BUNDLE_EVENTS_MAX);
    is_due.then_some(if is_terminal && decided < total { '\r' } else { '\n' })
}

fn lags() -> Failure {
    Failure::not_found("the node has not reached the request's height")
}

fn ids_of(bundle: &[u8]) -> Result<Vec<ItemId>, Failure> {
    let bundle = Bundle::decode(bundle.to_vec())
        .map_err(|refusal| Failure::refused("the command is invalid and was not sent", refusal))?;
    Ok(bundle.events().iter().map(|event| event.id()).collect())
}

/// Builds the request for a rule with this action, or with `None` the request to lift or approve a rule.
pub(crate) fn rule_event(
    action: Option<RuleAction>,
    subject: &Subject,
    request: &RuleRequest,
) -> Result<Event, Failure> {
    let event_type = match action {
        Some(RuleAction::Deny) if !request.list.is_empty() => "Rule.DenyList.v1",
        Some(RuleAction::Allow) if !request.list.is_empty() => "Rule.AllowList.v1",
        Some(RuleAction::Deny) => "Rule.Deny.v1",
        Some(RuleAction::Allow) => "Rule.Allow.v1",
        Some(RuleAction::Quarantine) => "Rule.Quarantine.v1",
        Some(RuleAction::Suspend) => "Rule.Suspend.v1",
        None if request.pending.is_empty() => "Rule.Lift.v1",
        None => "Rule.Approve.v1",
    };
    let payload = request.encode_to_vec();
    // The chain would also reject an invalid request, but without naming the field.
    rule_request(&payload, action.is_none()).map_err(|refusal| {
        let remedy = "give a --reason of one line and 1 to 256 bytes, and a --ttl above 0";
        Failure::usage(format!("invalid rule request: {}", refusal.note), remedy)
    })?;
    Ok(Event {
        r#type: event_type.into(),
        entity_kind: subject.kind.as_str().into(),
        entity_value: subject.value.as_str().into(),
        content_type: RULE_REQUEST_TYPE.into(),
        payload: payload.into(),
        ..Event::default()
    })
}

pub(crate) fn is_applied(proven: &ProvenItem) -> bool {
    proven.verified.outcome.is_applied()
}

/// Describes an outcome, under the headline `done` if the event was applied.
pub(crate) fn report(proven: &ProvenItem, done: String) -> Answer {
    let answer = outcome::describe(proven);
    if !is_applied(proven) {
        return answer;
    }
    answer.with_headline(done).field("event id", proven.id.to_string())
}

#[cfg(test)]
mod tests {
    use super::progress_end;

    #[test]
    fn terminal_sees_each_bundle_and_a_log_an_occasional_line() {
        let ends = |bundles: usize, is_terminal: bool| -> String {
            (1..=bundles).filter_map(|done| progress_end(done * 256, bundles * 256, is_terminal)).collect()
        };
        assert_eq!(ends(3, true), "\r\r\n");
        assert_eq!(ends(40, false), "\n\n");
        assert_eq!(progress_end(10, 10, false), None);
    }
}
