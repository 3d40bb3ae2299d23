//! Serves the console: the pages of `node/console/`, and the WebAssembly module that verifies proofs in the browser.
//!
//! **Guarantees.** The pages contain no data of the chain, and are the same in every node of one build. A content
//! security policy confines them to their own origin.
//!
//! **Limits.** A program that was built before `scripts/wasm.sh` has run lacks the module. Its pages work, but
//! verify nothing, and it has no `verify.html`.
//!
//! - `files` embeds the sources and the module.
//! - `offline` assembles `verify.html`.
//! - `pages` answers the requests for pages, in a node and in `cybermesh console`.
//! - `proxy` is the server of `cybermesh console`, which forwards all other requests to a node.

mod files;
mod offline;
mod pages;
mod proxy;

pub use offline::verify_page;
pub(crate) use pages::page;
pub use proxy::Proxy;
