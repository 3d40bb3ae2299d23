//! The pure logic of the outbound path. Every bridge reads `control.*` back, and decides alone whether it writes.
//!
//! ```text
//!   certified records ─▶ pipeline ─▶ control.* ─▶ verifier ─▶ positions for the node
//!                           ▲                        │
//!                           └─ what is still missing ┘
//! ```
//!
//! A record is *present* once the bridge's verifier has accepted it as the next of its partition. A certified record that
//! is not present is *missing*. One bridge *leads*: it sends each missing record at once. The others send a *probe* if
//! records stall or lag, and lead if their copy is the first on Kafka. A leader yields when a foreign copy comes first.
//!
//! **Guarantees.** A bridge sends the records of a partition in order, from its first missing record, and each after its
//! proof. Crashes and a second leader therefore cause repeats, but no gap. A lying bridge only delays records, as long
//! as an honest bridge can write twice as fast as the chain decides.
//!
//! **Crashes.** Only the [`Position`]s survive a crash. They pass a missing record only with an [`Effect::Passed`].

mod follower;
mod lag;
mod machine;
mod messages;
mod outbox;
mod pipeline;
mod stall;
mod start;
mod track;

pub use machine::Relay;
pub use messages::{Delivery, Effect, End, Input, Loss, Position, Resume, Standing, Takeover};
pub use outbox::{HeightRecords, OutboundRecord, OutboxReader, StoreReadError};
pub use start::Start;
