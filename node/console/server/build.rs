//! Embeds the console.

use std::error::Error;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

fn main() -> Result<(), Box<dyn Error>> {
    let out_dir = PathBuf::from(std::env::var_os("OUT_DIR").ok_or("cargo names no OUT_DIR")?);
    fs::write(out_dir.join("console_files.rs"), console_files()?)?;
    fs::write(out_dir.join("console_module.rs"), console_module(&out_dir)?)?;
    Ok(())
}

/// Returns an expression that lists the name and text of each script and style sheet of the
/// console.
fn console_files() -> Result<String, Box<dyn Error>> {
    println!("cargo:rerun-if-changed=../web");
    let mut entries = Vec::new();
    for file in fs::read_dir("../web")? {
        let name = file?.file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') && (name.ends_with(".js") || name.ends_with(".css")) {
            let path = format!(r#"concat!(env!("CARGO_MANIFEST_DIR"), "/../web/", {name:?})"#);
            entries.push(format!("({name:?}, include_str!({path}))"));
        }
    }
    entries.sort();
    Ok(format!("&[{}]", entries.join(",\n")))
}

/// Returns an expression with the WebAssembly module of `scripts/wasm.sh`, or `None` if the module
/// is not built or not embedded.
fn console_module(out_dir: &Path) -> Result<String, Box<dyn Error>> {
    if cfg!(feature = "external-verifier") {
        return Ok("None".into());
    }

    let directory = target_dir(out_dir)
        .ok_or("OUT_DIR is not in a target directory")?
        .join("console");
    let module = directory.join("verifier.wasm");
    if module.exists() {
        println!("cargo:rerun-if-changed={}", module.display());
        // A path in the generated text would make the binary depend on its directory: the length of
        // a source file shifts the positions that rustc records with inline assembly, and link-time
        // optimisation hashes them into names.
        println!("cargo:rustc-env=CONSOLE_MODULE={}", module.display());
        return Ok(r#"Some(include_bytes!(env!("CONSOLE_MODULE")))"#.into());
    }
    println!(
        "cargo:warning=this build lacks the console's verifier, so the console will verify no proofs; run `make setup`, and build again"
    );

    // Cargo reruns a script in every build while a watched path is missing, so the script watches
    // the directory. An old time keeps the new directory from counting as a change.
    if fs::create_dir(&directory).is_ok() {
        File::open(&directory)?.set_modified(UNIX_EPOCH + Duration::from_secs(1))?;
    }
    println!("cargo:rerun-if-changed={}", directory.display());
    Ok("None".into())
}

/// Cargo names no target directory, but `OUT_DIR` begins with
/// `TARGET_DIR/[PLATFORM/]PROFILE/build`.
fn target_dir(out_dir: &Path) -> Option<&Path> {
    let above_profile = out_dir
        .ancestors()
        .find(|directory| directory.ends_with("build"))?
        .parent()?
        .parent()?;
    let is_platform = above_profile.ends_with(std::env::var_os("TARGET")?);
    if is_platform {
        above_profile.parent()
    } else {
        Some(above_profile)
    }
}
