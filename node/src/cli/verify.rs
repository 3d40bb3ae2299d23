//! `cybermesh verify`: verifies proofs offline. Verification needs no network or clock, and trusts only the
//! genesis hash.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use cybermesh_answers::pb;
use cybermesh_keys::read_public_file;
use cybermesh_proto::ChainId;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::limits::RECEIPT_BYTES_MAX;
use cybermesh_proto::wire::{Wire as _, decode_canonical};
use cybermesh_server::console::verify_page;
use cybermesh_service::time::utc_from_ms;
use cybermesh_service::{Exit, Failure, files};
use cybermesh_verify::{
    Assurance, EpochMemory, ProducerCheck, PureRust, Trust, VerifiedReceipt, verify_receipt,
};

use super::agent_rows::with_content;
use super::output::Answer;
use super::records::{self, Records};
use crate::cli::nodes::GenesisArg;

#[derive(Subcommand)]
pub(super) enum Command {
    /// Verify a receipt (.cmr).
    ///
    /// The exit code is 0 only for a verified receipt. A receipt that is certified by the keys of a past
    /// epoch gives exit code 6, unless --accept-retired-keys is set. A receipt of a newer protocol version gives
    /// exit code 7: upgrade this program.
    Receipt(Receipt),
    /// Verify that saved `control.*` records are authentic, complete and in order.
    ///
    /// Pass the folder of `cybermesh records save`. Alternatively, save each topic with
    /// `kcat -C -e -q -b BROKER -t TOPIC -f '%t %p %o %S\n%s\n'`, the commits topic last. The command lists
    /// each problem with its code, and then exits with code 6. Records of a newer protocol version give exit code 7.
    Records(Records),
    /// Write verify.html, which verifies receipts in a browser without a network, and print its SHA-256.
    Page {
        /// The HTML file to create.
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
    },
}

#[derive(Args)]
pub(super) struct Receipt {
    /// The receipt; `-` is standard input.
    receipt: PathBuf,
    #[command(flatten)]
    genesis: GenesisArg,
    /// Record the epoch changes in this file, and refuse receipts that contradict the file.
    #[arg(long)]
    memory: Option<PathBuf>,
    /// The producer's public keys (.pub), to check its own signatures as well.
    #[arg(long)]
    producer: Option<PathBuf>,
    /// Accept a certificate of a past epoch.
    #[arg(long)]
    accept_retired_keys: bool,
}

pub(super) fn run(command: Command) -> Result<Answer, Failure> {
    match command {
        Command::Receipt(receipt) => check(&receipt),
        Command::Records(records) => records::check(&records, records.genesis.trusted()?),
        Command::Page { out } => write_page(&out),
    }
}

fn write_page(out: &Path) -> Result<Answer, Failure> {
    let page = verify_page().ok_or_else(|| {
        Failure::not_found("this program was built without the verifier for browsers")
            .with_remedy("run `rustup target add wasm32-unknown-unknown`, and then `make install`")
    })?;
    files::create(out, page.as_bytes())?;
    if out == Path::new("-") {
        return Ok(Answer::empty());
    }
    Ok(Answer::new(format!("wrote {}", out.display()))
        .field("sha256", sha256(&[page.as_bytes()]).to_string()))
}

fn check(arguments: &Receipt) -> Result<Answer, Failure> {
    let chain = arguments.genesis.trusted()?;
    let memory = remembered(arguments, chain)?;
    let producer = arguments.producer.as_ref().map(|path| read_public_file(path)?.key_list()).transpose()?;
    let trust = Trust { chain, memory: memory.as_ref(), producer: producer.as_ref() };
    let bytes = files::read(&arguments.receipt, RECEIPT_BYTES_MAX)?;
    let what = || format!("refused: {}", arguments.receipt.display());
    let (verified, learned) =
        verify_receipt(&bytes, trust, &PureRust).map_err(|refusal| Failure::refused(what(), refusal))?;
    let mut answer = answer(&verified, arguments.accept_retired_keys);
    let receipt = decode_canonical::<cybermesh_proto::receipt::Receipt>(&bytes).ok();
    if let Some(signed) =
        receipt.and_then(|receipt| receipt.leaf.item.event()).filter(|event| event.migrated().is_some())
    {
        let event = pb::Event::from(&*signed);
        answer = with_content(answer.field("event", &event.id), &event, &pb::EventDetails::new(&signed, 0));
    }
    let Some(path) = &arguments.memory else {
        return Ok(answer);
    };
    let was_there = path.exists();
    if !was_there || memory.as_ref() != Some(&learned) {
        files::replace(path, &learned.to_bytes())?;
    }
    let status = if was_there { "updated" } else { "created" };
    Ok(answer.field("memory", format!("{status}; ended epochs: {}", learned.ends.len())))
}

fn remembered(arguments: &Receipt, chain: ChainId) -> Result<Option<EpochMemory>, Failure> {
    let Some(path) = &arguments.memory else {
        return Ok(None);
    };
    if !path.exists() {
        return Ok(Some(EpochMemory::new(chain)));
    }
    let what = || format!("refused: {}", path.display());
    let memory = EpochMemory::from_bytes(&files::read(path, EpochMemory::BYTES_MAX)?, chain);
    memory.map(Some).map_err(|refusal| Failure::refused(what(), refusal))
}

fn answer(verified: &VerifiedReceipt, accept_retired_keys: bool) -> Answer {
    let what = format!("{} {} ended with {}", verified.kind.name(), verified.item, verified.outcome);
    let answer = match verified.assurance {
        Assurance::Verified => Answer::new(format!("verified: {what}")),
        Assurance::RetiredKeys(epoch) => {
            let answer = Answer::new(format!("rests on retired keys of epoch {epoch}: {what}"));
            if accept_retired_keys { answer } else { answer.with_exit(Exit::VerificationFailed) }
        }
    };
    let proven = format!(
        "the certificate of height {}, epoch {}",
        verified.certified_height, verified.certified_epoch
    );
    let producer = match verified.producer {
        ProducerCheck::NotChecked => "not checked",
        ProducerCheck::OtherKeys => "not checked: the given keys are not its producer's",
        ProducerCheck::Valid => "valid",
    };
    let answer = if verified.payload_left_out {
        answer.field("payload", "left out; the receipt proves only its hash")
    } else {
        answer
    };
    super::outcome::with_id(answer, verified.kind, verified.item)
        .field("outcome", verified.outcome.name())
        .field("meaning", verified.outcome.meaning())
        .field("item", verified.item.to_string())
        .field_as("height", verified.height.to_string(), verified.height.get())
        .field_as("position", format!("{} in its block", verified.index), verified.index.get())
        .field_as("time", utc_from_ms(verified.time_us.get() / 1000), verified.time_us.get())
        .field_as("epoch", verified.epoch.to_string(), verified.epoch.get())
        .field("proven by", proven)
        .json_field("payload_left_out", verified.payload_left_out)
        .field("producer's own signature", producer)
}
