//! Binds the API's listen addresses. A loopback address is open to all local processes. Any other
//! address requires TLS with a client CA, and the node refuses to start without it.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};

use cybermesh_engine::EngineHandle;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::listen::{ApiSettings, open};
use cybermesh_service::tls::{KeyExchange, PROTOCOL, TlsSettings};
use cybermesh_state::StateError;
use prometheus::Registry;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::AddressFilter;
use crate::access::{Access, AccessSettings, TableCache};
use crate::agents::AgentFeed;
use crate::audit::Recorder;
use crate::authorize::Authorizer;
use crate::metered::Protocol;
use crate::query::feed::Feed;
use crate::query::{AnsweringNode, Queries};
use crate::reads::ReadPool;
use crate::reads::queues::Searches;
use crate::runtime::lock;
use crate::transport::acceptor::Acceptor;
use crate::transport::budget::ApiBudget;
use crate::transport::connection::Incoming;
use crate::transport::metrics::Metrics;
use crate::transport::slots::{ServiceLimits, Slots};

/// The limit of 256 connections allows one for every client process of a large site. Agents have
/// 2,048 more.
pub(crate) const GRPC: ServiceLimits = ServiceLimits {
    setting: "api.listen",
    slots: 256,
    agents: 2048,
    pending: 256,
    // The closing cuts off the last refusal, so a client that merely lacks its grant must rarely get
    // that far.
    pending_answers: 128,
    protocols: &[PROTOCOL],
};

/// A bound socket that does not accept connections yet.
pub struct Listener {
    tcp: TcpListener,
    address: SocketAddr,
    service: ServiceLimits,
    filter: AddressFilter,
    tls: Option<TlsAcceptor>,
    shared: Shared,
}

/// The parts of a running server that do not depend on its protocol.
pub(crate) struct Serving {
    pub(crate) queries: Queries,
    pub(crate) authorizer: Authorizer,
    /// The accepted connections. Dropping the stream closes the listening socket.
    pub(crate) incoming: Incoming,
    /// The error of a damaged store, which stops the server.
    pub(crate) fatal_error: watch::Receiver<Option<StateError>>,
    /// The flag that ends all streams.
    pub(crate) shutdown: watch::Sender<bool>,
}

/// The access control, memory budget, queues of searches, key exchange, metrics and agents' feed
/// that the gRPC and HTTP servers of a node have in common.
#[derive(Clone)]
pub struct Shared {
    access: Arc<Access>,
    budget: Arc<ApiBudget>,
    searches: Arc<Searches>,
    key_exchange: KeyExchange,
    metrics: Metrics,
    /// The feed, while a server uses it.
    feed: Arc<Mutex<Weak<AgentFeed>>>,
}

impl Shared {
    /// Checks the settings. The servers write their logins, decisions and refusals to `recorder`.
    pub fn new(settings: AccessSettings, recorder: Recorder) -> Result<Self, Refusal> {
        Ok(Self {
            budget: ApiBudget::new(recorder.clone()),
            searches: Arc::new(Searches::new()),
            access: Arc::new(Access::new(settings, recorder)?),
            key_exchange: KeyExchange::default(),
            metrics: Metrics::new(&Registry::new()),
            feed: Arc::default(),
        })
    }

    /// Publishes the metrics of the listeners that are bound afterwards.
    #[must_use]
    pub fn with_metrics(self, registry: &Registry) -> Self {
        Self {
            metrics: Metrics::new(registry),
            ..self
        }
    }

    /// Replaces the default key exchange of TLS.
    #[must_use]
    pub fn with_key_exchange(self, key_exchange: KeyExchange) -> Self {
        Self {
            key_exchange,
            ..self
        }
    }
}

/// Binds the gRPC address. The node binds early, so that a bad setting fails the start before other
/// components run.
pub async fn bind(settings: &ApiSettings, shared: &Shared) -> Result<Listener, Refusal> {
    bind_service(settings, &GRPC, shared).await
}

/// Validates the settings and binds the address of a service.
pub(crate) async fn bind_service(
    settings: &ApiSettings,
    service: &ServiceLimits,
    shared: &Shared,
) -> Result<Listener, Refusal> {
    let listen = settings.listen;
    let setting = service.setting;
    settings.check(setting)?;

    // Agents have no certificate, so `authorize` decides what a client without one gets.
    let server = |tls: &TlsSettings| tls.server(service.protocols, false, shared.key_exchange);
    let tls = settings.tls.as_ref().map(server).transpose()?;

    let bind_error =
        |cause: io::Error| Refusal::new(Code::ConfigField, format!("{setting} {listen}: {cause}"));
    let tcp = open(listen).map_err(bind_error)?;
    let address = tcp.local_addr().map_err(bind_error)?;
    let tls = tls.map(|config| TlsAcceptor::from(Arc::new(config)));
    let filter = AddressFilter::default();
    Ok(Listener {
        tcp,
        address,
        service: *service,
        filter,
        tls,
        shared: shared.clone(),
    })
}

impl Listener {
    /// Returns the bound address, including the actual port.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Limits the addresses of the clients.
    #[must_use]
    pub fn with_filter(self, filter: AddressFilter) -> Self {
        Self { filter, ..self }
    }

    /// Starts to accept connections, and connects the calls with the engine.
    pub(crate) fn start(
        self,
        engine: EngineHandle,
        node: AnsweringNode,
        protocol: Protocol,
    ) -> Serving {
        let (failed, fatal_error) = watch::channel(None);
        let table = Arc::new(TableCache::new(engine.clone(), failed.clone()));
        let access = Arc::clone(&self.shared.access);
        let authorizer = Authorizer {
            protocol,
            access,
            table: Arc::clone(&table),
        };

        let agents = self.agent_feed(&engine);
        let reads = Arc::new(ReadPool::new(
            engine,
            Arc::clone(&self.shared.searches),
            failed,
        ));
        let feed = Arc::new(Feed::new(Arc::clone(&reads), protocol));
        let shutdown = watch::Sender::new(false);
        let queries = Queries {
            node,
            reads,
            feed,
            agents,
            shutdown: shutdown.subscribe(),
        };
        Serving {
            queries,
            authorizer,
            incoming: self.accept(table),
            fatal_error,
            shutdown,
        }
    }

    /// Returns the node's one feed for agents.
    fn agent_feed(&self, engine: &EngineHandle) -> Arc<AgentFeed> {
        let mut known = lock(&self.shared.feed);
        let parts = &self.shared.metrics.agent_parts;
        let feed = known
            .upgrade()
            .unwrap_or_else(|| Arc::new(AgentFeed::new(engine.clone(), parts.clone())));
        *known = Arc::downgrade(&feed);
        feed
    }

    /// Starts the acceptor and returns its connections.
    fn accept(self, table: Arc<TableCache>) -> Incoming {
        let Self {
            service,
            filter,
            tls,
            shared:
                Shared {
                    access,
                    budget,
                    metrics,
                    ..
                },
            ..
        } = self;
        // The queue fits every connection, because a connection that waited for the queue could be
        // evicted.
        let (accepted, connections) = mpsc::channel(service.connections());
        let recorder = access.recorder.clone();
        let slots = Arc::new(Slots::new(service, recorder.clone(), &metrics));
        let mut tasks = JoinSet::new();
        tasks.spawn(Arc::clone(&slots).watch(Arc::clone(&table)));
        let acceptor = Acceptor {
            listener: service.setting,
            filter,
            tls,
            slots,
            table,
            budget,
            recorder,
            metrics,
        };
        tasks.spawn(acceptor.run(self.tcp, accepted));
        Incoming {
            connections,
            _acceptor: tasks,
        }
    }
}
