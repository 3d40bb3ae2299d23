//! What every component of CyberMesh needs around its logic: the node, the gateway and the
//! forwarder. The crate knows nothing of consensus, stores or Kafka.
//!
//! | modules | content |
//! |---|---|
//! | [`http`], [`listen`], [`limiter`] | the one HTTP server loop, its ports, and its limit on connections |
//! | [`body`] | the one reader of HTTP bodies |
//! | [`standalone`], [`metrics`] | that loop behind mutual TLS, and on the port for Prometheus |
//! | [`problem`], [`host`] | problem documents, and the refusal of foreign web pages |
//! | [`tls`], [`credentials`] | TLS between our components, and towards other systems |
//! | [`logs`], [`time`], [`files`], [`process`] | the log, the clock, atomic files, runtimes and shutdown |
//! | [`openid`] | requests to an issuer of tokens |
//! | [`traces`] | OpenTelemetry traces of events |
//!
//! A process ends with a [`Failure`], which tells a person what happened and what to do.

#[cfg(not(target_os = "linux"))]
compile_error!(
    "CyberMesh runs only on Linux. On another system, use its containers: `docker compose up`."
);

pub mod body;
pub mod certificates;
pub mod credentials;
mod failure;
pub mod files;
pub mod host;
pub mod http;
pub mod limiter;
pub mod listen;
pub mod logs;
pub mod metrics;
pub mod openid;
pub mod problem;
pub mod process;
mod setup;
pub mod standalone;
pub mod time;
pub mod tls;
pub mod traces;

pub use failure::{EXIT_CLOSED_PIPE, Exit, Failure};
pub use setup::{InvalidValue, toml_error};
