//! `cybermesh authz apply`: sets roles and grants from a YAML file. Unknown fields and repeated
//! names are refused.

use std::path::Path;

use cybermesh_operator::rights::{RightsFile, Wanted};
use cybermesh_service::{Failure, files};

use crate::shared::motion::Signing;
use crate::terminal::Answer;

/// A file has at most 1 MiB, which holds thousands of grants.
const FILE_BYTES_MAX: usize = 1 << 20;

pub(super) async fn run(file: &Path, signing: &Signing) -> Result<Answer, Failure> {
    let wanted = from_yaml(&files::read(file, FILE_BYTES_MAX)?)?;
    signing
        .change(async |rights| wanted.changes(rights).await)
        .await
}

fn from_yaml(bytes: &[u8]) -> Result<Wanted, Failure> {
    let file: RightsFile = serde_saphyr::from_slice(bytes).map_err(|error| {
        let what = format!("invalid file of rights: {}", error.without_snippet());
        Failure::usage(what, "see the example in docs/operating/governance.md")
    })?;
    Wanted::from_file(&file)
}

#[cfg(test)]
mod tests {
    use cybermesh_operator::rights::parents;

    use super::*;
    use crate::shared::grant::describe;

    #[test]
    fn example_of_the_guide_is_read_with_all_limits() {
        let guide = include_str!("../../../../docs/operating/governance.md");
        let example = guide
            .split("```yaml")
            .nth(1)
            .unwrap()
            .split("```")
            .next()
            .unwrap();
        let wanted = from_yaml(example.as_bytes()).unwrap();
        assert_eq!(parents(&wanted.roles["hunter"]), ["watcher"]);
        let grants: Vec<_> = wanted
            .grants
            .values()
            .flat_map(|grants| grants.iter())
            .map(describe)
            .collect();
        assert_eq!(
            grants[..2],
            [
                "hunter of tenant acme, clearance 2",
                "watcher of tenant *, any clearance"
            ]
        );
        assert!(grants[2].starts_with(
            "viewer of tenant acme, clearance 0, layer 3, device cam-7, until 2040-01-31"
        ));
        assert_eq!(
            grants[3],
            "viewer of tenant acme, clearance 0, type Anomaly.Found.v1, type Login.*"
        );
    }

    #[test]
    fn mistakes_are_refused_and_never_widen_a_grant() {
        let grant = |limit: &str| {
            format!("grants: {{'cert:a': [{{role: viewer, tenant: acme, {limit}}}]}}")
        };
        for (file, expected) in [
            (grant("devise: cam-7"), "devise"),
            (grant("device: ''"), "invalid device"),
            (grant("device: "), "no value"),
            (grant("types: "), "no value"),
            (grant("types: []"), "empty list of types"),
            (grant("types: [login]"), "invalid type"),
            (grant("expires: 30d"), "invalid expiry"),
            (grant("expires: 1970-01-01T00:00:00Z"), "invalid expiry"),
            (grant("clearance: -1"), "invalid clearance"),
            (grant("tenant: '*'"), "duplicate"),
            ("grants: {alice: []}".into(), "invalid principal"),
            (
                "roles: {a: {permissions: [root]}}".into(),
                "invalid permission",
            ),
            (
                "roles: {a: {inherits: [b, c, d, e, f, g, h, i, j]}}".into(),
                "the limit is 8",
            ),
            ("roles: {a: {}, a: {}}".into(), "duplicate"),
            ("role: {}".into(), "line 1"),
            ("roles: {}\n---\ngrants: {}".into(), "document"),
        ] {
            let failure = from_yaml(file.as_bytes()).unwrap_err().to_string();
            assert!(failure.contains(expected), "{file}: {failure}");
        }
    }
}
