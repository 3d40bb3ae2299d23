//! The changes that can be proposed, as flags, and what each becomes.

use std::path::PathBuf;

use clap::Args;
use cybermesh_executor::parameters::Parameters;
use cybermesh_keys::{KeyRole, read_public_file};
use cybermesh_proto::Digest;
use cybermesh_proto::event_type::is_type_pattern;
use cybermesh_proto::genesis::STANDING_MAX;
use cybermesh_proto::keys::KeyBundle;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{self as pb, Parameter, Role};
use cybermesh_proto::wire::encode_canonical;

use crate::cli::failure::Failure;
use crate::config::nearest;

/// Something that administrators can change.
pub(in crate::cli) trait Change {
    /// As the transaction says it.
    fn action(&self) -> Result<Action, Failure>;
}

/// A key that is to be registered.
#[derive(Args)]
pub(in crate::cli) struct RegisterKey {
    /// Its public file (.pub).
    file: PathBuf,
    /// Tenant that it speaks for.
    #[arg(long)]
    tenant: String,
    /// Who holds it, such as det-1.
    #[arg(long)]
    subject: String,
    #[command(flatten)]
    terms: KeyTerms,
}

/// What a key may do.
#[derive(Args)]
struct KeyTerms {
    /// An event type that it may sign: whole, `Entity.*`, or `*`; may be given again. A producer needs at least one.
    #[arg(long = "type", value_name = "TYPE")]
    types: Vec<String>,
    /// Take its events with the Ed25519 half alone.
    #[arg(long)]
    ed25519_only: bool,
    /// How much its findings weigh, in basis points.
    #[arg(long, default_value_t = 10_000)]
    standing_bp: u32,
    /// Its findings alone may lead to a rule, and its requested rules may bind all tenants.
    #[arg(long)]
    alone: bool,
}

/// A key that is to be replaced.
#[derive(Args)]
pub(in crate::cli) struct RenewKey {
    /// The old key: its kid, or its public file.
    key: String,
    /// The new key's public file.
    new: PathBuf,
    /// For how many heights both are accepted.
    #[arg(long, default_value_t = 100_000)]
    overlap: u64,
}

/// A key that is to end.
#[derive(Args)]
pub(in crate::cli) struct RevokeKey {
    /// Its kid, or its public file.
    key: String,
}

/// A key whose terms are to change.
#[derive(Args)]
pub(in crate::cli) struct AmendKey {
    /// Its public file, or the kid of a producer.
    key: String,
    #[command(flatten)]
    terms: KeyTerms,
}

/// Validators that come and go.
#[derive(Args)]
pub(in crate::cli) struct ChangeValidators {
    /// One that joins: its name, and the public file of its keys; may be given again.
    #[arg(long, value_name = "NAME=FILE.pub")]
    add: Vec<String>,
    /// The name of one that leaves; may be given again.
    #[arg(long, value_name = "NAME")]
    remove: Vec<String>,
}

/// New administrators.
#[derive(Args)]
pub(in crate::cli) struct ChangeAdministrators {
    /// How many of them must agree.
    #[arg(long)]
    threshold: u32,
    /// Public files of all of them, also of those who stay.
    #[arg(required = true)]
    keys: Vec<PathBuf>,
}

/// New numbers.
#[derive(Args)]
pub(in crate::cli) struct ChangeParameters {
    /// Name and value, such as `deny_score=9000`.
    #[arg(required = true, value_name = "NAME=NUMBER")]
    parameters: Vec<String>,
}

impl Change for RegisterKey {
    fn action(&self) -> Result<Action, Failure> {
        let public = read_public_file(&self.file)?;
        let role = match public.role {
            KeyRole::Producer => Role::Producer,
            KeyRole::Service => Role::Service,
            KeyRole::Agent => Role::Agent,
            KeyRole::Administrator | KeyRole::Validator => {
                let what = format!("{} holds {} keys", self.file.display(), public.role.as_str());
                let remedy = "propose change-administrators or change-validators instead";
                return Err(Failure::usage(what, remedy));
            }
        };
        self.terms.check(public.role)?;
        Ok(Action::RegisterKey(pb::RegisterKey {
            role: role.into(),
            bundle: encode_canonical(&public.bundle()?),
            tenant: self.tenant.clone(),
            subject: self.subject.clone(),
            types: self.terms.types(),
            ed25519_only: self.terms.ed25519_only,
            standing_bp: self.terms.standing_bp,
            denies_alone: self.terms.alone,
        }))
    }
}

impl KeyTerms {
    /// Refuses terms that the chain would refuse for a key of this role.
    fn check(&self, role: KeyRole) -> Result<(), Failure> {
        if role == KeyRole::Producer && self.types.is_empty() {
            let remedy = "name every event type that it may sign, such as --type 'Anomaly.*'";
            return Err(Failure::usage("a producer needs at least one --type", remedy));
        }
        if let Some(wrong) = self.types.iter().find(|one| !is_type_pattern(one)) {
            let remedy = "write a whole type such as Anomaly.Found.v1, or 'Anomaly.*', or '*'";
            return Err(Failure::usage(format!("--type {wrong} is not an event type"), remedy));
        }
        if role != KeyRole::Producer && self.ed25519_only {
            return Err(Failure::usage("only a producer may have --ed25519-only", "leave the option out"));
        }
        if self.standing_bp > u32::from(STANDING_MAX) {
            let what = format!("--standing-bp {} is out of bounds", self.standing_bp);
            return Err(Failure::usage(what, format!("give a number from 0 to {STANDING_MAX}")));
        }
        Ok(())
    }

    fn types(&self) -> Vec<String> {
        let mut types = self.types.clone();
        types.sort();
        types.dedup();
        types
    }
}

impl Change for RenewKey {
    fn action(&self) -> Result<Action, Failure> {
        let bundle = encode_canonical(&read_public_file(&self.new)?.bundle()?);
        Ok(Action::RenewKey(pb::RenewKey { kid: kid(&self.key)?, bundle, overlap_heights: self.overlap }))
    }
}

impl Change for RevokeKey {
    fn action(&self) -> Result<Action, Failure> {
        Ok(Action::RevokeKey(pb::RevokeKey { kid: kid(&self.key)? }))
    }
}

impl Change for AmendKey {
    fn action(&self) -> Result<Action, Failure> {
        let role = match Digest::from_hex(&self.key) {
            Some(_) => KeyRole::Producer,
            None => read_public_file(self.key.as_ref())?.role,
        };
        self.terms.check(role)?;
        Ok(Action::AmendKey(pb::AmendKey {
            kid: kid(&self.key)?,
            types: self.terms.types(),
            ed25519_only: self.terms.ed25519_only,
            standing_bp: self.terms.standing_bp,
            denies_alone: self.terms.alone,
        }))
    }
}

impl Change for ChangeValidators {
    fn action(&self) -> Result<Action, Failure> {
        let joining = |text: &String| {
            let (name, file) = pair(text, "--add name=file.pub")?;
            Ok(encode_canonical(&read_public_file(file.as_ref())?.validator(name)?))
        };
        let add = self.add.iter().map(joining).collect::<Result<_, Failure>>()?;
        Ok(Action::ChangeValidators(pb::ChangeValidators { remove: self.remove.clone(), add }))
    }
}

impl Change for ChangeAdministrators {
    fn action(&self) -> Result<Action, Failure> {
        let bundles = self.keys.iter().map(|file| {
            let public = read_public_file(file)?;
            if public.role == KeyRole::Administrator {
                return Ok(public.bundle()?);
            }
            let what = format!("{} holds {} keys", file.display(), public.role.as_str());
            Err(Failure::usage(what, "take those of an administrator"))
        });
        let mut bundles = bundles.collect::<Result<Vec<_>, Failure>>()?;
        bundles.sort_by_key(KeyBundle::kid);
        let bundles = bundles.iter().map(encode_canonical).collect();
        Ok(Action::ChangeAdministrators(pb::ChangeAdministrators { threshold: self.threshold, bundles }))
    }
}

impl Change for ChangeParameters {
    fn action(&self) -> Result<Action, Failure> {
        let parameter = |text: &String| {
            let (name, value) = pair(text, "name=number")?;
            let value =
                value.parse().map_err(|_| Failure::usage(text.as_str(), "the value is a whole number"))?;
            check_parameter(name, value)?;
            Ok(Parameter { name: name.to_owned(), value })
        };
        let mut parameters = self.parameters.iter().map(parameter).collect::<Result<Vec<_>, Failure>>()?;
        parameters.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(Action::ChangeParameters(pb::ChangeParameters { parameters }))
    }
}

/// Refuses a name or value that the executor would refuse.
fn check_parameter(name: &str, value: u64) -> Result<(), Failure> {
    let Some((_, _, least, most)) = Parameters::TABLE.iter().find(|(known, ..)| *known == name) else {
        let names = Parameters::TABLE.iter().map(|(known, ..)| *known);
        let remedy = match nearest(name, names.clone()) {
            Some(known) => format!("did you mean {known}?"),
            None => format!("take one of {}", names.collect::<Vec<_>>().join(", ")),
        };
        return Err(Failure::usage(format!("{name} is not a parameter"), remedy));
    };
    if (*least..=*most).contains(&value) {
        return Ok(());
    }
    Err(Failure::usage(
        format!("{name}={value} is out of bounds"),
        format!("give a number from {least} to {most}"),
    ))
}

/// A key's name, written out or read from its public file.
fn kid(text: &str) -> Result<Vec<u8>, Failure> {
    let kid = match Digest::from_hex(text) {
        Some(kid) => kid,
        None => read_public_file(text.as_ref())?.bundle()?.kid().0,
    };
    Ok(kid.as_bytes().to_vec())
}

fn pair<'a>(text: &'a str, form: &str) -> Result<(&'a str, &'a str), Failure> {
    text.split_once('=').ok_or_else(|| Failure::usage(text, format!("write {form}")))
}
