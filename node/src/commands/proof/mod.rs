//! `cybermesh proof`: saves, verifies and shows proofs.

mod state;
mod verify;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use cybermesh_client::ProvenItem;
use cybermesh_console::verify_page;
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::receipt::Receipt;
use cybermesh_proto::wire::{decode_canonical, encode_canonical};
use cybermesh_service::process::block_on;
use cybermesh_service::{Failure, files};

use crate::shared::nodes::NodeArgs;
use crate::shared::outcome::{describe, identity};
use crate::terminal::{Answer, Format};

/// Save receipts, verify proofs offline, and show proven rows and blocks.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Save a receipt: the portable proof of an event or a change, with its outcome.
    Save(Save),
    /// Verify a receipt, an auditor's records, a fork or a snapshot, offline.
    ///
    /// The exit code is 0 only for a verified proof. A receipt that is certified by the keys of a
    /// past validator set gives exit code 6, unless --log proves it anew or --accept-retired-keys
    /// is set.
    Verify(verify::Verify),
    /// Show a proven row of the state, or a block with the outcomes of its items.
    ///
    /// KIND and VALUE are a subject as events name it (`ip 10.0.0.5`, `host evil.example`,
    /// `user mallory`), `key KID`, `conduct KID`, `stream KID/N`, `reader NAME` with `--tenant`,
    /// `epoch N`, `parameters`, or `block HEIGHT`. KID is the id of a key, as `key list` shows it.
    /// `block` alone shows the newest certified block.
    Show(state::Show),
}

#[derive(Args)]
struct Save {
    /// At least 8 digits of an item's id, or an event's file.
    ///
    /// `event list` shows the ids of events, and `gov list` those of changes.
    #[arg(required_unless_present = "page")]
    item: Option<String>,
    /// The file to create; `-` is standard output.
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    /// Leave the event's payload out.
    ///
    /// The receipt still verifies, and shows the payload's hash.
    #[arg(long)]
    without_payload: bool,
    /// Save a web page that verifies receipts offline instead.
    ///
    /// The command prints the SHA-256 of the page.
    #[arg(long, conflicts_with_all = ["item", "without_payload"])]
    page: bool,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(crate) fn run(arguments: Arguments, _format: Format) -> Result<Answer, Failure> {
    match &arguments.command {
        Command::Save(save) => {
            let answer = if save.page {
                write_page(&save.out)
            } else {
                write_receipt(save)
            }?;
            Ok(if save.out == Path::new("-") {
                Answer::empty()
            } else {
                answer
            })
        }
        Command::Verify(arguments) => verify::run(arguments),
        Command::Show(arguments) => state::run(arguments),
    }
}

fn write_receipt(save: &Save) -> Result<Answer, Failure> {
    let cluster = save.nodes.find()?;
    let prefix = identity(save.item.as_deref().unwrap_or_default())?;
    let proven = block_on(cluster.read(async |mut client| {
        let id = prefix.item(&mut client).await?;
        Ok(client
            .past_item(id)
            .await?
            .ok_or_else(|| client.no_outcome(id))?)
    }))?;
    let receipt = if save.without_payload {
        without_payload(&proven)?
    } else {
        proven.receipt.clone()
    };
    files::create(&save.out, &receipt)?;

    Ok(describe(&proven)
        .field("receipt", save.out.display().to_string())
        .field_as("bytes", receipt.len().to_string(), receipt.len())
        .field(
            "next",
            format!(
                "cybermesh proof verify {} --genesis {}",
                save.out.display(),
                cluster.chain
            ),
        ))
}

/// Returns the receipt of an event without the event's payload.
fn without_payload(proven: &ProvenItem) -> Result<Vec<u8>, Failure> {
    let kind = proven.item.kind();
    if kind != ItemKind::Event {
        let what = format!("the receipt of a {} item needs all its bytes", kind.name());
        return Err(Failure::usage(what, "leave --without-payload out"));
    }
    let receipt = decode_canonical::<Receipt>(&proven.receipt);
    let mut receipt =
        receipt.map_err(|refusal| Failure::failed_check("cannot decode the receipt", refusal))?;
    receipt.leaf = receipt.leaf.without_payload();
    Ok(encode_canonical(&receipt))
}

fn write_page(out: &Path) -> Result<Answer, Failure> {
    let page = verify_page().ok_or_else(|| {
        Failure::not_found("the verifier for browsers hasn't been built")
            .with_remedy("wait for `make demo` to finish it; or run `rustup target add wasm32-unknown-unknown`, and then `make install`")
    })?;
    files::create(out, page.as_bytes())?;
    Ok(Answer::new(format!("wrote {}", out.display()))
        .field("sha256", sha256(&[page.as_bytes()]).to_string()))
}
