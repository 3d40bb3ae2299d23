//! Tests the operation of node processes.

mod cards;
mod first_changes;
mod tls;
mod upgrade;
