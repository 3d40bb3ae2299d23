//! Compiles the guard against a broker's unknown error codes, and puts it in front of librdkafka (ADR 0022).

use std::env::var;
use std::error::Error;

const GUARD: &str = "src/kafka/guard.c";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={GUARD}");
    // The linkers of macOS and Windows have no --wrap.
    if var("CARGO_CFG_TARGET_OS")? != "linux" {
        return Ok(());
    }
    let root =
        var("DEP_RDKAFKA_ROOT").map_err(|_| "the guard needs the librdkafka that rdkafka-sys builds")?;
    // As a system header, rdkafka.h raises no warnings.
    cc::Build::new().file(GUARD).flag(format!("-isystem{root}/src")).try_compile("kafka_guard")?;

    let source = std::fs::read_to_string(GUARD)?;
    let mut argument = String::from("-Wl");
    for (name, _) in source.lines().filter_map(|line| line.strip_prefix("WRAP(")?.split_once(',')) {
        // GNU ld reads the guard's archive before its callers, and would skip it without --undefined.
        argument += &format!(",--wrap=rd_kafka_{name},--undefined=__wrap_rd_kafka_{name}");
    }
    println!("cargo:rustc-link-arg={argument}");
    // Cargo does not propagate link arguments. A crate with a binary repeats DEP_KAFKA_GUARD_LINK_ARG in its
    // build script.
    println!("cargo:link_arg={argument}");
    Ok(())
}
