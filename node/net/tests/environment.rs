//! Tests the preconditions of starting a network. The file has a single test, because the preconditions are
//! process-wide.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, missing_docs)]

mod common;

use std::process::Command;
use std::sync::Arc;

use cybermesh_net::{NetError, Settings, start};
use cybermesh_proto::{ChainId, Digest};
use prometheus::Registry;

use common::keys;

const NAME: &str = "a_process_without_a_tls_provider_or_with_a_key_log_starts_no_network";

fn attempt() -> NetError {
    let settings = Settings {
        chain: ChainId(Digest::new([1; 32])),
        listen: Vec::new(),
        network_key: keys(0).network_seed().unwrap(),
        signer: Arc::new(keys(0)),
        known: Vec::new(),
        observers: Vec::new(),
        advertise: None,
        address_file: None,
        announce_loopback: false,
        allowed_ips: Default::default(),
        require_post_quantum: true,
    };
    start(settings, &Registry::new(), Vec::new()).err().unwrap()
}

#[test]
fn a_process_without_a_tls_provider_or_with_a_key_log_starts_no_network() {
    if std::env::var_os("SSLKEYLOGFILE").is_none() {
        assert!(matches!(attempt(), NetError::Provider));
        // Environment variables are process-wide, so the second case runs in a child process.
        let test = std::env::current_exe().unwrap();
        let asked =
            Command::new(test).args(["--exact", NAME]).env("SSLKEYLOGFILE", "/dev/null").output().unwrap();
        assert!(asked.status.success(), "{}", String::from_utf8_lossy(&asked.stdout));
    } else {
        rustls::crypto::aws_lc_rs::default_provider().install_default().unwrap();
        assert!(matches!(attempt(), NetError::KeyLog));
    }
}
