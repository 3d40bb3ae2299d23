//! The scenarios of `cybermesh-cluster`. Each `run` function starts its own cluster.

pub mod alerts;
pub mod broker_outage;
pub mod byzantine_publisher;
pub mod censoring_validator;
pub mod clock_skew;
pub mod connection_flood;
pub mod disk_faults;
pub mod event_flood;
pub mod gateway_kills;
pub mod governance;
pub mod kafka;
pub mod kills;
pub mod latency;
pub mod leader_kills;
pub mod long_outage;
pub mod missing_acls;
pub mod node_outage;
pub mod paused_publisher;
pub mod steady_load;
pub mod stream_failover;
pub mod stream_fanout;
pub mod topic_changes;
pub mod wrong_password;
