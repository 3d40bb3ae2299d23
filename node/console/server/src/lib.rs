//! Serves the console: the pages of `node/console/web/`, and the WebAssembly module that verifies
//! proofs in the browser.
//!
//! A node uses only [`page`]. A [`Console`] runs on the analyst's machine. It also forwards the
//! pages' reads to a node, and signs their actions with an operator's key (ADR 0074).
//!
//! **Guarantees.** The pages contain no data of the chain, and are the same in every node of one
//! build. A content security policy confines them to their own origin. The key signs only events
//! that this crate has built and previewed.
//!
//! **Limits.** A binary that was built before `scripts/wasm.sh` has run lacks the module and
//! `verify.html`. The demo's binary reads the module from a file instead, as soon as that exists.
//! Sessions and actions do not survive a restart.
//!
//! | module | job |
//! |---|---|
//! | `files`, `offline`, `pages` | embed, assemble and serve the files |
//! | `server`, `admission` | route requests, and exchange one-time codes for sessions |
//! | `proxy` | forwards reads |
//! | `plan` | turns a request into events and their preview |
//! | `actions` | keeps previews, and signs the confirmed ones |

mod actions;
mod admission;
mod files;
mod offline;
mod pages;
mod plan;
mod proxy;
mod server;

pub use actions::OperatorKey;
pub use admission::code_of_running;
pub use offline::verify_page;
pub use pages::page;
pub use server::Console;
