//! `cybermesh proof show`: verifies and prints one row of the state, or a block.

use clap::Args;
use cybermesh_answers::{format_bp, pb, plural};
use cybermesh_client::Client;
use cybermesh_client::prefix::Prefix;
use cybermesh_model::rows::RowName;
use cybermesh_operator::rights::registered_keys;
use cybermesh_service::process::block_on;
use cybermesh_service::{Exit, Failure};

use crate::shared::agent_rows::subject;
use crate::shared::nodes::{NodeArgs, with_height};
use crate::terminal::Answer;
use crate::terminal::answer::shown;

#[derive(Args)]
pub(super) struct Show {
    /// `block`, or a row kind such as `ip` or `key`.
    kind: String,
    /// The block's height, or the row's address, name or key ID.
    #[arg(default_value = "", hide_default_value = true)]
    value: String,
    /// Show the subject's score in this tenant.
    ///
    /// Defaults to the highest score you can read.
    #[arg(long, value_parser = crate::shared::grant::parse_tenant)]
    tenant: Option<String>,
    /// Read the state at this height.
    ///
    /// 0 means the latest certified height. Nodes can only prove heights from the last few seconds.
    #[arg(long, default_value_t = 0)]
    at_height: u64,
    /// Print the key and the value in hex.
    #[arg(long)]
    raw: bool,
    /// Number of block items to list, up to 100. Defaults to 20.
    #[arg(long)]
    limit: Option<u32>,
    /// Index of the first block item to list.
    #[arg(long)]
    from: Option<u32>,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(super) fn run(arguments: &Show) -> Result<Answer, Failure> {
    if arguments.kind == "block" {
        show_block(arguments)
    } else {
        show_row(arguments)
    }
}

impl Show {
    /// Returns the name of the block or row, as the user has written it.
    fn name(&self) -> String {
        format!("{} {}", self.kind, self.value)
            .trim_end()
            .to_owned()
    }

    fn invalid(&self, what: &str) -> Failure {
        Failure::usage(
            format!("{what}: {}", self.name()),
            "see `cybermesh proof show --help`",
        )
    }
}

fn show_block(arguments: &Show) -> Result<Answer, Failure> {
    let Show {
        value,
        tenant,
        at_height,
        raw,
        limit,
        from,
        nodes,
        ..
    } = arguments;
    if tenant.is_some() || *at_height != 0 || *raw {
        return Err(arguments.invalid("only a row takes --tenant, --at-height and --raw"));
    }

    // The height 0 asks for the newest certified block.
    let height = if value.is_empty() {
        0
    } else {
        value
            .parse()
            .map_err(|_| arguments.invalid("invalid height"))?
    };
    let from = from.unwrap_or(0);
    let limit = limit.unwrap_or(20);

    let cluster = nodes.find()?;
    let block = block_on(
        cluster.read(async |mut client: Client| client.height(height, from, limit).await),
    )?;
    Ok(describe_block(&block))
}

fn show_row(arguments: &Show) -> Result<Answer, Failure> {
    let Show {
        kind,
        tenant,
        at_height,
        raw,
        limit,
        from,
        nodes,
        ..
    } = arguments;
    if limit.is_some() || from.is_some() {
        return Err(arguments.invalid("only a block takes --limit and --from"));
    }

    let value = with_whole_kid(kind, &arguments.value, nodes)?;
    if RowName::parse(kind, &value, tenant.as_deref()).is_none() {
        return Err(arguments.invalid("invalid row name"));
    }
    let tenant = tenant.clone().unwrap_or_default();
    let question = pb::GetRowRequest {
        kind: kind.clone(),
        value,
        tenant,
        height: *at_height,
        proof: true,
        holes: true,
    };
    let row = block_on(nodes.find()?.ask(question))?;

    let name = arguments.name();
    let answer = if *raw {
        Answer::new(format!("the row of {name}"))
            .field("key", hex::encode(&row.key))
            .field(
                "value",
                row.value.as_ref().map_or("none".into(), hex::encode),
            )
    } else if row.value.is_none() {
        Answer::new(format!("the state has no row for {name}")).with_exit(Exit::NotFound)
    } else {
        describe(Answer::new(name), &row)
    };

    let tenants = row
        .as_of
        .as_ref()
        .and_then(|as_of| cybermesh_answers::optional(&as_of.tenants.join(", ")));
    Ok(with_height(answer, row.as_of.as_ref())
        .optional("searched tenants", tenants)
        .of(&row))
}

/// Completes a shortened key id in the name of a row, from the registered keys. The id is the whole
/// value, or the part before the slash in a stream's `KID/N`.
fn with_whole_kid(kind: &str, value: &str, nodes: &NodeArgs) -> Result<String, Failure> {
    let names_key = matches!(kind, "key" | "conduct" | "stream");
    let (kid, rest) = value.split_at(value.find('/').unwrap_or(value.len()));
    if names_key
        && let Some(prefix) = Prefix::parse(kid)
        && prefix.whole().is_none()
    {
        let (_, keys) = block_on(registered_keys(&nodes.find()?))?;
        let kid = prefix.pick("key", keys.into_keys())?;
        return Ok(format!("{kid}{rest}"));
    }
    Ok(value.to_owned())
}

fn describe(answer: Answer, row: &pb::Row) -> Answer {
    if let Some(score) = &row.score {
        let findings = score.findings.iter().map(|finding| {
            let weight = format_bp(finding.weight_bp);
            vec![
                finding.event.clone(),
                weight,
                shown(finding.at),
                finding.producer_name().into(),
            ]
        });
        let columns = ["event", "initial weight", "time", "producer"];
        let answer = answer
            .field("tenant", &score.tenant)
            .field("score", format_bp(score.score_bp));
        return answer.table("findings", &columns, findings.collect());
    }

    if let Some(key) = &row.registration {
        let terms = key.terms.iter().map(|terms| {
            vec![
                terms.from_height.to_string(),
                terms.types.join(", "),
                format_bp(terms.standing_bp),
                if terms.ed25519_only {
                    "Ed25519"
                } else {
                    "all keys"
                }
                .into(),
                terms.all_tenants.to_string(),
                terms.groups.join(", "),
            ]
        });
        let columns = [
            "from height",
            "may sign",
            "standing",
            "signatures",
            "all tenants",
            "groups",
        ];
        let ended = key
            .ended_at_height
            .map_or("no".into(), |end| format!("at height {end}"));
        let answer = answer
            .field("role", &key.role)
            .field("tenant", &key.tenant)
            .field("owner", &key.owner);
        let answer = answer
            .field("ended", ended)
            .optional("stolen", key.stolen.then_some("yes"));
        return answer.table("terms", &columns, terms.collect());
    }

    let numbers = row
        .numbers
        .iter()
        .map(|(name, number)| vec![name.clone(), number.to_string()]);
    let validators = row
        .validators
        .iter()
        .map(|member| vec![member.name.clone(), member.ed25519.clone()]);
    let answer = answer.table("numbers", &["name", "value"], numbers.collect());
    let holes = row
        .holes
        .iter()
        .map(|hole| vec![hole.first.to_string(), hole.last.to_string()]);
    let answer = answer.table("holes", &["missing from", "to"], holes.collect());
    answer.table(
        "validators",
        &["validator", "key (Ed25519)"],
        validators.collect(),
    )
}

fn describe_block(found: &pb::Height) -> Answer {
    let decision = found.decision.clone().unwrap_or_default();
    let answer = Answer::new(format!(
        "block {} with {}, certified",
        decision.height,
        plural(decision.items, "item")
    ))
    .optional("time", decision.time)
    .field("epoch", decision.epoch.to_string())
    .field("block", decision.block)
    .field("decision", decision.hash)
    .field("state root", decision.state_root);
    let answer = match &found.header {
        Some(header) => answer
            .field("view", header.view.to_string())
            .field("leader", header.proposer())
            .field("batches", header.batches.len().to_string()),
        None => answer.field("content", "no longer stored on the node"),
    };

    let line = |item: &pb::Item| {
        let outcome = shown(item.outcome.as_ref().map(|outcome| &outcome.code));
        let about = shown(
            item.event
                .as_ref()
                .map(|event| format!("{} {}", event.r#type, subject(event))),
        );
        vec![
            item.index.to_string(),
            item.kind.clone(),
            outcome,
            about,
            item.author().into(),
            item.id.clone(),
        ]
    };
    let columns = ["position", "kind", "outcome", "about", "packed by", "id"];
    answer
        .entries("items", &columns, &found.items, line)
        .of(found)
}
