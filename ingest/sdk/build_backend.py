"""The build backend: flit, preceded by a run of protoc. As a script, it only runs protoc, for tests of the sources.

protoc writes a descriptor set rather than `_pb2` modules. Those would require a runtime at least as new as the build's
protoc, and would shadow the stubs that users generate from the same files.
"""

import tempfile
from pathlib import Path

from flit_core import buildapi
from grpc_tools import protoc

HERE = Path(__file__).resolve().parent
PROTO = (HERE / "../../proto").resolve()
DESCRIPTORS = HERE / "cybermesh/messages.binpb"


def compile_protos() -> None:
    """Writes the descriptors of the event and control messages."""
    # A source distribution comes with the descriptors instead of the .proto files.
    if (HERE / "PKG-INFO").exists():
        return

    files = sorted([*PROTO.glob("cybermesh/event/*/*.proto"), *PROTO.glob("cybermesh/control/*/*.proto")])
    includes = [f"-I{PROTO}", f"-I{Path(protoc.__file__).with_name('_proto')}"]
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory, DESCRIPTORS.name)
        if protoc.main(["protoc", *includes, f"-o{output}", *map(str, files)]) != 0:
            raise SystemExit(f"protoc cannot compile the files in {PROTO}; build the SDK in a complete clone")
        compiled = output.read_bytes()

    # A running test may be reading the file.
    if not DESCRIPTORS.exists() or DESCRIPTORS.read_bytes() != compiled:
        DESCRIPTORS.write_bytes(compiled)


def _after_protoc(build):
    def hook(*arguments, **options):
        compile_protos()
        return build(*arguments, **options)

    return hook


build_wheel = _after_protoc(buildapi.build_wheel)
build_editable = _after_protoc(buildapi.build_editable)
build_sdist = _after_protoc(buildapi.build_sdist)

if __name__ == "__main__":
    compile_protos()
