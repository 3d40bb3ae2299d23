//! Tests the checks that no message can reach, because the decoder makes them too.

use cybermesh_consensus::invariants::extends;
use cybermesh_fixtures::chain::Chain;
use cybermesh_fixtures::cluster;
use cybermesh_proto::consensus::Header;
use cybermesh_proto::keys::Scheme;
use cybermesh_proto::{BlockId, Digest};

#[test]
fn r2_header_that_differs_from_its_qc_in_any_field_does_not_extend_it() {
    let members = cluster::members("node", 4);
    let chain = Chain::new(cluster::genesis(&members, Scheme::Ed25519, &[]), members);
    let qc = &chain.high_qc;
    let child = Header {
        view: qc.view.next(),
        ..chain.header()
    };
    assert!(extends(&child, qc));

    assert!(!extends(
        &Header {
            parent: BlockId(Digest::ZERO),
            ..child.clone()
        },
        qc
    ));
    assert!(!extends(
        &Header {
            height: child.height.next(),
            ..child.clone()
        },
        qc
    ));
    assert!(!extends(
        &Header {
            qc_hash: Digest::ZERO,
            ..child.clone()
        },
        qc
    ));
    assert!(!extends(
        &Header {
            epoch: child.epoch.next(),
            ..child.clone()
        },
        qc
    ));
    assert!(!extends(
        &Header {
            view: qc.view,
            ..child
        },
        qc
    ));
}
