//! `cybermesh gateway erase`: destroys a person's secret, and then records the erasure in the
//! chain.
//!
//! The store keeps a note of the pseudonym between the two steps, so that a later run completes a
//! failed one.

use clap::Args;
use cybermesh_answers::{pb, plural};
use cybermesh_operator::Session;
use cybermesh_operator::Urgency;
use cybermesh_proto::Code;
use cybermesh_proto::event_type::PERSON_ERASE;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_service::process::block_on;
use cybermesh_service::{Exit, Failure};
use cybermesh_stores::persons::PersonStore;

use crate::shared::operator_session::Operator;
use crate::shared::person::{PERSON, PersonsArg};
use crate::shared::rule_rows::{parse_one_tenant, summary};
use crate::terminal::Answer;

#[derive(Args)]
pub(super) struct Erase {
    /// The data subject's name.
    ///
    /// If omitted, the command only records earlier erasures that aren't on the chain yet.
    name: Option<String>,
    /// The data subject's tenant, if different from the key's.
    ///
    /// With this option, the secret is destroyed even if no node is reachable.
    #[arg(long, value_parser = parse_one_tenant)]
    tenant: Option<String>,
    #[command(flatten)]
    persons: PersonsArg,
    #[command(flatten)]
    operator: Operator,
}

pub(super) fn run(erase: &Erase) -> Result<Answer, Failure> {
    let store = erase.persons.required()?;
    block_on(async {
        let session = erase.operator.connect(Urgency::Normal).await;
        let tenant = match &erase.tenant {
            Some(tenant) => tenant.clone(),
            None => session.as_ref().map_err(Failure::clone)?.tenant.clone(),
        };

        // The other commands need this prefix, so users write it here too.
        let name = erase
            .name
            .as_deref()
            .map(|name| name.strip_prefix(PERSON).unwrap_or(name));
        let is_unknown = match name {
            Some(name) => store.by_name(&tenant, name)?.is_none(),
            None => false,
        };
        let pending = store.erase(&tenant, name)?;
        let unknown =
            format!("the tenant {tenant} has no person of this name; it may be erased or expired");
        if pending.is_empty() && is_unknown {
            return Err(
                Failure::not_found(unknown).with_remedy("check the name, --tenant and --persons")
            );
        }

        let answer = record(session, &store, &tenant, &pending)
            .await
            .map_err(|failure| {
                let what = format!(
                    "{} still to be recorded: {}",
                    plural(pending.len(), "erasure"),
                    failure.what
                );
                let again =
                    format!("then run `cybermesh gateway erase --tenant {tenant}` without a name");
                Failure {
                    what,
                    remedy: Some(format!("{}; {again}", failure.next_step())),
                    ..failure
                }
            })?;
        Ok(if is_unknown {
            answer.field("warning", unknown).with_exit(Exit::NotFound)
        } else {
            answer
        })
    })
}

async fn record(
    session: Result<Session, Failure>,
    store: &PersonStore,
    tenant: &str,
    pending: &[String],
) -> Result<Answer, Failure> {
    let mut session = session?;
    let mut rows = Vec::new();
    for pseudonym in pending {
        let event = Event {
            r#type: PERSON_ERASE.into(),
            entity_kind: "user".into(),
            entity_value: pseudonym.clone(),
            title: format!("A person of the tenant {tenant} is erased"),
            ..Event::default()
        };
        let proven = session.decide(event).await?;
        let outcome = proven.verified.outcome;
        // An event that a policy rejects is still in its block, and has a receipt.
        if !outcome.is_applied() && outcome != Code::PolicyDenied {
            return Err(Failure::unhealthy(
                format!("the outcome is {outcome}"),
                outcome.remedy(),
            ));
        }

        store.recorded(tenant, pseudonym)?;
        rows.push(vec![pseudonym.clone(), proven.id.to_string()]);
    }

    let answer = Answer::new(format!("{} erased", plural(rows.len(), "person")))
        .field("not covered", "addresses, names in free text such as Wazuh's full_log, decrypted copies, and backups of the store")
        .table("erasures", &["pseudonym", "event"], rows);

    let question = pb::ListRulesRequest {
        tenant: tenant.into(),
        ..Default::default()
    };
    let Ok(list) = session.cluster.ask(question).await else {
        let warning = "cannot list the rules about the pseudonym; see `cybermesh rule list`";
        return Ok(answer.field("warning", warning));
    };
    let ended = list
        .rules
        .iter()
        .filter(|rule| pending.contains(&rule.value));
    let lines = ended.map(|rule| vec![summary(rule)]).collect();
    Ok(answer.table("rules", &["rule that no longer matches"], lines))
}
