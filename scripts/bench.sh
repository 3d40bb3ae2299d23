#!/usr/bin/env bash
# make bench: what words, agreement, effects, tree and stores cost, and questions to a node. EVENTS (100000) events
# stored before the stores are measured again, before anybody asks, and before nine of ten are pruned.
. "$(dirname "$0")/steps.sh"
begin bench
export EVENTS=${EVENTS:-100000}
bench() { cargo bench -q $LOCKED "$@"; }

step messages bench -p cybermesh-fixtures --bench messages
step consensus bench -p cybermesh-fixtures --bench consensus
step tree bench -p cybermesh-effects --bench tree
step effects bench -p cybermesh-effects --bench blocks
step blocks bench -p cybermesh-state --bench blocks
step reads bench -p cybermesh --bench reads
step pruning bench -p cybermesh-state --bench pruning
finish
