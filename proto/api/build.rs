//! Generates the messages and the service of the API, without protoc.

use std::error::Error;
use std::path::PathBuf;

use prost::Message as _;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=../cybermesh");
    // Reflection also describes the messages that calls carry as bytes.
    let files = [
        "api/v1/node",
        "api/v1/query",
        "control/v1/record",
        "control/v1/topics",
        "control/v1/governance",
        "event/v1/agent",
    ];
    let descriptors = protox::compile(files.map(|file| format!("cybermesh/{file}.proto")), [".."])?;
    let out_dir = PathBuf::from(std::env::var_os("OUT_DIR").ok_or("cargo names no OUT_DIR")?);
    std::fs::write(out_dir.join("descriptors.bin"), descriptors.encode_to_vec())?;

    // The codec finds a message's schema by its name.
    let mut config = tonic_prost_build::Config::new();
    config.enable_type_names();
    tonic_prost_build::configure()
        .codec_path("crate::codec::Bounded")
        .extern_path(".cybermesh.model.v1", "::cybermesh_answers::pb")
        .compile_fds_with_config(descriptors, config)?;
    Ok(())
}
