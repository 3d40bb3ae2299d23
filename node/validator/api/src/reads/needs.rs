//! The permissions that each gRPC method, HTTP route and topic needs. The API refuses whatever has
//! no entry here.
//!
//! An entry decides whether a client may call at all. [`super::visibility`] then decides about each
//! row, item and record.

use cybermesh_model::chain::Topic;
use cybermesh_proto::access::{Label, Permission};

use crate::access::Needs;

/// Every valid credential suffices.
const ANY: Needs = &[];
const CHAIN: Needs = &[(Permission::Chain, Label::Common)];
const EVENTS: Needs = &[(Permission::Events, Label::Common)];
const RULES: Needs = &[(Permission::Rules, Label::Common)];
/// A subject and the history of rules name the owners of keys, which belong to the chain.
const HISTORY: Needs = &[
    (Permission::Rules, Label::Common),
    (Permission::Chain, Label::Common),
];
/// Pending rules need `events` beside `rules`, and so does a list of producers with their quotas.
const ANALYSIS: Needs = &[
    (Permission::Events, Label::Common),
    (Permission::Rules, Label::Common),
];
const SUBMIT: Needs = &[(Permission::Submit, Label::Common)];
const NODE: Needs = &[(Permission::Node, Label::Common)];
/// The checks and figures of a node cover the events, quotas and agents of all tenants.
const HEALTH: Needs = &[(Permission::Node, Label::Mixed)];
const AUDIT: Needs = &[(Permission::Audit, Label::Mixed)];
/// A whole height leaves no record out.
const HEIGHTS: Needs = &[
    (Permission::Records, Label::Everything),
    (Permission::Chain, Label::Common),
];
/// The items of all heights determine the state, so they also need the rights of a [`SNAPSHOT`].
pub(crate) const HEIGHTS_WITH_ITEMS: Needs = &[
    (Permission::Records, Label::Everything),
    (Permission::Audit, Label::Everything),
    (Permission::Events, Label::Everything),
    (Permission::Rules, Label::Mixed),
    (Permission::Node, Label::Common),
    (Permission::Chain, Label::Common),
];
/// A snapshot leaves no row out, so it needs every permission that any part needs.
pub(crate) const SNAPSHOT: Needs = &[
    (Permission::Audit, Label::Everything),
    (Permission::Events, Label::Everything),
    (Permission::Rules, Label::Mixed),
    (Permission::Node, Label::Common),
    (Permission::Chain, Label::Common),
];

/// The path of every method of the `Node` service begins with this text.
const NODE_SERVICE: &str = "/cybermesh.api.v1.Node/";
const QUERY_SERVICE: &str = "/cybermesh.api.v1.Query/";

const METHODS: &[(&str, Needs)] = &[
    ("Peers", NODE),
    ("Genesis", CHAIN),
    ("EpochChanges", CHAIN),
    ("Decisions", CHAIN),
    ("Heights", HEIGHTS),
    ("Records", CHAIN),
    ("Tiles", CHAIN),
    ("AuditLeaves", AUDIT),
    ("NodeLog", AUDIT),
    ("Identity", ANY),
    ("Row", CHAIN),
    ("Rows", CHAIN),
    ("Subtree", CHAIN),
    ("Snapshot", SNAPSHOT),
    ("AgentState", RULES),
    ("AgentEvents", RULES),
    ("Item", CHAIN),
    ("Submit", SUBMIT),
    ("Load", SUBMIT),
];

const QUERIES: &[(&str, Needs)] = &[
    ("GetSubject", HISTORY),
    ("ListRules", RULES),
    ("ListPendingRules", ANALYSIS),
    ("ListRuleChanges", HISTORY),
    ("WatchRules", RULES),
    ("ListPolicies", CHAIN),
    ("GetEvent", CHAIN),
    ("ListEvents", EVENTS),
    ("CountEvents", EVENTS),
    ("WatchEvents", EVENTS),
    ("ListDetectors", ANALYSIS),
    ("ListAgents", RULES),
    ("ListValidators", CHAIN),
    ("GetHeight", CHAIN),
    ("GetRow", CHAIN),
    ("GetStatus", CHAIN),
];

/// The only calls of an agent, which has no grant. The handlers limit them to the agent's own rows
/// and items.
const AGENT_CALLS: [&str; 8] = [
    "Genesis",
    "EpochChanges",
    "AgentState",
    "AgentEvents",
    "Submit",
    "Item",
    "GET /v1/nodes/{id}/state",
    "GET /v1/nodes/{id}/events",
];

/// The only calls of a host key. The handlers limit the last three to the key's own events.
const HOST_CALLS: [&str; 8] = [
    "Genesis",
    "EpochChanges",
    "GetStatus",
    "Row",
    "Rows",
    "Load",
    "Submit",
    "Item",
];

/// The standard services beside `Node`.
const OTHER_METHODS: &[(&str, Needs)] = &[
    ("/grpc.health.v1.Health/Check", ANY),
    ("/grpc.health.v1.Health/Watch", ANY),
    (
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        ANY,
    ),
];

/// The routes of the console's pages. They need no credential, because they contain no data.
const PAGES: [&str; 3] = ["/", "/console/{name}", "/verify.html"];

const ROUTES: &[(&str, Needs)] = &[
    ("GET /openapi.json", ANY),
    ("GET /v1/identity", ANY),
    ("GET /v1/status", CHAIN),
    ("GET /v1/genesis", CHAIN),
    ("GET /v1/genesis/head", CHAIN),
    ("GET /v1/validators", CHAIN),
    ("GET /v1/epoch-changes", CHAIN),
    ("GET /v1/decisions/{height}", CHAIN),
    ("GET /v1/decisions/stream", CHAIN),
    ("GET /v1/blocks/{height}", CHAIN),
    ("GET /keys/jwks-pqc", CHAIN),
    ("GET /v1/state/{kind}", CHAIN),
    ("GET /v1/state/{kind}/{*value}", CHAIN),
    ("GET /v1/subjects/{*value}", HISTORY),
    ("GET /v1/rules", RULES),
    ("GET /v1/rules/pending", ANALYSIS),
    ("GET /v1/rules/history", HISTORY),
    ("GET /v1/top/blocks", RULES),
    ("GET /v1/subtrees/{kind}/{scope}", RULES),
    ("GET /v1/nodes/{id}/state", RULES),
    ("GET /v1/nodes/{id}/events", RULES),
    ("POST /v1/events", SUBMIT),
    ("GET /v1/events/{id}", CHAIN),
    ("GET /v1/events", EVENTS),
    ("GET /events/{correlation}", EVENTS),
    ("GET /v1/top/{group}", EVENTS),
    ("GET /v1/detectors", ANALYSIS),
    ("GET /v1/policies", CHAIN),
    ("GET /v1/agents", RULES),
    ("GET /v1/events/stream", EVENTS),
    ("GET /events/stream", EVENTS),
    ("GET /events/stream/user", EVENTS),
    ("GET /v1/records/stream", CHAIN),
    ("GET /v1/audit", AUDIT),
    ("GET /v1/health", HEALTH),
    ("GET /v1/history", HEALTH),
];

/// Returns the name and the needs of the gRPC method with this path.
pub(crate) fn of_method(path: &str) -> Option<(&'static str, Needs)> {
    match path.strip_prefix(NODE_SERVICE) {
        Some(name) => find(METHODS, name),
        None => path
            .strip_prefix(QUERY_SERVICE)
            .map_or(find(OTHER_METHODS, path), |name| find(QUERIES, name)),
    }
}

/// Returns the name and the needs of an HTTP route. `HEAD` counts as `GET`.
pub(crate) fn of_route(verb: &str, route: &str) -> Option<(&'static str, Needs)> {
    find(
        ROUTES,
        &format!("{} {route}", if verb == "HEAD" { "GET" } else { verb }),
    )
}

/// Returns whether an agent may make the call with this name.
pub(crate) fn admits_agents(name: &str) -> bool {
    AGENT_CALLS.contains(&name)
}

/// Returns whether a host key may make the call with this name.
pub(crate) fn admits_hosts(name: &str) -> bool {
    HOST_CALLS.contains(&name)
}

/// Returns whether an HTTP route enrols an agent. The route needs no credential, because a ticket
/// signs its body.
pub(crate) fn is_enrolment(verb: &str, route: &str) -> bool {
    (verb, route) == ("POST", "/v1/domains/{tenant}/nodes")
}

/// Returns whether an HTTP route is a page of the console.
pub(crate) fn is_page(verb: &str, route: &str) -> bool {
    matches!(verb, "GET" | "HEAD") && PAGES.contains(&route)
}

/// Returns the needs of a stream of records.
pub(crate) const fn of_topic(topic: Topic) -> Needs {
    match topic {
        Topic::Events | Topic::Dlq | Topic::Evidence => EVENTS,
        Topic::Policy | Topic::Reputation | Topic::Agents => RULES,
        Topic::Audit => AUDIT,
    }
}

fn find(table: &[(&'static str, Needs)], name: &str) -> Option<(&'static str, Needs)> {
    table.iter().copied().find(|(entry, _)| *entry == name)
}
