//! Logs agents and their host keys in, and verifies the tickets of enrolments. ADR 0048 describes both.
//!
//! **Guarantees.** A node verifies a signature against the public registry before it reads a row of
//! a tenant. An unknown key, a false signature and a foreign or removed path get one answer.
//!
//! **Limits.** Any client can cause these checks, so few run at once, and each address range has a
//! limit of signature checks. Beyond it, each registered key has a small reserve at that address,
//! so forged tokens delay only the keys that they name.

use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use cybermesh_engine::EngineHandle;
use cybermesh_executor::tree::TreeView as _;
use cybermesh_keys::Fast;
use cybermesh_model::rows::{AgentRow, EpochRow, HostRow, KeyListRow, KeyRow, Space, keys, read};
use cybermesh_model::view::ViewError;
use cybermesh_proto::event::{Demand, SignedEvent, Signer};
use cybermesh_proto::genesis::Role;
use cybermesh_proto::keys::KeyList;
use cybermesh_proto::message::pb::event::v1::AgentLogin;
use cybermesh_proto::message::{agent_login, check_by_keys, login_signing_bytes};
use cybermesh_proto::peer::address_range;
use cybermesh_proto::{Code, Digest, Height, Kid, Refusal};
use cybermesh_service::time::{now_ms, utc_from_ms};
use cybermesh_state::store::Version;
use governor::{DefaultKeyedRateLimiter, Quota, RateLimiter};
use tokio::sync::Semaphore;

use super::table::{AgentKey, Credential, Identity};
use crate::principals::{AGENT_PREFIX, HOST_PREFIX};
use crate::runtime::{blocking, stopping};

/// The first characters of every agent's token.
pub(crate) const AGENT_TOKEN_PREFIX: &str = "cma_";
/// A token may be dated 5 minutes before or after the node's clock.
const CLOCK_MS: u64 = 5 * 60_000;
/// An address range may cause 200 signature checks a second, which take a few percent of a core.
pub(super) const CHECKS_PER_MINUTE: NonZeroU32 = NonZeroU32::MIN.saturating_add(11_999);
/// An address range may cause 4,096 checks in a burst, so that a fleet behind one address enrols
/// and logs in at once.
const CHECKS_BURST: NonZeroU32 = NonZeroU32::MIN.saturating_add(4095);
/// The reserve of a key has 8 checks and gains one every 5 s, which is enough for a stream and its
/// acknowledgements.
const RESERVE: Quota = Quota::per_minute(NonZeroU32::MIN.saturating_add(11))
    .allow_burst(NonZeroU32::MIN.saturating_add(7));
/// At most 2 checks run at once, so that a flood from many addresses cannot starve consensus.
const RUNNING_MAX: usize = 2;
/// The limiters forget idle entries after every 4,096 checks, which bounds their memory.
const CHECKS_PER_CLEANUP: u64 = 4096;

/// The names of a node. An agent signs one of them, so that no other node can use its token.
#[derive(Clone, Debug, Default)]
pub struct NodeName {
    /// The name in the node's status.
    pub name: String,
    /// The node's Ed25519 key. A validator that joined after the genesis has its name only in the
    /// validator set.
    pub key: Vec<u8>,
}

/// Runs the signature checks of clients that have no principal yet.
pub(crate) struct AgentLogins {
    node: NodeName,
    rates: Arc<Rates>,
    running: Arc<Semaphore>,
}

/// The limits of signature checks.
struct Rates {
    addresses: DefaultKeyedRateLimiter<IpAddr>,
    reserves: DefaultKeyedRateLimiter<(IpAddr, Kid)>,
    checks: AtomicU64,
}

impl Rates {
    fn new(per_minute: NonZeroU32) -> Self {
        let quota = Quota::per_minute(per_minute).allow_burst(CHECKS_BURST.min(per_minute));
        Self {
            addresses: RateLimiter::keyed(quota),
            reserves: RateLimiter::keyed(RESERVE),
            checks: AtomicU64::new(0),
        }
    }

    /// Counts one signature check. The key must be registered, so that a client cannot invent
    /// reserves.
    fn spend(&self, from: IpAddr, kid: Kid) -> Result<(), Refusal> {
        if self
            .checks
            .fetch_add(1, Ordering::Relaxed)
            .is_multiple_of(CHECKS_PER_CLEANUP)
        {
            self.addresses.retain_recent();
            self.reserves.retain_recent();
        }
        let range = address_range(from);
        self.addresses
            .check_key(&range)
            .or_else(|_| self.reserves.check_key(&(range, kid)))
            .map_err(|_| {
                Refusal::new(
                    Code::ApiRate,
                    "this address has sent too many logins and enrolments of agents",
                )
            })
    }
}

impl AgentLogins {
    pub(super) fn new(node: NodeName, checks_per_minute: NonZeroU32) -> Self {
        let rates = Arc::new(Rates::new(checks_per_minute));
        Self {
            node,
            rates,
            running: Arc::new(Semaphore::new(RUNNING_MAX)),
        }
    }

    /// Returns the identity of an agent's token. The token's time counts only here, so streams
    /// outlast it.
    pub(crate) async fn log_in(
        &self,
        engine: &EngineHandle,
        from: IpAddr,
        token: &str,
    ) -> Result<Identity, Refusal> {
        let bytes = token
            .strip_prefix(AGENT_TOKEN_PREFIX)
            .and_then(|text| URL_SAFE_NO_PAD.decode(text).ok());
        let Some(login) = bytes.and_then(|bytes| agent_login(&bytes).ok()) else {
            return Err(Refusal::new(
                Code::AuthnDenyToken,
                "the token is not the login of an agent",
            ));
        };

        let node = self.node.clone();
        let handle = engine.clone();
        let rates = Arc::clone(&self.rates);
        let verify = move |version: &Version| {
            verify_login(&handle, version, &node, login, |kid| rates.spend(from, kid))
        };
        let key = self.run(engine, verify).await?;
        let prefix = if key.is_host {
            HOST_PREFIX
        } else {
            AGENT_PREFIX
        };
        let principal = format!("{prefix}{}", key.path);
        Ok(Identity {
            principal,
            groups: Vec::new(),
            credential: Credential::Agent(key),
        })
    }

    /// Verifies that a valid key with the role `agent` has signed an enrolment. The executor's
    /// check then tells whether that key is a ticket.
    pub(crate) async fn verify_ticket(
        &self,
        engine: &EngineHandle,
        from: IpAddr,
        signed: SignedEvent,
    ) -> Result<SignedEvent, Refusal> {
        let rates = Arc::clone(&self.rates);
        let verify = move |version: &Version| {
            let unknown = || {
                Refusal::new(
                    Code::TicketUnknown,
                    "no ticket of this chain has signed the enrolment",
                )
            };
            let (key, key_list) = registered(version, &signed.producer())?
                .filter(|(key, _)| key.role == Role::Agent)
                .ok_or_else(unknown)?;
            rates.spend(from, signed.producer())?;
            let signer = Signer {
                key_list: &key_list,
                demand: Demand::AllKeys,
            };
            signed.verify(signer, &Fast).map_err(|_| unknown())?;
            if key.at(version.height()).is_none() {
                return Err(Refusal::new(
                    Code::TicketWithdrawn,
                    "the ticket's key was revoked",
                ));
            }
            Ok(signed)
        };
        self.run(engine, verify).await
    }

    /// Runs a check on a blocking thread, at the newest certified height.
    async fn run<T: Send + 'static>(
        &self,
        engine: &EngineHandle,
        check: impl FnOnce(&Version) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Refusal> {
        let permit = Arc::clone(&self.running)
            .acquire_owned()
            .await
            .map_err(|_| stopping())?;
        if let Some(refusal) = engine.status.borrow().refusal() {
            // The reason of a halt is not for clients without a principal.
            return Err(Refusal::new(refusal.code, "use another node"));
        }

        let height = engine.certified.borrow().height;
        let version = engine.state.at(height).map_err(|_| not_ready())?;
        blocking(permit, move || check(&version)).await?
    }
}

/// Calls `spend` only before a signature check, so that the cheaper refusals use up no limit.
fn verify_login(
    engine: &EngineHandle,
    version: &Version,
    node: &NodeName,
    login: AgentLogin,
    spend: impl FnOnce(Kid) -> Result<(), Refusal>,
) -> Result<AgentKey, Refusal> {
    if login.node != node.name {
        let name = validator_name(engine, version, node)?.unwrap_or_else(|| node.name.clone());
        if login.node != name {
            let note = format!(
                "the token is for the node {}, but this node is {name}",
                login.node
            );
            return Err(Refusal::new(Code::AuthnDenyToken, note));
        }
    }

    let now_ms = now_ms();
    if login.at_ms.abs_diff(now_ms) > CLOCK_MS {
        let dated = utc_from_ms(login.at_ms);
        let note = format!(
            "the token is dated {dated}, but the node has {}",
            utc_from_ms(now_ms)
        );
        return Err(Refusal::new(Code::AgentClock, note));
    }

    let kid = login
        .signatures
        .first()
        .and_then(|half| Digest::from_slice(&half.kid));
    let kid = Kid(kid.ok_or_else(unknown_agent)?);
    let (key, key_list) = registered(version, &kid)?.ok_or_else(unknown_agent)?;
    spend(kid)?;
    let message = login_signing_bytes(engine.genesis.chain(), &login);
    check_by_keys(&key_list, login.signatures, &message, &Fast).map_err(|_| unknown_agent())?;

    let agent = read::<AgentRow>(version, &keys::agent(&login.path)).map_err(unreadable)?;
    let is_host = key.role == Role::Host;
    let expected = match agent {
        Some(agent) if is_host => read::<HostRow>(version, &agent.host_row_key())
            .map_err(unreadable)?
            .map(|host| host.kid),
        agent => agent.map(|agent| agent.peer.kid),
    };
    if expected != Some(kid) || key.at(version.height()).is_none() {
        return Err(unknown_agent());
    }
    let row = row_hash(version, &keys::by_kid(Space::Keys, &kid)).ok_or_else(unknown_agent)?;
    Ok(AgentKey {
        path: login.path,
        kid,
        is_host,
        row,
        end: key.end,
    })
}

/// Returns the node's name among the current validators.
fn validator_name(
    engine: &EngineHandle,
    version: &Version,
    node: &NodeName,
) -> Result<Option<String>, Refusal> {
    let epoch = engine.status.borrow().epoch;
    let Some(row) = read::<EpochRow>(version, &keys::epoch(epoch)).map_err(unreadable)? else {
        return Ok(None);
    };
    let own = row
        .set
        .iter()
        .find(|member| member.ed25519.0.as_slice() == node.key);
    Ok(own.map(|member| member.name.to_string()))
}

/// Returns the public rows of a ticket's, an agent's or a host's key, even if the key has ended.
fn registered(version: &Version, kid: &Kid) -> Result<Option<(KeyRow, KeyList)>, Refusal> {
    let key = read::<KeyRow>(version, &keys::by_kid(Space::Keys, kid)).map_err(unreadable)?;
    let key_list =
        read::<KeyListRow>(version, &keys::by_kid(Space::KeyLists, kid)).map_err(unreadable)?;
    Ok(key
        .filter(|key| matches!(key.role, Role::Agent | Role::Host))
        .zip(key_list.map(|KeyListRow(key_list)| key_list)))
}

fn row_hash(version: &Version, key: &[u8]) -> Option<Digest> {
    version.tree().row(key).map(|row| row.leaf_hash())
}

impl AgentKey {
    /// Refuses an agent that was removed, or whose key has ended. The check runs for every message,
    /// so it reads only the tree in memory unless the key's row has changed since the login.
    pub(super) fn check(&self, version: &Version) -> Result<(), Refusal> {
        row_hash(version, &keys::agent(&self.path)).ok_or_else(unknown_agent)?;
        let key = keys::by_kid(Space::Keys, &self.kid);
        let end = if row_hash(version, &key) == Some(self.row) {
            self.end
        } else {
            read::<KeyRow>(version, &key)
                .map_err(unreadable)?
                .map_or(Some(Height::ZERO), |row| row.end)
        };
        if end.is_some_and(|end| end <= version.height()) {
            Err(unknown_agent())
        } else {
            Ok(())
        }
    }
}

/// Returns the one answer for an unknown, foreign or removed agent.
pub(crate) fn unknown_agent() -> Refusal {
    Refusal::new(
        Code::AgentUnknown,
        "no enrolled agent has this path and this key",
    )
}

fn unreadable(error: ViewError) -> Refusal {
    tracing::error!(event = "agent_login_failed", %error);
    not_ready()
}

fn not_ready() -> Refusal {
    Refusal::new(
        Code::NodeNotReady,
        "the node cannot read the keys of its certified height",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_checks_limits_only_its_own_address() {
        let (rates, kid) = (Rates::new(CHECKS_PER_MINUTE), Kid(Digest::ZERO));
        let flood = (0..1_000_000)
            .take_while(|_| rates.spend([192, 0, 2, 1].into(), kid).is_ok())
            .count();
        assert!((4096..1_000_000).contains(&flood), "{flood}");
        assert!(rates.spend([192, 0, 2, 2].into(), kid).is_ok());
    }
}
