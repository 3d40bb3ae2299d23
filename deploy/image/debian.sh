#!/usr/bin/env bash
# `debian.sh <directory> <package…>` unpacks packages of Debian 13 and all that they depend on, each
# into a directory of its name. The script runs on Debian 12 and 13, uses the machine's mirrors, and
# needs no root.
#
# The downloads stay in the cache. Unlike scripts/unpack.sh, each call looks for newer versions,
# because the image is shipped and must have their security fixes.
set -euo pipefail
. scripts/env.sh
target=$(realpath "$1") state=$CYBERMESH_CACHE/image-packages

# Debian 13's OpenSSL has the post-quantum key exchange, and needs the C library of that release.
release=trixie
packages=("${@:2}")

source_line() { # source_line <label of an archive> <suite>
    local mirror options
    # shellcheck disable=SC2016 # apt-get expands this
    mirror=$(apt-get indextargets --format '$(REPO_URI)' "Label: $1" | sed -n 1p) || true
    if [ -z "$mirror" ]; then
        echo "debian.sh: apt knows no mirror of $1; use Debian, and run apt-get update" >&2
        return 1
    fi
    options="arch=$(dpkg --print-architecture) target=Packages"
    options+=' signed-by=/usr/share/keyrings/debian-archive-keyring.gpg'
    echo "deb [$options] $mirror $2 main"
}

mkdir -p "$state"/{lists/partial,archives/partial,empty}
cd "$state"
exec 9>lock
flock 9

source_line Debian "$release" >sources.list
source_line Debian-Security "$release-security" >>sources.list
# This apt has no package installed, and leaves the machine's lists, pins and hooks aside.
: >status
cat >apt.conf <<END
Dir::State "$state"; Dir::State::status "$state/status"; Dir::Cache "$state";
Dir::Etc::SourceList "$state/sources.list"; Dir::Etc::SourceParts "$state/empty";
Dir::Etc::Preferences "/dev/null"; Dir::Etc::PreferencesParts "$state/empty";
APT::Default-Release ""; APT::Install-Recommends "false";
#clear APT::Update;
END
apt=(apt-get -qq --config-file apt.conf)

"${apt[@]}" update || echo 'debian.sh: going on with the package lists of an earlier call' >&2
"${apt[@]}" install --download-only "${packages[@]}"
# The cache also has earlier versions, and a simulation names the present ones.
"${apt[@]}" install --simulate "${packages[@]}" | while read -r action name version _; do
    [ "$action" = Inst ] || continue
    version=${version#(}
    dpkg-deb --raw-extract "archives/${name}_${version/:/%3a}_"*.deb "$target/$name"
done
