//! Tests that a key which has ended frees the rows of its streams.

use cybermesh_effects::system_items::revoke;
use cybermesh_model::rows::Space;
use cybermesh_proto::Code;
use cybermesh_proto::message::pb::control::v1::RevokeKey;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::event::v1::Event;

use crate::site::{EVE, HOUR, SECOND, Site, account};

/// Counts the rows of streams, bitmaps, marks and usage.
fn rows(site: &Site) -> [usize; 4] {
    [Space::Streams, Space::Chunks, Space::Marks, Space::Usage]
        .map(|space| site.chain.rows(space).len())
}

/// Gives a stream two bitmaps and a row of marks. Returns its first event.
fn begin_stream(site: &mut Site, name: &str, stream: u32) -> Event {
    let events = [1, 5000].map(|seq| Event {
        stream,
        seq,
        ..site.event(name, EVE)
    });
    assert_eq!(site.send(&events), [Code::EventApplied; 2]);
    events[0].clone()
}

#[test]
fn revoked_key_loses_one_stream_after_another_and_its_events_stay_refused() {
    let mut site = Site::with("weight: 1");
    let applied = begin_stream(&mut site, "det", 0);
    begin_stream(&mut site, "det", u32::MAX);
    begin_stream(&mut site, "det-2", 0);
    site.govern(revoke(account("det").kid()));

    site.wait(23 * HOUR);
    assert_eq!(rows(&site), [3, 6, 3, 2]);
    // A second revocation must not queue the streams again.
    site.govern(Action::RevokeKey(RevokeKey {
        kid: account("det").kid().0.as_bytes().to_vec(),
        stolen: true,
    }));

    site.wait(HOUR);
    assert_eq!(rows(&site), [2, 4, 2, 2]);
    site.wait(10 * SECOND);
    assert_eq!(rows(&site), [1, 2, 1, 1]);
    assert_eq!(site.chain.rows(Space::Due), []);

    assert_eq!(site.send(&[applied]), [Code::AuthnDenyRevoked]);
    assert_eq!(rows(&site), [1, 2, 1, 1]);
}

#[test]
fn block_deletes_at_most_four_streams() {
    let mut site = Site::with("weight: 1");
    let names = ["det", "det-2", "sole", "edge", "mute"];
    for name in names {
        begin_stream(&mut site, name, 0);
    }
    for name in names {
        site.govern(revoke(account(name).kid()));
    }

    site.wait(25 * HOUR);
    assert_eq!(rows(&site)[0], 1);
    site.wait(SECOND);
    assert_eq!(rows(&site), [0; 4]);
}
