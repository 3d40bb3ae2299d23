//! The stores that gateways and forwarders share.
//!
//! | module | content |
//! |---|---|
//! | [`dead_file`] | the files with their dead letters |
//! | [`persons`] | the secrets behind pseudonyms |
//! | [`redis`] | the connection to Redis, for that store and for sources and sinks |

pub mod dead_file;
pub mod persons;
pub mod redis;
