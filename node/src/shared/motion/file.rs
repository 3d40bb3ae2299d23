//! Builds and writes a proposal that has no signature yet.

use std::path::Path;

use cybermesh_proto::ChainId;
use cybermesh_proto::message::SignedGovernance;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{GovernanceTransaction, SignedGovernance as Message};
use cybermesh_service::{Failure, files};
use cybermesh_terminal::Answer;
use prost::Message as _;

use super::describe;

/// Writes a proposal, without any signature.
pub(crate) fn write(out: &Path, (bytes, proposal): (Vec<u8>, SignedGovernance)) -> Result<Answer, Failure> {
    files::create(out, &bytes)?;
    if out == Path::new("-") {
        return Ok(Answer::empty());
    }
    let file = out.display();
    Ok(describe::details(Answer::new(format!("proposed: {}", describe::headline(&proposal))), &proposal)
        .field("next", format!("each administrator runs: cybermesh gov sign {file} --key admin.key")))
}

/// Builds a proposal without any signature, and returns it with its bytes.
pub(crate) fn unsigned(
    chain: ChainId,
    until: u64,
    reason: &str,
    action: Action,
) -> Result<(Vec<u8>, SignedGovernance), Failure> {
    let mut nonce = vec![0; 16];
    getrandom::fill(&mut nonce).map_err(|error| {
        Failure::usage(format!("cannot read random bytes from the system: {error}"), "try again")
    })?;
    let transaction = GovernanceTransaction {
        chain: chain.0.as_bytes().to_vec(),
        valid_until_height: until,
        nonce,
        reason: reason.to_owned(),
        action: Some(action),
    };
    let bytes = Message { transaction: transaction.encode_to_vec(), signatures: Vec::new() }.encode_to_vec();
    let refused = |refusal| Failure::refused("the proposal is invalid and was not written", refusal);
    let proposal = SignedGovernance::decode_proposed(&bytes).map_err(refused)?;
    Ok((bytes, proposal))
}
