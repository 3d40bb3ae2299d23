//! The rights of one request.
//!
//! [`Rights`] exist only for an authenticated client that may call the method. They are not a copy
//! of the client's grants: every read and every message of a stream [checks](Rights::check) them
//! again, at the newest certified height. A stream therefore sends no data from the block that
//! removes its right.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use cybermesh_engine::{EngineHandle, ItemSender, NodeState};
use cybermesh_executor::tree::TreeView;
use cybermesh_model::rows::{RightsRevision, Row, Space, decode, keys, read};
use cybermesh_proto::access::{BRIDGE_ROLE, Label, Permission};
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::{Code, Digest, Height, Refusal};
use cybermesh_service::time::now_ms;
use cybermesh_state::{StateError, StateReader};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::table::{Credential, Grants, Identity, Table};
use super::{AGENT_TOKEN_PREFIX, Access};
use crate::audit::{Entry, EntryKind, Recorder};
use crate::runtime::{blocking, lock, stopping};

/// A silent stream notices within 1 s that its right has ended.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The object of every read of rows by key. Equal objects share a line of the audit log, however
/// often a client asks.
pub(crate) const ROWS_BY_KEY: &str = "rows by key";

/// The permissions that a method needs, each for objects with the given label.
pub(crate) type Needs = &'static [(Permission, Label<'static>)];

/// Caches the roles and principals of the newest certified height. A request at a new height reads
/// one row, and the whole table only if that row has changed.
pub(crate) struct TableCache {
    engine: EngineHandle,
    newest: RwLock<Option<Loaded>>,
    /// Only one request reads the store, and the others wait for its result.
    loading: tokio::sync::Mutex<()>,
    /// Publishes a fatal store error, which stops the server.
    fatal_error: watch::Sender<Option<StateError>>,
}

#[derive(Clone)]
struct Loaded {
    height: Height,
    revision: RightsRevision,
    table: Arc<Table>,
}

impl TableCache {
    pub(crate) fn new(
        engine: EngineHandle,
        fatal_error: watch::Sender<Option<StateError>>,
    ) -> Self {
        Self {
            engine,
            newest: RwLock::default(),
            loading: tokio::sync::Mutex::default(),
            fatal_error,
        }
    }

    fn cached(&self) -> Option<Loaded> {
        self.newest
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Returns a table that is at least as new as the height that was certified when the call
    /// began.
    async fn current(self: &Arc<Self>) -> Result<Loaded, Refusal> {
        let wanted = self.engine.certified.borrow().height;
        if let Some(loaded) = self.cached().filter(|loaded| loaded.height >= wanted) {
            return Ok(loaded);
        }
        // The lock belongs to a task of its own, so a request that is no longer polled cannot block
        // the others.
        tokio::spawn(Arc::clone(self).advance(wanted))
            .await
            .map_err(|_| stopping())?
    }

    async fn advance(self: Arc<Self>, wanted: Height) -> Result<Loaded, Refusal> {
        let _loading = self.loading.lock().await;
        if let Some(loaded) = self.cached().filter(|loaded| loaded.height >= wanted) {
            return Ok(loaded);
        }

        let height = self.engine.certified.borrow().height;
        let state = self.engine.state.clone();
        let before = self.cached();
        match blocking((), move || load(&state, height, before)).await? {
            Ok(loaded) => {
                *self.newest.write().unwrap_or_else(PoisonError::into_inner) = Some(loaded.clone());
                Ok(loaded)
            }
            Err(error) => self.on_error(error),
        }
    }

    /// Returns whether the identity is valid and has any grant, or is an enrolled agent. An error
    /// says that the node cannot read the rights.
    pub(crate) async fn has_grant(self: &Arc<Self>, identity: &Identity) -> Result<bool, Refusal> {
        if let Some(agent) = identity.agent() {
            return Ok(agent.check(&self.engine.state.current()).is_ok());
        }
        let grants = self.current().await?.table.grants(identity, now_ms());
        Ok(grants.is_ok_and(|grants| !grants.0.is_empty()))
    }

    fn on_error(&self, error: StateError) -> Result<Loaded, Refusal> {
        // A halted node answers only with its status, for which older rights suffice.
        if matches!(self.engine.status.borrow().state, NodeState::Halted(_)) {
            return self
                .cached()
                .ok_or_else(|| Refusal::new(Code::NodeHalted, "the node has halted"));
        }
        if !matches!(error, StateError::Pruned { .. } | StateError::Ahead { .. }) {
            self.fatal_error.send_replace(Some(error));
        }
        Err(Refusal::new(
            Code::NodeNotReady,
            "the node cannot read the rights of its certified height",
        ))
    }
}

fn load(state: &StateReader, height: Height, before: Option<Loaded>) -> Result<Loaded, StateError> {
    let view = state.at(height)?;
    let revision = read(&view, &keys::single(Space::RightsRevision))?.unwrap_or_default();
    if let Some(before) = before.filter(|before| before.revision == revision) {
        return Ok(Loaded { height, ..before });
    }
    let table = Table::new(
        &named_rows(&view, Space::Roles)?,
        named_rows(&view, Space::Principals)?,
    );
    Ok(Loaded {
        height,
        revision,
        table: Arc::new(table),
    })
}

fn named_rows<R: Row>(
    view: &impl TreeView,
    space: Space,
) -> Result<BTreeMap<String, R>, StateError> {
    let mut rows = BTreeMap::new();
    for (key, value) in view.tree().rows_from(&keys::single(space), Digest::ZERO) {
        rows.insert(
            String::from_utf8_lossy(keys::name_of(&key)).into_owned(),
            decode(&key, &value)?,
        );
    }
    Ok(rows)
}

/// The origin and the target of a request, as the audit log names them.
pub(crate) struct Caller {
    pub(crate) access: Arc<Access>,
    pub(crate) table: Arc<TableCache>,
    /// The name of the listener's address setting.
    pub(crate) listener: &'static str,
    pub(crate) from: IpAddr,
    pub(crate) method: &'static str,
    /// The connection's client certificate, if it has one.
    pub(crate) certificate: Option<Arc<Identity>>,
}

/// The rights of a request.
#[derive(Clone)]
pub(crate) struct Rights {
    request: Arc<Request>,
    needs: Needs,
}

struct Request {
    caller: Caller,
    identity: Arc<Identity>,
    client: ItemSender,
    /// The object of the request, for the audit log.
    object: Mutex<String>,
    /// Whether the audit log has a decision about the request.
    is_recorded: AtomicBool,
}

/// The grants of a client at one certified height.
pub(crate) struct Checked {
    pub(crate) height: Height,
    pub(crate) grants: Grants,
}

impl Caller {
    /// Returns the client's grants. If the node requires a certificate, the certificate must be
    /// valid beside a token, too.
    fn grants(&self, table: &Table, identity: &Identity) -> Result<Grants, Refusal> {
        let now_ms = now_ms();
        if let Some(certificate) = &self.certificate
            && !self.access.settings.token_replaces_certificate
        {
            table.check_credential(certificate, now_ms)?;
        }
        if let Some(agent) = identity.agent() {
            agent.check(&self.table.engine.state.current())?;
        }
        table.grants(identity, now_ms)
    }

    /// Returns the identity of an API key, a JWT or an agent's token. Only the table can tell
    /// whether it is still valid.
    pub(crate) async fn identity_of_token(&self, token: &str) -> Result<Identity, Refusal> {
        if token.starts_with(AGENT_TOKEN_PREFIX) {
            return self
                .access
                .agents
                .log_in(&self.table.engine, self.from, token)
                .await;
        }
        match Identity::of_api_key(token) {
            Some(identity) => Ok(identity),
            None => {
                self.access
                    .tokens
                    .verify(token, &self.access.settings)
                    .await
            }
        }
    }

    fn entry(
        &self,
        kind: EntryKind,
        principal: &str,
        height: Height,
        result: Result<String, Refusal>,
    ) -> Entry {
        let Self {
            listener,
            from,
            method,
            ..
        } = *self;
        let principal = principal.to_owned();
        let object = String::new();
        let tenant = String::new();
        Entry {
            kind,
            listener,
            from,
            principal,
            method,
            object,
            tenant,
            height,
            result,
        }
    }

    /// Records that a client has shown no valid credential, and returns the refusal.
    pub(crate) fn refuse_login(&self, principal: &str, refusal: Refusal) -> Refusal {
        let height = self.table.engine.certified.borrow().height;
        let entry = self.entry(EntryKind::Login, principal, height, Err(refusal.clone()));
        self.access.recorder.record(entry).err().unwrap_or(refusal)
    }

    /// Checks the identity, the rate and the method's needs. `is_login` says that the connection
    /// has not shown this credential before.
    pub(crate) async fn authorize(
        self,
        identity: Arc<Identity>,
        is_login: bool,
        client: ItemSender,
        needs: Needs,
        object: String,
    ) -> Result<(Rights, Checked), Refusal> {
        self.access.recorder.check_writable()?;
        let Loaded { height, table, .. } = self.table.current().await?;
        let principal = &identity.principal;
        let grants = self
            .grants(&table, &identity)
            .map_err(|refusal| self.refuse_login(principal, refusal))?;

        let recorder = &self.access.recorder;
        if let Err(refusal) = self.access.limit_rate(&identity) {
            recorder.record(self.entry(
                EntryKind::Decision,
                principal,
                height,
                Err(refusal.clone()),
            ))?;
            return Err(refusal);
        }
        if is_login && let Some(credential) = credential_name(&identity) {
            recorder.record(self.entry(
                EntryKind::Login,
                principal,
                height,
                Ok(credential.into()),
            ))?;
        }

        // A client without any right must not fill the log with objects of its choice.
        let object = if grants.0.is_empty() {
            String::new()
        } else {
            object
        };
        let object = Mutex::new(object);
        let is_recorded = AtomicBool::new(false);
        let request = Arc::new(Request {
            caller: self,
            identity,
            client,
            object,
            is_recorded,
        });
        let rights = Rights { request, needs };
        let checked = Checked { height, grants };
        rights.check_needs(&checked)?;
        Ok((rights, checked))
    }
}

fn credential_name(identity: &Identity) -> Option<&'static str> {
    match identity.credential {
        Credential::Issued { .. } if identity.principal.starts_with("user:") => Some("token"),
        Credential::Issued { .. } => Some("certificate"),
        Credential::ApiKey(_) => Some("API key"),
        Credential::Agent(_) => Some("agent's key"),
        Credential::Local(_) => None,
    }
}

impl Rights {
    pub(crate) fn identity(&self) -> &Identity {
        &self.request.identity
    }

    /// Returns the name under which the request counts in queues and budgets.
    pub(crate) fn client(&self) -> ItemSender {
        self.request.client
    }

    pub(crate) fn access(&self) -> &Access {
        &self.request.caller.access
    }

    pub(crate) fn recorder(&self) -> &Recorder {
        &self.access().recorder
    }

    /// Names the object of the request for the audit log.
    pub(crate) fn set_object(&self, object: String) {
        *lock(&self.request.object) = object;
    }

    /// Returns the rights of the same request with other needs, which depend on an argument.
    pub(crate) fn with_needs(&self, needs: Needs) -> Self {
        Self {
            request: Arc::clone(&self.request),
            needs,
        }
    }

    /// Returns the client's current grants, or records why the request may not go on.
    pub(crate) async fn check(&self) -> Result<Checked, Refusal> {
        let Request {
            caller, identity, ..
        } = &*self.request;
        let Loaded { height, table, .. } = caller.table.current().await?;
        let grants = caller
            .grants(&table, identity)
            .map_err(|refusal| self.refuse(height, refusal))?;
        let checked = Checked { height, grants };
        self.check_needs(&checked)?;
        Ok(checked)
    }

    /// Records a refusal that no grant has decided, and returns the refusal to answer with.
    pub(crate) fn refuse(&self, height: Height, refusal: Refusal) -> Refusal {
        self.record(EntryKind::Decision, height, "", Err(refusal.clone()))
            .err()
            .unwrap_or(refusal)
    }

    fn check_needs(&self, checked: &Checked) -> Result<(), Refusal> {
        match self
            .needs
            .iter()
            .find(|(permission, label)| !checked.grants.allow(*permission, *label))
        {
            Some((permission, label)) => self.decide(checked, *permission, *label),
            None => Ok(()),
        }
    }

    /// Waits until the request may not go on, and returns the reason.
    pub(crate) async fn ended(&self) -> Refusal {
        let mut ticks = interval_at(Instant::now() + RECHECK_INTERVAL, RECHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            if let Err(refusal) = self.check().await {
                return refusal;
            }
        }
    }

    /// Checks the rights again, and decides about the named object.
    pub(crate) async fn require(
        &self,
        permission: Permission,
        label: Label<'_>,
        object: &str,
    ) -> Result<(), Refusal> {
        self.set_object(object.to_owned());
        self.decide(&self.check().await?, permission, label)
    }

    /// Decides about the object of the request, and records the decision.
    pub(crate) fn decide(
        &self,
        checked: &Checked,
        permission: Permission,
        label: Label<'_>,
    ) -> Result<(), Refusal> {
        let decision = checked.grants.decide(permission, label);
        let tenant = match &decision {
            Ok(deciding) if label == Label::Common => deciding.grant.tenant.as_str(),
            _ => label.tenant(),
        };
        let is_bridge = decision
            .as_ref()
            .is_ok_and(|deciding| deciding.grant.role.as_str() == BRIDGE_ROLE);
        let kind = if is_bridge && self.is_poll(permission) {
            EntryKind::Poll
        } else {
            EntryKind::Decision
        };
        self.record(
            kind,
            checked.height,
            tenant,
            decision.clone().map(ToString::to_string),
        )?;
        decision.map(drop)
    }

    /// A poll reads no row of a tenant, which would need another permission.
    fn is_poll(&self, permission: Permission) -> bool {
        let Request { caller, object, .. } = &*self.request;
        permission == Permission::Chain
            && matches!(
                (caller.method, lock(object).as_str()),
                ("GetStatus", _) | ("Rows", ROWS_BY_KEY)
            )
    }

    /// Records that the client may call the method, unless the handler has recorded a decision
    /// about its object.
    pub(crate) fn record_call(&self, checked: &Checked) -> Result<(), Refusal> {
        match self.needs.first() {
            _ if self.request.is_recorded.load(Ordering::Relaxed) => Ok(()),
            Some((permission, label)) => self.decide(checked, *permission, *label),
            None => {
                let (tenant, reason) = match self.identity().agent() {
                    Some(agent) => (tenant_of(&agent.path), "an agent may make this call"),
                    None => ("", "the method needs no permission"),
                };
                self.record(
                    EntryKind::Decision,
                    checked.height,
                    tenant,
                    Ok(reason.into()),
                )
            }
        }
    }

    fn record(
        &self,
        kind: EntryKind,
        height: Height,
        tenant: &str,
        result: Result<String, Refusal>,
    ) -> Result<(), Refusal> {
        let Request {
            caller,
            identity,
            object,
            is_recorded,
            ..
        } = &*self.request;
        is_recorded.store(true, Ordering::Relaxed);
        let object = lock(object).clone();
        let entry = caller.entry(kind, &identity.principal, height, result);
        self.recorder().record(Entry {
            object,
            tenant: tenant.to_owned(),
            ..entry
        })
    }
}
