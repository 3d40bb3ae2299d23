//! `cybermesh gov set|validators|administrators|upgrade`: the arguments of each change, and their
//! checks.

use std::path::PathBuf;

use clap::Args;
use cybermesh_keys::read_public_file;
use cybermesh_model::parameters::Parameters;
use cybermesh_operator::motion::check_upgrade;
use cybermesh_proto::keys::KeyList;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{self as pb, Parameter};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_server::config::nearest;
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;

use crate::shared::motion::{OfflineSigning, Signing, check_administrator};
use crate::terminal::Answer;

#[derive(Args)]
pub(super) struct Set {
    /// Parameter name and value, such as `rules_max=9000`.
    #[arg(required = true, value_name = "NAME=NUMBER")]
    parameters: Vec<String>,
    #[command(flatten)]
    signing: OfflineSigning,
}

#[derive(Args)]
pub(super) struct Validators {
    /// Validator to add, with keys/validator.key.pub from its home (repeatable).
    ///
    /// Create the home with `cluster init --join` or `cluster card`.
    #[arg(long, value_name = "NAME=FILE")]
    add: Vec<String>,
    /// Validator to remove (repeatable).
    ///
    /// Use `status --validators` to list them.
    #[arg(long, value_name = "NAME")]
    remove: Vec<String>,
    #[command(flatten)]
    signing: OfflineSigning,
}

#[derive(Args)]
pub(super) struct Administrators {
    /// The .pub files of all administrators, including those who remain.
    ///
    /// Use `key create --role administrator` to create keys for a new one.
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// Number of administrator signatures a motion requires.
    #[arg(long, value_name = "N")]
    threshold: u32,
    #[command(flatten)]
    signing: OfflineSigning,
}

#[derive(Args)]
pub(super) struct Upgrade {
    /// Protocol version. Use `status` to see what each node supports.
    #[arg(value_name = "VERSION")]
    protocol: u32,
    /// Proceed if only a quorum of validators supports the version.
    ///
    /// The others stop voting until they are upgraded.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    signing: Signing,
}

impl Set {
    pub(super) fn run(self) -> Result<Answer, Failure> {
        let parameters = self.parameters.iter().map(|text| parameter(text));
        let mut parameters = parameters.collect::<Result<Vec<_>, _>>()?;
        parameters.sort_by(|a, b| a.name.cmp(&b.name));
        block_on(
            self.signing
                .approve(Action::ChangeParameters(pb::ChangeParameters {
                    parameters,
                })),
        )
    }
}

impl Validators {
    pub(super) fn run(self) -> Result<Answer, Failure> {
        let mut change = pb::ChangeValidators {
            remove: self.remove,
            add: Vec::new(),
        };
        for text in &self.add {
            let (name, file) = pair(text, "--add NAME=HOME/keys/validator.key.pub")?;
            change.add.push(encode_canonical(
                &read_public_file(file.as_ref())?.validator(name)?,
            ));
        }
        block_on(self.signing.approve(Action::ChangeValidators(change)))
    }
}

impl Administrators {
    pub(super) fn run(self) -> Result<Answer, Failure> {
        let mut key_lists = Vec::new();
        for file in &self.files {
            let public = read_public_file(file)?;
            check_administrator(file, public.role)?;
            key_lists.push(public.key_list()?);
        }
        key_lists.sort_by_key(KeyList::kid);

        let key_lists = key_lists.iter().map(encode_canonical).collect();
        let change = pb::ChangeAdministrators {
            threshold: self.threshold,
            key_lists,
        };
        block_on(self.signing.approve(Action::ChangeAdministrators(change)))
    }
}

impl Upgrade {
    pub(super) async fn run(self) -> Result<Answer, Failure> {
        let cluster = self.signing.nodes.find()?;
        let upgrade = pb::Upgrade {
            version: self.protocol,
            force: self.force,
        };
        let risk = cluster
            .read(async |mut client| check_upgrade(&mut client, &upgrade).await)
            .await?;

        let answer = self
            .signing
            .approve(&cluster, Action::Upgrade(upgrade))
            .await?;
        Ok(answer.field("afterwards", risk))
    }
}

/// Refuses a name or value that the executor would refuse.
fn parameter(text: &str) -> Result<Parameter, Failure> {
    let (name, value) = pair(text, "name=number")?;
    let Some((_, _, least, most)) = Parameters::TABLE.iter().find(|(known, ..)| *known == name)
    else {
        let names = Parameters::TABLE.iter().map(|(known, ..)| *known);
        let remedy = match nearest(name, names.clone()) {
            Some(known) => format!("did you mean {known}?"),
            None => format!("use one of {}", names.collect::<Vec<_>>().join(", ")),
        };
        return Err(Failure::usage(format!("{name} is not a parameter"), remedy));
    };

    let remedy = format!("give a number from {least} to {most}");
    match value.parse::<u64>() {
        Ok(value) if (*least..=*most).contains(&value) => Ok(Parameter {
            name: name.to_owned(),
            value,
        }),
        Ok(_) => Err(Failure::usage(format!("{text} is out of bounds"), remedy)),
        Err(_) => Err(Failure::usage(
            format!("{text} has no whole number"),
            remedy,
        )),
    }
}

fn pair<'a>(text: &'a str, form: &str) -> Result<(&'a str, &'a str), Failure> {
    text.split_once('=')
        .ok_or_else(|| Failure::usage(text, format!("write {form}")))
}
