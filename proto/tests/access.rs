//! Tests what a grant covers.

use cybermesh_proto::access::{Grant, Label};
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::wire::{List, Text};

fn of_types(patterns: &[&str]) -> Grant {
    let types = List::truncated(patterns.iter().map(|pattern| Text::new(pattern).unwrap()));
    Grant {
        types,
        ..Grant::unlimited(Text::new("viewer").unwrap())
    }
}

#[test]
fn grant_with_types_covers_only_these_types_and_never_everything() {
    let types = [
        "Login.Fail.v1",
        "Login.Fail.v12",
        "Logins.Fail.v1",
        "Rule.Deny.v1",
        "Source.Report.v1",
    ];
    let events = types.map(|name| Event {
        r#type: name.into(),
        ..Event::default()
    });
    for (grant, expected) in [
        (of_types(&[]), [true; 5]),
        (
            of_types(&["Login.Fail.v1"]),
            [true, false, false, false, false],
        ),
        (
            of_types(&["Login.*", "Rule.*"]),
            [true, true, false, true, false],
        ),
        (of_types(&["*"]), [true, true, true, false, true]),
    ] {
        assert_eq!(
            events
                .each_ref()
                .map(|event| grant.covers(Label::of(event))),
            expected,
            "{grant}"
        );
        assert_eq!(
            grant.covers(Label::Everything),
            grant.types.is_empty(),
            "{grant}"
        );
    }
}
