//! The arguments of each governance change, and their conversion to a transaction action.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use cybermesh_keys::{KeyRole, read_public_file};
use cybermesh_model::parameters::Parameters;
use cybermesh_proto::Digest;
use cybermesh_proto::event_type::is_type_pattern;
use cybermesh_proto::genesis::STANDING_MAX;
use cybermesh_proto::keys::KeyList;
use cybermesh_proto::limits::GROUPS_MAX;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{self as pb, Parameter, Role};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_server::config::nearest;
use cybermesh_service::Failure;

/// A change that administrators can propose.
pub(crate) trait Change {
    /// Validates the arguments and builds the action of the transaction.
    fn action(&self) -> Result<Action, Failure>;
}

/// Arguments to register a key.
#[derive(Args)]
pub(crate) struct RegisterKey {
    /// Public key file (.pub).
    file: PathBuf,
    /// Tenant of the key.
    #[arg(long, value_parser = crate::shared::rule_rows::parse_one_tenant)]
    tenant: String,
    /// Name of the key's owner, such as det-1.
    #[arg(long)]
    owner: String,
    #[command(flatten)]
    terms: KeyTerms,
}

/// The permissions of a key.
#[derive(Args)]
struct KeyTerms {
    /// Event type that the key may sign (repeatable): a full name, `Entity.*` or `*`. A producer needs at
    /// least one type.
    #[arg(long = "type", value_name = "TYPE")]
    types: Vec<String>,
    /// Accept events of this key that have only an Ed25519 signature.
    #[arg(long)]
    ed25519_only: bool,
    /// Weight of the key's findings, in basis points.
    #[arg(long, default_value_t = 10_000)]
    standing_bp: u32,
    /// Let the key request and lift the rules of other tenants, and rules for all tenants.
    #[arg(long)]
    all_tenants: bool,
    /// Group by which policies and quotas know the key (repeatable), as `producer.groups`.
    #[arg(long = "group", value_name = "GROUP", value_delimiter = ',', value_parser = crate::shared::grant::parse_name)]
    groups: Vec<String>,
}

/// Arguments to replace a key.
#[derive(Args)]
pub(crate) struct RenewKey {
    /// The old key: its kid, or its public file.
    key: String,
    /// The new key's public file.
    new: PathBuf,
    /// Number of blocks during which both keys are valid.
    #[arg(long = "overlap-blocks", value_name = "BLOCKS", default_value_t = 100_000)]
    overlap: u64,
}

/// Arguments to revoke a key.
#[derive(Args)]
pub(crate) struct RevokeKey {
    /// The key's kid, or its public file.
    key: String,
    /// Also lift the rules that the key's findings have helped to make, and stop counting these findings. The key may
    /// have ended before.
    #[arg(long)]
    stolen: bool,
}

/// Arguments to change the permissions of a key.
#[derive(Args)]
pub(crate) struct AmendKey {
    /// The key's public file, or the kid of a producer.
    key: String,
    #[command(flatten)]
    terms: KeyTerms,
}

/// Arguments to add and remove validators.
#[derive(Args)]
pub(crate) struct ChangeValidators {
    /// Name and public key file of a validator to add (repeatable).
    #[arg(long, value_name = "NAME=FILE.pub")]
    add: Vec<String>,
    /// Name of a validator to remove (repeatable).
    #[arg(long, value_name = "NAME")]
    remove: Vec<String>,
}

/// Arguments to replace the administrators.
#[derive(Args)]
pub(crate) struct ChangeAdministrators {
    /// Number of administrators that must sign a proposal.
    #[arg(long)]
    threshold: u32,
    /// Public key files of the complete new set, including the administrators that stay.
    #[arg(required = true)]
    keys: Vec<PathBuf>,
}

/// Arguments to change parameters.
#[derive(Args)]
pub(crate) struct ChangeParameters {
    /// Name and value, such as `rules_max=9000`.
    #[arg(required = true, value_name = "NAME=NUMBER")]
    parameters: Vec<String>,
}

impl Change for RegisterKey {
    fn action(&self) -> Result<Action, Failure> {
        let public = read_public_file(&self.file)?;
        let role = match public.role {
            KeyRole::Producer => Role::Producer,
            KeyRole::Service | KeyRole::Forwarder => Role::Service,
            KeyRole::Agent => Role::Agent,
            KeyRole::Administrator | KeyRole::Validator => {
                let what = format!("{} contains {} keys", self.file.display(), public.role.as_str());
                let remedy = "propose change-administrators or change-validators instead";
                return Err(Failure::usage(what, remedy));
            }
        };
        self.terms.check(public.role)?;
        Ok(Action::RegisterKey(pb::RegisterKey {
            role: role.into(),
            key_list: encode_canonical(&public.key_list()?),
            tenant: self.tenant.clone(),
            subject: self.owner.clone(),
            types: sorted(&self.terms.types),
            ed25519_only: self.terms.ed25519_only,
            standing_bp: self.terms.standing_bp,

            all_tenants: self.terms.all_tenants,
            groups: checked_groups(&self.terms.groups)?,
        }))
    }
}

impl KeyTerms {
    /// Refuses terms that the chain would refuse for a key of this role.
    fn check(&self, role: KeyRole) -> Result<(), Failure> {
        if role == KeyRole::Producer && self.types.is_empty() {
            let remedy = "list every event type that the key may sign, such as --type 'Anomaly.*'";
            return Err(Failure::usage("a producer needs at least one --type", remedy));
        }
        if let Some(wrong) = self.types.iter().find(|pattern| !is_type_pattern(pattern)) {
            let remedy = "write a full type such as Anomaly.Found.v1, or 'Anomaly.*', or '*'";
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
}

/// Sorts the values of `--group`, and refuses too many.
pub(crate) fn checked_groups(groups: &[String]) -> Result<Vec<String>, Failure> {
    let groups = sorted(groups);
    if groups.len() > GROUPS_MAX {
        return Err(Failure::usage(format!("a key has at most {GROUPS_MAX} groups"), "leave a --group out"));
    }
    Ok(groups)
}

fn sorted(names: &[String]) -> Vec<String> {
    BTreeSet::from_iter(names).into_iter().cloned().collect()
}

impl Change for RenewKey {
    fn action(&self) -> Result<Action, Failure> {
        let key_list = encode_canonical(&read_public_file(&self.new)?.key_list()?);
        Ok(Action::RenewKey(pb::RenewKey { kid: kid(&self.key)?, key_list, overlap_heights: self.overlap }))
    }
}

impl Change for RevokeKey {
    fn action(&self) -> Result<Action, Failure> {
        Ok(Action::RevokeKey(pb::RevokeKey { kid: kid(&self.key)?, stolen: self.stolen }))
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
            types: sorted(&self.terms.types),
            ed25519_only: self.terms.ed25519_only,
            standing_bp: self.terms.standing_bp,

            all_tenants: self.terms.all_tenants,
            groups: checked_groups(&self.terms.groups)?,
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
        let key_lists = self.keys.iter().map(|file| {
            let public = read_public_file(file)?;
            if public.role == KeyRole::Administrator {
                return Ok(public.key_list()?);
            }
            let what = format!("{} contains {} keys", file.display(), public.role.as_str());
            Err(Failure::usage(what, "use the key file of an administrator"))
        });
        let mut key_lists = key_lists.collect::<Result<Vec<_>, Failure>>()?;
        key_lists.sort_by_key(KeyList::kid);
        let key_lists = key_lists.iter().map(encode_canonical).collect();
        Ok(Action::ChangeAdministrators(pb::ChangeAdministrators { threshold: self.threshold, key_lists }))
    }
}

impl Change for ChangeParameters {
    fn action(&self) -> Result<Action, Failure> {
        let parameter = |text: &String| {
            let (name, value) = pair(text, "name=number")?;
            let value = value
                .parse()
                .map_err(|_| Failure::usage(text.as_str(), "the value must be a non-negative integer"))?;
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
            None => format!("use one of {}", names.collect::<Vec<_>>().join(", ")),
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

/// Parses `text` as a kid, or reads the kid from the public key file at that path.
fn kid(text: &str) -> Result<Vec<u8>, Failure> {
    let kid = match Digest::from_hex(text) {
        Some(kid) => kid,
        None if !std::path::Path::new(text).is_file() => {
            let remedy = "`cybermesh producer list --output csv` shows the id of each producer's key";
            return Err(Failure::usage(
                format!("{text} is neither a key's id nor a public key file"),
                remedy,
            ));
        }
        None => read_public_file(text.as_ref())?.key_list()?.kid().0,
    };
    Ok(kid.as_bytes().to_vec())
}

fn pair<'a>(text: &'a str, form: &str) -> Result<(&'a str, &'a str), Failure> {
    text.split_once('=').ok_or_else(|| Failure::usage(text, format!("write {form}")))
}
