//! Ports that are free on loopback.

use std::net::{Ipv4Addr, TcpListener};

/// 10 ports for a node, of which four are used.
const PORTS_PER_NODE: u16 = 10;
/// 400 ports to the next try: clusters of some nodes stay apart.
const PORT_STEP: u16 = 400;

/// The first of enough free ports for so many nodes, from a wish on. Somebody else may take them before the nodes do; their start
/// then says so.
pub fn free(preferred: u16, nodes: u16) -> Option<u16> {
    let count = nodes.checked_mul(PORTS_PER_NODE)?;
    let tries = (0..20_u16).filter_map(|number| preferred.checked_add(number.checked_mul(PORT_STEP)?));
    tries.filter(|first| first.checked_add(count).is_some()).find(|first| {
        (0..count).filter(|offset| offset % PORTS_PER_NODE < 4).all(|offset| is_free(first + offset))
    })
}

fn is_free(port: u16) -> bool {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}
