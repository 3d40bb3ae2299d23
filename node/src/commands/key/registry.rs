//! `cybermesh key register|revoke|list`: the keys that the chain knows.

use std::path::{Path, PathBuf};

use clap::Args;
use cybermesh_answers::plural;
use cybermesh_client::prefix::Prefix;
use cybermesh_keys::{KeyRole, read_public_file};
use cybermesh_operator::lookup::key_state;
use cybermesh_operator::rights::registered_keys;
use cybermesh_proto::event_type::is_type_pattern;
use cybermesh_proto::genesis::STANDING_MAX;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{AmendKey, RegisterKey, RenewKey, RevokeKey, Role};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_service::Failure;
use cybermesh_service::time::duration_ms;

use super::reader;
use crate::shared::grant::{checked_groups, parse_name, sorted};
use crate::shared::motion::OfflineSigning;
use crate::shared::nodes::{NodeArgs, as_of};
use crate::shared::rule_rows::parse_one_tenant;
use crate::terminal::Answer;

#[derive(Args)]
pub(super) struct Register {
    /// The .pub file from `key create`.
    ///
    /// With --amend, you can also pass a producer's key ID from `key list`.
    file: PathBuf,
    /// The key's tenant. Use `key list` to see existing tenants.
    #[arg(long, value_parser = parse_one_tenant, required_unless_present_any = ["replaces", "amend"])]
    tenant: Option<String>,
    /// Name of the detector, person or service, such as det-1.
    #[arg(long, value_name = "NAME", required_unless_present_any = ["replaces", "amend", "reader"])]
    owner: Option<String>,
    #[command(flatten)]
    terms: KeyTerms,
    /// Replace this key (ID or .pub file), keeping its permissions.
    #[arg(long, value_name = "KEY", conflicts_with_all = ["tenant", "owner", "KeyTerms", "amend", "reader"])]
    replaces: Option<PathBuf>,
    /// How long the replaced key stays valid (at most 365d).
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = duration_ms, hide_short_help = true)]
    #[arg(conflicts_with_all = ["tenant", "amend"])]
    overlap: u64,
    /// Replace all permissions of a registered key.
    ///
    /// Omitted options are reset to their defaults, so repeat any types and groups you want to
    /// keep.
    #[arg(long, conflicts_with_all = ["tenant", "owner", "reader"])]
    amend: bool,
    /// Register the keys for this reader of encrypted payloads.
    ///
    /// Create them with `key create --role reader`.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["owner", "KeyTerms", "offline", "overlap"])]
    reader: Option<String>,
    #[command(flatten)]
    signing: OfflineSigning,
}

/// The permissions of a key.
#[derive(Args)]
struct KeyTerms {
    /// Event type the key can sign, `Entity.*` or `*` (repeatable).
    ///
    /// A producer needs at least one type. For a detector, use `*`.
    #[arg(long = "type", value_name = "TYPE")]
    types: Vec<String>,
    /// Groups whose policies apply to the key, such as suricata.
    ///
    /// Policies and quotas see them as `producer.groups`. A built-in policy only applies to its
    /// preset's group.
    #[arg(long = "group", value_name = "GROUP", value_delimiter = ',', value_parser = parse_name)]
    groups: Vec<String>,
    /// Accept events from this key that only have an Ed25519 signature.
    #[arg(long, hide_short_help = true)]
    ed25519_only: bool,
    /// Weight of the key's findings, in basis points.
    #[arg(long, default_value_t = 10_000, hide_short_help = true)]
    standing_bp: u32,
    /// Let the key request and lift rules in the `*` scope, which applies to all tenants.
    #[arg(long, hide_short_help = true)]
    all_tenants: bool,
}

#[derive(Args)]
pub(super) struct Revoke {
    /// The key's ID from `key list`, or its .pub file.
    #[arg(value_name = "KEY", required_unless_present = "reader", conflicts_with_all = ["reader", "tenant"])]
    revoked: Option<PathBuf>,
    /// Also lift the rules that the key's findings contributed to.
    ///
    /// Those findings no longer count. This also works for a key that is no longer valid.
    #[arg(long)]
    stolen: bool,
    /// Remove this reader so that producers stop encrypting for it.
    ///
    /// Its key file can still decrypt earlier payloads.
    #[arg(long, value_name = "NAME", requires = "tenant", conflicts_with_all = ["stolen", "offline"])]
    reader: Option<String>,
    /// The reader's tenant.
    #[arg(long)]
    tenant: Option<String>,
    #[command(flatten)]
    signing: OfflineSigning,
}

#[derive(Args)]
pub(super) struct List {
    /// Filter by tenant.
    #[arg(long, value_parser = parse_one_tenant)]
    tenant: Option<String>,
    /// List the tenant's readers and when their keys expire.
    #[arg(long, requires = "tenant")]
    readers: bool,
    #[command(flatten)]
    nodes: NodeArgs,
}

impl Register {
    pub(super) async fn run(&self) -> Result<Answer, Failure> {
        if let (Some(name), Some(tenant)) = (&self.reader, &self.tenant) {
            return reader::set(
                tenant,
                name,
                reader::live_periods(&self.file)?,
                &self.signing.online,
            )
            .await;
        }

        let action = match &self.replaces {
            Some(old) => Action::RenewKey(RenewKey {
                kid: kid(old, &self.signing).await?,
                key_list: encode_canonical(&read_public_file(&self.file)?.key_list()?),
                overlap_ms: self.overlap,
            }),
            None if self.amend => self.amendment(kid(&self.file, &self.signing).await?)?,
            None => self.registration()?,
        };
        self.signing.approve(action).await
    }

    fn registration(&self) -> Result<Action, Failure> {
        let public = read_public_file(&self.file)?;
        let role = match public.role {
            KeyRole::Producer => Role::Producer,
            KeyRole::Service | KeyRole::Forwarder => Role::Service,
            KeyRole::Agent => Role::Agent,
            KeyRole::Administrator | KeyRole::Validator => {
                let what = format!(
                    "{} contains {} keys",
                    self.file.display(),
                    public.role.as_str()
                );
                let remedy = "use `cybermesh gov administrators` or `cybermesh gov validators`";
                return Err(Failure::usage(what, remedy));
            }
        };
        self.terms.check(public.role)?;

        Ok(Action::RegisterKey(RegisterKey {
            role: role.into(),
            key_list: encode_canonical(&public.key_list()?),
            tenant: self.tenant.clone().unwrap_or_default(),
            subject: self.owner.clone().unwrap_or_default(),
            types: sorted(&self.terms.types),
            ed25519_only: self.terms.ed25519_only,
            standing_bp: self.terms.standing_bp,
            all_tenants: self.terms.all_tenants,
            groups: checked_groups(&self.terms.groups)?,
        }))
    }

    fn amendment(&self, kid: Vec<u8>) -> Result<Action, Failure> {
        let role = if is_key_file(&self.file) {
            read_public_file(&self.file)?.role
        } else {
            KeyRole::Producer
        };
        self.terms.check(role)?;

        let KeyTerms {
            ed25519_only,
            standing_bp,
            all_tenants,
            ..
        } = self.terms;
        let types = sorted(&self.terms.types);
        let groups = checked_groups(&self.terms.groups)?;
        Ok(Action::AmendKey(AmendKey {
            kid,
            types,
            ed25519_only,
            standing_bp,
            all_tenants,
            groups,
        }))
    }
}

impl KeyTerms {
    /// Refuses terms that the chain would refuse for a key of this role.
    fn check(&self, role: KeyRole) -> Result<(), Failure> {
        if role == KeyRole::Producer && self.types.is_empty() {
            let remedy = "list every event type that the key may sign, such as --type 'Anomaly.*'";
            return Err(Failure::usage(
                "a producer needs at least one --type",
                remedy,
            ));
        }
        if let Some(wrong) = self.types.iter().find(|pattern| !is_type_pattern(pattern)) {
            let remedy = "write a full type such as Anomaly.Found.v1, or 'Anomaly.*', or '*'";
            return Err(Failure::usage(
                format!("--type {wrong} is not an event type"),
                remedy,
            ));
        }

        if role != KeyRole::Producer && self.ed25519_only {
            return Err(Failure::usage(
                "only a producer may have --ed25519-only",
                "leave the option out",
            ));
        }
        if self.standing_bp > u32::from(STANDING_MAX) {
            let what = format!("--standing-bp {} is out of bounds", self.standing_bp);
            return Err(Failure::usage(
                what,
                format!("give a number from 0 to {STANDING_MAX}"),
            ));
        }
        Ok(())
    }
}

impl Revoke {
    pub(super) async fn run(self) -> Result<Answer, Failure> {
        if let (Some(name), Some(tenant)) = (&self.reader, &self.tenant) {
            return reader::set(tenant, name, Vec::new(), &self.signing.online).await;
        }

        let kid = kid(&self.revoked.unwrap_or_default(), &self.signing).await?;
        self.signing
            .approve(Action::RevokeKey(RevokeKey {
                kid,
                stolen: self.stolen,
            }))
            .await
    }
}

impl List {
    pub(super) async fn run(&self) -> Result<Answer, Failure> {
        let cluster = self.nodes.find()?;
        if let (true, Some(tenant)) = (self.readers, &self.tenant) {
            return reader::list(tenant, &cluster).await;
        }
        let (decision, mut keys) = registered_keys(&cluster).await?;
        keys.retain(|_, key| {
            self.tenant
                .as_deref()
                .is_none_or(|tenant| tenant == key.tenant.as_str())
        });

        let mut lines = Vec::new();
        for (kid, key) in keys {
            let state = key_state(&key, decision.height);
            let kid = kid.to_string();
            let cells = [
                key.tenant.as_str(),
                key.subject.as_str(),
                key.role.name(),
                state,
                kid.as_str(),
            ];
            lines.push(cells.map(String::from).to_vec());
        }
        lines.sort();

        let answer = Answer::new(plural(lines.len(), "key")).field("proven", as_of(&decision));
        Ok(answer.table("keys", &["tenant", "owner", "role", "state", "id"], lines))
    }
}

/// Text that looks like an id never names a file, so that a planted file cannot redirect a change.
fn is_key_file(key: &Path) -> bool {
    Prefix::parse(&key.to_string_lossy()).is_none() && key.is_file()
}

/// Returns the id of a key that is named by its id, by its public file, or by the start of its id.
async fn kid(key: &Path, signing: &OfflineSigning) -> Result<Vec<u8>, Failure> {
    let text = key.to_string_lossy();
    let prefix = Prefix::parse_long(&text).ok();
    let kid = match (prefix.as_ref().and_then(Prefix::whole), prefix) {
        (Some(kid), _) => kid,
        _ if is_key_file(key) => read_public_file(key)?.key_list()?.kid().0,
        (_, Some(prefix)) if !signing.offline => {
            let (_, keys) = registered_keys(&signing.online.nodes.find()?).await?;
            prefix.pick("key", keys.into_keys())?
        }
        _ => {
            let what = format!("{text} is neither a key's id nor a public key file");
            let remedy =
                "give 16 digits from `cybermesh key list`; --offline needs all 64, as in `-o csv`";
            return Err(Failure::usage(what, remedy));
        }
    };
    Ok(kid.as_bytes().to_vec())
}
