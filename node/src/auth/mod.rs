//! `cybermesh auth`: registers, lists, renews, revokes and verifies credentials, and suspends principals.

pub(crate) mod credential;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use credential::CredentialArgs;
use cybermesh_answers::plural;
use cybermesh_api::pb;
use cybermesh_api::pb::node_client::NodeClient;
use cybermesh_client::{ClientError, Cluster, Endpoint};
use cybermesh_model::rows::{PrincipalRow, Space, keys};
use cybermesh_node_api::access::{Credential, Identity};
use cybermesh_proto::Digest;
use cybermesh_proto::access::{API_KEYS_MAX, is_short_name, uses_api_keys};
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{RevokePrincipal, SetRights};
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;
use cybermesh_service::time::utc_from_ms;
use cybermesh_terminal::Answer;

use crate::gov::Signing;
use crate::shared::grant::{GrantArgs, describe};
use crate::shared::nodes::{NodeArgs, as_of, read_token};
use crate::shared::rights::{
    ProvenRights, limited, parse_principal, principal_change, set_principal, unknown_principal,
};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Make the folder of a client, with an API key or a certificate, and give its principal a first grant.
    Register(Box<Register>),
    /// List the principals with their grants.
    List(Box<NodeArgs>),
    /// Replace a principal's API keys with a new key, or issue a new certificate.
    ///
    /// A new certificate needs no signature of an administrator. Earlier certificates stay valid until they expire,
    /// so run `auth revoke` first if a key was stolen. A new API key ends a suspension, and needs a quorum.
    Renew(Box<Renew>),
    /// Refuse all current credentials of a principal. One administrator suffices.
    ///
    /// The grants stay, and apply to later credentials, such as the token of a user's next login. API keys are suspended
    /// until `auth renew` replaces them or `auth resume` restores them.
    Revoke(Box<Revoke>),
    /// Refuse all present and future credentials of principals, whatever their groups may do.
    ///
    /// A suspended group gives its members no grants.
    Suspend(Box<Suspension>),
    /// End the suspension of principals, and restore their revoked API keys.
    ///
    /// Replace a stolen API key with `auth renew` instead. Revoked certificates and tokens stay revoked.
    Resume(Box<Suspension>),
    /// Ask a node for the principal and the grants of this client's credential.
    Verify(Box<NodeArgs>),
}

#[derive(Args)]
pub(crate) struct Register {
    #[command(flatten)]
    credential: CredentialArgs,
    #[command(flatten)]
    grant: GrantArgs,
    /// Also make and register a key with which the client signs findings of --tenant. That is a second change,
    /// which only `gov propose revoke-key` ends.
    #[arg(long, conflicts_with_all = ["proposal", "ttl", "layer", "device", "types"])]
    signs: bool,
    /// Put that key into these groups, such as sshd,suricata. A ready policy acts only for the keys in the group of its preset.
    #[arg(long = "group", value_name = "GROUP", value_delimiter = ',', requires = "signs", value_parser = crate::shared::grant::parse_name)]
    groups: Vec<String>,
    #[command(flatten)]
    signing: Signing,
}

#[derive(Args)]
pub(crate) struct Renew {
    #[command(flatten)]
    credential: CredentialArgs,
    /// Keep the current API keys, so that the client can change its key without a pause.
    #[arg(long, conflicts_with = "ca")]
    overlap: bool,
    /// End an overlap: make no key, and remove all API keys except the key in this file.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["ca", "out", "overlap"])]
    keep_only: Option<PathBuf>,
    #[command(flatten)]
    signing: Signing,
}

#[derive(Args)]
pub(crate) struct Revoke {
    /// The principal, such as key:ci, cert:alice or user:corp/bob. A bare NAME means key:NAME.
    #[arg(value_parser = parse_key_name)]
    principal: String,
    #[command(flatten)]
    signing: Signing,
}

#[derive(Args)]
pub(crate) struct Suspension {
    /// The principals, such as key:ci, cert:alice or user:corp/bob.
    #[arg(required = true, value_parser = parse_key_name)]
    principals: Vec<String>,
    #[command(flatten)]
    signing: Signing,
}

/// Parses a principal, or the bare name of an API key as `auth register` takes it.
pub(crate) fn parse_key_name(text: &str) -> Result<String, &'static str> {
    if is_short_name(text) { Ok(format!("key:{text}")) } else { parse_principal(text) }
}

pub(crate) fn run(command: &Command) -> Result<Answer, Failure> {
    match command {
        Command::Register(arguments) => block_on(register(arguments)),
        Command::List(nodes) => block_on(list(nodes)),
        Command::Renew(arguments) => block_on(renew(arguments)),
        Command::Revoke(arguments) => block_on(revoke(arguments)),
        Command::Suspend(arguments) => block_on(set_suspended(arguments, true)),
        Command::Resume(arguments) => block_on(set_suspended(arguments, false)),
        Command::Verify(nodes) => block_on(verify(nodes)),
    }
}

async fn register(arguments: &Register) -> Result<Answer, Failure> {
    let Register { credential, grant, signs, groups, signing } = arguments;
    let groups = crate::gov::checked_groups(groups)?;
    let principal = credential.principal()?;
    let cluster = signing.nodes.find()?;
    let mut rights = ProvenRights::open(&cluster).await?;
    let grant = grant.read(&mut rights).await?;
    let tenant = grant.tenant.to_string();
    let of_key = credential.folder().filter(|_| *signs && tenant != "*");
    if *signs && of_key.is_none() {
        return Err(Failure::usage("--signs needs one tenant and a folder", "correct --tenant or --out"));
    }
    let row = rights.principal(&principal).await?.unwrap_or_default();
    if !row.grants.is_empty() || !row.api_keys.is_empty() {
        let remedy =
            "`cybermesh auth renew` makes a new credential, and `cybermesh authz grant` adds a grant";
        return Err(Failure::usage(format!("{principal} is already registered"), remedy));
    }
    let mut row = PrincipalRow { grants: limited(&principal, "grants", vec![grant])?, ..row };
    let new = credential.make(row.issued_after_ms, signing, &cluster, &rights.client)?;
    if let Some(hash) = new.hash() {
        row = with_api_keys(&principal, row, vec![hash])?;
    }
    let action = set_principal(&principal, &row);
    let answer = new.finish(signing.approve(&cluster, &mut rights.client, action).await)?;
    let Some(folder) = of_key else { return Ok(answer) };
    let remedy = "the credential works; register the folder's key with `cybermesh gov propose register-key`";
    let second = signing
        .approve(&cluster, &mut rights.client, credential.add_producer(&folder, tenant, groups)?)
        .await;
    Ok(answer.followed_by("signing_key", second.map_err(|failure| failure.with_remedy(remedy))?))
}

async fn list(nodes: &NodeArgs) -> Result<Answer, Failure> {
    let mut rights = ProvenRights::open(&nodes.find()?).await?;
    let principals: Vec<(String, PrincipalRow)> = rights.list(Space::Principals).await?;
    let line = |(name, row): &(String, PrincipalRow)| {
        let revoked =
            if row.issued_after_ms == 0 { "never".into() } else { utc_from_ms(row.issued_after_ms) };
        let grants: Vec<_> = row.grants.iter().map(describe).collect();
        let state = if row.suspended { "suspended" } else { "active" };
        vec![name.clone(), state.into(), row.api_keys.len().to_string(), revoked, grants.join("; ")]
    };
    let columns = ["principal", "state", "API keys", "last revoked", "grants"];
    let lines = principals.iter().map(line).collect();
    Ok(rights.list_answer(plural(principals.len(), "principal")).table("principals", &columns, lines))
}

async fn renew(arguments: &Renew) -> Result<Answer, Failure> {
    let Renew { credential, overlap, keep_only, signing } = arguments;
    let principal = credential.principal()?;
    let cluster = signing.nodes.find()?;
    let mut rights = ProvenRights::open(&cluster).await?;
    let row = rights.existing_principal(&principal).await?;
    // An old credential must not return by the way, because it may be stolen. A certificate would not work at all.
    if row.suspended && (*overlap || keep_only.is_some() || credential.ca.is_some()) {
        let remedy = "`cybermesh auth resume` ends the suspension; a stolen API key needs `auth renew` without an overlap";
        return Err(Failure::usage(format!("{principal} is suspended"), remedy));
    }
    if let Some(file) = keep_only {
        let kept = current_key(file, &row)?;
        let action = set_principal(&principal, &with_api_keys(&principal, row, vec![kept])?);
        return signing.approve(&cluster, &mut rights.client, action).await;
    }
    let mut api_keys = if *overlap { row.api_keys.to_vec() } else { Vec::new() };
    if api_keys.len() >= API_KEYS_MAX {
        let what = format!("{principal} has {API_KEYS_MAX} API keys, which is the limit");
        return Err(Failure::usage(what, "end the overlap with --keep-only"));
    }
    let new = credential.make(row.issued_after_ms, signing, &cluster, &rights.client)?;
    let Some(hash) = new.hash() else {
        return new.finish(Ok(Answer::new(format!("issued a new certificate for {principal}"))));
    };
    api_keys.push(hash);
    let action = set_principal(&principal, &with_api_keys(&principal, row, api_keys)?);
    new.finish(signing.approve(&cluster, &mut rights.client, action).await)
}

/// Replaces the API keys, which also ends a suspension.
fn with_api_keys(principal: &str, row: PrincipalRow, hashes: Vec<Digest>) -> Result<PrincipalRow, Failure> {
    Ok(PrincipalRow { api_keys: limited(principal, "API keys", hashes)?, suspended: false, ..row })
}

/// Returns the hash of the API key in `file`. The row must have the key, so that a replaced key never returns.
fn current_key(file: &Path, row: &PrincipalRow) -> Result<Digest, Failure> {
    match Identity::of_api_key(&read_token(file)?).map(|identity| identity.credential) {
        Some(Credential::ApiKey(hash)) if row.api_keys.contains(&hash) => Ok(hash),
        _ => {
            let what = format!("{} contains no current API key of this principal", file.display());
            Err(Failure::usage(what, "name the file of the newest key"))
        }
    }
}

async fn revoke(arguments: &Revoke) -> Result<Answer, Failure> {
    let Revoke { principal, signing } = arguments;
    let cluster = signing.nodes.find()?;
    let mut client = cluster.client().await?;
    // The lookup only finds a misspelt name, so a client that may not read rights can still revoke.
    let is_unknown = match client.row(keys::by_name(Space::Principals, principal), 0).await {
        Ok(row) => row.proof.value.is_none(),
        Err(error) if error.is_denial() => false,
        Err(error) => return Err(error.into()),
    };
    // A member of a group, or a certificate that only opens connections for tokens, has no row.
    if is_unknown && uses_api_keys(principal) {
        return Err(unknown_principal(principal));
    }
    let action = Action::RevokePrincipal(RevokePrincipal { name: principal.clone() });
    let answer = signing.approve(&cluster, &mut client, action).await?;
    if is_unknown {
        return Ok(answer.field("note", "the chain did not know this name; compare it with the audit log"));
    }
    Ok(answer)
}

async fn set_suspended(arguments: &Suspension, suspended: bool) -> Result<Answer, Failure> {
    let Suspension { principals, signing } = arguments;
    let cluster = signing.nodes.find()?;
    let mut rights = ProvenRights::open(&cluster).await?;
    let mut changes = SetRights::default();
    for name in principals.iter().collect::<BTreeSet<_>>() {
        let row = match rights.principal(name).await? {
            Some(row) => row,
            // A user may have rights through groups alone, and a certificate may only open connections for tokens.
            None if suspended && !uses_api_keys(name) => PrincipalRow::default(),
            None => return Err(unknown_principal(name)),
        };
        if row.suspended != suspended {
            changes.principals.push(principal_change(name, &PrincipalRow { suspended, ..row }));
        }
    }
    if changes.principals.is_empty() {
        return Ok(Answer::new("nothing to change").field("proven", as_of(&rights.decision)));
    }
    let has_unknown = changes.principals.iter().any(|principal| principal.revision == 0);
    let answer = signing.approve(&cluster, &mut rights.client, Action::SetRights(changes)).await?;
    if has_unknown {
        return Ok(answer.field(
            "note",
            "the chain did not know a name that replaces nothing; compare it with the audit log",
        ));
    }
    Ok(answer)
}

async fn verify(nodes: &NodeArgs) -> Result<Answer, Failure> {
    let cluster = nodes.find()?;
    let mut failure = Failure::not_found("no node is configured");
    for node in &cluster.nodes {
        match identity(&cluster, node).await {
            Ok(reply) => return Ok(describe_identity(node, reply)),
            Err(error) if error.is_outage() => failure = error.into(),
            Err(error) => return Err(error.into()),
        }
    }
    Err(failure)
}

/// Asks without a verifying client, because a credential without grants cannot fetch the genesis.
async fn identity(cluster: &Cluster, node: &Endpoint) -> Result<pb::IdentityReply, ClientError> {
    let reply = NodeClient::new(cluster.channels.open(node).await?).identity(pb::IdentityRequest {}).await;
    reply.map(tonic::Response::into_inner).map_err(|status| ClientError::from_status(&node.name, &status))
}

fn describe_identity(node: &Endpoint, reply: pb::IdentityReply) -> Answer {
    let pb::IdentityReply { principal, groups, grants, permissions, expires_at_ms, height } = reply;
    let joined = |list: &[String], separator: &str| {
        if list.is_empty() { "none".to_owned() } else { list.join(separator) }
    };
    let expires = if expires_at_ms == 0 { "never".to_owned() } else { utc_from_ms(expires_at_ms) };
    Answer::new(format!("{} accepts the client as {principal}", node.name))
        .field("principal", principal)
        .field_as("groups", joined(&groups, ", "), groups)
        .field_as("grants", joined(&grants, "; "), grants)
        .field_as("permissions", joined(&permissions, ", "), permissions)
        .field_as("expires", expires, expires_at_ms)
        .field("not proven", format!("{} claims these rights for height {height}", node.name))
}
