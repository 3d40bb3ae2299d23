//! The table of all settings: the one place that names them. Types, defaults, documentation and example follow from it.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use cybermesh_proto::ChainId;

use super::value::{Bounded, Form, Hex32, Host, Key, Levels, LogFormat, Origin, Pairs, Peers, Values};
use crate::setup::SetupError;

macro_rules! settings {
    ($($(#[doc = $about:literal])+ $section:ident: $Section:ident {
        $($(#[doc = $doc:literal])+ $key:ident: $type:ty = $default:literal;)+
    })+) => {
        /// All settings of a node.
        #[derive(Clone, Debug)]
        pub struct Config {
            $($(#[doc = $about])+ pub $section: $Section,)+
            values: Values,
        }

        $($(#[doc = $about])+
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub struct $Section { $($(#[doc = $doc])+ pub $key: $type,)+ })+

        /// Every key there is, in the order of its section.
        pub const KEYS: &[Key] = &[$($(Key {
            section: stringify!($section),
            name: concat!(stringify!($section), ".", stringify!($key)),
            meaning: concat!($($doc, "\n"),+),
            default: $default,
            form: Form::of::<$type>(),
        },)+)+];

        impl Config {
            pub(super) fn read(values: Values) -> Result<Self, SetupError> {
                Ok(Self {
                    $($section: $Section {
                        $($key: values.read(concat!(stringify!($section), ".", stringify!($key)), $default)?,)+
                    },)+
                    values,
                })
            }
        }
    };
}

settings! {
    /// The chain that the node belongs to.
    chain: Chain {
        /// The genesis hash that this node trusts. `genesis.cbor` must have it.
        genesis: Option<ChainId> = "";
        /// The number of validators that decide. Needless: it follows from their number, and any other is refused.
        quorum: Option<Bounded<1, 128>> = "";
    }
    /// The node's own keys.
    keys: Keys {
        /// The key file, from the home's folder.
        file: PathBuf = "keys/validator.key";
        /// A file whose first line is the passphrase of the key file, if that is sealed.
        passphrase_file: Option<PathBuf> = "";
    }
    /// Links to the other validators.
    network: Network {
        /// Where peers reach this node.
        listen: SocketAddr = "127.0.0.1:7400";
        /// Where this node reaches the others: name in the genesis, or network key, = host and port.
        peers: Peers = "";
        /// Network keys of peers that may listen without being validators.
        observers: Vec<Hex32> = "";
        /// Refuse links whose key exchange is not post-quantum.
        require_post_quantum: bool = "true";
    }
    /// The API for clients (gRPC). Any address but loopback needs all three files.
    api: Api {
        /// Where clients reach this node.
        listen: SocketAddr = "127.0.0.1:7401";
        /// Certificate chain of the API (PEM).
        tls_certificate: Option<PathBuf> = "";
        /// Private key of that certificate (PEM).
        tls_key: Option<PathBuf> = "";
        /// The authority whose certificates clients must show (PEM).
        client_ca: Option<PathBuf> = "";
    }
    /// The same answers over HTTP, and streams of what happens. Files of TLS are those of the API.
    http: Http {
        /// Where clients reach it.
        listen: SocketAddr = "127.0.0.1:7402";
    }
    /// Apache Kafka, on chains whose genesis names it as their bus.
    kafka: Kafka {
        /// Where brokers are reached; one is enough to find the others.
        brokers: Vec<Host> = "";
        /// Further settings by the names of librdkafka, security above all: `security.protocol`, `sasl.username`, `ssl.ca.location`.
        client: Pairs = "";
        /// A file whose first line is the password of SASL.
        password_file: Option<PathBuf> = "";
        /// A file whose first line is the passphrase of the client's private key.
        key_password_file: Option<PathBuf> = "";
        /// Other secrets of the client: the name of librdkafka = a file whose first line is the value.
        secret_files: Pairs = "";
    }
    /// Metrics and health, for machines of the operator only: no access control.
    admin: Admin {
        /// Where `/metrics`, `/livez` and `/readyz` are.
        listen: SocketAddr = "127.0.0.1:7403";
    }
    /// What the node says of itself, on standard error.
    log: Log {
        /// `error`, `warn`, `info`, `debug`, `trace` or `off`; of libraries errors only, unless they are named: `info,libp2p=warn`.
        level: Levels = "info";
        /// `json`, or `text` for people.
        format: LogFormat = "json";
        /// A file that keeps what peers say about agreement, byte by byte, for tests of whole clusters.
        capture: Option<PathBuf> = "";
    }
    /// The log of refused connections, `data/audit`.
    audit: Audit {
        /// Size at which the log of refused connections begins a new file, in MiB.
        file_mib: Bounded<1, 4_096> = "16";
        /// How many full files of that log are kept; older ones are deleted.
        files_kept: Bounded<1, 256> = "8";
    }
    /// Memory of the stores.
    storage: Storage {
        /// Cache of the tables of all stores together, in MiB; the tree of the state may have three quarters as much again.
        cache_mib: Bounded<8, 65_536> = "64";
        /// Rows not written to tables yet, in MiB for each store.
        buffer_mib: Bounded<2, 4_096> = "32";
    }
    /// Times of agreement. None of them can make it unsafe; they should be alike on all nodes.
    core: Core {
        /// The most a view takes from the moment that work waits, in ms, before it is given up.
        base_ms: Bounded<50, 60_000> = "400";
        /// The most a view takes when nothing waits, in ms: more than `idle_block_ms` and `settling_block_ms` together.
        base_idle_ms: Bounded<100, 600_000> = "15000";
        /// The most a view ever takes, in ms: above the worst fetch and check of a full block.
        timeout_max_ms: Bounded<1_000, 600_000> = "20000";
        /// When a leader proposes an empty block although nothing waits for one, in ms.
        idle_block_ms: Bounded<10, 60_000> = "10000";
        /// The same until everything that was submitted is decided, certified and published, in ms.
        settling_block_ms: Bounded<10, 60_000> = "1000";
        /// Pause between sending a timeout or an attestation again, in ms.
        resend_ms: Bounded<10, 60_000> = "250";
        /// Pause between heartbeats, in ms.
        heartbeat_ms: Bounded<10, 60_000> = "1000";
        /// How many threads check the signatures of batches.
        workers: Bounded<1, 64> = "1";
    }
}

impl Config {
    /// Which layer gave the value of a key.
    #[must_use]
    pub fn origin(&self, name: &str) -> Origin {
        self.values.origin(name)
    }

    /// The value of a key as text, as a variable of the environment would give it; empty for none.
    #[must_use]
    pub fn text(&self, key: &Key) -> String {
        self.values.text(key.name).unwrap_or(key.default).to_owned()
    }
}

impl Core {
    /// The same as the core takes them; `anchor_lag` is the genesis's.
    #[must_use]
    pub fn consensus_config(&self, anchor_lag: u32) -> cybermesh_consensus::Config {
        let ms = |number: u64| Duration::from_millis(number);
        cybermesh_consensus::Config {
            base: ms(self.base_ms.get()),
            base_idle: ms(self.base_idle_ms.get()),
            timeout_max: ms(self.timeout_max_ms.get()),
            idle_block: ms(self.idle_block_ms.get()),
            settling_block: ms(self.settling_block_ms.get()),
            resend: ms(self.resend_ms.get()),
            heartbeat: ms(self.heartbeat_ms.get()),
            anchor_lag: u64::from(anchor_lag),
            ..cybermesh_consensus::Config::default()
        }
    }
}
