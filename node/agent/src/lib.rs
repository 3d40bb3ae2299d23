//! The agent: it follows the proven rules of its scopes, enforces them on a host, and acknowledges
//! them.
//!
//! **Promises.** The outputs get only the complete rules of one certified height, and never those
//! of a lower height than before. The rules stay active without a node, after the agent ends, and
//! across its restarts.
//!
//! **Refusals.** The agent leaves a node that omits, alters or adds a rule, hides a scope, falls
//! silent, or falls behind the others. Acknowledgements go to whichever node gets them decided.
//!
//! **Limit.** While all nodes that the agent can reach withhold a change, the agent enforces the
//! older rules.
//!
//! | modules | content |
//! |---|---|
//! | `ticket`, `secret`, `membership`, `enrolment`, `setup` | the ticket, the keys, and the way into the chain |
//! | `follower` | the pure logic: rounds become rules |
//! | `link`, `acknowledger` | the connections to the nodes |
//! | [`effective`], [`outputs`] | the rules that win, and the kernel, files and lists that get them |
//! | `home`, `stored`, `status` | the files |
//! | `args`, `run`, `enforcer`, `host`, `metrics` | the start, the main loop, and the commands on the host |
//!
//! `docs/reference/agent.md` describes the protocol and the home.

mod acknowledger;
mod args;
pub mod effective;
mod enforcer;
mod enrolment;
mod follower;
mod home;
mod host;
mod link;
mod membership;
mod metrics;
pub mod outputs;
mod report;
mod run;
mod secret;
mod setup;
mod status;
mod stored;
mod ticket;

pub use args::RunArgs;
pub use enrolment::{AFTER_REMOVAL, END_BLOCKS, enrol};
pub use follower::{Follower, RuleSet};
pub use host::HostCommand;
pub use report::Report;
pub use run::run;
pub use secret::SecretKey;
pub use ticket::{Ticket, TicketInfo, TicketNode};
