//! A link: the streams of a connection, what goes over them, and who writes when a peer has two connections.

mod close_timeout;
mod frame;
mod handler;
mod state;
mod tasks;

pub(crate) use close_timeout::CloseTimeout;
pub(crate) use frame::{Lane, Violation};
pub(crate) use handler::{Event as StreamEvent, HandlerEvent, Streams};
pub(crate) use state::{Connection, Link};
pub(crate) use tasks::{Reader, StreamEnd, StreamKey, Writer};
