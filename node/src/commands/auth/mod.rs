//! `cybermesh auth`: registers, lists, renews, revokes and verifies credentials, and suspends
//! principals.

mod credential;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use credential::CredentialArgs;
use cybermesh_answers::plural;
use cybermesh_model::rows::{PrincipalRow, Space};
use cybermesh_node_api::access::{Credential, Identity};
use cybermesh_operator::lookup::is_unknown_principal;
use cybermesh_operator::rights::parse::limited;
use cybermesh_operator::rights::{ProvenRights, set_principal, unknown_principal};
use cybermesh_proto::Digest;
use cybermesh_proto::access::{ALL_TENANTS, API_KEYS_MAX, uses_api_keys};
use cybermesh_proto::message::pb::control::v1::RevokePrincipal;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;
use cybermesh_service::time::utc_from_ms;

use crate::shared::grant::{GrantArgs, checked_groups, describe, parse_key_name, parse_name};
use crate::shared::motion::Signing;
use crate::shared::motion::describe::with_list;
use crate::shared::nodes::{NodeArgs, read_token};
use crate::shared::rights::list_answer;
use crate::terminal::{Answer, Format};

/// `--group` repeats these conflicts, because clap does not require an option that conflicts with a
/// given one.
const NOT_WITH_SIGNS: [&str; 5] = ["motion", "ttl", "layer", "device", "types"];

/// Give detectors and other clients their credentials, and revoke them.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Register a detector or other client, creating its directory, credential and first grant.
    ///
    /// For a detector, pass `--role producer --signs` and list the presets it reads in --group.
    /// Then copy the directory to the detector's machine, point CYBERMESH_HOME at it and run
    /// `cybermesh gateway` there.
    Register(Register),
    /// List principals and their grants.
    List(NodeArgs),
    /// Rotate a principal's API keys or issue a new certificate.
    ///
    /// Issuing a certificate doesn't require an administrator's signature. Old certificates stay
    /// valid until they expire, so run `auth revoke` first if a key was stolen. Issuing an API key
    /// requires a quorum and ends any suspension.
    Renew(Renew),
    /// Revoke all of a principal's current credentials.
    ///
    /// One administrator's signature is usually enough. Grants are kept and apply to future
    /// credentials, such as the token from a user's next login. API keys stay revoked until
    /// `auth renew` replaces them or `auth resume` restores them.
    Revoke {
        /// The principal, such as cert:alice; NAME means key:NAME.
        #[arg(value_parser = parse_key_name)]
        principal: String,
        #[command(flatten)]
        signing: Signing,
    },
    /// Suspend principals, refusing their current and future credentials.
    ///
    /// Suspended principals no longer inherit grants from their groups, and a suspended group
    /// confers no grants on its members.
    Suspend(Suspension),
    /// Reinstate suspended principals and restore their revoked API keys.
    ///
    /// If an API key was stolen, replace it with `auth renew` instead. Revoked certificates and
    /// tokens stay revoked.
    Resume(Suspension),
    /// Verify this client's credential with a node, and show its principal and grants.
    Verify {
        /// Verify this API key or JWT instead. Prefer --token-file, because other users can see
        /// command-line arguments.
        #[arg(hide_short_help = true)]
        token: Option<String>,
        #[command(flatten)]
        nodes: NodeArgs,
    },
}

#[derive(Args)]
struct Register {
    #[command(flatten)]
    credential: CredentialArgs,
    /// Initial role, such as producer or viewer.
    ///
    /// Use `authz role list` to see all roles. Without a role, the client has no permissions until
    /// you run `authz grant`.
    #[arg(long, value_parser = parse_name)]
    role: Option<String>,
    #[command(flatten)]
    grant: GrantArgs,
    /// Also create and register a signing key for a detector's findings.
    ///
    /// This is a separate change, which only `key revoke` undoes.
    #[arg(long, requires = "role", conflicts_with_all = NOT_WITH_SIGNS)]
    signs: bool,
    /// Add the signing key to these groups, such as sshd,suricata.
    ///
    /// A built-in policy only applies to keys in its preset's group.
    #[arg(long, value_delimiter = ',', requires = "signs", value_parser = parse_name)]
    #[arg(conflicts_with_all = NOT_WITH_SIGNS)]
    group: Vec<String>,
    #[command(flatten)]
    signing: Signing,
}

#[derive(Args)]
struct Renew {
    #[command(flatten)]
    credential: CredentialArgs,
    /// Keep the current API keys valid, to rotate without downtime.
    #[arg(long, conflicts_with_all = ["ca", "cert"])]
    overlap: bool,
    /// End an overlap, keeping only the API key in this file.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["ca", "cert", "out", "overlap"])]
    keep_only: Option<PathBuf>,
    #[command(flatten)]
    signing: Signing,
}

#[derive(Args)]
struct Suspension {
    /// The principals, such as key:ci or user:corp/bob.
    #[arg(required = true, value_parser = parse_key_name)]
    principals: Vec<String>,
    #[command(flatten)]
    signing: Signing,
}

pub(crate) fn run(arguments: Arguments, _format: Format) -> Result<Answer, Failure> {
    match arguments.command {
        Command::Register(arguments) => block_on(register(arguments)),
        Command::List(nodes) => block_on(list(&nodes)),
        Command::Renew(arguments) => block_on(renew(arguments)),
        Command::Revoke { principal, signing } => block_on(revoke(&principal, &signing)),
        Command::Suspend(arguments) => block_on(set_suspended(&arguments, true)),
        Command::Resume(arguments) => block_on(set_suspended(&arguments, false)),
        Command::Verify { token, nodes } => block_on(verify(token.as_deref(), &nodes)),
    }
}

async fn register(arguments: Register) -> Result<Answer, Failure> {
    let Register {
        credential,
        role,
        grant,
        signs,
        group,
        signing,
    } = arguments;
    let groups = checked_groups(&group)?;
    let principal = credential.principal()?;
    let cluster = signing.nodes.find()?;
    let read = ProvenRights::read(&cluster, async |mut rights| {
        let grant = match &role {
            Some(role) => Some(grant.read(role, &mut rights).await?),
            None => None,
        };
        let row = rights.principal(&principal).await?.unwrap_or_default();
        Ok((grant, row, rights.genesis(), rights.decision))
    });
    let (grant, mut row, genesis, decision) = read.await?;

    let tenant = grant
        .as_ref()
        .map_or(ALL_TENANTS, |grant| grant.tenant.as_str())
        .to_owned();
    let of_key = credential
        .directory()
        .filter(|_| signs && tenant != ALL_TENANTS);
    if signs && of_key.is_none() {
        return Err(Failure::usage(
            "--signs needs one tenant and a directory",
            "correct --tenant or --out",
        ));
    }

    if !row.grants.is_empty() || !row.api_keys.is_empty() {
        let remedy =
            "`cybermesh auth renew` makes a new credential; `cybermesh authz grant` adds a grant";
        return Err(Failure::usage(
            format!("{principal} is already registered"),
            remedy,
        ));
    }

    row.grants = limited(&principal, "grants", Vec::from_iter(grant))?;
    let new = credential.make(row.issued_after_ms, &signing, &cluster, &genesis)?;
    if let Some(hash) = new.hash() {
        row = with_api_keys(&principal, row, vec![hash])?;
    }
    let answer = new.finish(
        signing
            .set(&cluster, &decision, set_principal(&principal, &row))
            .await,
    )?;
    let advice = format!("none until `cybermesh authz grant {principal} ROLE`");
    let Some(directory) = of_key else {
        return Ok(answer.optional("rights", role.is_none().then_some(advice)));
    };

    let second = match credential.add_producer(&directory, tenant, groups) {
        Ok(action) => signing.approve(&cluster, action).await,
        Err(failure) => Err(failure),
    };
    Ok(with_signing_key(answer, second))
}

/// Keeps the first answer also after a failure, because it names the directory, and maybe a motion.
fn with_signing_key(first: Answer, second: Result<Answer, Failure>) -> Answer {
    match second {
        Ok(mut second) => {
            let commands = [&first, &second]
                .map(|answer| answer.to_json()["next"].as_str().map(str::to_owned));
            if let [Some(for_rights), Some(for_key)] = commands {
                second = second.field("sign both", format!("{for_rights}; {for_key}"));
            }
            first.followed_by("signing_key", second)
        }
        Err(failure) => {
            let second = Answer::new("the signing key is not registered")
                .field("because", failure.to_string())
                .field(
                    "do",
                    "register the directory's key with `cybermesh key register`",
                );
            first
                .followed_by("signing_key", second)
                .with_exit(failure.exit)
        }
    }
}

async fn list(nodes: &NodeArgs) -> Result<Answer, Failure> {
    ProvenRights::read(&nodes.find()?, principals_table).await
}

async fn principals_table(mut rights: ProvenRights) -> Result<Answer, Failure> {
    let principals = rights.list::<PrincipalRow>(Space::Principals).await?;

    let line = |(name, row): (String, PrincipalRow)| {
        let grants = row
            .grants
            .iter()
            .map(describe)
            .collect::<Vec<_>>()
            .join("; ");
        let revoked = time_or_never(row.issued_after_ms);
        vec![
            name,
            row.state().to_owned(),
            row.api_keys.len().to_string(),
            revoked,
            grants,
        ]
    };
    let columns = ["principal", "state", "API keys", "last revoked", "grants"];
    let answer = list_answer(&rights, plural(principals.len(), "principal"));
    Ok(answer.table(
        "principals",
        &columns,
        principals.into_iter().map(line).collect(),
    ))
}

async fn renew(
    Renew {
        mut credential,
        overlap,
        keep_only,
        signing,
    }: Renew,
) -> Result<Answer, Failure> {
    let principal = credential.principal()?;
    let cluster = signing.nodes.find()?;
    let read = ProvenRights::read(&cluster, async |mut rights| {
        let row = rights.existing_principal(&principal).await?;
        Ok((row, rights.genesis(), rights.decision))
    });
    let (row, genesis, decision) = read.await?;

    // An old credential must not return by the way, because it may be stolen. A certificate would
    // not work at all.
    if row.suspended && (overlap || keep_only.is_some() || !uses_api_keys(&principal)) {
        let remedy =
            "`cybermesh auth resume` restores it; a stolen API key needs a plain `auth renew`";
        return Err(Failure::usage(
            format!("{principal} is {}", row.state()),
            remedy,
        ));
    }
    if let Some(file) = keep_only {
        let kept = current_key(&file, &row)?;
        let change = set_principal(&principal, &with_api_keys(&principal, row, vec![kept])?);
        return signing.set(&cluster, &decision, change).await;
    }

    let mut api_keys = if overlap {
        row.api_keys.to_vec()
    } else {
        Vec::new()
    };
    if api_keys.len() >= API_KEYS_MAX {
        let what = format!("{principal} has {API_KEYS_MAX} API keys, which is the limit");
        return Err(Failure::usage(what, "end the overlap with --keep-only"));
    }

    credential.avoid_existing_directory();
    let new = credential.make(row.issued_after_ms, &signing, &cluster, &genesis)?;
    let Some(hash) = new.hash() else {
        return new.finish(Ok(Answer::new(format!(
            "issued a new certificate for {principal}"
        ))));
    };
    api_keys.push(hash);
    let change = set_principal(&principal, &with_api_keys(&principal, row, api_keys)?);
    new.finish(signing.set(&cluster, &decision, change).await)
}

/// Replaces the API keys, which also ends a suspension.
fn with_api_keys(
    principal: &str,
    row: PrincipalRow,
    hashes: Vec<Digest>,
) -> Result<PrincipalRow, Failure> {
    Ok(PrincipalRow {
        api_keys: limited(principal, "API keys", hashes)?,
        suspended: false,
        ..row
    })
}

/// Returns the hash of the API key in `file`. The row must have the key, so that a replaced key
/// never returns.
fn current_key(file: &Path, row: &PrincipalRow) -> Result<Digest, Failure> {
    match Identity::of_api_key(&read_token(file)?).map(|identity| identity.credential) {
        Some(Credential::ApiKey(hash)) if row.api_keys.contains(&hash) => Ok(hash),
        _ => {
            let what = format!(
                "{} contains no current API key of this principal",
                file.display()
            );
            Err(Failure::usage(what, "name the file of the newest key"))
        }
    }
}

async fn revoke(principal: &str, signing: &Signing) -> Result<Answer, Failure> {
    let cluster = signing.nodes.find()?;

    // The lookup only finds a misspelt name, so a client that may not read rights can still revoke.
    let is_unknown = cluster
        .read(async |mut client| is_unknown_principal(&mut client, principal).await)
        .await?;
    // A member of a group, or a certificate that only opens connections for tokens, has no row.
    if is_unknown && uses_api_keys(principal) {
        return Err(unknown_principal(principal));
    }

    let action = Action::RevokePrincipal(RevokePrincipal {
        name: principal.to_owned(),
    });
    let note =
        is_unknown.then_some("the chain did not know this name; compare it with the audit log");
    Ok(signing
        .approve(&cluster, action)
        .await?
        .optional("note", note))
}

async fn set_suspended(arguments: &Suspension, suspended: bool) -> Result<Answer, Failure> {
    let cluster = arguments.signing.nodes.find()?;
    let read = ProvenRights::read(&cluster, async |mut rights| {
        let changes = rights.suspension(&arguments.principals, suspended).await?;
        Ok((changes, rights.decision))
    });
    let (changes, decision) = read.await?;

    let has_unknown = changes
        .principals
        .iter()
        .any(|principal| principal.revision == 0);
    let note = "the chain did not know a name that replaces nothing; compare it with the audit log";
    Ok(arguments
        .signing
        .set(&cluster, &decision, changes)
        .await?
        .optional("note", has_unknown.then_some(note)))
}

async fn verify(token: Option<&str>, nodes: &NodeArgs) -> Result<Answer, Failure> {
    let mut cluster = nodes.find()?;
    if let Some(token) = token {
        let invalid = |_| Failure::usage("invalid token", "give one word of printable ASCII");
        let channels = cluster.channels().clone().with_token(token);
        cluster = cluster.with_channels(channels.map_err(invalid)?);
    }
    let (node, reply) = cluster.identity().await?;

    let answer = Answer::new(format!("{node} accepts the client as {}", reply.principal));
    let answer = with_list(
        answer.field("principal", reply.principal),
        "groups",
        &reply.groups,
    );
    let grants = if reply.grants.is_empty() {
        "none".to_owned()
    } else {
        reply.grants.join("; ")
    };
    Ok(with_list(
        answer.field_as("grants", grants, reply.grants),
        "permissions",
        &reply.permissions,
    )
    .field_as(
        "expires",
        time_or_never(reply.expires_at_ms),
        reply.expires_at_ms,
    )
    .field(
        "not proven",
        format!("{node} claims these rights for height {}", reply.height),
    )
    .optional(
        "warning",
        token.and(Some(
            "other users can read a command line; prefer --token-file",
        )),
    ))
}

fn time_or_never(time_ms: u64) -> String {
    if time_ms == 0 {
        "never".to_owned()
    } else {
        utc_from_ms(time_ms)
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_service::Exit;

    use super::*;

    #[test]
    fn failed_second_step_keeps_the_first_motion() {
        let first = Answer::new("not active yet")
            .field("motion", "first.gov")
            .with_exit(Exit::NeedsSignatures);
        let answer = with_signing_key(first, Err(Failure::new(Exit::Error, "the disk is full")));

        let text = answer.to_text();
        assert!(
            text.contains("first.gov") && text.contains("the disk is full"),
            "{text}"
        );
        assert_eq!(answer.exit(), std::process::ExitCode::from(1));
    }
}
