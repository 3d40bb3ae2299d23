//! SHA-256 by aws-lc.

use aws_lc_rs::digest::{Context, SHA256};
use cybermesh_proto::hash::hash_by;

/// Makes the process hash with aws-lc if the processor has no SHA-256 instructions. On such processors aws-lc
/// needs two thirds of the time. Call this function once at startup.
pub fn hash_fast() {
    #[cfg(target_arch = "x86_64")]
    if !std::is_x86_feature_detected!("sha") {
        hash_by(sha256);
    }
}

fn sha256(parts: &[&[u8]]) -> [u8; 32] {
    let mut context = Context::new(&SHA256);
    parts.iter().for_each(|part| context.update(part));
    let mut hash = [0; 32];
    hash.copy_from_slice(context.finish().as_ref());
    hash
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_hashes_as_the_portable_code_does() {
        // `install_hasher` compares the two implementations.
        assert!(hash_by(sha256));
    }
}
