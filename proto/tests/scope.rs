//! Tests scopes, and the paths of agents and sources.

use cybermesh_proto::scope::{
    binds, is_agent_path, is_scope, is_source_name, prefixes, source_of, source_path,
};

#[test]
fn path_of_a_source_is_unambiguous_and_never_that_of_an_agent() {
    let path = source_path("a@b", "ops/eve@example.org", "web-1/sshd").unwrap();
    assert_eq!(
        source_of(path.as_str()),
        Some(("ops/eve@example.org", "web-1/sshd"))
    );
    assert!(!is_agent_path(path.as_str()) && !is_source_name("x@web-1/sshd"));
    assert_eq!(source_of("a@b/edge/fra-7"), None);
}

#[test]
fn scope_is_a_star_or_a_tenant_with_few_short_segments() {
    for valid in [
        "*",
        "acme",
        "Acme Inc.",
        "acme/edge/fra-7.example",
        "a/b/c/d/e/f/g/h",
    ] {
        assert!(is_scope(valid), "{valid}");
    }
    let long = format!("acme/{0}/{0}/{0}", "x".repeat(64));
    for invalid in [
        "",
        "/",
        "*/a",
        "acme/",
        "/acme",
        "acme//a",
        "acme/*",
        "acme/a b",
        "a/b/c/d/e/f/g/h/i",
        &long,
    ] {
        assert!(!is_scope(invalid), "{invalid}");
    }
}

#[test]
fn exactly_the_prefixes_bind_a_path() {
    let scopes = ["*", "a", "ab", "a/b", "a/bc", "a/b/c", "b"];
    for (scope, path) in scopes
        .iter()
        .flat_map(|scope| scopes.map(|path| (*scope, path)))
    {
        assert_eq!(
            binds(scope, path),
            prefixes(path).any(|prefix| prefix == scope),
            "{scope} {path}"
        );
    }
}
