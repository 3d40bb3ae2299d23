"""Reports of protocol versions, and upgrades."""

from effects.versions import Versions

from .fixture import T0, assert_equal


def upgrade_needs_all_validators_or_with_force_a_quorum():
    versions = Versions(1, "abcd")
    for author in range(3):
        assert_equal(versions.upgrade(2, True), "governance.upgrade_unsupported")
        versions.report(author, 1, (1, 2), T0)
    assert_equal(versions.upgrade(2, False), "governance.upgrade_unsupported")
    assert_equal(versions.upgrade(3, True), "governance.upgrade_unsupported")
    assert_equal(versions.upgrade(2, True), None)
    assert_equal(versions.upgrade(2, True), "governance.upgrade_old")


def early_report_counts_only_with_another_range():
    versions = Versions(1, "abcd")
    assert_equal(versions.report(0, 1, (1, 1), T0), "report.applied")
    assert_equal(versions.report(0, 2, (1, 1), T0 + 29_999), "report.stale")
    assert_equal(versions.report(0, 2, (1, 2), T0 + 29_999), "report.applied")
    assert_equal(versions.report(0, 2, (1, 3), T0 + 30_000), "report.stale")
    assert_equal(versions.report(0, 3, (1, 2), T0 + 30_000), "report.applied")
    assert_equal(versions.report(4, 1, (1, 2), T0), "report.stale")
