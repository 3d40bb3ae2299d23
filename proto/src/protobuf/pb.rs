//! The generated messages, as the `.proto` files document them.

#![allow(missing_docs, clippy::all)]

/// Package `cybermesh`.
pub mod cybermesh {
    /// Events.
    pub mod event {
        /// Version 1.
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/cybermesh.event.v1.rs"));
        }
    }
    /// Governance transactions, redrives and outbound records.
    pub mod control {
        /// Version 1.
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/cybermesh.control.v1.rs"));
        }
    }
}
pub use cybermesh::{control, event};
