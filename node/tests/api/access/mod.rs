//! Tests access control through the sockets of a node with real stores, executor and keys.

mod agents;
mod analysis;
mod answers;
mod attacks;
mod bridge;
pub mod client;
mod connections;
pub mod console;
mod credentials;
mod enrolment;
mod haul;
mod history;
mod issuer;
mod lists;
mod log;
mod logins;
mod model;
mod neighbours;
mod proofs;
mod reads;
mod rounds;
mod routes;
mod search;
mod search_model;
pub mod server;
mod streams;
mod table;
