//! `cybermesh state show`: verifies and prints one row of the state.

use clap::{Args, Subcommand};
use cybermesh_answers::{format_bp, pb};
use cybermesh_model::rows::RowName;
use cybermesh_service::process::block_on;
use cybermesh_service::{Exit, Failure};
use cybermesh_terminal::Answer;
use cybermesh_terminal::answer::shown;

use crate::shared::nodes::{NodeArgs, with_height};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Show a row of the state.
    ///
    /// KIND and VALUE are a subject as events name it (`ip 10.0.0.5`, `host evil.example`, `user mallory`), `key KID`,
    /// `conduct KID`, `stream KID/N`, `reader NAME` with `--tenant`, `epoch N`, or `parameters`. KID is the id of a key, all
    /// 64 hex digits: `keys show FILE` and `event why EVENT` print it.
    Show(Show),
}

#[derive(Args)]
pub(crate) struct Show {
    /// Kind of the row, such as `ip` or `key`.
    kind: String,
    /// Value that identifies the row, such as an address or a KID.
    #[arg(default_value = "")]
    value: String,
    /// Show this tenant's score of a subject. By default, the command shows the highest
    /// score that you may read.
    #[arg(long, value_parser = crate::shared::grant::parse_tenant)]
    tenant: Option<String>,
    /// Read the state at this height; 0 means the newest certified height. A node proves only the heights of the last
    /// seconds.
    #[arg(long, default_value_t = 0)]
    at_height: u64,
    /// Print the key and the value in hex.
    #[arg(long)]
    raw: bool,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(crate) fn run(command: &Command) -> Result<Answer, Failure> {
    let Command::Show(Show { kind, value, tenant, at_height, raw, nodes }) = command;
    let name = format!("{kind} {value}").trim_end().to_owned();
    if RowName::parse(kind, value, tenant.as_deref()).is_none() {
        return Err(Failure::usage(format!("invalid row name: {name}"), "see `cybermesh state show --help`"));
    }
    let tenant = tenant.clone().unwrap_or_default();
    let question = pb::GetRowRequest {
        kind: kind.clone(),
        value: value.clone(),
        tenant,
        height: *at_height,
        proof: true,
    };
    let row = block_on(nodes.find()?.ask(question))?;

    let answer = match &row.value {
        value if *raw => Answer::new(format!("the row of {name}"))
            .field("key", hex::encode(&row.key))
            .field("value", value.as_ref().map_or("none".into(), hex::encode)),
        None => Answer::new(format!("the state has no row for {name}")).with_exit(Exit::NotFound),
        Some(_) => describe(Answer::new(name), &row),
    };
    let tenants = row.as_of.as_ref().and_then(|as_of| cybermesh_answers::optional(&as_of.tenants.join(", ")));
    Ok(with_height(answer, row.as_of.as_ref()).optional("searched tenants", tenants).of(&row))
}

fn describe(answer: Answer, row: &pb::Row) -> Answer {
    if let Some(score) = &row.score {
        let findings = score.findings.iter().map(|finding| {
            vec![
                finding.event.clone(),
                format_bp(finding.weight_bp),
                shown(finding.at),
                finding.producer_name().into(),
            ]
        });
        let answer = answer.field("tenant", &score.tenant).field("score", format_bp(score.score_bp));
        return answer.table(
            "findings",
            &["event", "initial weight", "time", "producer"],
            findings.collect(),
        );
    }

    if let Some(key) = &row.registration {
        let terms = key.terms.iter().map(|terms| {
            vec![
                terms.from_height.to_string(),
                terms.types.join(", "),
                format_bp(terms.standing_bp),
                if terms.ed25519_only { "Ed25519" } else { "all keys" }.into(),
                terms.all_tenants.to_string(),
                terms.groups.join(", "),
            ]
        });
        let columns = ["from height", "may sign", "standing", "signatures", "all tenants", "groups"];
        let ended = key.ended_at_height.map_or("no".into(), |end| format!("at height {end}"));
        let answer = answer.field("role", &key.role).field("tenant", &key.tenant).field("owner", &key.owner);
        return answer.field("ended", ended).optional("stolen", key.stolen.then_some("yes")).table(
            "terms",
            &columns,
            terms.collect(),
        );
    }

    let numbers = row.numbers.iter().map(|(name, number)| vec![name.clone(), number.to_string()]);
    let validators = row.validators.iter().map(|member| vec![member.name.clone(), member.ed25519.clone()]);
    let answer = answer.table("numbers", &["name", "value"], numbers.collect());
    answer.table("validators", &["validator", "key (Ed25519)"], validators.collect())
}
