//! `cybermesh rule deny|allow|quarantine|lift` and `cybermesh event judge`: sends an operator's events.
//!
//! Each command builds one event, signs it, sends it and waits for its proven outcome. Network, tenant and
//! sequence number come from the cluster, so the commands keep no state. The events use a reserved stream.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use cybermesh_client::{Client, Cluster, next_seq};
use cybermesh_executor::rows::{Origin, ProducerId, RuleAction, keys};
use cybermesh_executor::subject::Subject;
use cybermesh_executor::winner::overrides;
use cybermesh_keys::Signer as _;
use cybermesh_proto::Code;
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::message::pb::event::v1::{Event, RuleRequest};
use cybermesh_proto::message::{RULE_REQUEST_TYPE, rule_request};
use cybermesh_server::home::OPERATOR_KEY;
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;
use cybermesh_service::time::{format_duration, now_ms};
use prost::Message as _;

use super::nodes::NodeArgs;
use super::outcome;
use super::output::Answer;
use super::passphrase::PassphraseFile;
use super::rows::{parameters, registered};
use super::rule_rows::{Target, strongest};
use crate::produce::{OPERATOR_STREAM, Producer};

/// Maximum number of sequence numbers tried for one event. Up to 8 commands can therefore use one key
/// concurrently.
const ATTEMPTS_MAX: u32 = 8;

#[derive(Args)]
pub(super) struct Create {
    #[command(flatten)]
    request: Request,
    /// Lifetime of the rule, such as 90s, 30m, 12h or 7d.
    #[arg(long, default_value = "1h", value_parser = cybermesh_service::time::duration_ms)]
    ttl: u64,
    /// Priority from 0 to 1000. The higher priority wins, and deny wins a tie. Automatic rules have priority
    /// 100 by default.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(..=1000))]
    priority: u32,
    #[command(flatten)]
    operator: Operator,
}

#[derive(Args)]
pub(super) struct Lift {
    #[command(flatten)]
    request: Request,
    /// The rule to lift, if the subject has several.
    #[arg(long, value_enum)]
    action: Option<ActionArg>,
    #[command(flatten)]
    operator: Operator,
}

#[derive(Args)]
pub(super) struct Judge {
    /// The id of the finding (64 hex digits), or the file of the signed event.
    event: String,
    /// The verdict.
    #[arg(value_enum)]
    verdict: VerdictArg,
    #[command(flatten)]
    operator: Operator,
}

#[derive(Args)]
struct Request {
    #[command(flatten)]
    target: Target,
    /// Human-readable reason, up to 256 bytes.
    #[arg(long)]
    reason: String,
    /// The tenant that the rule applies to, or `*` for all tenants. The default is the tenant of the key.
    #[arg(long)]
    tenant: Option<String>,
}

#[derive(Args)]
struct Operator {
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

#[derive(Clone, Copy, ValueEnum)]
enum ActionArg {
    Deny,
    Allow,
    Quarantine,
}

#[derive(Clone, Copy, ValueEnum)]
enum VerdictArg {
    /// The finding is true.
    Confirm,
    /// The finding is wrong and no longer counts towards the score.
    Refute,
    /// The finding is wrong, and its producer loses more weight than with `refute`.
    FalsePositive,
}

/// Runs `cybermesh rule deny|allow|quarantine`.
pub(super) fn create(arguments: &Create, action: RuleAction) -> Result<Answer, Failure> {
    let Create { request, ttl, priority, operator } = arguments;
    let subject = request.target.read()?;
    let event_type = match action {
        RuleAction::Deny => "Rule.Deny.v1",
        RuleAction::Allow => "Rule.Allow.v1",
        RuleAction::Quarantine => "Rule.Quarantine.v1",
    };
    block_on(async {
        let mut sender = operator.connect().await?;
        let (_, parameters) = parameters(&mut sender.client, 0).await?;
        let ttl_max = parameters.requested_ttl_max_ms;
        if *ttl > ttl_max {
            let what = format!("a rule on this chain can last at most {}", format_duration(ttl_max));
            return Err(Failure::usage(what, "choose a shorter --ttl"));
        }
        let payload = RuleRequest { ttl_ms: *ttl, priority: *priority, ..request.payload(&sender) };
        let done = format!(
            "rule created: {}, expires in {}",
            describe(action, &subject, &payload.scope),
            format_duration(*ttl)
        );
        let stronger = strongest(&mut sender.client, &subject, &payload.scope, |rule| {
            overrides(rule, *priority, action)
        })
        .await;
        let answer = sender.send(rule_event(event_type, &subject, &payload)?, done).await?;
        let Some(rule) = stronger else { return Ok(answer) };
        Ok(answer.field("overridden by", format!("{rule}; lift that rule, or give a higher --priority")))
    })
}

/// Runs `cybermesh rule lift`.
pub(super) fn lift(arguments: &Lift) -> Result<Answer, Failure> {
    let subject = arguments.request.target.read()?;
    block_on(async {
        let mut sender = arguments.operator.connect().await?;
        let mut payload = arguments.request.payload(&sender);
        let action = match arguments.action {
            Some(ActionArg::Deny) => RuleAction::Deny,
            Some(ActionArg::Allow) => RuleAction::Allow,
            Some(ActionArg::Quarantine) => RuleAction::Quarantine,
            None => only_rule(&mut sender.client, &subject, &payload.scope).await?,
        };
        payload.action = u8::from(action).into();
        let done = format!("rule lifted: {}", describe(action, &subject, &payload.scope));
        let remaining = strongest(&mut sender.client, &subject, &payload.scope, |rule| {
            let is_same =
                rule.subject == subject && rule.scope.as_str() == payload.scope && rule.action == action;
            !is_same || rule.origin == Origin::Automatic
        })
        .await;
        let answer = sender.send(rule_event("Rule.Lift.v1", &subject, &payload)?, done).await?;
        let Some(rule) = remaining else { return Ok(answer) };
        Ok(answer.field("still in force", rule))
    })
}

/// Runs `cybermesh event judge`.
pub(super) fn judge(arguments: &Judge) -> Result<Answer, Failure> {
    let id = outcome::identity(&arguments.event)?;
    let (event_type, verdict) = match arguments.verdict {
        VerdictArg::Confirm => ("Verdict.Confirm.v1", "confirmed"),
        VerdictArg::Refute => ("Verdict.Refute.v1", "refuted"),
        VerdictArg::FalsePositive => ("Verdict.FalsePositive.v1", "a false positive"),
    };
    block_on(async {
        let mut sender = arguments.operator.connect().await?;
        let Some(finding) = outcome::event_of(&outcome::find(&mut sender.client, id).await?)? else {
            return Err(Failure::usage(format!("{id} is not an event"), "pass the id of a finding"));
        };
        let event = Event {
            r#type: event_type.into(),
            entity_kind: finding.event().entity_kind.clone(),
            entity_value: finding.event().entity_value.clone(),
            resource: format!("urn:cybermesh:event:{id}"),
            ..Event::default()
        };
        sender.send(event, format!("finding {id} is {verdict}")).await
    })
}

/// Returns the action of the subject's operator rule in `scope`. The function fails unless exactly one such
/// rule exists.
async fn only_rule(client: &mut Client, subject: &Subject, scope: &str) -> Result<RuleAction, Failure> {
    let mut found = Vec::new();
    for action in [RuleAction::Deny, RuleAction::Allow, RuleAction::Quarantine] {
        if client.row(keys::requested_rule(subject, scope, action.into()), 0).await?.proof.value.is_some() {
            found.push(action);
        }
    }
    let name = subject.value.as_str();
    match found.as_slice() {
        [action] => Ok(*action),
        [] => Err(Failure::not_found(format!("{name} has no operator rule for tenant {scope}")).with_remedy(
            "see `cybermesh rule explain`; name another tenant with --tenant, or override an automatic rule \
             with `cybermesh rule allow`",
        )),
        several => {
            let actions: Vec<_> = several.iter().map(|action| action.name()).collect();
            let what = format!("{name} has several rules: {}", actions.join(", "));
            Err(Failure::usage(what, "choose one with --action"))
        }
    }
}

fn describe(action: RuleAction, subject: &Subject, scope: &str) -> String {
    let scope_label = super::rule_rows::scope_label(scope);
    format!("{} {} {}, for {scope_label}", action.name(), subject.kind.as_str(), subject.value.as_str())
}

fn rule_event(event_type: &str, subject: &Subject, request: &RuleRequest) -> Result<Event, Failure> {
    let payload = request.encode_to_vec();
    // The chain would also reject an invalid request, but without naming the field.
    rule_request(&payload, request.action != 0).map_err(|refusal| {
        let remedy = "give a --reason of one line and 1 to 256 bytes, and a tenant's name or `*` as --tenant";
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

impl Request {
    fn payload(&self, sender: &OperatorSession) -> RuleRequest {
        let scope = self.tenant.as_ref().unwrap_or(&sender.producer.tenant).clone();
        RuleRequest { scope, reason: self.reason.clone(), ..RuleRequest::default() }
    }
}

impl Operator {
    async fn connect(&self) -> Result<OperatorSession, Failure> {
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
        Ok(OperatorSession { cluster, client, producer, within_s: self.within })
    }
}

/// A decrypted operator key and a connection to its cluster.
struct OperatorSession {
    cluster: Cluster,
    client: Client,
    producer: Producer,
    within_s: u64,
}

impl OperatorSession {
    /// Sends an event until it has an outcome. The answer begins with `done` if the event was applied.
    async fn send(mut self, event: Event, done: String) -> Result<Answer, Failure> {
        let event = Event { stream: OPERATOR_STREAM, created_at_ms: now_ms(), ..event };
        let mut attempts = 1;
        loop {
            let bytes = self.producer.sign(event.clone())?;
            let sent = outcome::deliver(&self.cluster, ItemKind::Event, bytes, self.within_s).await;
            let code = match &sent {
                Ok(sent) => Some(sent.proven.verified.outcome),
                Err(failure) => failure.refusal_code(),
            };
            match code {
                Some(Code::EventApplied | Code::EventAppliedLate) => {
                    let proven = sent?.proven;
                    return Ok(outcome::describe(&proven)
                        .with_headline(done)
                        .field("event id", proven.verified.item.to_string()));
                }
                // Another command took the number first, so this event had no effect.
                Some(Code::EventSeqTaken | Code::EventSeqUsed) if attempts < ATTEMPTS_MAX => attempts += 1,
                _ => return Ok(outcome::describe(&sent?.proven)),
            }
            let producer =
                ProducerId { tenant: &self.producer.tenant, kid: self.producer.keys.bundle().kid() };
            let next = next_seq(&mut self.client, producer, OPERATOR_STREAM).await?;
            self.producer.seq = self.producer.seq.max(next);
        }
    }
}
