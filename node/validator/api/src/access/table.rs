//! Allows or denies a request, from the roles and principals of one height. The module is pure, and
//! the node and `cybermesh authz check` both use it.

use std::collections::BTreeMap;

use cybermesh_model::rows::{PrincipalRow, RoleRow, effective_permissions};
use cybermesh_proto::access::{Grant, Label, Permission, Permissions};
use cybermesh_proto::event::BareEvent;
use cybermesh_proto::event_type::AGENT_ENFORCED;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::limits::NAME_BYTES_MAX;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::wire::Text;
use cybermesh_proto::{Code, Digest, Height, Kid, Refusal};
use cybermesh_service::time::utc_from_ms;

use crate::principals::LOCAL;

/// The first characters of every API key, which let secret scanners recognize it.
const API_KEY_PREFIX: &str = "cmk_";

/// An authenticated client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The client's principal.
    pub principal: String,
    /// The principals of the groups that the client's token names.
    pub groups: Vec<String>,
    /// The credential that the client has shown.
    pub credential: Credential,
}

/// The facts about a credential that the table needs to accept it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Credential {
    /// A verified certificate or JWT, with the start and the end of its validity in ms.
    Issued {
        /// The `notBefore` of a certificate, or the `iat` of a JWT.
        at_ms: u64,
        /// The first time at which the credential is invalid.
        expires_ms: u64,
    },
    /// The SHA-256 of an API key.
    ApiKey(Digest),
    /// The client is on loopback, and has the role of the node's settings.
    Local(Text<NAME_BYTES_MAX>),
    /// The verified login of an agent. An agent has no grant, and may make only the calls that name
    /// agents. Its host key logs in alike, and gets the rights of a producer in its tenant.
    Agent(AgentKey),
}

/// The path and the key with which an agent has logged in.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AgentKey {
    pub(crate) path: String,
    pub(crate) kid: Kid,
    /// Whether the key is the agent's host key.
    pub(crate) is_host: bool,
    /// The hash of the key's row at the login.
    pub(super) row: Digest,
    /// The height from which that row ends the key.
    pub(super) end: Option<Height>,
}

/// All roles and principals of one height, by name.
#[derive(Clone, Default, Debug)]
pub struct Table {
    /// The own and the inherited permissions of each role.
    roles: BTreeMap<String, Permissions>,
    /// The principals.
    pub principals: BTreeMap<String, PrincipalRow>,
}

/// An active grant of a client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ActiveGrant {
    /// The principal that has the grant: the client, or one of its groups.
    pub principal: String,
    /// The grant.
    pub grant: Grant,
    /// The permissions of the grant's role.
    pub permissions: Permissions,
}

/// The active grants of a client at one time.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Grants(pub Vec<ActiveGrant>);

impl Credential {
    /// Returns whether the credential was issued before the newest revocation of this principal or
    /// group.
    const fn is_revoked_by(&self, row: &PrincipalRow) -> bool {
        matches!(self, Self::Issued { at_ms, .. } if row.issued_after_ms != 0 && *at_ms <= row.issued_after_ms)
    }
}

impl AgentKey {
    /// Returns the grant of a host key. No role of the chain can widen it.
    fn grant(&self, principal: &str) -> Option<ActiveGrant> {
        let grant = Grant {
            tenant: Text::new(tenant_of(&self.path)).filter(|_| self.is_host)?,
            ..Grant::unlimited(Text::of_bytes(b"host"))
        };
        Some(ActiveGrant {
            principal: principal.to_owned(),
            grant,
            permissions: Permissions::of(&[Permission::Chain, Permission::Submit]),
        })
    }

    /// Returns whether the client may submit this event and see its outcome.
    pub(crate) fn owns(&self, event: &BareEvent) -> bool {
        event.producer() == self.kid && (self.is_host || event.event().r#type == AGENT_ENFORCED)
    }
}

impl Identity {
    #[cfg(test)]
    pub(crate) fn of_agent(path: &str) -> Self {
        let key = AgentKey {
            path: path.into(),
            kid: Kid(Digest::ZERO),
            is_host: false,
            row: Digest::ZERO,
            end: None,
        };
        Self {
            principal: format!("{}{path}", crate::principals::AGENT_PREFIX),
            groups: Vec::new(),
            credential: Credential::Agent(key),
        }
    }

    pub(crate) const fn agent(&self) -> Option<&AgentKey> {
        if let Credential::Agent(key) = &self.credential {
            Some(key)
        } else {
            None
        }
    }

    /// Returns the identity that an API key claims, or `None` if the text is not an API key.
    /// [`Table::grants`] checks the claim.
    #[must_use]
    pub fn of_api_key(key: &str) -> Option<Self> {
        let (_secret, name) = key.strip_prefix(API_KEY_PREFIX)?.split_once('_')?;
        let credential = Credential::ApiKey(sha256(&[key.as_bytes()]));
        Some(Self {
            principal: format!("key:{name}"),
            groups: Vec::new(),
            credential,
        })
    }
}

/// Returns the API key of `key:NAME` with these random bits, and the hash that the state stores.
#[must_use]
pub fn api_key(name: &str, random: [u8; 32]) -> (String, Digest) {
    let key = format!("{API_KEY_PREFIX}{}_{name}", Digest::new(random));
    let hash = sha256(&[key.as_bytes()]);
    (key, hash)
}

impl Table {
    /// Resolves the inheritance once, so that its depth costs a request nothing.
    #[must_use]
    pub fn new(
        roles: &BTreeMap<String, RoleRow>,
        principals: BTreeMap<String, PrincipalRow>,
    ) -> Self {
        Self {
            roles: effective_permissions(roles),
            principals,
        }
    }

    /// Refuses a credential that is unknown, expired or revoked, or whose principal is suspended.
    pub fn check_credential(&self, identity: &Identity, now_ms: u64) -> Result<(), Refusal> {
        let Identity {
            principal,
            credential,
            ..
        } = identity;
        let own = self.principals.get(principal);
        let code = match credential {
            Credential::Local(_) | Credential::Agent(_) => return Ok(()),
            // The comparison needs no constant time, because a client cannot choose the bytes of a
            // hash.
            Credential::ApiKey(hash) if own.is_some_and(|row| row.api_keys.contains(hash)) => {
                Code::AuthnDenyApiKey
            }
            Credential::ApiKey(_) => {
                return Err(Refusal::new(
                    Code::AuthnDenyApiKey,
                    "the API key is unknown or was replaced",
                ));
            }
            Credential::Issued { expires_ms, .. } if *expires_ms <= now_ms => {
                let note = format!(
                    "the credential of {principal} expired at {}",
                    utc_from_ms(*expires_ms)
                );
                return Err(Refusal::new(Code::AuthnDenyExpired, note));
            }
            Credential::Issued { .. } => Code::AuthnDenyPrincipalRevoked,
        };
        match own {
            Some(row) if row.suspended => Err(Refusal::new(
                code,
                format!("{principal} is {}", row.state()),
            )),
            Some(row) if credential.is_revoked_by(row) => Err(Refusal::new(
                code,
                format!(
                    "{principal} was revoked at {}",
                    utc_from_ms(row.issued_after_ms)
                ),
            )),
            _ => Ok(()),
        }
    }

    /// Checks the credential, and returns the grants of the client and of its groups.
    pub fn grants(&self, identity: &Identity, now_ms: u64) -> Result<Grants, Refusal> {
        self.check_credential(identity, now_ms)?;
        if let Credential::Local(role) = &identity.credential {
            let grant = self.activate(LOCAL, &Grant::unlimited(role.clone()), now_ms);
            return Ok(Grants(grant.into_iter().collect()));
        }
        if let Some(key) = identity.agent() {
            return Ok(Grants(key.grant(&identity.principal).into_iter().collect()));
        }

        let mut grants = Vec::new();
        for name in std::iter::once(&identity.principal).chain(&identity.groups) {
            if let Some(row) = self.principals.get(name)
                && !row.suspended
                && !identity.credential.is_revoked_by(row)
            {
                grants.extend(
                    row.grants
                        .iter()
                        .filter_map(|grant| self.activate(name, grant, now_ms)),
                );
            }
        }
        Ok(Grants(grants))
    }

    /// Returns `None` if the grant has ended, or if its role does not exist.
    fn activate(&self, principal: &str, grant: &Grant, now_ms: u64) -> Option<ActiveGrant> {
        if grant.expires_ms.is_some_and(|end| end <= now_ms) {
            return None;
        }
        let permissions = *self.roles.get(grant.role.as_str())?;
        Some(ActiveGrant {
            principal: principal.to_owned(),
            grant: grant.clone(),
            permissions,
        })
    }
}

impl Grants {
    /// Returns the first grant that has the permission and covers the label. Limits of several
    /// grants never combine.
    #[must_use]
    pub fn find(&self, permission: Permission, label: Label<'_>) -> Option<&ActiveGrant> {
        self.0
            .iter()
            .find(|active| active.permissions.contains(permission) && active.grant.covers(label))
    }

    /// Returns whether any grant has the permission and covers the label.
    #[must_use]
    pub fn allow(&self, permission: Permission, label: Label<'_>) -> bool {
        self.find(permission, label).is_some()
    }

    /// Returns the deciding grant, or a refusal that names the missing one.
    pub fn decide(
        &self,
        permission: Permission,
        label: Label<'_>,
    ) -> Result<&ActiveGrant, Refusal> {
        self.find(permission, label).ok_or_else(|| {
            let missing = format!("no grant has the permission `{}`", permission.name());
            if !self.allow(permission, Label::Common) {
                return Refusal::new(Code::AuthzDenyPermission, missing);
            }
            let limits = match label {
                Label::Common | Label::Tenant(_) | Label::Mixed => String::new(),
                // The note omits the type, because a client with only `submit` can get it for
                // another's event.
                Label::Event { clearance, layer, device, .. } => {
                    format!(" with this type, clearance {clearance}, layer {layer} and device \"{device}\"")
                }
                Label::Everything => " without a limit on type, clearance, layer or device".to_owned(),
            };
            Refusal::new(Code::AuthzDenyLimits, format!("{missing} for tenant {}{limits}", label.tenant()))
        })
    }
}

impl std::fmt::Display for ActiveGrant {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{} is {}", self.principal, self.grant)
    }
}
