//! Scopes: the paths that say whom a rule binds.
//!
//! A scope is `*`, or a tenant with further segments, such as `acme`, `acme/edge` and
//! `acme/edge/fra-7`. An agent has such a path, and obeys `*` and each prefix of its path.
//!
//! ```
//! use cybermesh_proto::scope::{binds, prefixes};
//!
//! assert!(prefixes("acme/edge/fra-7").eq(["*", "acme", "acme/edge", "acme/edge/fra-7"]));
//! assert!(binds("acme/edge", "acme/edge/fra-7"));
//! assert!(!binds("acme/edge", "acme/edge-2"));
//! ```

use crate::limits::NAME_BYTES_MAX;
use crate::wire::Text;

/// The tenant of a grant, rule or score that stands for all tenants. No key belongs to this tenant.
pub const ALL_TENANTS: &str = "*";
/// A scope has at most 192 bytes, which fit a tenant, a group and a host name of 63 bytes each.
pub const SCOPE_BYTES_MAX: usize = 192;
/// A scope has at most 8 segments, because an agent reads one subtree for each.
pub const SEGMENTS_MAX: usize = 8;

/// A scope. [`is_scope`] tells which texts are valid.
pub type Scope = Text<SCOPE_BYTES_MAX>;

/// Returns whether a text can name a segment of a path, a role, an issuer or an API key: 1 to 64
/// letters, digits, `.`, `_` and `-`.
#[must_use]
pub fn is_short_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=NAME_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_allowed)
}

/// Returns whether a text can name a tenant: 1 to 64 bytes of printable ASCII without `/`, and not
/// `*`.
#[must_use]
pub fn is_tenant(text: &str) -> bool {
    Text::<NAME_BYTES_MAX>::new(text).is_some()
        && !text.is_empty()
        && text != ALL_TENANTS
        && !text.contains('/')
}

/// Returns whether a text is a scope. The segments after the tenant have only letters, digits, `.`,
/// `_` and `-`.
#[must_use]
pub fn is_scope(text: &str) -> bool {
    let mut segments = text.split('/');
    let is_short = text.len() <= SCOPE_BYTES_MAX && segments.clone().count() <= SEGMENTS_MAX;
    text == ALL_TENANTS
        || is_short && segments.next().is_some_and(is_tenant) && segments.all(is_short_name)
}

/// Returns whether a text can be the path of an agent, which lies below a tenant.
#[must_use]
pub fn is_agent_path(text: &str) -> bool {
    is_scope(text) && text.contains('/')
}

/// Returns whether a text can name a source of a gateway: `HOST/SOURCE`.
#[must_use]
pub fn is_source_name(text: &str) -> bool {
    text.split_once('/')
        .is_some_and(|(host, source)| is_short_name(host) && is_short_name(source))
}

/// Returns the path of a source, such as `acme/detector@web-1/sshd`, unless it is too long. No
/// agent can have such a path.
#[must_use]
pub fn source_path(tenant: &str, owner: &str, name: &str) -> Option<Scope> {
    Scope::new(&format!("{tenant}/{owner}@{name}"))
}

/// Returns the owner and the name in the path of a source, or `None` for the path of an agent.
#[must_use]
pub fn source_of(path: &str) -> Option<(&str, &str)> {
    path.split_once('/')?.1.rsplit_once('@')
}

/// Returns the first segment of a scope: a tenant, or `*`.
#[must_use]
pub fn tenant_of(scope: &str) -> &str {
    scope.split_once('/').map_or(scope, |(tenant, _)| tenant)
}

/// Returns whether the rules of `scope` bind `path`.
#[must_use]
pub fn binds(scope: &str, path: &str) -> bool {
    scope == ALL_TENANTS
        || path
            .strip_prefix(scope)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns all scopes that bind `path`, widest first.
pub fn prefixes(path: &str) -> impl Iterator<Item = &str> {
    let groups = path
        .match_indices('/')
        .filter_map(|(end, _)| path.get(..end));
    let own = (path != ALL_TENANTS).then_some(path);
    [ALL_TENANTS].into_iter().chain(groups).chain(own)
}
