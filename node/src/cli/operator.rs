//! `cybermesh rule deny|allow|quarantine|lift|suspend|resume` and `cybermesh event judge`: sends an operator's events.
//!
//! Each command builds one event, signs it, sends it and waits for its proven outcome. Network, tenant and
//! sequence number come from the cluster, so the commands keep no state. The events use a reserved stream.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use cybermesh_client::{Client, Cluster, next_seq};
use cybermesh_executor::rows::{Origin, ProducerId, RuleAction, RuleRow, keys};
use cybermesh_executor::subject::Subject;
use cybermesh_executor::winner::overrides;
use cybermesh_keys::Signer as _;
use cybermesh_proto::Code;
use cybermesh_proto::access::ALL_TENANTS;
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
use super::rule_rows::{
    Target, binds_no_agent, describe_rule, parse_scope, scope_label, strongest, wider_switch,
};
use crate::produce::{OPERATOR_STREAM, Producer};

/// Maximum number of sequence numbers tried for one event. Up to 8 commands can therefore use one key
/// concurrently.
const ATTEMPTS_MAX: u32 = 8;
/// The highest priority of a rule is 1000.
const PRIORITY_MAX: u32 = 1000;

#[derive(Args)]
pub(super) struct Create {
    #[command(flatten)]
    request: Request,
    /// Lifetime of the rule, such as 90s, 30m, 12h or 7d.
    #[arg(long, default_value = "1h", value_parser = cybermesh_service::time::duration_ms)]
    ttl: u64,
    /// Priority from 0 to 1000. The higher priority wins, and deny wins a tie. Automatic rules have priority
    /// 100 by default.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(..=i64::from(PRIORITY_MAX)))]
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
pub(super) struct Suspend {
    /// Lifetime of the switch, such as 30m or 12h.
    #[arg(long, default_value = "1h", value_parser = cybermesh_service::time::duration_ms)]
    ttl: u64,
    #[command(flatten)]
    switch: Switch,
}

#[derive(Args)]
pub(super) struct Switch {
    /// Human-readable reason, up to 256 bytes.
    #[arg(long, default_value = "not given")]
    reason: String,
    #[command(flatten)]
    scope: ScopeArg,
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
    #[command(flatten)]
    scope: ScopeArg,
}

#[derive(Args)]
struct ScopeArg {
    /// The scope that the rule binds: a tenant, a path such as acme/edge, or `*` for all tenants. The default is the
    /// tenant of the key.
    #[arg(long, alias = "tenant", value_parser = parse_scope)]
    scope: Option<String>,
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
    block_on(async {
        let mut sender = operator.connect().await?;
        sender.check_ttl(*ttl).await?;
        let payload = RuleRequest {
            ttl_ms: *ttl,
            priority: *priority,
            ..request.scope.payload(&request.reason, &sender)
        };
        let created =
            format!("{}, expires in {}", describe(action, &subject, &payload.scope), format_duration(*ttl));
        let stronger = strongest(&mut sender.client, &subject, &payload.scope, |rule| {
            overrides(rule, *priority, action)
        })
        .await;
        let done = match &stronger {
            None => format!("rule created: {created}"),
            Some(rule) => format!("warning: rule created, but overridden; {}", way_to_win(rule, action)),
        };
        let warning = request.scope.warning(&mut sender.client).await;
        let mut answer = sender.send(rule_event(Some(action), &subject, &payload)?, done).await?;
        if let Some(warning) = warning {
            answer = answer.field("warning", warning);
        }
        let Some(rule) = stronger else { return Ok(answer) };
        Ok(answer.field("your rule", created).field("overridden by", describe_rule(&rule)))
    })
}

/// Says how a rule with this action wins against a stronger rule.
fn way_to_win(stronger: &RuleRow, action: RuleAction) -> String {
    match (0..=PRIORITY_MAX).find(|priority| !overrides(stronger, *priority, action)) {
        Some(priority) => format!("to make it win, repeat the command with --priority {priority}"),
        None => "no priority is higher, so lift the stronger rule".into(),
    }
}

/// Runs `cybermesh rule lift`.
pub(super) fn lift(arguments: &Lift) -> Result<Answer, Failure> {
    let subject = arguments.request.target.read()?;
    block_on(async {
        let mut sender = arguments.operator.connect().await?;
        let mut payload = arguments.request.scope.payload(&arguments.request.reason, &sender);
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
        let answer = sender.send(rule_event(None, &subject, &payload)?, done).await?;
        let Some(rule) = remaining else { return Ok(answer) };
        Ok(answer.field("still in force", describe_rule(&rule)))
    })
}

/// Runs `cybermesh rule suspend`.
pub(super) fn suspend(Suspend { ttl, switch }: &Suspend) -> Result<Answer, Failure> {
    block_on(async {
        let mut sender = switch.operator.connect().await?;
        sender.check_ttl(*ttl).await?;
        let payload = RuleRequest { ttl_ms: *ttl, ..switch.scope.payload(&switch.reason, &sender) };
        let done = format!(
            "automatic rules are suspended for {}, for {}",
            scope_label(&payload.scope),
            format_duration(*ttl)
        );
        let event = rule_event(Some(RuleAction::Suspend), &Subject::automatic_rules(), &payload)?;
        // The hint comes second, so that it cannot delay the switch.
        let answer = sender.send(event, done).await?;
        let Some(warning) = switch.scope.warning(&mut sender.client).await else { return Ok(answer) };
        Ok(answer.field("warning", warning))
    })
}

/// Runs `cybermesh rule resume`.
pub(super) fn resume(switch: &Switch) -> Result<Answer, Failure> {
    block_on(async {
        let mut sender = switch.operator.connect().await?;
        let action = u8::from(RuleAction::Suspend).into();
        let payload = RuleRequest { action, ..switch.scope.payload(&switch.reason, &sender) };
        let done = format!("kill switch lifted for {}", scope_label(&payload.scope));
        let remaining = wider_switch(&mut sender.client, &payload.scope).await;
        let mut answer = sender.send(rule_event(None, &Subject::automatic_rules(), &payload)?, done).await?;
        if answer.to_json()["outcome"] == Code::RuleUnknown.name() {
            answer =
                answer.with_headline(format!("no kill switch stands for {}", scope_label(&payload.scope)));
        }
        let Some(remaining) = remaining else { return Ok(answer) };
        Ok(answer.field("still in force", remaining))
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
        [] => Err(Failure::not_found(format!("{name} has no operator rule for {}", scope_label(scope))).with_remedy(
            "see `cybermesh rule explain`; name another scope with --scope, or override an automatic rule \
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
    let scope_label = scope_label(scope);
    format!("{} {} {}, for {scope_label}", action.name(), subject.kind.as_str(), subject.value.as_str())
}

/// Builds the request for a rule with this action, or with `None` the request to lift a rule.
fn rule_event(
    action: Option<RuleAction>,
    subject: &Subject,
    request: &RuleRequest,
) -> Result<Event, Failure> {
    let event_type = match action {
        Some(RuleAction::Deny) => "Rule.Deny.v1",
        Some(RuleAction::Allow) => "Rule.Allow.v1",
        Some(RuleAction::Quarantine) => "Rule.Quarantine.v1",
        Some(RuleAction::Suspend) => "Rule.Suspend.v1",
        None => "Rule.Lift.v1",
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

impl ScopeArg {
    fn payload(&self, reason: &str, sender: &OperatorSession) -> RuleRequest {
        let scope = self.scope.as_ref().unwrap_or(&sender.producer.tenant).clone();
        RuleRequest { scope, reason: reason.to_owned(), ..RuleRequest::default() }
    }

    /// Warns if the user has named a scope without agents, because the chain also accepts a misspelt path.
    async fn warning(&self, client: &mut Client) -> Option<String> {
        let scope = self.scope.as_deref()?;
        if scope == ALL_TENANTS || !binds_no_agent(client, scope).await {
            return None;
        }
        Some(format!("the scope {scope} binds no agent; compare it with `cybermesh agent list`"))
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
    /// Refuses a lifetime that the chain would refuse.
    async fn check_ttl(&mut self, ttl_ms: u64) -> Result<(), Failure> {
        let ttl_max = parameters(&mut self.client, 0).await?.1.requested_ttl_max_ms;
        if ttl_ms > ttl_max {
            let what = format!("a rule on this chain can last at most {}", format_duration(ttl_max));
            return Err(Failure::usage(what, "choose a shorter --ttl"));
        }
        Ok(())
    }

    /// Sends an event until it has an outcome. The answer begins with `done` if the event was applied.
    async fn send(&mut self, event: Event, done: String) -> Result<Answer, Failure> {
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
