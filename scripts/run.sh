#!/usr/bin/env bash
# `run.sh <target> <command…>` runs one command as a make target and prints the result line.
. "$(dirname "$0")/steps.sh"
begin "$1"
step "$@"
finish "$(tally "$log_dir/$1.log")"
