#!/usr/bin/env bash
# `make guides` runs the commands of the README, the start page and the main guides, each page on a machine of its own in
# user and network namespaces. node/tests/documents.rs lists the pages.
. "$(dirname "$0")/steps.sh"
begin guides guides
if PATH=$PATH:/usr/sbin:/sbin unshare -Urnpf --mount-proc sh -ec 'ip link add type veth; nft add table inet test'; then
    step pages nextest run --workspace --test node --profile guides
else
    not_run guides 'needs namespaces with nftables'
fi
finish
