//! `cybermesh state show`: verifies and prints one row of the state.

use clap::{Args, Subcommand};
use cybermesh_client::{Client, ProvenRow};
use cybermesh_executor::parameters::Parameters;
use cybermesh_executor::rows::{Conduct, EpochRow, KeyRow, RowName, Stream, keys};
use cybermesh_executor::score::ScoreRow;
use cybermesh_executor::subject::Subject;
use cybermesh_proto::Kid;
use cybermesh_proto::reader::Reader;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_service::process::block_on;
use cybermesh_service::time::format_duration;
use cybermesh_service::{Exit, Failure};

use super::nodes::{NodeArgs, as_of};
use super::output::Answer;
use super::rows::{Score, format_bp, parameters, read, scores, verdict_label};

#[derive(Subcommand)]
pub(super) enum Command {
    /// Show a row of the state.
    ///
    /// KIND and VALUE are a subject as events name it (`ip 10.0.0.5`, `host evil.example`, `user mallory`), `key KID`,
    /// `conduct KID`, `stream KID/N`, `reader NAME` with `--tenant`, `epoch N`, or `parameters`. KID is the id of a key, all
    /// 64 hex digits: `keys show FILE` and `event why EVENT` print it.
    Show(Show),
}

#[derive(Args)]
pub(super) struct Show {
    /// Kind of the row, such as `ip` or `key`.
    kind: String,
    /// Value that identifies the row, such as an address or a KID.
    #[arg(default_value = "")]
    value: String,
    /// Show this tenant's score of a subject, or the joint score for `*`. By default, the command shows the highest
    /// score that you may read, and lists the others.
    #[arg(long, value_parser = super::access::parse_tenant)]
    tenant: Option<String>,
    /// Read the state at this height; 0 means the newest certified height. A node proves only the heights of the last
    /// seconds.
    #[arg(long, default_value_t = 0)]
    at_height: u64,
    /// Print the key, value and proof in hex.
    #[arg(long)]
    raw: bool,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(super) fn run(command: &Command) -> Result<Answer, Failure> {
    let Command::Show(arguments) = command;
    let unknown = || {
        let what = format!("invalid row name: {} {}", arguments.kind, arguments.value);
        Failure::usage(what, "see `cybermesh state show --help`")
    };
    let wanted =
        RowName::parse(&arguments.kind, &arguments.value, arguments.tenant.as_deref()).ok_or_else(unknown)?;
    let cluster = arguments.nodes.find()?;
    let name = format!("{} {}", arguments.kind, arguments.value);
    let read = async |client: &mut Client| {
        let answer = Answer::new(name.trim_end());
        let row = match &wanted {
            RowName::Subject(scope, subject) => {
                return read_score(client, arguments, scope, subject, answer).await;
            }
            RowName::Conduct(_, kid) => RowName::Conduct(tenant_of(client, *kid).await?, *kid).key(),
            RowName::Stream(_, kid, stream) => {
                RowName::Stream(tenant_of(client, *kid).await?, *kid, *stream).key()
            }
            RowName::Key(_) | RowName::Reader(..) | RowName::Epoch(_) | RowName::Parameters => wanted.key(),
        };
        Ok((client.row(row, arguments.at_height).await?, answer))
    };
    let (proven_row, answer) = block_on(cluster.query(async |mut client| client.at_one_height(&read).await))?;
    let proven = as_of(&proven_row.decision);
    if arguments.raw {
        let proof = &proven_row.proof;
        let value = proof.value.as_ref().map_or_else(|| "none".into(), |value| hex::encode(value.as_slice()));
        return Ok(Answer::new(format!("the row of {}", name.trim_end()))
            .field("key", hex::encode(proof.key.as_slice()))
            .field("value", value)
            .field("state root", proven_row.decision.state_root.to_string())
            .field("proof", hex::encode(encode_canonical(proof)))
            .field("proven", proven));
    }
    let Some(value) = &proven_row.proof.value else {
        return Ok(Answer::new(format!("the state has no row for {}", name.trim_end()))
            .field("proven", proven)
            .with_exit(Exit::NotFound));
    };
    let now_ms = proven_row.decision.time_us.get() / 1000;
    Ok(show(&wanted, answer, value.as_slice(), now_ms)?.field("proven", proven))
}

/// Returns the tenant of a key, which is the scope of the key's conduct and streams.
async fn tenant_of(client: &mut Client, kid: Kid) -> Result<String, Failure> {
    let row = client.row(RowName::Key(kid).key(), 0).await?.proof.value;
    let row = row.ok_or_else(|| Failure::not_found(format!("the key {kid} is not registered")))?;
    Ok(read::<KeyRow>(row.as_slice())?.tenant.to_string())
}

/// Reads the row of the score that the command shows, and adds the present scores to `answer`.
async fn read_score(
    client: &mut Client,
    arguments: &Show,
    scope: &str,
    subject: &Subject,
    answer: Answer,
) -> Result<(ProvenRow, Answer), Failure> {
    // The height comes first, so that the scores and the row belong to one state.
    let height = parameters(client, arguments.at_height).await?.0.height.get();
    let mut scores = scores(client, subject, arguments.tenant.as_deref(), height).await?;
    if arguments.tenant.is_some() {
        scores.retain(|score| score.scope == scope);
    }
    scores.sort_by_key(|score| !score.exists());
    // If the client may read no score, this request fails with the node's reason.
    let shown = scores.first().map_or(scope, |score| score.scope.as_str());
    let row = client.row(keys::score(shown, subject), height).await?;
    let Some((first, others)) = scores.split_first() else { return Ok((row, answer)) };
    let line = |score: &Score| {
        vec![
            score.scope.clone(),
            format_bp(score.basis_points()),
            score.record.contributions.len().to_string(),
        ]
    };
    let others = others.iter().filter(|score| score.exists()).map(line).collect();
    let answer = answer.field("tenant", first.scope.as_str()).field("score", format_bp(first.basis_points()));
    Ok((row, answer.table("other scores", &["other tenant", "score", "findings"], others)))
}

fn show(row: &RowName, answer: Answer, value: &[u8], now_ms: u64) -> Result<Answer, Failure> {
    Ok(match row {
        RowName::Subject(..) => record(answer, &read(value)?, now_ms),
        RowName::Key(_) => key(answer, &read(value)?),
        RowName::Conduct(..) => {
            let conduct: Conduct = read(value)?;
            let quarantined = if conduct.quarantined == 0 { "no" } else { "yes" };
            answer
                .field_as("conduct", format_bp(conduct.bp), conduct.bp)
                .field("in quarantine", quarantined)
                .field_as("streams", conduct.streams.to_string(), conduct.streams)
        }
        RowName::Stream(..) => {
            let stream: Stream = read(value)?;
            answer.field_as("highest seq", stream.top.to_string(), stream.top)
        }
        RowName::Reader(..) => {
            let Reader { revision, periods, .. } = read(value)?;
            let answer = answer.field_as("revision", revision.to_string(), revision);
            answer.field_as("periods", periods.len().to_string(), periods.len())
        }
        RowName::Epoch(_) => {
            let epoch: EpochRow = read(value)?;
            let line = |(index, validator): (usize, &cybermesh_proto::consensus::Validator)| {
                vec![index.to_string(), validator.name.as_str().to_owned(), validator.ed25519.to_string()]
            };
            let rows = epoch.set.iter().enumerate().map(line).collect();
            answer.field_as("starts after height", epoch.root.to_string(), epoch.root.get()).table(
                "validators",
                &["index", "name", "key (Ed25519)"],
                rows,
            )
        }
        RowName::Parameters => {
            let parameters: Parameters = read(value)?;
            let line = |(name, value): (&str, u64)| vec![name.to_owned(), value.to_string()];
            let rows = parameters.list().into_iter().map(line).collect();
            answer.table("parameters", &["name", "value"], rows)
        }
    })
}

fn record(answer: Answer, record: &ScoreRow, now_ms: u64) -> Answer {
    let line = |finding: &cybermesh_executor::score::Contribution| {
        let producer =
            record.contributors.get(usize::from(finding.contributor)).map(|backer| backer.kid.to_string());
        let producer = producer.unwrap_or_default().chars().take(16).collect();
        let age = format_duration(now_ms.saturating_sub(finding.at_ms));
        vec![
            finding.event.to_string(),
            format_bp(finding.weight),
            format!("{age} ago"),
            producer,
            verdict_label(finding.verdict).to_owned(),
        ]
    };
    let findings = record.contributions.iter().map(line).collect();
    answer.table("findings", &["event", "initial weight", "age", "producer", "verdict"], findings)
}

fn key(answer: Answer, row: &KeyRow) -> Answer {
    let answer = answer
        .field("role", format!("{:?}", row.role).to_lowercase())
        .field("tenant", row.tenant.as_str())
        .field("owner", row.subject.as_str())
        .field("ended", row.end.map_or_else(|| "no".into(), |end| format!("at height {end}")));
    let line = |terms: &cybermesh_executor::rows::Terms| {
        let types: Vec<_> = terms.types.iter().map(|pattern| pattern.as_str()).collect();
        vec![
            terms.from.to_string(),
            types.join(", "),
            format_bp(terms.standing_bp),
            format!("{:?}", terms.demand),
            terms.reach.denies_alone.to_string(),
            terms.reach.all_tenants.to_string(),
            Vec::from_iter(terms.groups.iter().map(|group| group.as_str())).join(", "),
        ]
    };
    answer.table(
        "terms",
        &["from height", "may sign", "standing", "signatures", "denies alone", "all tenants", "groups"],
        row.terms.iter().map(line).collect(),
    )
}
