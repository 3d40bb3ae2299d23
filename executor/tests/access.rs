//! Tests the transactions about roles and principals, and the reports of validators about their own
//! logs.

use cybermesh_effects::chain::BEGIN_MS;
use cybermesh_effects::items::governance;
use cybermesh_effects::system_items::{
    chain_of, grant, log_report, principal_change, revoke_principal, role_change, set_principal,
    set_rights, set_role, validators,
};
use cybermesh_effects::{Setup, TestChain, codes, genesis};
use cybermesh_executor::context::applied::Applied;
use cybermesh_model::rows::{
    PrincipalRow, Reported, RightsRevision, RoleRow, Space, effective_permissions, keys,
};
use cybermesh_proto::access::{
    FIRST_ROLES, FirstPrincipal, Grant, Permission, Permissions, ROLES_MAX,
};
use cybermesh_proto::audit::{AuditEntry, NodeLog};
use cybermesh_proto::genesis::Genesis;
use cybermesh_proto::message::pb::control::v1::SetPrincipal;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::wire::{List, Text};
use cybermesh_proto::{Code, Count, Digest};

use crate::{audit_entries, by_quorum};

const NOW: u64 = BEGIN_MS + 1000;
const QUORUM: [&str; 2] = ["admin-1", "admin-2"];
const API_KEY: Digest = Digest::new([1; 32]);

/// Returns a chain whose genesis has the principal `key:ci`, a viewer with one API key.
fn chain() -> TestChain {
    let first = FirstPrincipal {
        name: Text::new("key:ci").unwrap(),
        grants: List::new(vec![grant("viewer", "acme")]).unwrap(),
        api_keys: List::new(vec![API_KEY]).unwrap(),
    };
    chain_of(Genesis {
        principals: List::new(vec![first]).unwrap(),
        ..genesis(&Setup::default())
    })
}

/// Decides one transaction in a block whose time is `NOW` plus its height.
fn decide(chain: &mut TestChain, action: Action, signers: &[&str]) -> Applied {
    let height = chain.parent.height.next().get();
    let item = governance(chain.chain.id, chain.until_ms(), height, action, signers);
    chain.batches(NOW + height, vec![vec![item]])
}

/// Decides one transaction of a quorum, and returns its outcome.
fn act(chain: &mut TestChain, action: Action) -> Code {
    codes(&decide(chain, action, &QUORUM))[0]
}

fn role(chain: &TestChain, name: &str) -> Option<RoleRow> {
    chain.row(&keys::by_name(Space::Roles, name))
}

fn principal(chain: &TestChain, name: &str) -> Option<PrincipalRow> {
    chain.row(&keys::by_name(Space::Principals, name))
}

/// Returns the number of transactions that have changed a role or a principal.
fn changes(chain: &TestChain) -> u64 {
    chain
        .row::<RightsRevision>(&keys::single(Space::RightsRevision))
        .unwrap()
        .changes
}

#[test]
fn chain_begins_with_the_first_roles_and_the_principals_of_its_genesis() {
    let chain = chain();
    for (name, permissions) in FIRST_ROLES {
        assert_eq!(
            role(&chain, name),
            Some(RoleRow {
                revision: 1,
                permissions: Permissions::of(permissions),
                ..RoleRow::default()
            })
        );
    }
    let row = principal(&chain, "key:ci").unwrap();
    assert_eq!(row.revision, 1);
    assert_eq!(row.issued_after_ms, 0);
    assert_eq!(changes(&chain), 0);
    assert_eq!(row.grants.to_vec(), [grant("viewer", "acme")]);
    assert_eq!(row.api_keys.to_vec(), [API_KEY]);
}

#[test]
fn role_changes_only_from_its_present_revision() {
    let mut chain = chain();
    let mut set =
        |revision, permission| act(&mut chain, set_role("hunter", revision, &[permission]));
    assert_eq!(set(1, Permission::Audit), Code::GovernanceStaleRevision);
    assert_eq!(set(0, Permission::Chain), Code::GovernanceApplied);
    assert_eq!(set(1, Permission::Rules), Code::GovernanceApplied);
    assert_eq!(set(1, Permission::Audit), Code::GovernanceStaleRevision);
    let expected = RoleRow {
        revision: 2,
        permissions: Permissions::of(&[Permission::Rules]),
        ..RoleRow::default()
    };
    assert_eq!(role(&chain, "hunter"), Some(expected));
    assert_eq!(changes(&chain), 2);
}

#[test]
fn role_administrator_cannot_be_changed() {
    let mut chain = chain();
    for revision in [0, 1] {
        assert_eq!(
            act(&mut chain, set_role("administrator", revision, &[])),
            Code::GovernanceRoleFixed
        );
    }
    assert_eq!(role(&chain, "administrator").unwrap().revision, 1);
    assert_eq!(changes(&chain), 0);
}

#[test]
fn grant_needs_an_existing_role_and_keeps_all_its_limits() {
    let mut chain = chain();
    let limited = Grant {
        layer: Some(0),
        device: Text::new("cam-7"),
        expires_ms: Some(NOW),
        types: [Text::new("Login.*").unwrap()].into(),
        ..grant("hunter", "acme")
    };
    let grants = [grant("viewer", "*"), limited];
    let set = |revision| set_principal("user:sso/ann", revision, &grants, &[]);
    assert_eq!(act(&mut chain, set(1)), Code::GovernanceStaleRevision);
    assert_eq!(act(&mut chain, set(0)), Code::GovernanceRoleUnknown);
    assert_eq!(principal(&chain, "user:sso/ann"), None);
    assert_eq!(changes(&chain), 0);
    act(&mut chain, set_role("hunter", 0, &[]));
    assert_eq!(act(&mut chain, set(0)), Code::GovernanceApplied);
    assert_eq!(
        principal(&chain, "user:sso/ann").unwrap().grants.to_vec(),
        grants
    );
    assert_eq!(changes(&chain), 2);
}

#[test]
fn revoked_api_keys_stay_suspended_until_a_quorum_restores_them() {
    let mut chain = chain();
    let original = principal(&chain, "key:ci").unwrap();
    assert_eq!(original.grants.len(), 1);
    assert_eq!(original.api_keys.to_vec(), [API_KEY]);

    decide(&mut chain, revoke_principal("key:ci"), &["admin-3"]);
    let revoked = PrincipalRow {
        revision: 2,
        issued_after_ms: NOW + 1,
        suspended: true,
        ..original
    };
    assert_eq!(principal(&chain, "key:ci").unwrap(), revoked);

    decide(&mut chain, revoke_principal("key:ci"), &["admin-3"]);
    let revoked_again = PrincipalRow {
        revision: 3,
        ..revoked
    };
    assert_eq!(
        principal(&chain, "key:ci").unwrap(),
        revoked_again,
        "the first time stays"
    );

    let restore = |revision| set_principal("key:ci", revision, &[], &[API_KEY]);
    assert_eq!(
        act(&mut chain, restore(1)),
        Code::GovernanceStaleRevision,
        "signed before the revocation"
    );
    assert_eq!(
        codes(&decide(&mut chain, restore(3), &["admin-3"])),
        [Code::GovernanceQuorumLost]
    );
    assert_eq!(act(&mut chain, restore(3)), Code::GovernanceApplied);
    let restored = PrincipalRow {
        revision: 4,
        grants: List::default(),
        suspended: false,
        ..revoked_again
    };
    assert_eq!(principal(&chain, "key:ci").unwrap(), restored);
    assert_eq!(changes(&chain), 3);
}

#[test]
fn revocation_by_one_administrator_ends_no_suspension() {
    let mut chain = chain();
    let suspension = SetPrincipal {
        suspended: true,
        ..principal_change("user:sso/eve", 0, &[], &[])
    };
    act(&mut chain, set_rights(vec![], vec![suspension]));
    decide(&mut chain, revoke_principal("user:sso/eve"), &["admin-3"]);
    let row = principal(&chain, "user:sso/eve").unwrap();
    assert_eq!(row.revision, 2);
    assert!(row.suspended);
}

/// Lets one administrator revoke 10,000 names, in transactions that are valid until `until_ms`.
fn revoke_ten_thousand(chain: &mut TestChain, until_ms: u64, name: fn(u64) -> String) {
    let id = chain.chain.id;
    let revocation = |number| {
        let action = revoke_principal(&name(number));
        governance(id, until_ms, number, action, &["admin-3"])
    };
    for block in 0..10 {
        let items = (block * 1000..(block + 1) * 1000).map(revocation).collect();
        let outcomes = chain.block(NOW + block, items);
        assert_eq!(outcomes, [Code::GovernanceApplied; 1000]);
    }
}

fn alone(chain: &mut TestChain, action: Action) -> Code {
    codes(&decide(chain, action, &["admin-3"]))[0]
}

#[test]
fn one_administrator_cannot_add_replay_markers_without_end() {
    let mut chain = chain();
    let until_ms = chain.until_ms();
    revoke_ten_thousand(&mut chain, until_ms, |_| "user:sso/eve".to_owned());

    assert_eq!(
        alone(&mut chain, revoke_principal("key:ci")),
        Code::GovernanceQuorumLost
    );
    assert_eq!(chain.rows(Space::Seen).len(), 10_000);
    assert_eq!(
        act(&mut chain, revoke_principal("key:ci")),
        Code::GovernanceApplied
    );
}

#[test]
fn one_administrator_cannot_add_principals_without_end_but_still_revokes_known_ones() {
    let mut chain = chain();
    revoke_ten_thousand(&mut chain, NOW + 9, |number| format!("user:sso/{number}"));
    // This block prunes expired markers, so only the principals have no room.
    chain.block(NOW + 10, Vec::new());

    assert_eq!(
        alone(&mut chain, revoke_principal("user:sso/eve")),
        Code::GovernanceQuorumLost
    );
    assert_eq!(principal(&chain, "user:sso/eve"), None);
    assert_eq!(
        alone(&mut chain, revoke_principal("key:ci")),
        Code::GovernanceApplied
    );
    assert_eq!(
        act(&mut chain, revoke_principal("user:sso/eve")),
        Code::GovernanceApplied
    );
}

#[test]
fn one_administrator_cannot_leave_a_marker_that_outlasts_ninety_days() {
    let mut chain = chain();
    let id = chain.chain.id;
    let last_ms = NOW + 90 * 86_400_000;
    let revocation =
        |until_ms| governance(id, until_ms, 0, revoke_principal("key:ci"), &["admin-3"]);

    let outcomes = chain.block(NOW, vec![revocation(last_ms + 1), revocation(last_ms)]);
    assert_eq!(
        outcomes,
        [Code::GovernanceQuorumLost, Code::GovernanceApplied]
    );
    assert_eq!(chain.rows(Space::Seen).len(), 1);
}

/// Sets roles without permissions of their own, each given as name, revision and inherited roles.
fn inherit(chain: &mut TestChain, roles: &[(&str, u64, &[&str])]) -> Code {
    let roles = roles
        .iter()
        .map(|(name, revision, inherits)| role_change(name, *revision, &[], inherits));
    act(chain, set_rights(roles.collect(), vec![]))
}

#[test]
fn inheritance_names_existing_roles_and_never_forms_a_cycle() {
    let chain = &mut chain();
    assert_eq!(
        inherit(chain, &[("a", 0, &["b"])]),
        Code::GovernanceRoleUnknown
    );
    assert_eq!(
        inherit(chain, &[("a", 0, &["a"])]),
        Code::GovernanceRoleCycle
    );
    assert_eq!(
        inherit(chain, &[("a", 0, &["b"]), ("b", 0, &["a"])]),
        Code::GovernanceRoleCycle
    );
    let diamond = [
        ("a", 0, &["b", "c"][..]),
        ("b", 0, &["viewer"]),
        ("c", 0, &["viewer"]),
    ];
    assert_eq!(inherit(chain, &diamond), Code::GovernanceApplied);
    assert_eq!(
        inherit(chain, &[("viewer", 1, &["a"])]),
        Code::GovernanceRoleCycle
    );
    assert_eq!(
        inherit(chain, &[("a", 1, &[]), ("viewer", 1, &["a"])]),
        Code::GovernanceApplied
    );
    assert_eq!(changes(chain), 2);
}

#[test]
fn longest_inheritance_resolves_and_no_further_role_fits() {
    let mut chain = chain();
    let mut names: Vec<_> = (FIRST_ROLES.len()..ROLES_MAX)
        .map(|number| format!("r{number:03}"))
        .collect();
    names.push("viewer".into());
    let roles = names
        .windows(2)
        .map(|pair| role_change(&pair[0], 0, &[], &[&pair[1]]));
    assert_eq!(
        act(&mut chain, set_rights(roles.collect(), vec![])),
        Code::GovernanceApplied
    );
    let rows = names
        .iter()
        .map(|name| (name.clone(), role(&chain, name).unwrap()))
        .collect();
    assert_eq!(
        effective_permissions(&rows)[&names[0]],
        role(&chain, "viewer").unwrap().permissions
    );
    assert_eq!(
        act(&mut chain, set_role("hunter", 0, &[])),
        Code::GovernanceRoleLimit
    );
    assert_eq!(
        inherit(&mut chain, &[("viewer", 1, &[&names[0]])]),
        Code::GovernanceRoleCycle
    );
    assert_eq!(
        act(&mut chain, set_role("viewer", 1, &[])),
        Code::GovernanceApplied
    );
}

#[test]
fn one_stale_row_refuses_all_changes_of_a_transaction() {
    let mut chain = chain();
    let change = |revision| {
        let ann = principal_change("cert:ann", 0, &[grant("hunter", "acme")], &[]);
        let principals = vec![ann, principal_change("key:ci", revision, &[], &[])];
        set_rights(vec![role_change("hunter", 0, &[], &[])], principals)
    };
    assert_eq!(act(&mut chain, change(0)), Code::GovernanceStaleRevision);
    assert_eq!(role(&chain, "hunter"), None);
    assert_eq!(principal(&chain, "cert:ann"), None);
    assert_eq!(changes(&chain), 0);
    assert_eq!(act(&mut chain, change(1)), Code::GovernanceApplied);
    assert_eq!(principal(&chain, "cert:ann").unwrap().grants.len(), 1);
    assert_eq!(changes(&chain), 1);
}

#[test]
fn one_administrator_revokes_a_principal_without_a_row_but_changes_nothing_else() {
    let mut chain = chain();
    let mut by = |signer: &str, action| codes(&decide(&mut chain, action, &[signer]))[0];
    assert_eq!(
        by("admin-3", revoke_principal("user:sso/eve")),
        Code::GovernanceApplied
    );
    assert_eq!(
        by("admin-9", revoke_principal("key:ci")),
        Code::GovernanceQuorumLost
    );
    assert_eq!(
        by("admin-3", set_principal("key:ci", 1, &[], &[])),
        Code::GovernanceQuorumLost
    );
    assert_eq!(
        by("admin-3", set_role("hunter", 0, &[])),
        Code::GovernanceQuorumLost
    );
    let revoked = PrincipalRow {
        revision: 1,
        issued_after_ms: NOW + 1,
        ..PrincipalRow::default()
    };
    assert_eq!(principal(&chain, "user:sso/eve"), Some(revoked));
    assert_eq!(changes(&chain), 1);
}

#[test]
fn audit_leaf_names_the_changed_role_or_principal() {
    let mut chain = chain();
    let longest = format!("cert:{}", "a".repeat(251));
    let mut logged = Vec::new();
    let both = set_rights(
        vec![role_change("hunter", 0, &[], &[])],
        vec![principal_change("key:ci", 1, &[], &[])],
    );
    for action in [both, revoke_principal(&longest)] {
        for entry in audit_entries(&decide(&mut chain, action, &QUORUM)) {
            if let AuditEntry::GovernanceChange(change) = entry {
                logged.push(format!("{} {}", change.action, change.name));
            }
        }
    }
    assert_eq!(
        logged,
        [
            "set_role hunter",
            "set_principal key:ci",
            &format!("revoke_principal {longest}")
        ]
    );
}

#[test]
fn log_report_becomes_an_audit_leaf() {
    let mut chain = chain();
    let validator = chain
        .trusted
        .genesis()
        .validators
        .iter()
        .nth(2)
        .unwrap()
        .name
        .clone();
    let items = vec![log_report(&chain, 2, 1, 70)];
    let applied = chain.batches(NOW, vec![items]);
    assert_eq!(codes(&applied), [Code::ReportApplied]);
    let expected = NodeLog {
        validator,
        size: Count::new(70),
        root: Digest::new([9; 32]),
    };
    assert_eq!(audit_entries(&applied), [AuditEntry::NodeLog(expected)]);
}

/// Decides a block with one log report and returns its outcome. Only an applied report may add an
/// audit leaf.
#[track_caller]
fn send_report(
    chain: &mut TestChain,
    now_ms: u64,
    Report {
        author,
        seq,
        log_size,
    }: Report,
) -> Code {
    let item = log_report(chain, author, seq, log_size);
    let applied = chain.batches(now_ms, vec![vec![item]]);
    let code = codes(&applied)[0];
    assert_eq!(
        applied.audit_leaves.len(),
        usize::from(code == Code::ReportApplied)
    );
    code
}

struct Report {
    author: u16,
    seq: u64,
    log_size: u64,
}

#[test]
fn log_report_needs_a_higher_number_and_30_seconds_but_no_growth() {
    let chain = &mut chain();
    assert_eq!(
        send_report(
            chain,
            NOW,
            Report {
                author: 0,
                seq: 5,
                log_size: 70
            }
        ),
        Code::ReportApplied
    );

    let too_soon = Report {
        author: 0,
        seq: 6,
        log_size: 80,
    };
    assert_eq!(
        send_report(chain, NOW + 29_999, too_soon),
        Code::ReportStale
    );

    // Each validator has its own interval.
    let other_author = Report {
        author: 1,
        seq: 1,
        log_size: 80,
    };
    assert_eq!(
        send_report(chain, NOW + 29_999, other_author),
        Code::ReportApplied
    );

    let same_number = Report {
        author: 0,
        seq: 5,
        log_size: 80,
    };
    assert_eq!(
        send_report(chain, NOW + 30_000, same_number),
        Code::ReportStale
    );

    let shorter_log = Report {
        author: 0,
        seq: 6,
        log_size: 10,
    };
    assert_eq!(
        send_report(chain, NOW + 30_000, shorter_log),
        Code::ReportApplied
    );
}

#[test]
fn log_report_with_number_zero_or_of_an_unknown_author_is_stale() {
    let mut chain = chain();
    let number_zero = log_report(&chain, 0, 0, 1);
    // The chain has the validators 0 to 3.
    let unknown_authors = [4, 127].map(|author| log_report(&chain, author, 1, 1));
    let items = [[number_zero].as_slice(), &unknown_authors].concat();
    assert_eq!(chain.block(NOW, items), [Code::ReportStale; 3]);
}

#[test]
fn removal_of_a_validator_deletes_only_its_own_report() {
    let mut chain = TestChain::new(&Setup {
        n: 5,
        ..Setup::default()
    });
    let set: Vec<_> = chain.trusted.genesis().validators.iter().cloned().collect();
    let items = vec![log_report(&chain, 0, 7, 1), log_report(&chain, 1, 8, 1)];
    chain.block(NOW, items);
    let removal = by_quorum(&chain, 1, validators(&[set[0].name.as_str()], &[]));
    chain.block(NOW + 1, vec![removal]);

    assert!(
        chain
            .row::<Reported>(&keys::by_validator(Space::Reported, &set[0]))
            .is_none()
    );
    let kept: Reported = chain
        .row(&keys::by_validator(Space::Reported, &set[1]))
        .unwrap();
    assert_eq!(kept.seq, 8);
    assert_eq!(kept.at_ms, NOW);
}

#[test]
fn log_report_of_a_removed_validator_or_a_past_epoch_is_stale() {
    let mut chain = TestChain::new(&Setup {
        n: 5,
        ..Setup::default()
    });
    let name = chain
        .trusted
        .genesis()
        .validators
        .iter()
        .next()
        .unwrap()
        .name
        .clone();
    let removal = by_quorum(&chain, 1, validators(&[name.as_str()], &[]));
    let late = log_report(&chain, 1, 1, 1);
    let items = vec![removal, log_report(&chain, 0, 1, 1)];
    assert_eq!(
        chain.block(NOW, items),
        [Code::GovernanceApplied, Code::ReportStale]
    );
    assert_eq!(chain.block(NOW + 1, vec![late]), [Code::ReportStale]);
}
