//! Links the guard of the Kafka client (ADR 0022).

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    if let Ok(argument) = std::env::var("DEP_KAFKA_GUARD_LINK_ARG") {
        println!("cargo:rustc-link-arg={argument}");
    }
}
