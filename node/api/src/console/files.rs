//! The files of the console, as `build.rs` has found them.

/// The page at `/`.
pub(super) static INDEX: &str = include_str!("../../../console/index.html");
/// The template of `verify.html`.
pub(super) static VERIFY_TEMPLATE: &str = include_str!("../../../console/verify.html");
/// The name and text of each script and style sheet.
pub(super) static SOURCES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/console_files.rs"));
/// The verifier, if `scripts/wasm.sh` ran before the build.
pub(super) static MODULE: Option<&[u8]> = include!(concat!(env!("OUT_DIR"), "/console_module.rs"));
