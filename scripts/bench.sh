#!/usr/bin/env bash
# `make bench` measures signatures, consensus, execution, policies, the tree, the stores, API reads, access control and
# the mapping of the gateway.
# EVENTS (100000) is the number of events that are stored before the benchmarks of stores, reads, searches and pruning.
. "$(dirname "$0")/steps.sh"
begin bench
export EVENTS=${EVENTS:-100000}
bench() { cargo bench -q $LOCKED "$@"; }

step messages bench -p cybermesh-fixtures --bench messages
step consensus bench -p cybermesh-fixtures --bench consensus
step tree bench -p cybermesh-effects --bench tree
step effects bench -p cybermesh-effects --bench blocks
step whatif bench -p cybermesh-effects --bench blocks -- whatif
step policies bench -p cybermesh-effects --bench policies
step blocks bench -p cybermesh-state --bench blocks
step reads bench -p cybermesh --bench reads
step access bench -p cybermesh --bench access
step gateway bench -p cybermesh --bench gateway
step search bench -p cybermesh-state --bench search
step pruning bench -p cybermesh-state --bench pruning
finish
