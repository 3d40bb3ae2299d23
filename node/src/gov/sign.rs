//! `cybermesh gov sign|show`: signs and shows a proposal file.

use std::path::{Path, PathBuf};

use clap::Args;
use cybermesh_keys::{Fast, KeyRole, KeySet, Signer as _};
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::limits::{GENESIS_BYTES_MAX, GOVERNANCE_BYTES_MAX};
use cybermesh_proto::message::{Administrators, SignedGovernance};
use cybermesh_proto::{ChainId, Code, Digest};
use cybermesh_service::{Failure, files};
use cybermesh_terminal::Answer;

use crate::shared::motion::describe;
use crate::shared::passphrase::PassphraseFile;

#[derive(Args)]
pub(crate) struct Sign {
    /// The proposal; the signature is added to this file.
    proposal: PathBuf,
    /// The administrator's key file.
    #[arg(long)]
    key: PathBuf,
    /// Sign only if the proposal has this id, as printed by `gov show`.
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

#[derive(Args)]
pub(crate) struct Show {
    /// The proposal; `-` is standard input.
    proposal: PathBuf,
    /// Genesis file of the chain. With this file, the command verifies the signatures and the threshold
    /// against the genesis administrators.
    #[arg(long, value_name = "FILE")]
    genesis_file: Option<PathBuf>,
}

pub(crate) fn sign(sign: &Sign) -> Result<Answer, Failure> {
    let proposal = read(&sign.proposal)?;
    if sign.id.as_ref().is_some_and(|id| *id != proposal.id().to_string()) {
        let what = format!("{} does not match --id: its id is {}", sign.proposal.display(), proposal.id());
        return Err(Failure::usage(what, "review the proposal again with `cybermesh gov show`"));
    }
    let keys = open_administrator(&sign.key, &sign.passphrase)?;
    let (signed, proposal) = add_signature(&proposal, &keys)?;
    files::replace(&sign.proposal, &signed)?;
    let answer = Answer::new(format!("signed: {}", describe::headline(&proposal)));
    let next =
        format!("once enough administrators have signed: cybermesh gov submit {}", sign.proposal.display());
    Ok(signers(describe::details(answer, &proposal), &proposal).field("next", next))
}

/// Opens a key file, and refuses keys of another role.
pub(crate) fn open_administrator(file: &Path, passphrase: &PassphraseFile) -> Result<KeySet, Failure> {
    let keys = passphrase.open(file)?;
    if keys.role() != KeyRole::Administrator {
        let what = format!("{} contains {} keys", file.display(), keys.role().as_str());
        return Err(Failure::usage(what, "use the key file of an administrator"));
    }
    Ok(keys)
}

/// Signs a proposal, and returns the new proposal with its bytes.
pub(crate) fn add_signature(
    proposal: &SignedGovernance,
    keys: &KeySet,
) -> Result<(Vec<u8>, SignedGovernance), Failure> {
    let bytes = proposal.signed_by(keys.key_list().kid(), keys.sign(&proposal.signing_bytes())?);
    let refused = |refusal| Failure::refused("cannot add the signature to the proposal", refusal);
    let signed = SignedGovernance::decode(&bytes).map_err(refused)?;
    Ok((bytes, signed))
}

pub(crate) fn show(show: &Show) -> Result<Answer, Failure> {
    let proposal = read(&show.proposal)?;
    let Some(file) = &show.genesis_file else {
        let answer = Answer::new(format!("not verified: {}", describe::headline(&proposal)));
        return Ok(signers(describe::details(answer, &proposal), &proposal));
    };
    let other = |refusal| {
        Failure::refused(format!("{} is not the genesis of the proposal's chain", file.display()), refusal)
    };
    let chain = ChainId(Digest::from_slice(&proposal.transaction().chain).unwrap_or(Digest::ZERO));
    let genesis = TrustedGenesis::read(&files::read(file, GENESIS_BYTES_MAX)?, chain).map_err(other)?;
    let registered = &genesis.genesis().administrators;
    // The check lowers the threshold to the number of signers, so that an invalid signature is found before
    // the proposal is complete.
    let enough = proposal.threshold(registered.threshold.into());
    let threshold = proposal.signers().len().min(enough);
    let administrators = Administrators { threshold, keys: &registered.keys };
    let what = || format!("refused: {}", show.proposal.display());
    proposal.verify(chain, administrators, &Fast).map_err(|refusal| Failure::refused(what(), refusal))?;
    let status = if threshold < enough { "not enough signatures yet" } else { "agreed" };
    let answer = Answer::new(format!("{status}: {}", describe::headline(&proposal)));
    let needed =
        format!("{} of {enough} required signatures of the genesis administrators", proposal.signers().len());
    Ok(signers(describe::details(answer, &proposal), &proposal).field("agreement", needed))
}

fn signers(answer: Answer, proposal: &SignedGovernance) -> Answer {
    let kids: Vec<_> = proposal.signers().iter().map(ToString::to_string).collect();
    let text = if kids.is_empty() { "no administrator yet".to_owned() } else { kids.join(", ") };
    answer.field_as("signed by", text, kids)
}

fn read(file: &Path) -> Result<SignedGovernance, Failure> {
    let bytes = files::read(file, GOVERNANCE_BYTES_MAX)?;
    SignedGovernance::decode_proposed(&bytes).map_err(|refusal| {
        debug_assert_ne!(refusal.code, Code::GovernanceQuorum);
        Failure::refused(format!("cannot decode {}", file.display()), refusal)
    })
}
