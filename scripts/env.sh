# Defines the cache locations. Every script, the Makefile and .ci/run source this file.
#
# CYBERMESH_CACHE   venv, tools and logs, outside the clone so that clones share them
# CYBERMESH_TARGET  build products; C++ libraries are then compiled once per machine
# CI                when set, a Cargo.lock that would have to change is an error

CYBERMESH_CACHE=${CYBERMESH_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/cybermesh}
CARGO_TARGET_DIR=${CYBERMESH_TARGET:-$CYBERMESH_CACHE/target}
LOCKED=${CI:+--locked}
VENV=$CYBERMESH_CACHE/venv
PY=$VENV/bin/python
FORWARD_VENV=$CYBERMESH_CACHE/venv-forward
OPENAPI_VENV=$CYBERMESH_CACHE/venv-openapi
CHART_VENV=$CYBERMESH_CACHE/venv-chart
export CYBERMESH_CACHE CARGO_TARGET_DIR LOCKED VENV PY

# A shell that was opened before rustup was installed lacks rustup's folder in its PATH.
cargo_bin=${CARGO_HOME:-$HOME/.cargo}/bin
case ":$PATH:" in
    *":$cargo_bin:"*) ;;
    *) if [ -x "$cargo_bin/cargo" ]; then PATH=$cargo_bin:$PATH; export PATH; fi ;;
esac

# The tools that scripts/tool.sh installs come last, so that the user's own win.
case ":$PATH:" in
    *":$CYBERMESH_CACHE/tools/bin:"*) ;;
    *) PATH=$PATH:$CYBERMESH_CACHE/tools/bin; export PATH ;;
esac
