//! Tests the keys of rows.

use cybermesh_model::rows::Space;
use cybermesh_model::rows::keys::{by_name, covering, name_of, requested_rule, score, subtree};
use cybermesh_model::subject::Subject;
use cybermesh_proto::state_proof::{scope_of, subtree_of};

#[test]
fn an_address_is_covered_by_itself_and_all_its_prefixes() {
    let names = |kind, value| {
        let all = covering(&Subject::parse(kind, value).unwrap());
        all.iter()
            .map(|subject| format!("{} {}", subject.kind.as_str(), subject.value.as_str()))
            .collect::<Vec<_>>()
    };
    let address = names("ip", "10.0.0.5");
    assert_eq!(address.len(), 33);
    assert_eq!(
        address[..3],
        ["ip 10.0.0.5", "cidr 10.0.0.4/31", "cidr 10.0.0.4/30"]
    );
    assert_eq!(address.last().unwrap(), "cidr 0.0.0.0/0");
    assert_eq!(names("cidr", "10.0.0.0/31").len(), 32);
    assert_eq!(names("ip", "2001:db8::1").len(), 129);
    assert_eq!(names("host", "a.example"), ["host a.example"]);
    assert_eq!(
        names("host", "c.b.a.example"),
        [
            "host c.b.a.example",
            "host *.b.a.example",
            "host *.a.example"
        ]
    );
    assert_eq!(
        names("host", "*.b.a.example"),
        ["host *.b.a.example", "host *.a.example"]
    );
}

#[test]
fn a_key_begins_with_its_space_and_scope() {
    let eve = Subject::parse("user", "eve").unwrap();
    for key in [score("acme", &eve), requested_rule(&eve, "acme", 3)] {
        assert_eq!(scope_of(&key), Some("acme"));
    }
    assert_eq!(
        subtree_of(&score("acme", &eve)),
        Some(subtree(Space::Subjects, "acme").as_slice())
    );
    assert_eq!(scope_of(&by_name(Space::Principals, "acme")), Some("*"));
    assert_eq!(name_of(&by_name(Space::Principals, "acme")), b"acme");
}
