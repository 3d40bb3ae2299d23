//! The link to one peer: its connections, their streams, and the framing of messages.

mod frame;
mod handler;
mod muxer;
mod state;
mod tasks;
mod unread_frames;

pub(crate) use handler::{HandlerEvent, StreamEvent, Streams};
pub(crate) use muxer::Yamux;
pub(crate) use state::{Connection, Link};
pub(crate) use tasks::{StreamEnd, StreamKey, StreamReader, Writer};
