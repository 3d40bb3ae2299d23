#!/usr/bin/env bash
# `check-tag.sh [<tag>]` checks that the sources are ready for a tag, by default for that of the
# version in Cargo.toml. It names every file that disagrees. The release's workflow runs it first.
set -euo pipefail
cd "$(dirname "$0")/../.."
. deploy/release/names.sh
tag=${1:-v$version}
version=${tag#v} status=0

refuse() { echo "$1" >&2; status=1; }
expect_line() { grep -qFx -e "$2" "$1" || refuse "$1 lacks the line: $2"; }

# Debian, Python and Helm each spell and order a version with a suffix in their own way.
[[ $tag =~ ^v[0-9]+\.[0-9]+\.[0-9]+$ ]] || refuse "the tag is $tag, but must have the form v1.2.3"
expect_line Cargo.toml "version = \"$version\""
expect_line ingest/sdk/pyproject.toml "version = \"$version\""
expect_line deploy/helm/cybermesh/Chart.yaml "version: $version"
expect_line CHANGELOG.md "## $version"

chain=tests/conformance/fixtures/releases/$version.txt
[ -f "$chain" ] || refuse "$chain is missing; run: make bless"

# The first release commits this file. A clone of a later tag must not pull an earlier image.
if [ -f .env ] && grep '^CYBERMESH_IMAGE=' .env | grep -qv ":$version\$"; then
    refuse ".env must name the image of version $version"
fi

[ "$status" != 0 ] || echo "the sources are ready for the tag $tag"
exit "$status"
