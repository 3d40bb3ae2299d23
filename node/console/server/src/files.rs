//! The files of the console, as `build.rs` has found them.

use std::env;
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::sync::OnceLock;

/// The page at `/`.
pub(crate) static INDEX: &str = include_str!("../../web/index.html");
/// The template of `verify.html`.
pub(crate) static VERIFY_TEMPLATE: &str = include_str!("../../web/verify.html");
/// The name and text of each script and style sheet.
pub(crate) static SOURCES: &[(&str, &str)] =
    include!(concat!(env!("OUT_DIR"), "/console_files.rs"));
/// The verifier, if `scripts/wasm.sh` ran before the build.
static EMBEDDED_MODULE: Option<&[u8]> = include!(concat!(env!("OUT_DIR"), "/console_module.rs"));

/// Where a build with the feature `external-verifier` finds the verifier, relative to the directory
/// of its binary. An installed binary loads RocksDB from there too.
const EXTERNAL_MODULE: &str = "../lib/cybermesh/verifier.wasm";

/// Returns the verifier, or `None` if it hasn't been built.
pub(crate) fn module() -> Option<&'static [u8]> {
    static LOADED: OnceLock<Vec<u8>> = OnceLock::new();

    if !cfg!(feature = "external-verifier") {
        return EMBEDDED_MODULE;
    }
    if let Some(module) = LOADED.get() {
        return Some(module);
    }

    // `make demo` builds the file while this process runs, so a miss is not remembered.
    let module = read_external_module()?;
    Some(LOADED.get_or_init(|| module))
}

fn read_external_module() -> Option<Vec<u8>> {
    let binary = env::current_exe().ok()?;
    let mut file = File::open(binary.parent()?.join(EXTERNAL_MODULE)).ok()?;

    // The verifier decides what is shown as proven. If the binary was copied below /tmp, any user
    // could have put a file at this path.
    let owner = file.metadata().ok()?.uid();
    if owner != 0 && owner != fs::metadata("/proc/self/exe").ok()?.uid() {
        return None;
    }

    let mut module = Vec::new();
    file.read_to_end(&mut module).ok()?;
    Some(module)
}
