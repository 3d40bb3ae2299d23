//! A node of CyberMesh: everything around the engine that makes a running validator or observer. [`run::start`] is
//! the entry point. No client depends on this crate.
//!
//! | modules | content |
//! |---|---|
//! | [`run`], [`config`], [`home`] | the start of a node, its settings and its directory |
//! | [`api`], `chain` | gRPC and HTTP, and the proven reads that both use |
//! | [`console`] | the pages for a browser, and the server of `cybermesh console` |
//! | [`access`] | principals, and the rights of a request |
//! | [`health`], [`admin`] | the node's checks and history, and the port for metrics and probes |
//! | `telemetry` | the metrics and traces of certified blocks |
//! | [`audit`] | the node's audit log |
//! | `reports` | a validator's reports to the chain |
//! | [`snapshot`] | snapshot files |

pub mod admin;
pub mod config;
pub mod health;
pub mod home;
pub mod run;
pub mod snapshot;
mod telemetry;
